//! The oracle records the events on all clients and servers, and checks the safety properties against them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

use super::{
    elections::Terms,
    late_grants::LateGrants,
    network::Conn,
    once::Completions,
    plan::{Kind, Plan},
    process::{Process, now},
    progress::Observations,
    server::short_token,
    trace::Trace,
};
use crate::{
    LockGuard, LossReason, OwnerToken,
    claim::{
        Claim,
        command::{Command, ReleaseReply, Response, TouchMode},
    },
    engine::Engine,
    rt::lock,
    types::{attempt_id::AttemptId, token::Mark},
};

/// The budget for refusals of long-lived locks in a schedule without faults. Each node may send this many per request,
/// plus [`MAX_REFUSALS_PER_SECOND`] for each second of waiting. More would mean that waiters poll too often.
const MAX_REFUSALS_PER_WAIT: usize = 8;
const MAX_REFUSALS_PER_SECOND: usize = 2;
/// The resolution of tokio's timers.
const TIMER_TICK: Duration = Duration::from_millis(1);

pub(super) struct Oracle {
    pub(super) plan: Plan,
    pub(super) trace: Arc<Trace>,
    pub(super) state: Mutex<State>,
    pub(super) failed: Notify,
}

#[derive(Default)]
pub(super) struct State {
    guards: Vec<TrackedGuard>,
    /// By key, in the order of acquisition.
    acquired: BTreeMap<String, Vec<Acquisition>>,
    /// Releases that a server ran: server, connection, owner.
    released: BTreeSet<(String, u64, String)>,
    /// When the release of an owner's lock began.
    release_started: BTreeMap<String, Instant>,
    /// The guards that have started to release their lock. Guards of that lock in other managers cannot know of this.
    releasing: Vec<GuardId>,
    /// Locks whose `release` has returned `Ok`.
    confirmed_releases: Vec<Lock>,
    /// The attempt that each server last granted a key to, by server and key.
    votes: BTreeMap<(String, String), Attempt>,
    /// Owners whose keys may legitimately stay until they expire.
    exempt: BTreeSet<String>,
    /// Owners with an adoption whose claim is forgotten, so that it may still be sent.
    forgotten_adoptions: BTreeSet<String>,
    processes: BTreeMap<String, Arc<Process>>,
    pub(super) completions: Completions,
    pub(super) terms: Terms,
    pub(super) late_grants: LateGrants,
    pub(super) progress: Observations,
    failure: Option<String>,
    checks: u64,
    /// The number of refusals that reported a long remaining TTL.
    refusals: usize,
    /// Whether two readers of a key have been valid at once.
    have_readers_overlapped: bool,
}

/// An owner token and an attempt ID.
type Attempt = (String, AttemptId);

/// Identifies a lock. It has several guards if some have joined it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lock {
    key: String,
    attempt: Attempt,
    token: u64,
    is_reader: bool,
}

impl Lock {
    pub(super) fn from_guard(guard: &LockGuard) -> Self {
        let attempt = (guard.owner_token().as_str().to_owned(), guard.claim().identity.attempt_id);
        let (key, token) = (guard.key().to_owned(), guard.fencing_token().get());
        Self { key, attempt, token, is_reader: guard.is_shared() }
    }
}

/// The lock and the manager of a guard.
pub(super) struct GuardId {
    lock: Lock,
    manager: Weak<Engine>,
}

impl GuardId {
    pub(super) fn of(guard: &LockGuard) -> Self {
        Self { lock: Lock::from_guard(guard), manager: Arc::downgrade(guard.engine()) }
    }

    fn shares_lock_across_managers(&self, other: &Self) -> bool {
        self.lock == other.lock && !self.manager.ptr_eq(&other.manager)
    }
}

/// A guard that was handed out. The entry is removed once its claim has been dropped.
struct TrackedGuard {
    process: Arc<Process>,
    id: GuardId,
    claim: Weak<Claim>,
    /// The guard's deadline when it was last seen valid.
    deadline: Instant,
    /// The guard's remaining validity when it was handed out.
    initial_validity: Duration,
}

struct Acquisition {
    attempt: Attempt,
    token: u64,
    at: Instant,
    is_reader: bool,
    /// Whether the guard may have joined or adopted another guard's lock.
    may_have_joined: bool,
}

impl Oracle {
    pub(super) fn new(plan: Plan, trace: Arc<Trace>) -> Self {
        Self { plan, trace, state: Mutex::default(), failed: Notify::new() }
    }

