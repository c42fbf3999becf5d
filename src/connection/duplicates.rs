//! Detects nodes of a manager that are the same server, so that no server votes twice. A server that must not vote
//! receives no other command whose reply counts towards a majority either.
//!
//! Comparing names is not enough: `localhost`, an alias and a load balancer may all lead to another node's server. A
//! second vote from that server would add no safety, and after a release through one name, the server would report the
//! lock as gone through the other. So if a manager has several nodes, each new connection fetches the server's run ID,
//! the random ID that Redis generates at startup.
//!
//! - **At startup** no node is used until the others have had time to report their IDs. If two nodes are the same
//!   server, the configuration is wrong: no lock command is sent, and the error names both nodes.
//! - **Once a majority of the nodes are known to be distinct servers**, the configuration is accepted. A node that
//!   later connects to another node's server is treated as unreachable until it connects to a different server.
//! - A server that reports no ID counts as distinct. This covers proxies, and users who may not run `INFO`.
//!
//! A cluster is one node, and has the run IDs of all its masters.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::connect_task::ConnectId;
use crate::{protocol::error::Failure, rt::lock, types::validity::majority_size};

/// How long to wait for the remaining nodes once a majority has reported. It is short because a lock can be acquired
/// without them, and the wait shortens the validity of that lock.
const STRAGGLER_GRACE: Duration = Duration::from_millis(100);

/// Compares the run IDs of a manager's nodes.
#[derive(Debug)]
pub(crate) struct DuplicateDetector {
    names: Box<[Arc<str>]>,
    state: Mutex<DetectorState>,
    /// Notified when a node reports its run IDs or turns out to be unreachable.
    changed: Notify,
}

#[derive(Debug)]
struct DetectorState {
    nodes: Box<[RunIds]>,
    /// Each node's newest connect. Reports from older ones are ignored, because they may describe another server.
    newest_connects: Box<[ConnectId]>,
    /// Whether a majority of the nodes are known to be distinct servers. Once set, startup is over.
    is_majority_distinct: bool,
}

/// What a node has reported.
#[derive(Clone, Debug)]
enum RunIds {
    /// The node has not been queried, or has not replied yet.
    Pending,
    /// Connecting failed, or the node was excluded as a duplicate.
    Unreachable,
    /// The run IDs of the node's servers. Empty if the node does not report any.
    Reported(Vec<String>),
}

impl DuplicateDetector {
    /// Creates a detector. Each item is a node's name, and whether the node is in memory and thus has no run ID.
    pub(crate) fn new<'a>(nodes: impl Iterator<Item = (&'a str, bool)> + Clone) -> Self {
        let initial_ids = |(_, is_in_memory)| {
            if is_in_memory { RunIds::Reported(Vec::new()) } else { RunIds::Pending }
        };
        let state = DetectorState {
            nodes: nodes.clone().map(initial_ids).collect(),
            newest_connects: nodes.clone().map(|_| 0).collect(),
            is_majority_distinct: false,
        };
        let names = nodes.map(|(name, _)| name.into()).collect();
        Self { names, state: Mutex::new(state), changed: Notify::new() }
    }

    /// Whether the manager has more than one node. If not, there are no run IDs to compare.
    pub(super) const fn has_multiple_nodes(&self) -> bool {
        self.names.len() > 1
    }

    /// Whether a majority of the nodes has connected at some time.
    pub(super) fn has_majority_connected(&self) -> bool {
        let state = lock(&self.state);
        state.is_majority_distinct || state.reported_count() >= majority_size(state.nodes.len())
    }

    /// Starts the check of a node. If the returned value is dropped without a call to [`PendingCheck::finish`], the
    /// other nodes stop waiting for this one.
    pub(super) fn start_check(&self, node: usize, connect: ConnectId) -> PendingCheck<'_> {
        let mut state = lock(&self.state);
        state.newest_connects[node] = state.newest_connects[node].max(connect);
        // After startup a node keeps its old IDs while it reconnects, so that no other node can take over its server.
        if !state.is_majority_distinct && state.newest_connects[node] == connect {
            state.nodes[node] = RunIds::Pending;
        }
        PendingCheck { detector: self, node, connect }
    }

    /// Waits until all nodes have reported or failed, for at most `timeout`. Once a majority has reported, the total
    /// wait is also limited to [`STRAGGLER_GRACE`].
    async fn wait_for_reports(&self, timeout: Duration) {
        let started_at = Instant::now();
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let max_wait = match lock(&self.state).outstanding_reports() {
                OutstandingReports::None => return,
                OutstandingReports::Minority => STRAGGLER_GRACE.min(timeout),
                OutstandingReports::NoQuorum => timeout,
            };
            if timeout_at(started_at + max_wait, changed).await.is_err() {
                return;
            }
        }
    }

    /// Returns why the node must not vote, or `None` if it may.
    fn find_duplicate(&self, node: usize, connect: ConnectId) -> Option<Failure> {
        let mut state = lock(&self.state);
        if state.newest_connects[node] != connect {
            return Some(Failure::NotConnected);
        }
        let node_count = state.nodes.len();
        let name_of = |node: usize| self.names[node].clone();
        if state.is_majority_distinct {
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
        state.is_majority_distinct = state.reported_count() >= majority_size(node_count);
        None
    }
}

/// Which reports are still worth waiting for.
enum OutstandingReports {
    /// No node is pending, or startup is over.
    None,
    /// A majority has reported, but some nodes have not.
    Minority,
    /// Fewer than a majority have reported, and some nodes are still pending.
    NoQuorum,
}

