//! Order: waiters in different processes are served in the order in which they began to wait.
//!
//! # Conditions
//!
//! 1. Those of [`waiting`](super::waiting).
//! 2. Each waiter has waited for long enough to request the turn.
//! 3. Each hold lasts long enough for all waiters to request the turn again, because a node records only one waiter.
//! 4. No waiter gets the turn on a node after giving it up there. `LeaveTurn` does not wait for the `PING` on an idle
//!    connection, so it can overtake the acquire. The stale turn keeps the next waiter from being recorded on that node, and
//!    the order is not checked from then on.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    subject::{Subject, Wait},
    waiting::{Ending, Waiting},
};
use crate::simulation::world::Sim;

const ARRIVAL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_WAIT: Duration = Duration::from_secs(10);

pub(super) async fn queue_behind_holder(sim: Arc<Sim>) {
    let rng = &sim.rng;
    let far = rng.index(sim.plan.processes);
    let waiting = Waiting::new(sim.clone(), Subject::Lock, far, *rng.pick(&[1, 3])).await;
    let (holder, waiters) = waiting.deployment.hosts.split_first().expect("there are hosts");
    let guards = waiting.take_free(holder).await;
    let arrival = |position| ARRIVAL_INTERVAL * u32::try_from(position).expect("fits in u32");
    let (hold, served) = (rng.millis(200..300), AtomicUsize::new(0));
    let wait_and_hold = async |(position, host)| {
        sleep(arrival(position)).await;
        let guards = waiting.take(host, Wait::Forever, MAX_WAIT).await;
        let served_before = served.fetch_add(1, Ordering::Relaxed);
        sim.oracle.check(served_before == position || sim.oracle.has_stale_turn(), || {
            format!("waiter {position} was served after {served_before} others")
        });
        waiting.hold(host, guards, hold, Ending::draw(&sim)).await;
    };
    tokio::join!(
        biased;
        waiting.hold(holder, guards, arrival(waiters.len()), Ending::draw(&sim)),
        join_all(waiters.iter().enumerate().map(wait_and_hold)),
    );
}
