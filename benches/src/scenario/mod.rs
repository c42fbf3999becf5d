//! The benchmark scenarios. Each file has one scenario, a few related ones, or shared helpers.

mod fairness;
mod hand_off;
mod hand_over_cost;
mod herd;
mod herd_child;
mod herd_processes;
mod hung;
mod idle;
mod laps;
mod many_tasks;
mod one_task;
mod permit_waiters;
mod permits;
mod queued_readers;
mod readers;
mod renewed;
mod rotation;
mod round_trips;
mod waiting;

use std::{future::Future, pin::Pin, time::Duration};

pub use self::herd_child::{HERD, Herd, herd_child};
use crate::{Outcome, table::Row, testbed::Testbed};

pub struct Scenario {
    /// The name that `--only` accepts.
    pub name: &'static str,
    /// The timeout in a full run. A quick run gets a quarter of it.
    pub limit: Duration,
    pub run: Run,
}

type Run = for<'a> fn(&'a Testbed) -> Pin<Box<dyn Future<Output = Outcome<Vec<Row>>> + 'a>>;

/// All scenarios, in table order.
pub const SCENARIOS: [Scenario; 20] = [
    scenario("round-trips", 80, |testbed| Box::pin(round_trips::run(testbed))),
    scenario("fairness", 120, |testbed| Box::pin(fairness::run(testbed))),
    scenario("one-task", 120, |testbed| Box::pin(one_task::one_node(testbed))),
    scenario("blocking", 60, |testbed| Box::pin(one_task::blocking(testbed))),
    scenario("many-tasks", 120, |testbed| Box::pin(many_tasks::run(testbed))),
    scenario("network-tasks", 120, |testbed| Box::pin(many_tasks::over_network(testbed))),
    scenario("quorum", 180, |testbed| Box::pin(one_task::quorum(testbed))),
    scenario("tls", 180, |testbed| Box::pin(one_task::tls(testbed))),
    scenario("hung", 120, |testbed| Box::pin(hung::run(testbed))),
    scenario("hand-off", 120, |testbed| Box::pin(hand_off::run(testbed))),
    scenario("hand-over-cost", 180, |testbed| Box::pin(hand_over_cost::run(testbed))),
    scenario("idle", 80, |testbed| Box::pin(idle::run(testbed))),
    scenario("herd", 120, |testbed| Box::pin(herd::run(testbed))),
    scenario("herd-processes", 180, |testbed| Box::pin(herd_processes::run(testbed))),
    scenario("renewed", 100, |testbed| Box::pin(renewed::run(testbed))),
    scenario("waiting", 60, |testbed| Box::pin(waiting::run(testbed))),
    scenario("permits", 60, |testbed| Box::pin(permits::run(testbed))),
    scenario("permit-waiters", 120, |testbed| Box::pin(permit_waiters::run(testbed))),
    scenario("readers", 60, |testbed| Box::pin(readers::run(testbed))),
    scenario("queued-readers", 120, |testbed| Box::pin(queued_readers::run(testbed))),
];

const fn scenario(name: &'static str, seconds: u64, run: Run) -> Scenario {
    Scenario { name, limit: Duration::from_secs(seconds), run }
}