impl DetectorState {
    fn reported_count(&self) -> usize {
        self.nodes.iter().filter(|node| matches!(node, RunIds::Reported(_))).count()
    }

    fn outstanding_reports(&self) -> OutstandingReports {
        let is_pending = |node: &RunIds| matches!(node, RunIds::Pending);
        if self.is_majority_distinct || !self.nodes.iter().any(is_pending) {
            OutstandingReports::None
        } else if self.reported_count() >= majority_size(self.nodes.len()) {
            OutstandingReports::Minority
        } else {
            OutstandingReports::NoQuorum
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

/// A node whose run IDs are being fetched.
pub(crate) struct PendingCheck<'a> {
    detector: &'a DuplicateDetector,
    node: usize,
    connect: ConnectId,
}

impl PendingCheck<'_> {
    /// Records the node's run IDs, and waits up to `timeout` for the other nodes. Returns why the node must not vote,
    /// or `None` if it may.
    pub(super) async fn finish(self, run_ids: Vec<String>, timeout: Duration) -> Option<Failure> {
        if !self.detector.has_multiple_nodes() {
            return None;
        }
        {
            let mut state = lock(&self.detector.state);
            if state.newest_connects[self.node] == self.connect {
                state.nodes[self.node] = RunIds::Reported(run_ids);
            }
        }
        self.detector.changed.notify_waiters();
        self.detector.wait_for_reports(timeout).await;
        self.detector.find_duplicate(self.node, self.connect)
    }
}

impl Drop for PendingCheck<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.detector.state);
        let is_newest = state.newest_connects[self.node] == self.connect;
        if is_newest && matches!(state.nodes[self.node], RunIds::Pending) {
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

    /// Checks a node that reports `run_ids`, and returns the error message, if any.
    async fn check_node(
        detector: &DuplicateDetector,
        node: usize,
        run_ids: &[&str],
    ) -> Option<String> {
        let run_ids = run_ids.iter().map(|run| (*run).to_owned()).collect();
        let failure = detector.start_check(node, 1).finish(run_ids, TIMEOUT).await?;
        Some(format!("{failure}{}", if failure.is_permanent() { ", for good" } else { "" }))
    }

    async fn check_all(detector: &DuplicateDetector, run_ids: &[&[&str]]) -> Vec<Option<String>> {
        join_all(
            run_ids.iter().enumerate().map(|(node, run_ids)| check_node(detector, node, run_ids)),
        )
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn duplicate_at_startup_excludes_all_nodes() {
        let detector = detector(3);
        let result = check_all(&detector, &[&["a"], &["b"], &["a"]]).await;
        let problem = "n0:6379 and n2:6379 are the same server; list each server once, with the Sentinels of one \
                       master or the servers of one cluster in one URL, for good";
        assert_eq!(result, vec![Some(problem.to_owned()); 3]);
        assert_eq!(check_node(&detector, 1, &["b"]).await.unwrap(), problem, "the error persists");
        assert_eq!(check_node(&detector, 2, &["c"]).await, None, "the duplicate is gone");
    }

    #[tokio::test(start_paused = true)]
    async fn duplicate_after_startup_excludes_only_changed_node() {
        let detector = detector(3);
        assert_eq!(check_all(&detector, &[&["a"], &["b"], &["c"]]).await, vec![None; 3]);
        let problem = "n0:6379 and n1:6379 are the same server";
        assert_eq!(check_node(&detector, 1, &["a"]).await.unwrap(), problem);
        assert_eq!(check_node(&detector, 0, &["a"]).await, None, "node 0 keeps its server");
        assert_eq!(check_node(&detector, 2, &["b"]).await, None, "no other node has b now");
        assert_eq!(check_node(&detector, 1, &["c"]).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn cluster_and_its_member_are_duplicates() {
        let result = check_all(&detector(2), &[&["a", "b", "c"], &["b"]]).await;
        assert!(result.iter().all(Option::is_some), "{result:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn node_without_run_id_counts_as_distinct() {
        assert_eq!(check_all(&detector(3), &[&[], &[], &["a"]]).await, vec![None; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn check_waits_only_grace_period_for_pending_minority() {
        let (detector, started_at) = (detector(3), Instant::now());
        let _pending = detector.start_check(2, 1);
        assert_eq!(check_all(&detector, &[&["a"], &["b"]]).await, vec![None; 2]);
        assert_eq!(started_at.elapsed(), STRAGGLER_GRACE);
    }

    #[tokio::test(start_paused = true)]
    async fn check_does_not_wait_for_unreachable_node() {
        let (detector, started_at) = (detector(2), Instant::now());
        let (result, ()) = tokio::join!(check_node(&detector, 0, &["a"]), async {
            drop(detector.start_check(1, 1));
        });
        assert_eq!((result, started_at.elapsed()), (None, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn superseded_connect_does_not_replace_run_ids() {
        let detector = DuplicateDetector::new([("a:1", false), ("b:1", false)].into_iter());
        let superseded = detector.start_check(0, 1);
        assert!(detector.start_check(0, 2).finish(vec!["new".into()], TIMEOUT).await.is_none());
        assert!(superseded.finish(vec!["old".into()], TIMEOUT).await.is_some());
        drop(detector.start_check(0, 1));
        assert!(check_node(&detector, 1, &["new"]).await.is_some());
    }
}
