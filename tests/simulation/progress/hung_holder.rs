//! A holder with a `progress_timeout` keeps its lock while it reports, and loses it after it hangs.
//!
//! - **Kept:** the lock stays valid until half a TTL after the timeout, so a report before then keeps it.
//! - **Gone:** the timeout plus one TTL after the last report, the lock has expired, and another host gets it without waiting.
//!
//! # Conditions
//!
//! A majority works, as in [`survival`](super::survival), and there is no rival before the end. A minority may fail at any time
//! after all nodes have granted the lock.

use std::sync::Arc;

use tokio::time::sleep;

use super::{
    deployment::{Deployment, Fault, SETTLE_TIME},
    subject::{Request, Subject, Upkeep, Wait},
    survival::{DEFAULT_TTL, NODE_TIMEOUT, draw_ttl},
};
use crate::{LockGuard, LossReason, simulation::world::Sim};

pub(super) async fn report_and_hang(sim: Arc<Sim>) {
    let (rng, subject) = (&sim.rng, Subject::draw(&sim));
    let upkeep = match subject {
        Subject::Leader => Upkeep::AutoRenew,
        _ => *rng.pick(&[Upkeep::AutoRenew, Upkeep::StartRenewal, Upkeep::Implied]),
    };
    let ttl = if upkeep == Upkeep::Implied { DEFAULT_TTL } else { draw_ttl(&sim) };
    let timeout = rng.millis(1..*rng.pick(&[1_000, 12_000]));
    let request = Request { subject, ttl, upkeep, progress_timeout: Some(timeout) };
    sim.trace.log("plan", format_args!("{request:?}"));
    let deployment =
        Deployment::start(sim.clone(), |builder| builder.node_timeout(NODE_TIMEOUT)).await;
    let (holder, rival) = (&deployment.hosts[0], &deployment.hosts[1]);
    let guards = request.send(&sim, holder, Wait::For(SETTLE_TIME)).await;
    sim.oracle.check(!guards.is_empty(), || "a free lock was not granted".into());

    holder.process.run(report(&deployment, &guards, request)).await;
    let is_expired = |guard: &LockGuard| guard.loss().reason() == Some(LossReason::Expired);
    sim.oracle.check(guards.iter().all(is_expired), || format!("kept after a hang; {request:?}"));

    // The last renewal took time to reach the nodes, and their clocks may be slow by the drift allowance.
    sleep(SETTLE_TIME + ttl / 100).await;
    let subject = if subject == Subject::ReadersAndWriters { Subject::Lock } else { subject };
    let mut successors = Vec::new();
    for _ in 0..subject.capacity() {
        let granted = Request { subject, ..request }.send(&sim, rival, Wait::Never).await;
        sim.oracle.check(!granted.is_empty(), || format!("not free after a hang; {request:?}"));
        successors.push(granted);
    }
}

/// Reports a few times, and then waits for the timeout plus one TTL.
async fn report(deployment: &Deployment, guards: &[LockGuard], request: Request) {
    let (sim, rng) = (&deployment.sim, &deployment.sim.rng);
    let timeout = request.progress_timeout.expect("the request has one");
    let longest_gap = timeout + request.ttl / 2;
    let assert_kept = || {
        let is_kept = guards.iter().all(LockGuard::is_valid);
        sim.oracle.check(is_kept, || format!("lost despite reports; {request:?}"));
    };
    guards.iter().for_each(|guard| request.stop_unwanted_renewal(guard));
    if request.upkeep == Upkeep::StartRenewal {
        sleep(request.ttl.mul_f64(fraction(sim) / 2.0)).await;
        guards.iter().for_each(|guard| guard.start_renewal().expect("the lock is valid"));
    }
    let failing_step = rng.range(0..10);
    for step in 0..rng.range(0..7) {
        let gap = rng.pick(&[timeout, longest_gap]).mul_f64(fraction(sim));
        sleep(gap.max(SETTLE_TIME)).await;
        assert_kept();
        if step == failing_step {
            let fault = *rng.pick(&[Fault::Stop, Fault::Hang, Fault::Partition]);
            deployment.fail(&deployment.random_minority(), fault);
        }
        sim.trace.log("holder", "reports progress");
        guards.iter().for_each(LockGuard::report_progress);
    }
    sleep(longest_gap).await;
    assert_kept();
    sleep(request.ttl / 2).await;
}

/// Draws a number between 0 and 1.
fn fraction(sim: &Sim) -> f64 {
    sim.rng.millis(0..1_001).as_secs_f64()
}
