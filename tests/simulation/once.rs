//! The `run_once` workload and its oracle checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{
    client::Worker,
    oracle::{GuardId, Oracle},
    plan::Plan,
    process::now,
};
use crate::{LockGuard, LockRequest, Once, OwnerToken, rt::lock, types::validity::majority_size};

/// The oracle's record of `run_once` calls.
#[derive(Default)]
pub(super) struct Completions {
    /// The keys whose done mark was confirmed.
    done: Vec<Done>,
    /// The key and owner token of each successful run.
    succeeded: BTreeSet<(String, String)>,
    /// For each key and server, when the server last refused a command because of a done mark.
    refusals: BTreeMap<String, BTreeMap<String, Instant>>,
}

/// A key that is marked as done, so that no client may acquire it.
struct Done {
    key: String,
    /// When the mark was confirmed. Requests that start later must see it.
    confirmed: Instant,
    /// The earliest time at which the mark may expire on some node.
    expires: Instant,
}

impl Worker {
    /// Calls `run_once` with work that sometimes fails.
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
            *lock(&held) = Some((GuardId::of(guard), guard.claim().clone(), now()));
            sim.oracle.acquired(&self.client().process, guard, started, false);
            sleep(rng.millis(0..200)).await;
            sim.oracle.on_release_start(guard);
            if fails {
                return Err("injected failure");
            }
            *lock(&held) = Some((GuardId::of(guard), guard.claim().clone(), now()));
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
            let release_result = claim.read(crate::claim::ClaimState::release_result);
            let is_confirmed = release_result == Some(true);
            if matches!(outcome, Some(Ok(Once::Ran(())))) && is_confirmed {
                sim.oracle.done(key, ended, done_ttl);
            }
        }
        if let Some(Ok(Once::Done { .. })) = outcome {
            sim.oracle.check_done_reported(key, started);
        }
        self.log(format_args!("run_once {key}, keep {done_ttl:?}: {outcome:?}"));
        self.record_outcome(outcome.map(|outcome| outcome.map(drop)));
    }
}

impl Oracle {
    /// Records that the work has succeeded and its key is about to be marked as done.
    pub(super) fn succeeded(&self, guard: &LockGuard) {
        let entry = (guard.key().to_owned(), guard.owner_token().as_str().to_owned());
        lock(&self.state).completions.succeeded.insert(entry);
    }

    /// Records a confirmed done mark that lasts for `done_ttl` from `since`.
    pub(super) fn done(&self, key: &str, since: Instant, done_ttl: Duration) {
        // Leave a margin, because the nodes' clocks run up to 1 % fast.
        let (key, expires) = (key.to_owned(), since + done_ttl.mul_f64(0.98));
        lock(&self.state).completions.done.push(Done { key, confirmed: now(), expires });
    }

    /// Records that `server` has refused a command because `key` has a done mark.
    pub(super) fn on_refused_as_done(&self, server: &str, key: &str) {
        let refusals = &mut lock(&self.state).completions.refusals;
        refusals.entry(key.to_owned()).or_default().insert(server.to_owned(), now());
    }

    /// Checks that a key reported as done had a successful run, and that enough servers to prevent a majority had its mark
    /// at some moment since the request `started`. A client can only know that from their refusals.
    pub(super) fn check_done_reported(&self, key: &str, started: Instant) {
        let marked_count = (lock(&self.state).completions.refusals.get(key))
            .map_or(0, |servers| servers.values().filter(|at| started <= **at).count());
        self.check(self.plan.nodes - marked_count < majority_size(self.plan.nodes), || {
            format!(
                "{key}: reported as done, but {marked_count} servers showed a mark during the call"
            )
        });
        let has_succeeded =
            lock(&self.state).completions.succeeded.iter().any(|(done_key, _)| done_key == key);
        self.check(has_succeeded, || format!("{key}: reported as done, but no run succeeded"));
    }

    /// Checks that an acquired key had no unexpired done mark that was confirmed before the request `started`.
    pub(super) fn check_not_done(&self, key: &str, started: Instant) {
        let blocks =
            |done: &Done| done.key == key && done.confirmed < started && now() < done.expires;
        let is_done = lock(&self.state).completions.done.iter().any(blocks);
        self.check(!is_done, || format!("{key}: acquired although it is marked as done"));
    }

    /// Checks that a done mark on a server was written by a successful run.
    pub(super) fn check_done_mark(&self, server: &str, key: &str, mark: &OwnerToken) {
        let entry = mark.unmarked().map(|entry| (key.to_owned(), entry.as_str().to_owned()));
        let is_known =
            entry.is_some_and(|entry| lock(&self.state).completions.succeeded.contains(&entry));
        self.check(is_known, || format!("{server}: {key} has a done mark from no successful run"));
    }
}
