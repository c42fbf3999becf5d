//! Which servers the nodes of a manager lead to: no server may vote twice.
//!
//! The names do not tell. `localhost`, an alias and a load balancer may all lead to a server that another node names too.
//! Its second vote would be worth nothing, and after the release by one name it would say by the other that the lock is
//! gone. So each new connection of a quorum asks for the ID of the server's run.
//!
//! - **At first** no node is used before the others have had time to tell, too. If two of them are one server, the
//!   setting is wrong: none is asked for a lock, and the caller learns both names.
//! - **Once a majority is known to be as many servers**, the setting is right. A name that leads to another node's server
//!   from then on is out, as if it were silent, until it leads elsewhere.
//! - A server that does not tell counts as one of its own: proxies, and users who may not ask.
//!
//! A cluster is one node, and all its masters are its servers.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::{protocol::error::Failure, rt::lock, types::validity::quorum};

/// How long the last nodes may take to tell once a majority could: there can be a lock without them, and its time runs.
const STRAGGLER_GRACE: Duration = Duration::from_millis(100);

/// The servers of a manager's nodes.
#[derive(Debug)]
pub(crate) struct DuplicateDetector {
    names: Box<[Arc<str>]>,
    state: Mutex<DetectorState>,
    changed: Notify,
}

#[derive(Debug)]
struct DetectorState {
    nodes: Box<[RunIds]>,
    /// A majority of the nodes is known to be as many servers.
    majority_distinct: bool,
}

/// What a node has told.
#[derive(Clone, Debug)]
enum RunIds {
    /// It was not asked, or has not answered yet.
    Pending,
    Unreachable,
    /// The IDs of its servers' runs, as far as it tells them.
    Reported(Vec<String>),
}

impl DuplicateDetector {
    /// Takes each node's name, and whether the node is in memory and thus has no run ID.
    pub(crate) fn new<'a>(nodes: impl Iterator<Item = (&'a str, bool)> + Clone) -> Self {
        let initial = |(_, is_in_memory)| {
            if is_in_memory { RunIds::Reported(Vec::new()) } else { RunIds::Pending }
        };
        let state =
            DetectorState { nodes: nodes.clone().map(initial).collect(), majority_distinct: false };
        let names = nodes.map(|(name, _)| name.into()).collect();
        Self { names, state: Mutex::new(state), changed: Notify::new() }
    }

    /// Whether there is anything to compare.
    pub(crate) const fn has_multiple_nodes(&self) -> bool {
        self.names.len() > 1
    }

    /// Begins to ask a node. Dropping the roll call says that it is not to be waited for.
    pub(crate) fn start_check(&self, node: usize) -> PendingCheck<'_> {
        let mut state = lock(&self.state);
        // Later, what it was is another's only if it leads elsewhere now.
        if !state.majority_distinct {
            state.nodes[node] = RunIds::Pending;
        }
        PendingCheck { detector: self, node }
    }

    /// Waits until the nodes have told who they are, or what the others would tell can wait.
    async fn wait_for_reports(&self, timeout: Duration) {
        let started = Instant::now();
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let max_wait = match lock(&self.state).outstanding() {
                Outstanding::None => return,
                Outstanding::Minority => STRAGGLER_GRACE.min(timeout),
                Outstanding::NoQuorum => timeout,
            };
            if timeout_at(started + max_wait, changed).await.is_err() {
                return;
            }
        }
    }

    /// Why the node must not vote, if it must not.
    fn find_duplicate(&self, node: usize) -> Option<Failure> {
        let mut state = lock(&self.state);
        let node_count = state.nodes.len();
        let name_of = |node: usize| self.names[node].clone();
        if state.majority_distinct {
            let other =
                (0..node_count).find(|other| *other != node && state.share_server(*other, node))?;
            state.nodes[node] = RunIds::Unreachable;
            return Some(Failure::SameServer {
                nodes: [name_of(other), name_of(node)],
                permanent: false,
            });
        }
        let mut pairs =
            (0..node_count).flat_map(|one| (one + 1..node_count).map(move |other| (one, other)));
        if let Some((one, other)) = pairs.find(|(one, other)| state.share_server(*one, *other)) {
            return Some(Failure::SameServer {
                nodes: [name_of(one), name_of(other)],
                permanent: true,
            });
        }
        state.majority_distinct = state.reported_count() >= quorum(node_count);
        None
    }
}

/// Who has not told yet.
enum Outstanding {
    None,
    /// A majority has told.
    Minority,
    NoQuorum,
}

impl DetectorState {
    fn reported_count(&self) -> usize {
        self.nodes.iter().filter(|node| matches!(node, RunIds::Reported(_))).count()
    }

