//! Workers that lock one key again and again without a delay, and the check that each of their waits is bounded.

use std::{ops::Range, slice::from_ref, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    client::{FOREVER, Worker},
    plan::{Plan, Role},
    process::{Process, WALL_MICROS, now},
};
use crate::rt::clock;

/// How long a request waits before it requests the turn.
const MIN_WAIT: Duration = Duration::from_millis(100);
pub(super) const HOLD_MS: Range<u64> = 5..20;
pub(super) const MAX_HOLD: Duration = Duration::from_millis(HOLD_MS.end);
/// The one-way messages from one holder to the next: release, notice, probe and its reply, acquire and its reply.
pub(super) const MESSAGES_PER_HAND_OVER: u32 = 6;

impl Plan {
    /// The documented bound: 100 ms, two holds for each older waiter, and the differences between the clocks. Two more
    /// holds are for the current holder and for the request's own hand-over, so `requests` includes the request itself.
    /// `latency` is the longest time that one message takes.
    pub(super) fn max_wait(&self, requests: usize, hold: Duration, latency: Duration) -> Duration {
        let requests = u32::try_from(requests).expect("fits in u32");
        let hold = hold + MESSAGES_PER_HAND_OVER * latency;
        MIN_WAIT + 2 * requests * hold + Duration::from_micros(self.skew)
    }
}

impl Worker {
    /// Locks the key in a loop, for long enough that a starved worker exceeds the bound.
    pub(super) async fn lock_in_loop(&self) {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let (key, latency) = (&sim.plan.keys[0], Duration::from_millis(sim.plan.max_latency_ms));
        let max_wait = sim.plan.max_wait(sim.plan.processes * sim.plan.workers, MAX_HOLD, latency);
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
            sleep(rng.millis(HOLD_MS)).await;
            sim.oracle.on_release_start(&guard);
            if !drops_guard {
                self.record_outcome(Some(guard.release().await));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn age_of_waiter_follows_clock_that_was_set_back_but_tokens_do_not() {
    const HOUR_MICROS: u64 = 3_600_000_000;
    let process = Process::new("client".to_owned(), HOUR_MICROS);
    let token = process.enter(clock::propose_token);
    process.step_wall_clock(0);
    let started = Instant::now();
    sleep(MIN_WAIT).await;
    assert_eq!(process.enter(|| clock::wall_micros_at(started)), WALL_MICROS);
    assert!(process.enter(clock::propose_token) > token);
}