    pub(super) fn failure(&self) -> Option<String> {
        lock(&self.state).failure.clone()
    }

    /// The number of checks performed.
    pub(super) fn checks(&self) -> u64 {
        lock(&self.state).checks
    }

    pub(super) fn have_readers_overlapped(&self) -> bool {
        lock(&self.state).have_readers_overlapped
    }

    /// Counts a refusal that reported a long remaining TTL.
    pub(super) fn record_refusal(&self) {
        lock(&self.state).refusals += 1;
    }

    /// Checks at the end of a fault-free schedule that `waits` requests, which `waited` in total, did not over-poll.
    pub(super) fn check_refusal_budget(&self, waits: usize, waited: Duration) {
        let refusals = lock(&self.state).refusals;
        let seconds = usize::try_from(waited.as_secs()).expect("fits in usize");
        let budget =
            self.plan.nodes * (MAX_REFUSALS_PER_WAIT * waits + MAX_REFUSALS_PER_SECOND * seconds);
        self.check(refusals <= budget, || {
            format!("too many refusals: {refusals} for {waits} requests and {waited:?} of waiting")
        });
    }

    pub(super) fn fail(&self, message: impl Display) {
        self.trace.log("ORACLE", &message);
        lock(&self.state).failure.get_or_insert_with(|| message.to_string());
        self.failed.notify_one();
    }

    pub(super) fn check(&self, condition: bool, message: impl FnOnce() -> String) {
        lock(&self.state).checks += 1;
        if !condition {
            self.fail(message());
        }
    }

    /// Called when a client sends a command that may set a key. Checks that the release has not begun (safety rule 7).
    pub(super) fn on_send(&self, owner: &OwnerToken, process: &Arc<Process>) {
        let mut state = lock(&self.state);
        state.processes.insert(owner.as_str().to_owned(), process.clone());
        let release_started = state.release_started.get(owner.as_str()).copied();
        drop(state);
        let is_late = release_started.is_some_and(|at| now() > at && process.has_run_since(at));
        self.check(!is_late, || format!("{owner}: command sent after its release began"));
    }

    /// Called after a server has run a command. Checks mutual exclusion, and that no command that may set a key follows
    /// the owner's release on the same connection.
    pub(super) fn on_command(
        &self,
        server: &str,
        conn: &Conn,
        owner: &OwnerToken,
        command: Command,
        response: &Response,
    ) {
        lock(&self.state).progress.record(server, command, response);
        if !is_explicit_owner(owner.as_str()) {
            let entry = (server.to_owned(), conn.id, owner.as_str().to_owned());
            if command.may_set_key() {
                let is_released = lock(&self.state).released.contains(&entry);
                let is_adopted = matches!(command, Command::Touch { .. }) && self.is_exempt(owner);
                // A forgotten claim may send its adoption after a release by owner token. That must not create the key, but
                // extends one that a delayed acquire on another connection has created since.
                let is_late_adoption =
                    matches!(command, Command::Touch { mode: TouchMode::Adopt, .. })
                        && !matches!(response, Response::Granted { .. })
                        && lock(&self.state).forgotten_adoptions.contains(owner.as_str());
                self.check(!is_released || is_adopted || is_late_adoption, || {
                    format!("{owner}: {response:?} after its release on the same connection")
                });
            } else if matches!(command, Command::Release { .. }) {
                lock(&self.state).released.insert(entry);
            }
        }
        self.check_exclusion();
    }

    /// Checks that a command only extends or deletes a key that was granted to its own attempt.
    pub(super) fn check_vote(
        &self,
        server: &str,
        key: &str,
        attempt: Attempt,
        command: Command,
        response: &Response,
    ) {
        let entry = (server.to_owned(), key.to_owned());
        let mut state = lock(&self.state);
        let voter = state.votes.get(&entry).cloned();
        match response {
            Response::Granted { .. } => drop(state.votes.insert(entry, attempt.clone())),
            // Even if the release leaves a mark in the key, the key no longer belongs to any attempt.
            Response::Released(ReleaseReply::Deleted) => drop(state.votes.remove(&entry)),
            _ => {}
        }
        drop(state);
        let has_effect = matches!(
            response,
            Response::AlreadyOwned { .. } | Response::Released(ReleaseReply::Deleted)
        );
        let is_foreign = has_effect && voter.is_some_and(|voter| voter != attempt);
        self.check(!is_foreign, || {
            format!("{server}: {} of {key} acted on another attempt's vote: {command:?}", attempt.0)
        });
    }