    fn outstanding(&self) -> Outstanding {
        let is_pending = |node: &RunIds| matches!(node, RunIds::Pending);
        if self.majority_distinct || !self.nodes.iter().any(is_pending) {
            Outstanding::None
        } else if self.reported_count() >= quorum(self.nodes.len()) {
            Outstanding::Minority
        } else {
            Outstanding::NoQuorum
        }
    }

    /// Whether two nodes have a server in common.
    fn share_server(&self, one: usize, other: usize) -> bool {
        match (&self.nodes[one], &self.nodes[other]) {
            (RunIds::Reported(one), RunIds::Reported(other)) => {
                one.iter().any(|id| other.contains(id))
            }
            _ => false,
        }
    }
}

/// A node that is being asked who it is.
pub(crate) struct PendingCheck<'a> {
    detector: &'a DuplicateDetector,
    node: usize,
}

impl PendingCheck<'_> {
    /// Notes the answer. Returns why the node must not vote, if it must not, once the others have told too or `patience`
    /// is over.
    pub(crate) async fn finish(self, run_ids: Vec<String>, timeout: Duration) -> Option<Failure> {
        if !self.detector.has_multiple_nodes() {
            return None;
        }
        lock(&self.detector.state).nodes[self.node] = RunIds::Reported(run_ids);
        self.detector.changed.notify_waiters();
        self.detector.wait_for_reports(timeout).await;
        self.detector.find_duplicate(self.node)
    }
}

impl Drop for PendingCheck<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.detector.state);
        if matches!(state.nodes[self.node], RunIds::Pending) {
            state.nodes[self.node] = RunIds::Unreachable;
            drop(state);
            self.detector.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn detector(count: usize) -> DuplicateDetector {
        let names: Vec<_> = (0..count).map(|number| format!("n{number}:6379")).collect();
        DuplicateDetector::new(names.iter().map(|name| (name.as_str(), false)))
    }

    /// What comes of asking a node whose servers have these runs.
    async fn check_node(
        detector: &DuplicateDetector,
        node: usize,
        run_ids: &[&str],
    ) -> Option<String> {
        let run_ids = run_ids.iter().map(|run| (*run).to_owned()).collect();
        let failure = detector.start_check(node).finish(run_ids, TIMEOUT).await?;
        Some(format!("{failure}{}", if failure.is_permanent() { ", for good" } else { "" }))
    }

    async fn check_all(detector: &DuplicateDetector, run_ids: &[&[&str]]) -> Vec<Option<String>> {
        join_all(
            run_ids.iter().enumerate().map(|(node, run_ids)| check_node(detector, node, run_ids)),
        )
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn none_is_used_while_two_are_one() {
        let detector = detector(3);
        let result = check_all(&detector, &[&["a"], &["b"], &["a"]]).await;
        let problem = "n0:6379 and n2:6379 are the same server, for good";
        assert_eq!(result, vec![Some(problem.to_owned()); 3]);
        assert_eq!(check_node(&detector, 1, &["b"]).await.unwrap(), problem, "it stays so");
        assert_eq!(check_node(&detector, 2, &["c"]).await, None, "it is mended");
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_comes_to_lead_to_anothers_server_is_out() {
        let detector = detector(3);
        assert_eq!(check_all(&detector, &[&["a"], &["b"], &["c"]]).await, vec![None; 3]);
        let problem = "n0:6379 and n1:6379 are the same server";
        assert_eq!(check_node(&detector, 1, &["a"]).await.unwrap(), problem);
        assert_eq!(check_node(&detector, 0, &["a"]).await, None, "the server is its own");
        assert_eq!(check_node(&detector, 2, &["b"]).await, None, "nobody has that now");
        assert_eq!(check_node(&detector, 1, &["c"]).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_has_a_server_in_common_with_one_of_its_servers() {
        let result = check_all(&detector(2), &[&["a", "b", "c"], &["b"]]).await;
        assert!(result.iter().all(Option::is_some), "{result:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_not_tell_is_one_of_its_own() {
        assert_eq!(check_all(&detector(3), &[&[], &[], &["a"]]).await, vec![None; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_long_for_the_silent() {
        let (detector, started) = (detector(3), Instant::now());
        let _pending = detector.start_check(2);
        assert_eq!(check_all(&detector, &[&["a"], &["b"]]).await, vec![None; 2]);
        assert_eq!(started.elapsed(), STRAGGLER_GRACE);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_who_is_out_of_reach() {
        let (detector, started) = (detector(2), Instant::now());
        let (result, ()) =
            tokio::join!(check_node(&detector, 0, &["a"]), async { drop(detector.start_check(1)) });
        assert_eq!((result, started.elapsed()), (None, Duration::ZERO));
    }
}
