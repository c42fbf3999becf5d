//! The kinds of lock that hosts compete for, behind one way to request them.

use std::time::Duration;

use tokio::time::timeout;

use super::deployment::{Host, SETTLE_TIME};
use crate::{
    LockGuard, LockSet, OwnerToken, Result, Retry,
    simulation::{
        client::with_ttl,
        plan::{ELECTION, Role, SEMAPHORE},
        process::now,
        world::Sim,
    },
};

pub(super) const KEY: &str = "k0";
const SET: [&str; 3] = [KEY, "k1", "k2"];
const ANY: [&str; 2] = [KEY, "k1"];
const MAX_PERMITS: usize = 2;

/// What all hosts of a schedule compete for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Lock,
    /// A lock for which each host has its own chosen owner token.
    ChosenOwner,
    /// A shared lock. Hosts with an even index read, and the others write.
    ReadersAndWriters,
    Set,
    /// A semaphore with this many permits.
    Permits(usize),
    /// `lock_any` with two keys.
    Any,
    /// The leadership of an election. A campaign always waits, and its lock is always renewed.
    Leader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// `try_acquire`.
    Never,
    /// `acquire` with this wait timeout, which may be zero.
    For(Duration),
    /// `acquire` without a wait timeout.
    Forever,
    /// `acquire` without a wait timeout, and with at most `count` retries.
    Retries { count: u32, delay: Duration },
}

/// How a host keeps its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Upkeep {
    AutoRenew,
    StartRenewal,
    /// The request sets no TTL, so the manager's default must equal [`Request::ttl`].
    Implied,
    /// The host calls `extend` itself, if at all.
    Extend,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) subject: Subject,
    pub(super) ttl: Duration,
    pub(super) upkeep: Upkeep,
    pub(super) progress_timeout: Option<Duration>,
}

/// The keys of all subjects.
pub(in crate::simulation) fn all_keys() -> Vec<String> {
    [Subject::Set, Subject::Permits(MAX_PERMITS), Subject::Leader].map(Subject::keys).concat()
}

impl Subject {
    pub(super) const WITHOUT_LEADER: [Self; 7] = [
        Self::Lock,
        Self::ChosenOwner,
        Self::ReadersAndWriters,
        Self::Set,
        Self::Permits(1),
        Self::Permits(MAX_PERMITS),
        Self::Any,
    ];

    /// Draws a subject that works with the plan's fencing.
    pub(super) fn draw(sim: &Sim) -> Self {
        let permits = Self::Permits(1 + sim.rng.index(MAX_PERMITS));
        if sim.plan.unfenced {
            return *sim.rng.pick(&[Self::Lock, Self::Set, permits]);
        }
        let fenced = [Self::ChosenOwner, Self::ReadersAndWriters, Self::Leader];
        *sim.rng.pick(&[[Self::Lock, Self::Set, permits], fenced, fenced].concat())
    }

    pub(super) fn keys(self) -> Vec<String> {
        match self {
            Self::Lock | Self::ChosenOwner | Self::ReadersAndWriters => vec![KEY.into()],
            Self::Set => SET.map(String::from).into(),
            Self::Permits(permits) => {
                (0..permits).map(|slot| format!("{SEMAPHORE}#{slot}")).collect()
            }
            Self::Any => ANY.map(String::from).into(),
            Self::Leader => vec![ELECTION.into()],
        }
    }

    /// How many writers can hold the subject at once.
    pub(super) const fn capacity(self) -> usize {
        match self {
            Self::Permits(permits) => permits,
            Self::Any => ANY.len(),
            _ => 1,
        }
    }

    pub(super) fn role(self, host: &Host) -> Role {
        if self == Self::ReadersAndWriters && host.index.is_multiple_of(2) {
            Role::Reader
        } else {
            Role::Writer
        }
    }
}