    /// Records a new guard and checks its fencing token. `started` is the start of the request. `may_have_joined` is
    /// set if the guard may have joined or adopted another guard's lock.
    pub(super) fn acquired(
        &self,
        process: &Arc<Process>,
        guard: &LockGuard,
        started: Instant,
        may_have_joined: bool,
    ) {
        let (now, id) = (now(), GuardId::of(guard));
        let Lock { key, attempt, token, is_reader } = id.lock.clone();
        let is_unfenced = guard.fencing_token().is_none();
        self.check(is_unfenced == self.plan.unfenced, || format!("{key}: wrong token {token}"));
        self.trace.log(
            &process.name,
            format_args!("acquired {key} {} T {}", guard.owner_token(), short_token(token)),
        );
        let claim = Arc::downgrade(guard.claim());
        let initial_validity =
            lease_deadline(guard.claim()).unwrap_or(now).saturating_duration_since(now);
        let held =
            TrackedGuard { process: process.clone(), id, claim, deadline: now, initial_validity };
        lock(&self.state).guards.push(held);
        self.check_exclusion();
        self.check_not_done(&key, started);
        let acquisition = Acquisition { attempt, token, at: now, is_reader, may_have_joined };
        if is_unfenced {
            lock(&self.state).acquired.entry(key).or_default().push(acquisition);
        } else {
            self.record_fenced(process, &key, acquisition, started);
        }
    }

    /// Records a fenced acquisition, and checks that its token is unique and above those of earlier holders. The
    /// tokens of two readers are not compared.
    fn record_fenced(
        &self,
        process: &Process,
        key: &str,
        acquisition: Acquisition,
        started: Instant,
    ) {
        let (attempt, token, may_have_joined) =
            (acquisition.attempt.clone(), acquisition.token, acquisition.may_have_joined);
        let mut state = lock(&self.state);
        let acquired = state.acquired.entry(key.to_owned()).or_default();
        let is_same = |other: &&Acquisition| other.attempt == attempt && other.token == token;
        let is_known = acquired.iter().any(|other| is_same(&other));
        // A guard that joined the lock may be recorded before the guard that originally acquired it.
        let already_issued = acquired.iter().any(|other| is_same(&other) && !other.may_have_joined);
        let is_comparable = |other: &&Acquisition| !(other.is_reader && acquisition.is_reader);
        let others = acquired.iter().filter(|other| !is_same(other)).filter(is_comparable);
        // Every earlier holder must have a lower token. Some kinds of fault limit which holders count as earlier.
        let before: Vec<u64> = others
            .clone()
            .filter(|other| match self.plan.kind {
                Kind::Drift | Kind::Jumps => other.at < started,
                // Either some node still has the counter, or a quarantine has passed since the last grant. Unless the
                // process was paused in between, it read its clock at most shortly before that grant.
                Kind::Restarts => {
                    other.at < started
                        && (process.has_run_since(started)
                            || other.at + Duration::from_micros(self.plan.skew) + TIMER_TICK
                                < started)
                }
                Kind::Amnesia => {
                    self.plan.skew == 0 && other.at + Duration::from_millis(1) < started
                }
                _ => true,
            })
            .map(|other| other.token)
            .collect();
        let is_duplicate =
            self.plan.kind.is_durable() && others.clone().any(|other| other.token == token);
        let highest = before.into_iter().max();
        let token_differs = attempt.1 != AttemptId::EMPTY
            && acquired.iter().any(|other| other.attempt == attempt && other.token != token);
        acquired.push(acquisition);
        drop(state);
        self.check(!already_issued || may_have_joined, || {
            format!("{key}: token {} issued twice", short_token(token))
        });
        self.check(!is_duplicate, || {
            format!("{key}: token {} issued to two attempts", short_token(token))
        });
        self.check(!token_differs, || format!("{key}: one attempt has two different tokens"));
        self.check(is_known || highest.is_none_or(|highest| highest < token), || {
            format!(
                "{key}: token {} issued after token {}",
                short_token(token),
                short_token(highest.unwrap_or(0))
            )
        });
    }

    /// The number of guards handed out for `key` so far.
    pub(super) fn acquisitions(&self, key: &str) -> usize {
        lock(&self.state).acquired.get(key).map_or(0, Vec::len)
    }

