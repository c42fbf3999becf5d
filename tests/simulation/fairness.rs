//! Workers that lock one key again and again without a delay, and the check that each of their waits is bounded.

use std::{slice::from_ref, time::Duration};

use tokio::time::sleep;

use super::{
    client::{FOREVER, Worker},
    plan::{Plan, Role},
    process::now,
};

/// How long a request waits before it requests the turn.
const MIN_WAIT: Duration = Duration::from_millis(100);
const MAX_HOLD_MS: u64 = 20;
/// The one-way messages from one holder to the next: release, notice, probe and its reply, acquire and its reply.
const MESSAGES_PER_HAND_OVER: u64 = 6;

impl Plan {
    /// The documented bound: 100 ms, two holds for each older waiter, and the differences between the clocks. Two more
    /// holds are for the current holder and for the request's own hand-over.
    fn max_wait(&self) -> Duration {
        let hold =
            Duration::from_millis(MAX_HOLD_MS + MESSAGES_PER_HAND_OVER * self.max_latency_ms);
        let workers = u32::try_from(self.processes * self.workers).expect("fits in u32");
        MIN_WAIT + 2 * workers * hold + Duration::from_micros(self.skew)
    }
}

impl Worker {
    /// Locks the key in a loop, for long enough that a starved worker exceeds the bound.
    pub(super) async fn lock_in_loop(&self) {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let (key, max_wait) = (&sim.plan.keys[0], sim.plan.max_wait());
        let end = now() + max_wait * 3 / 2;
        let drops_guard = rng.chance(70);
        let role = sim.plan.role(rng);
        while now() < end {
            let started = now();
            let cancel_after = if rng.chance(10) { rng.millis(0..300) } else { FOREVER };
            let request = self.client().manager().lock(key);
            let request = if role == Role::Reader { request.shared() } else { request };
            let acquire = request.acquire();
            let outcome = self.wait_as(role, from_ref(key), cancel_after, acquire).await;
            let waited = now() - started;
            sim.oracle.check(waited <= max_wait, || {
                format!("{key}: {role:?} starved for {waited:?}, but the bound is {max_wait:?}")
            });
            let Some(Ok(guard)) = outcome else {
                self.record_outcome(outcome.map(|outcome| outcome.map(drop)));
                continue;
            };
            sim.oracle.acquired(&self.client().process, &guard, started, false);
            sleep(rng.millis(5..MAX_HOLD_MS)).await;
            sim.oracle.on_release_start(&guard);
            if !drops_guard {
                self.record_outcome(Some(guard.release().await));
            }
        }
    }
}
