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
const LONGEST_PATIENCE: Duration = Duration::from_secs(86_400 * 365);

/// Is told what an outcome has decided of a claim's release. It is called under no mutex and must not block.
pub(crate) type OnRelease = Arc<dyn Fn(&Arc<Claim>, ReleaseProgress) + Send + Sync>;

pub(crate) struct Site {
    pub(crate) name: Arc<str>,
    /// The node's place in the manager.
    pub(crate) index: usize,
    pub(crate) node_timeout: Duration,
    pub(crate) database: Arc<Database>,
    pub(crate) presence: Presence,
    pub(crate) on_release: OnRelease,
}

/// What was learnt, and is to be told when nobody holds a mutex.
#[derive(Default)]
pub(crate) struct Untold {
    pub(crate) claims: Vec<(Arc<Claim>, Wakeups)>,
    queries: Vec<(oneshot::Sender<Replies>, Replies)>,
    /// Why the node is away, if that is new.
    pub(crate) absence: Option<(Absence, Failure)>,
    /// How many calls got no answer in time.
    pub(crate) silent: usize,
}

impl Untold {
    /// Has the caller of a query told, unless that was done before.
    pub(crate) fn answer(&mut self, query: &mut Query, replies: Replies) {
        self.queries.extend(query.caller.take().map(|caller| (caller, replies)));
    }
}

impl Site {
    /// How long an answer may take.
    pub(crate) fn patience(&self) -> Duration {
        self.node_timeout.min(LONGEST_PATIENCE)
    }

    pub(crate) fn error(&self, failure: Failure) -> NodeError {
        let is_setting = failure.is_config_error();
        let is_lasting = failure.is_permanent();
        let error = NodeError::new(&self.name, failure);
        match (is_setting, is_lasting) {
            (true, _) => error.misconfigured(),
            (false, true) => error.permanent(),
            (false, false) => error,
        }
    }

    /// Tells those who wait, and the ledger, which sees to releases.
    pub(crate) fn tell(&self, untold: &mut Untold) {
        if let Some((how, cause)) = untold.absence.take() {
            self.presence.goes(how, &cause);
        }
        (0..mem::take(&mut untold.silent)).for_each(|_| metrics::record_node_failure(&self.name));
        for (caller, replies) in untold.queries.drain(..) {
            // A caller that has gone misses nothing.
            let _told = caller.send(replies);
        }
        for (claim, news) in untold.claims.drain(..) {
            news.wake_and_report(&claim, &*self.on_release);
        }
    }

    /// Tells the caller that nothing was sent.
    pub(crate) fn refuse(&self, entry: Entry, failure: Failure) {
        self.count(entry.sent(), Some(&failure));
        let mut untold = Untold::default();
        if matches!(failure, Failure::SameServer { permanent: false, .. }) {
            untold.absence = Some((Absence::Unfit, failure.clone()));
        }
        match entry {
            Entry::Command(posted) => {
                let outcome = Outcome::NotSent(self.error(failure));
                let news = posted.claim.record_outcome(
                    self.index,
                    posted.asked,
                    ConnectionId::default(),
                    outcome,
                );
                untold.claims.push((posted.claim, news));
            }
            Entry::Query(mut query) => untold.answer(&mut query, Err(failure)),
        }
        self.tell(&mut untold);
    }

    /// Counts an answer, or that there was none.
    pub(crate) fn count(&self, sent: Instant, failure: Option<&Failure>) {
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
pub(crate) struct Presence {
    node: Arc<str>,
    away: Mutex<Option<Away>>,
    /// The same in short, for each reply asks.
    is_away: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct Away {
    since: Instant,
    how: Absence,
}

/// How a node is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    /// It does not answer: any answer shows that it is back.
    Silent,
    /// It answers that it cannot do its work: only work that was done shows that it is back.
    Unfit,
}

impl Presence {
    pub(crate) fn new(node: Arc<str>) -> Self {
        Self { node, away: Mutex::default(), is_away: AtomicBool::new(false) }
    }

    /// Notes that the node has gone.
    pub(crate) fn goes(&self, how: Absence, cause: &dyn Display) {
        let mut away = lock(&self.away);
        if away.is_none() {
            *away = Some(Away { since: clock::now(), how });
            self.is_away.store(true, Ordering::Relaxed);
            tracing::warn!(target: targets::NODE, node = %self.node, %cause, "node unreachable");
        }
    }

    /// Notes an answer; `has_worked`: to a command that takes or keeps a lock.
    pub(crate) fn answers(&self, has_worked: impl FnOnce() -> bool) {
        if !self.is_away.load(Ordering::Relaxed) {
            return;
        }
        let mut away = lock(&self.away);
        let is_back = |away: &mut Away| away.how == Absence::Silent || has_worked();
        if let Some(Away { since, .. }) = away.take_if(is_back) {
            self.is_away.store(false, Ordering::Relaxed);
            let away = clock::now().saturating_duration_since(since);
            tracing::info!(target: targets::NODE, node = %self.node, ?away, "node reachable again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_away(presence: &Presence) -> bool {
        lock(&presence.away).is_some()
    }

    #[test]
    fn a_silent_node_is_back_with_any_answer() {
        let presence = Presence::new("a:1".into());
        presence.goes(Absence::Silent, &"no answer");
        assert!(is_away(&presence));
        presence.answers(|| false);
        assert!(!is_away(&presence));
    }

    #[test]
    fn an_unfit_node_is_back_when_it_works() {
        let presence = Presence::new("a:1".into());
        presence.goes(Absence::Unfit, &"read only");
        presence.answers(|| false);
        assert!(is_away(&presence));
        presence.answers(|| true);
        assert!(!is_away(&presence));
    }
}