    /// Checks that no lock on a key is valid together with a writer, and that a semaphore does not exceed its permits.
    pub(super) fn check_exclusion(&self) {
        let mut locked = lock(&self.state);
        let state = &mut *locked;
        let is_valid =
            |claim: &Arc<Claim>| !claim.is_withdrawn() && claim.status().validity().is_ok();
        state.guards.retain(|held| held.claim.strong_count() > 0);
        let mut valid: Vec<&Lock> = Vec::new();
        let releasing = &state.releasing;
        for held in state.guards.iter_mut().filter(|held| !held.process.is_dead()) {
            let Some(claim) = held.claim.upgrade().filter(is_valid) else { continue };
            held.deadline = lease_deadline(&claim).unwrap_or(held.deadline);
            if !releasing.iter().any(|other| other.shares_lock_across_managers(&held.id)) {
                valid.push(&held.id.lock);
            }
        }
        let conflict = valid.iter().enumerate().find_map(|(index, current)| {
            // Several guards may be valid for a key only if they belong to the same lock, or are all readers.
            let mut others = valid[..index].iter().filter(|other| other.key == current.key);
            let other = others.find(|other| {
                let are_readers = other.is_reader && current.is_reader;
                state.have_readers_overlapped |= are_readers;
                *other != current && !are_readers
            })?;
            let (key, tokens) = (&current.key, [current.token, other.token].map(short_token));
            Some(format!("{key}: tokens {} and {} are valid at once", tokens[0], tokens[1]))
        });
        // The guards of one lock count as one permit.
        let is_first = |(index, lock): &(usize, &&Lock)| !valid[..*index].contains(*lock);
        let taken = valid.iter().enumerate().filter(is_first).count();
        let permits = self.plan.keys.len();
        drop(locked);
        if self.plan.kind.guarantees_exclusion() {
            self.check(conflict.is_none(), || conflict.unwrap_or_default());
        }
        if self.plan.kind == Kind::Slots {
            self.check(taken <= permits, || format!("{taken} of {permits} permits are taken"));
        }
    }

    /// Called just before a guard is released or dropped.
    pub(super) fn on_release_start(&self, guard: &LockGuard) {
        let owner = guard.owner_token().as_str().to_owned();
        let mut state = lock(&self.state);
        if is_explicit_owner(&owner) {
            state.releasing.push(GuardId::of(guard));
        } else {
            state.release_started.insert(owner, now());
        }
    }

    /// Records that a guard was dropped, which may end its lock.
    pub(super) fn on_guard_gone(&self, held: GuardId) {
        lock(&self.state).releasing.push(held);
    }

    /// Records that `release` returned `Ok`.
    pub(super) fn on_released(&self, released: Lock) {
        lock(&self.state).confirmed_releases.push(released);
    }

    /// Whether a release of this lock has returned `Ok`.
    pub(super) fn is_release_confirmed(&self, held: &Lock) -> bool {
        lock(&self.state).confirmed_releases.contains(held)
    }

    /// Called when a guard reports its loss. Checks that the report is on time and that the loss has a valid cause.
    pub(super) fn on_lost(&self, process: &Arc<Process>, guard: &LockGuard, reason: LossReason) {
        let (now, owner) = (now(), guard.owner_token());
        self.trace.log(&process.name, format_args!("lost {} {owner}: {reason}", guard.key()));
        self.check(!guard.is_valid(), || format!("{owner}: valid after its loss"));
        // A refusal from a node can move the deadline back, so use the latest deadline that the guard was seen with.
        let tracked = |held: &&TrackedGuard| held.claim.as_ptr() == Arc::as_ptr(guard.claim());
        let (tracked, initial_validity) = lock(&self.state)
            .guards
            .iter()
            .find(tracked)
            .map(|held| (held.deadline, held.initial_validity))
            .unzip();
        let deadline =
            lease_deadline(guard.claim()).max(tracked).unwrap_or(now).max(process.last_change());
        let slack = if self.plan.suspends { Duration::from_secs(1) } else { Duration::ZERO };
        let is_late = now > deadline + slack + TIMER_TICK;
        self.check(!is_late, || format!("{owner}: loss reported {:?} late", now - deadline));
        // Without faults, a renewal must succeed if it has enough time. It takes up to four messages, because of
        // NOSCRIPT. The first renewal has the validity left after the acquire, and later ones two thirds of the TTL.
        let renewal = Duration::from_millis(4 * self.plan.max_latency_ms);
        let has_time = initial_validity.is_none_or(|initial_validity| initial_validity >= renewal)
            && guard.ttl() >= 2 * renewal;
        let is_renewed = has_time && guard.claim().schedule.mode().is_renewed();
        let is_avoidable = is_renewed
            && !self.plan.kind.has_faults()
            && !is_explicit_owner(owner.as_str())
            && !self.is_exempt(owner);
        self.check(!is_avoidable, || format!("{owner}: auto-renewed lock lost without any fault"));
        let is_spurious = reason == LossReason::Taken && self.is_exclusive(owner);
        self.check(!is_spurious, || format!("{owner}: reported as taken, but could only expire"));
    }