macro_rules! with_progress_timeout {
    ($request:expr, $settings:expr) => {
        match $settings.progress_timeout {
            Some(timeout) => $request.progress_timeout(timeout),
            None => $request,
        }
    };
}

/// Applies the settings to a request of any type and sends it. The request types share no trait.
macro_rules! send {
    ($request:expr, $settings:expr, $wait:expr) => {{
        let ttl = ($settings.upkeep != Upkeep::Implied).then_some($settings.ttl);
        let request = with_progress_timeout!(with_ttl!($request, ttl), $settings);
        let needs_auto_renew =
            $settings.upkeep == Upkeep::AutoRenew && $settings.progress_timeout.is_none();
        let request = if needs_auto_renew { request.auto_renew() } else { request };
        match $wait {
            Wait::Never => Box::pin(request.try_acquire()).await,
            Wait::For(wait) => Box::pin(request.wait_timeout(wait).acquire()).await,
            Wait::Forever => Box::pin(request.acquire()).await,
            Wait::Retries { count, delay } => {
                let retry = Retry::jittered(delay, Duration::ZERO).max_retries(count);
                Box::pin(request.retry(retry).acquire()).await
            }
        }
    }};
}

impl Request {
    /// Stops the renewal that a `progress_timeout` has turned on, if the host must start it or extend the lock itself.
    pub(super) fn stop_unwanted_renewal(self, guard: &LockGuard) {
        if matches!(self.upkeep, Upkeep::StartRenewal | Upkeep::Extend) {
            guard.stop_renewal();
        }
    }

    /// Sends the request from `host`, and passes the guards to the safety checks. Returns no guards if it fails.
    pub(super) async fn send(self, sim: &Sim, host: &Host, wait: Wait) -> Vec<LockGuard> {
        let (name, started) = (&host.process.name, now());
        sim.trace.log(name, format_args!("requests {:?}, wait {wait:?}", self.subject));
        let guards = host.process.run(self.acquire(host, wait)).await.unwrap_or_else(|error| {
            sim.trace.log(name, format_args!("failed: {error}"));
            sim.oracle.check_cause(&error);
            sim.oracle.check(!error.is_config(), || format!("invalid request: {error}"));
            Vec::new()
        });
        guards.iter().for_each(|guard| sim.oracle.acquired(&host.process, guard, started, false));
        guards
    }

    /// Like [`send`](Self::send), but without the safety checks. Must run in the host's process.
    pub(super) async fn acquire(self, host: &Host, wait: Wait) -> Result<Vec<LockGuard>> {
        let manager = &host.manager;
        let request = match self.subject {
            Subject::Set => {
                return send!(manager.lock_all(SET), self, wait).map(LockSet::into_guards);
            }
            Subject::Permits(permits) => {
                return Ok(vec![send!(manager.semaphore(SEMAPHORE, permits), self, wait)?]);
            }
            Subject::Any => return Ok(vec![send!(manager.lock_any(ANY), self, wait)?]),
            Subject::Leader => {
                // A campaign has no limits of its own, so it is cancelled, but not before it can have won.
                let wait = match wait {
                    Wait::Never => SETTLE_TIME,
                    Wait::For(wait) => wait.max(SETTLE_TIME),
                    Wait::Forever => Duration::MAX,
                    Wait::Retries { count, delay } => delay * count + SETTLE_TIME,
                };
                let election =
                    with_progress_timeout!(manager.election(ELECTION).ttl(self.ttl), self);
                let campaign = Box::pin(election.campaign());
                return timeout(wait, campaign).await.into_iter().collect();
            }
            Subject::ChosenOwner => {
                manager.lock(KEY).owner(OwnerToken::new(format!("chosen-{}", host.process.name))?)
            }
            subject if subject.role(host) == Role::Reader => manager.lock(KEY).shared(),
            Subject::Lock | Subject::ReadersAndWriters => manager.lock(KEY),
        };
        Ok(vec![send!(request, self, wait)?])
    }
}
