//! The site: what a lane and its connections know of the node that they lead to.
//!
//! Whether a node is there, as the log tells it: once when it goes, with the cause, and once when it is back.

use std::{
    fmt::Display,
    mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};

use super::established::{Entry, Query, Replies};
use crate::{
    claim::{
        Claim, Wakeups,
        command::{ConnectionId, Outcome},
        release::ReleaseProgress,
    },
    error::NodeError,
    metrics,
    protocol::{error::Failure, message::Database},
    rt::{clock, lock},
    targets,
};

/// No timeout is longer, whatever was asked for: instants have an end.
const MAX_TIMEOUT: Duration = Duration::from_secs(86_400 * 365);

/// Is told what an outcome has decided of a claim's release. It is called under no mutex and must not block.
pub(crate) type OnRelease = Arc<dyn Fn(&Arc<Claim>, ReleaseProgress) + Send + Sync>;

pub(crate) struct NodeContext {
    pub(crate) name: Arc<str>,
    /// The node's place in the manager.
    pub(crate) index: usize,
    pub(crate) node_timeout: Duration,
    pub(crate) database: Arc<Database>,
    pub(crate) reachability: ReachabilityLog,
    pub(crate) on_release: OnRelease,
}

/// What was learnt, and is to be told when nobody holds a mutex.
#[derive(Default)]
pub(crate) struct Deferred {
    pub(crate) claims: Vec<(Arc<Claim>, Wakeups)>,
    queries: Vec<(oneshot::Sender<Replies>, Replies)>,
    /// Why the node is away, if that is new.
    pub(crate) node_down: Option<(DownReason, Failure)>,
    /// How many calls got no answer in time.
    pub(crate) timeouts: usize,
}

impl Deferred {
    /// Has the caller of a query told, unless that was done before.
    pub(crate) fn complete_query(&mut self, query: &mut Query, replies: Replies) {
        self.queries.extend(query.reply_tx.take().map(|caller| (caller, replies)));
    }
}

impl NodeContext {
    /// How long an answer may take.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.node_timeout.min(MAX_TIMEOUT)
    }

    pub(crate) fn error(&self, failure: Failure) -> NodeError {
        let is_config = failure.is_config_error();
        let is_permanent = failure.is_permanent();
        let error = NodeError::new(&self.name, failure);
        match (is_config, is_permanent) {
            (true, _) => error.misconfigured(),
            (false, true) => error.permanent(),
            (false, false) => error,
        }
    }

    /// Tells those who wait, and the ledger, which sees to releases.
    pub(crate) fn run_deferred(&self, deferred: &mut Deferred) {
        if let Some((reason, cause)) = deferred.node_down.take() {
            self.reachability.mark_down(reason, &cause);
        }
        (0..mem::take(&mut deferred.timeouts))
            .for_each(|_| metrics::record_node_failure(&self.name));
        for (caller, replies) in deferred.queries.drain(..) {
            // A caller that has gone misses nothing.
            let _sent = caller.send(replies);
        }
        for (claim, wakeups) in deferred.claims.drain(..) {
            wakeups.wake_and_report(&claim, &*self.on_release);
        }
    }

    /// Tells the caller that nothing was sent.
    pub(crate) fn reject(&self, entry: Entry, failure: Failure) {
        self.record_metrics(entry.sent(), Some(&failure));
        let mut deferred = Deferred::default();
        if matches!(failure, Failure::SameServer { permanent: false, .. }) {
            deferred.node_down = Some((DownReason::Unhealthy, failure.clone()));
        }
        match entry {
            Entry::Command(claim_cmd) => {
                let outcome = Outcome::NotSent(self.error(failure));
                let wakeups = claim_cmd.claim.record_outcome(
                    self.index,
                    claim_cmd.request,
                    ConnectionId::default(),
                    outcome,
                );
                deferred.claims.push((claim_cmd.claim, wakeups));
            }
            Entry::Query(mut query) => deferred.complete_query(&mut query, Err(failure)),
        }
        self.run_deferred(&mut deferred);
    }

    /// Counts an answer, or that there was none.
    pub(crate) fn record_metrics(&self, sent: Instant, failure: Option<&Failure>) {
        if !cfg!(feature = "metrics") {
            return;
        }
        match failure {
            None => metrics::record_node_latency(
                &self.name,
                clock::now().saturating_duration_since(sent),
            ),
            Some(failure) if failure.is_local() => {}
            Some(_) => metrics::record_node_failure(&self.name),
        }
    }
}

/// What was last told of a node.
#[derive(Debug)]
pub(crate) struct ReachabilityLog {
    node: Arc<str>,
    down: Mutex<Option<Down>>,
    /// The same in short, for each reply asks.
    is_down: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct Down {
    since: Instant,
    reason: DownReason,
}

/// How a node is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DownReason {
    /// It does not answer: any answer shows that it is back.
    Unreachable,
    /// It answers that it cannot do its work: only work that was done shows that it is back.
    Unhealthy,
}

impl ReachabilityLog {
    pub(crate) fn new(node: Arc<str>) -> Self {
        Self { node, down: Mutex::default(), is_down: AtomicBool::new(false) }
    }

    /// Notes that the node has gone.
    pub(crate) fn mark_down(&self, reason: DownReason, cause: &dyn Display) {
        let mut down = lock(&self.down);
        if down.is_none() {
            *down = Some(Down { since: clock::now(), reason });
            self.is_down.store(true, Ordering::Relaxed);
            tracing::warn!(target: targets::NODE, node = %self.node, %cause, "node unreachable");
        }
    }

    /// Notes an answer; `has_worked`: to a command that takes or keeps a lock.
    pub(crate) fn mark_up(&self, lock_succeeded: impl FnOnce() -> bool) {
        if !self.is_down.load(Ordering::Relaxed) {
            return;
        }
        let mut away = lock(&self.down);
        let recovered =
            |away: &mut Down| away.reason == DownReason::Unreachable || lock_succeeded();
        if let Some(Down { since, .. }) = away.take_if(recovered) {
            self.is_down.store(false, Ordering::Relaxed);
            let away = clock::now().saturating_duration_since(since);
            tracing::info!(target: targets::NODE, node = %self.node, ?away, "node reachable again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_down(reachability: &ReachabilityLog) -> bool {
        lock(&reachability.down).is_some()
    }

    #[test]
    fn a_silent_node_is_back_with_any_answer() {
        let reachability = ReachabilityLog::new("a:1".into());
        reachability.mark_down(DownReason::Unreachable, &"no answer");
        assert!(is_down(&reachability));
        reachability.mark_up(|| false);
        assert!(!is_down(&reachability));
    }

    #[test]
    fn an_unfit_node_is_back_when_it_works() {
        let reachability = ReachabilityLog::new("a:1".into());
        reachability.mark_down(DownReason::Unhealthy, &"read only");
        reachability.mark_up(|| false);
        assert!(is_down(&reachability));
        reachability.mark_up(|| true);
        assert!(!is_down(&reachability));
    }
}