    /// Checks that a release or extend does not return `NotHeld` for a lock that must still be held.
    pub(super) fn check_not_held_error(
        &self,
        owner: &OwnerToken,
        deadline: Option<Instant>,
        is_not_held: bool,
    ) {
        let is_valid = deadline.is_some_and(|deadline| now() < deadline);
        let is_wrong = is_not_held && is_valid && self.is_exclusive(owner);
        self.check(!is_wrong, || format!("{owner}: NotHeld returned before its deadline"));
    }

    /// Whether `server` has run a release for `owner` on a connection other than `conn`.
    pub(super) fn is_released_on_other_conn(
        &self,
        server: &str,
        conn: &Conn,
        owner: &OwnerToken,
    ) -> bool {
        lock(&self.state).released.iter().any(|(on_server, conn_id, released)| {
            on_server == server && *conn_id != conn.id && released == owner.as_str()
        })
    }

    pub(super) fn is_released_on_conn(
        &self,
        server: &str,
        conn: &Conn,
        owner: &OwnerToken,
    ) -> bool {
        let entry = (server.to_owned(), conn.id, owner.as_str().to_owned());
        lock(&self.state).released.contains(&entry)
    }

    /// Whether expiry is the only way in which this owner can lose its lock.
    fn is_exclusive(&self, owner: &OwnerToken) -> bool {
        let kind = self.plan.kind;
        kind.guarantees_exclusion()
            && kind.is_durable()
            && !is_explicit_owner(owner.as_str())
            && !self.is_exempt(owner)
    }

    /// Allows this owner's keys to stay until they expire.
    pub(super) fn exempt(&self, owner: &OwnerToken) {
        lock(&self.state).exempt.insert(owner.as_str().to_owned());
    }

    /// Called before `LockManager::try_extend`, which forgets the claim of its adoption.
    pub(super) fn on_extend_by_owner(&self, owner: &OwnerToken) {
        lock(&self.state).forgotten_adoptions.insert(owner.as_str().to_owned());
    }

    /// Records that `process` has adopted the lock, and is now responsible for releasing it.
    pub(super) fn on_adopted(&self, owner: &OwnerToken, process: &Arc<Process>) {
        let mut state = lock(&self.state);
        if !is_explicit_owner(owner.as_str()) {
            // An explicit owner stays exempt, because it may have abandoned other locks.
            state.exempt.remove(owner.as_str());
        }
        state.processes.insert(owner.as_str().to_owned(), process.clone());
    }

    pub(super) fn is_exempt(&self, owner: &OwnerToken) -> bool {
        let state = lock(&self.state);
        let process = state.processes.get(owner.as_str());
        state.exempt.contains(owner.as_str()) || process.is_some_and(|process| process.is_dead())
    }

    /// Checks at the end of a schedule that a server has no unexpected keys left.
    pub(super) fn check_leftovers(&self, server: &str, locks: Vec<(String, OwnerToken)>) {
        for (key, owner) in locks {
            if owner.mark() == Some(Mark::Done) {
                self.check_done_mark(server, &key, &owner);
                continue;
            }
            // With faults, a stray acquire of an explicit owner can run after its undo. Its key stays until it expires.
            let is_stray = is_explicit_owner(owner.as_str()) && self.plan.kind.has_faults();
            // Keys can also outlive the schedule if a server's clock was set back.
            let is_allowed = self.is_exempt(&owner)
                || is_stray
                || self.has_late_grant_after_close(server, &owner)
                || !self.plan.kind.has_steady_clocks();
            self.check(is_allowed, || format!("{server}: {key} left behind by {owner}"));
        }
    }
}

/// Whether an owner token was chosen by the caller, so that many locks may have it.
fn is_explicit_owner(owner: &str) -> bool {
    owner.starts_with("chosen")
}

/// The lock's deadline, to be compared with the simulation's clock.
pub(super) fn lease_deadline(claim: &Claim) -> Option<Instant> {
    claim.lease().map(|lease| lease.valid_until()).map(crate::rt::clock::LeaseInstant::into_inner)
}
