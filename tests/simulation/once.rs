//! Once: workers whose work is to run once, and what the oracle makes of it.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    client::Worker,
    oracle::{Lock, Oracle},
    plan::Plan,
    process::now,
};
use crate::{LockGuard, LockRequest, Once, OwnerToken, rt::lock};

/// What is known of work that was to run once.
#[derive(Default)]
pub(super) struct Completions {
    /// Keys of which it was confirmed that they are done.
    done: Vec<Done>,
    /// On which key it has succeeded, and by whose lock.
    succeeded: BTreeSet<(String, String)>,
}

/// A key that is nobody's.
struct Done {
    key: String,
    /// From when everybody must know.
    confirmed: Instant,
    /// From when some node may have forgotten it.
    expires: Instant,
}

impl Worker {
    /// Does work that is to run once, and may fail.
    pub(super) async fn run_once(
        &self,
        key: &String,
        request: LockRequest,
        cancel_after: Duration,
    ) {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let (done_ttl, fails, started) = (Plan::done_ttl(rng), rng.chance(30), now());
        let waits = rng.chance(50);
        let request = if waits { request.wait_timeout(rng.millis(0..2_000)) } else { request };
        let held = Mutex::new(None);
        let work = async |guard: &LockGuard| {
            *lock(&held) = Some((Lock::from_guard(guard), guard.claim().clone(), now()));
            sim.oracle.acquired(&self.client().process, guard, started, false);
            sleep(rng.millis(0..200)).await;
            sim.oracle.on_release_start(guard);
            if fails {
                return Err("as planned");
            }
            *lock(&held) = Some((Lock::from_guard(guard), guard.claim().clone(), now()));
            sim.oracle.succeeded(guard);
            Ok(())
        };
        let outcome = self
            .wait_or_cancel(
                std::slice::from_ref(key),
                cancel_after,
                request.run_once(done_ttl, work),
            )
            .await;
        if let Some((held, claim, ended)) = lock(&held).take() {
            sim.oracle.on_guard_gone(held);
            let release_result = claim.release_result();
            let is_confirmed = matches!(release_result, Some(Ok(())));
            if matches!(outcome, Some(Ok(Once::Ran(())))) && is_confirmed {
                sim.oracle.done(key, ended, done_ttl);
            }
        }
        if let Some(Ok(Once::Done { .. })) = outcome {
            sim.oracle.check_done_reported(key);
        }
        self.log(format_args!("once {key} for {done_ttl:?}: {outcome:?}"));
        self.record_outcome(outcome.map(|outcome| outcome.map(drop)));
    }
}

impl Oracle {
    /// Work that is to run once has succeeded, and is about to be marked as done.
    pub(super) fn succeeded(&self, guard: &LockGuard) {
        let entry = (guard.key().to_owned(), guard.owner_token().as_str().to_owned());
        lock(&self.state).completions.succeeded.insert(entry);
    }

    /// It was confirmed that a key is done for so long from then on.
    pub(super) fn done(&self, key: &str, since: Instant, done_ttl: Duration) {
        // The nodes' clocks run fast by a hundredth at most.
        let (key, expires) = (key.to_owned(), since + done_ttl.mul_f64(0.98));
        lock(&self.state).completions.done.push(Done { key, confirmed: now(), expires });
    }

    /// Somebody was told that a key is done.
    pub(super) fn check_done_reported(&self, key: &str) {
        let has_succeeded =
            lock(&self.state).completions.succeeded.iter().any(|(done_key, _)| done_key == key);
        self.check(has_succeeded, || format!("{key}: done by nobody"));
    }

    /// Nobody gets a key that was known to be done when he asked.
    pub(super) fn check_not_done(&self, key: &str, started: Instant) {
        let blocks =
            |done: &Done| done.key == key && done.confirmed < started && now() < done.expires;
        let is_done = lock(&self.state).completions.done.iter().any(blocks);
        self.check(!is_done, || format!("{key}: got although it is done"));
    }

    /// A mark is left behind only by work that has succeeded.
    pub(super) fn check_done_mark(&self, server: &str, key: &str, mark: &OwnerToken) {
        let entry = mark.unmarked().map(|entry| (key.to_owned(), entry.as_str().to_owned()));
        let is_known =
            entry.is_some_and(|entry| lock(&self.state).completions.succeeded.contains(&entry));
        self.check(is_known, || format!("{server}: {key} done by nobody"));
    }
}
