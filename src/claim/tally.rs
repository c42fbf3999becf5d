//! Read-only queries over a claim's node states: whether an attempt or round is decided, which locks block the key and
//! for how long, and which nodes could not be reached.
//!
//! A *claim* is one attempt to acquire a lock, and the lock that it becomes. A *round* sends one command to one or more
//! nodes; in these queries, round 0 stands for any round. A *vote* is one node's grant. Refusals are *decisive* if they
//! rule out a majority. A *done mark* is a value left in the key to show that the lock's work has been completed.

use std::time::Duration;

use super::{
    ClaimState,
    command::{Conflict, Response},
    fencing::{CounterStatus, TokenChoice, choose},
    node_state::NodeState,
    wait::Condition,
};
use crate::{
    error::{Error, LossReason, NodeError},
    rt::clock::LeaseInstant,
    types::{PerNode, SmallList, node_set::NodeSet, validity::majority_size},
};

/// Tolerance for nodes reporting TTLs in whole milliseconds.
const TTL_ROUNDING: Duration = Duration::from_millis(2);

impl ClaimState {
    /// Whether a task that waits for `condition` can proceed.
    pub(crate) fn is_met(&self, condition: Condition) -> bool {
        match condition {
            Condition::VoteDecided { wait_for_reachability } => match self.choose_token() {
                TokenChoice::Agreed(_) | TokenChoice::Raise { .. } => true,
                choice => self.can_stop_waiting(&choice, wait_for_reachability),
            },
            Condition::RefusalsConclusive { identify_split } => {
                let is_conclusive =
                    self.refusals().is_decisive() && !(identify_split && self.is_split());
                is_conclusive || !self.has_pending_node()
            }
            Condition::NodeOutcome { node, round } => self.node_states[node].has_outcome(round),
            Condition::RoundDecided { round } => self.is_round_decided(round),
            Condition::HeldMarkDecided => self.held_mark_round.is_none_or(|round| {
                self.reached_count(round) >= self.majority_size || !self.is_round_open(round)
            }),
            Condition::ReleaseDecided => self.is_finished || self.release_result().is_some(),
        }
    }

    /// Returns the fencing token on which a majority agrees, or else the attempt's next step.
    pub(crate) fn choose_token(&self) -> TokenChoice {
        choose(self.node_states.iter().map(NodeState::counter_status), self.majority_size)
    }

    /// Whether the attempt has failed, and the replies show whether the cause is contention or an outage. With
    /// `wait_for_reachability`, they must show whether a majority is reachable even if the refusals are decisive.
    pub(crate) fn has_failed_with_known_cause(&self, wait_for_reachability: bool) -> bool {
        let choice = self.choose_token();
        matches!(choice, TokenChoice::Impossible | TokenChoice::Wait)
            && self.can_stop_waiting(&choice, wait_for_reachability)
    }

    /// Whether an attempt without a majority can stop waiting for replies.
    fn can_stop_waiting(&self, choice: &TokenChoice, wait_for_reachability: bool) -> bool {
        *choice == TokenChoice::Impossible && self.is_cause_certain(wait_for_reachability)
            || !self.has_pending_node()
    }

    /// The refusals that the nodes have replied with.
    pub(crate) fn refusals(&self) -> Refusals<'_> {
        Refusals::new(
            self.node_states.iter().filter_map(NodeState::refusal),
            self.node_states.len(),
        )
    }

    /// Whether some node has granted the attempt.
    pub(crate) fn has_votes(&self) -> bool {
        self.node_states.iter().any(|node_state| node_state.counter_status().token().is_some())
    }

    /// Whether the outstanding replies can no longer change the failure from contention to an outage, or the reverse.
    fn is_cause_certain(&self, wait_for_reachability: bool) -> bool {
        let pending_count =
            self.count_nodes(|node_state| node_state.counter_status() == CounterStatus::Pending);
        let refusals = self.refusals();
        if refusals.is_decisive() {
            return !wait_for_reachability || self.is_reachability_known();
        }
        refusals.cannot_become_decisive(pending_count) && self.is_reachability_known()
    }

    /// Whether it is certain either that a majority of the nodes is reachable, or that no majority is.
    fn is_reachability_known(&self) -> bool {
        let failed_count = self.count_nodes(|node_state| node_state.error().is_some());
        self.reached_count(0) >= self.majority_size
            || failed_count > self.node_states.len() - self.majority_size
    }

    /// Whether the vote is split: a majority replied, and other clients have some of the nodes, but none has a majority.
    /// Their attempts may then fail too, and release their keys soon.
    pub(crate) fn is_split(&self) -> bool {
        let refusals = self.refusals();
        // A missing key is a refusal without a lock ID.
        let has_rival = refusals.count(|refusal| !refusal.lock_id.is_empty()) > 0;
        self.reached_count(0) >= self.majority_size && has_rival && refusals.is_split()
    }

    /// Whether a majority has the lock until `deadline`, allowing for rounding by the nodes.
    pub(crate) fn has_quorum_until(&self, deadline: LeaseInstant) -> bool {
        self.quorum_deadline()
            .is_some_and(|quorum_deadline| quorum_deadline + TTL_ROUNDING >= deadline)
    }

    /// Whether more than half of all nodes have a vote that lasts until `deadline`. Counts independently of
    /// `quorum_deadline`, so that assertions can check its result.
    pub(super) fn recount_confirms_quorum_until(&self, deadline: LeaseInstant) -> bool {
        let votes = self.count_nodes(|node_state| node_state.vote.valid_until >= Some(deadline));
        2 * votes > self.node_states.len()
    }

    /// The nodes that have granted the attempt. Those whose reply is outstanding count too.
    pub(crate) fn nodes_with_possible_vote(&self) -> PerNode<usize> {
        let may_have_vote = |node_state: &NodeState| {
            node_state.counter_status().token().is_some() || node_state.is_pending()
        };
        (0..self.node_states.len()).filter(|node| may_have_vote(&self.node_states[*node])).collect()
    }

    /// The nodes whose latest outcome is a failure.
    pub(crate) fn failed_nodes(&self) -> NodeSet {
        let node_states = self.node_states.iter().enumerate();
        node_states.filter_map(|(node, node_state)| node_state.error().map(|_| node)).collect()
    }

    /// How many nodes have confirmed `round`.
    pub(crate) fn confirmed_count(&self, round: u32) -> usize {
        self.count_nodes(|node_state| node_state.has_confirmed(round))
    }

    /// How many nodes replied in `round` or later without a usable vote: a refusal, or a grant that is stale or has the
    /// wrong fencing counter. If another guard that shares the lock has released it, all nodes count.
    pub(crate) fn non_vote_count(&self, round: u32) -> usize {
        if self.released_by_other_guard {
            return self.node_states.len();
        }
        self.count_nodes(|node_state| node_state.has_replied_without_vote(round))
    }

    /// How many nodes have replied in `round` or later, with or without a usable vote.
    pub(crate) fn reached_count(&self, round: u32) -> usize {
        self.count_nodes(|node_state| {
            node_state.has_confirmed(round) || node_state.has_replied_without_vote(round)
        })
    }

    /// How many nodes replied in `round`, and the errors of the others.
    pub(crate) fn round_summary(&self, round: u32) -> RoundSummary {
        let errors: Vec<NodeError> = self
            .node_states
            .iter()
            .filter(|node_state| node_state.has_outcome(round) && !node_state.has_confirmed(round))
            .filter_map(NodeState::error)
            .cloned()
            .collect();
        let reached = self.reached_count(round);
        let unheard = self.node_states.len() - reached - errors.len();
        RoundSummary { needed: self.majority_size, reached, errors, unheard }
    }

    /// Whether it is certain that a majority has confirmed `round`, or that no majority will.
    fn is_round_decided(&self, round: u32) -> bool {
        let lost = self.lease.as_ref().and_then(|lease| lease.loss_reason);
        // An expired lock may be the result of an outage. Keep waiting until a majority has replied or the round has
        // ended, so that the caller can distinguish the two cases.
        let is_lost = match lost {
            Some(LossReason::Expired) => self.reached_count(round) >= self.majority_size,
            lost => lost.is_some(),
        };
        is_lost
            || self.confirmed_count(round) >= self.majority_size
            || self.non_vote_count(round) > self.node_states.len() - self.majority_size
            || !self.is_round_open(round)
    }

    /// Whether any node's outcome for `round` is outstanding.
    pub(super) fn is_round_open(&self, round: u32) -> bool {
        self.node_states.iter().any(|node_state| node_state.is_round_open(round))
    }

    /// Whether any node's outcome for its latest round is outstanding.
    fn has_pending_node(&self) -> bool {
        self.node_states.iter().any(NodeState::is_pending)
    }

    /// Whether no command is in flight, and no command was sent while another was in flight.
    #[cfg(test)]
    pub(crate) fn is_idle_without_overlap(&self) -> bool {
        self.node_states.iter().all(NodeState::is_idle_without_overlap)
    }

    pub(super) fn count_nodes(&self, predicate: impl Fn(&NodeState) -> bool) -> usize {
        self.node_states.iter().filter(|node_state| predicate(node_state)).count()
    }
}

/// The refusals that an attempt has received.
pub(crate) struct Refusals<'a> {
    entries: SmallList<&'a NodeRefusal>,
    /// The number of refusals that makes a majority impossible.
    decisive_count: usize,
    majority_size: usize,
}

/// A node's refusal.
#[derive(Debug)]
pub(crate) struct NodeRefusal {
    /// The remaining TTL of the blocking lock, or `None` if its key has no expiry.
    pub(crate) expires_in: Option<Duration>,
    /// An opaque value that distinguishes the blocking lock from other locks.
    pub(crate) lock_id: String,
    /// The human-readable name of the blocking lock's holder.
    pub(crate) holder_name: Option<String>,
    conflict: Conflict,
}

impl NodeRefusal {
    /// Whether the turn of an older waiter blocks the key, and not a lock.
    pub(crate) fn is_turn(&self) -> bool {
        self.conflict == Conflict::Yielded
    }
}

impl From<Response> for NodeRefusal {
    fn from(response: Response) -> Self {
        match response {
            Response::Refused { expires_in, lock_id, holder_name, conflict } => {
                Self { expires_in, lock_id, holder_name, conflict }
            }
            // The key is missing (`Gone`) or about to be deleted (`ReleasedByOtherGuard`). Treat it as a blocking lock
            // that has already expired.
            _ => Self {
                expires_in: Some(Duration::ZERO),
                lock_id: String::new(),
                holder_name: None,
                conflict: Conflict::OtherOwner,
            },
        }
    }
}

impl<'a> Refusals<'a> {
    fn new(all: impl Iterator<Item = &'a NodeRefusal>, node_count: usize) -> Self {
        let majority_size = majority_size(node_count);
        Self {
            entries: all.collect(),
            decisive_count: node_count - majority_size + 1,
            majority_size,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether the refusals rule out a majority, whatever the other nodes reply.
    pub(crate) fn is_decisive(&self) -> bool {
        self.entries.len() >= self.decisive_count
    }

    /// Whether a majority would remain possible even after `more` further refusals.
    fn cannot_become_decisive(&self, more: usize) -> bool {
        self.entries.len() + more < self.decisive_count
    }

    /// Whether done marks alone rule out a majority, regardless of which owners left them.
    pub(crate) fn is_done(&self) -> bool {
        self.done_marks() >= self.decisive_count
    }

    /// Whether some nodes have a done mark, but too few to be decisive.
    pub(crate) fn may_be_done(&self) -> bool {
        self.done_marks() > 0 && !self.is_done()
    }

    fn done_marks(&self) -> usize {
        self.count(|refusal| refusal.conflict == Conflict::Done)
    }

    /// Whether the key is not done, and no single other lock has caused refusals on a majority of the nodes.
    fn is_split(&self) -> bool {
        let refusals_by_same_lock =
            |refusal: &NodeRefusal| self.count(|other| other.lock_id == refusal.lock_id);
        !self.is_done()
            && self
                .entries
                .iter()
                .all(|refusal| refusals_by_same_lock(refusal) < self.majority_size)
    }

    /// Whether the nodes reported different blocking locks.
    pub(crate) fn has_multiple_holders(&self) -> bool {
        self.entries.iter().any(|refusal| refusal.lock_id != self.entries[0].lock_id)
    }

    /// Whether another attempt of the same owner blocks the key.
    pub(crate) fn has_same_owner(&self) -> bool {
        self.count(|refusal| refusal.conflict == Conflict::SameOwner) > 0
    }

    /// Whether a lock of another library blocks the key.
    pub(crate) fn has_foreign_holder(&self) -> bool {
        self.count(|refusal| refusal.conflict == Conflict::Foreign) > 0
    }

    /// Whether the turn of an older waiter blocks the key.
    pub(crate) fn has_yielded(&self) -> bool {
        self.count(NodeRefusal::is_turn) > 0
    }

    /// Whether any node has given the request the turn.
    pub(crate) fn has_any_turn(&self) -> bool {
        self.turns() > 0
    }

    /// Whether the request has the turn on so many nodes that no younger request can get a majority.
    pub(crate) fn has_turn(&self) -> bool {
        self.turns() >= self.decisive_count
    }

    fn turns(&self) -> usize {
        self.count(|refusal| refusal.conflict == Conflict::HasTurn)
    }

    /// Blocking keys expire one by one, unless their holders renew or release them. Returns the refusal whose expiry
    /// first makes a majority possible, given `free_nodes` nodes that would grant the lock now. Returns `None` if the
    /// expiry of all blocking keys would not be enough.
    pub(crate) fn last_blocker(&self, free_nodes: usize) -> Option<&'a NodeRefusal> {
        let missing_votes = self.majority_size.saturating_sub(free_nodes).max(1);
        let mut by_expiry = self.entries.clone();
        by_expiry.sort_by_key(|refusal| refusal.expires_in.unwrap_or(Duration::MAX));
        by_expiry.get(missing_votes - 1).copied()
    }

    fn count(&self, predicate: impl Fn(&NodeRefusal) -> bool) -> usize {
        self.entries.iter().filter(|refusal| predicate(refusal)).count()
    }
}

/// How many nodes replied, and why the others did not. The counts are those of [`Error::Unavailable`].
#[derive(Clone, Debug)]
pub(crate) struct RoundSummary {
    /// How many nodes are a majority.
    pub(crate) needed: usize,
    /// How many nodes gave a usable reply, whether a grant or a refusal.
    pub(crate) reached: usize,
    /// One error for each node that failed.
    pub(crate) errors: Vec<NodeError>,
    /// How many nodes have neither replied nor failed yet.
    pub(crate) unheard: usize,
}

impl RoundSummary {
    /// A summary in which no node has an outcome yet.
    pub(crate) const fn new(node_count: usize) -> Self {
        Self {
            needed: majority_size(node_count),
            reached: 0,
            errors: Vec::new(),
            unheard: node_count,
        }
    }

    /// Counts one node's result, and returns its value if it succeeded.
    pub(crate) fn record<T>(&mut self, result: Result<T, NodeError>) -> Option<T> {
        self.unheard -= 1;
        match result {
            Ok(result) => {
                self.reached += 1;
                Some(result)
            }
            Err(error) => {
                self.errors.push(error);
                None
            }
        }
    }

    /// Converts the summary into the error for a request on `key` that reached no majority.
    pub(crate) fn into_error(self, key: &str) -> Error {
        let Self { needed, reached, errors, unheard } = self;
        // If two nodes turn out to be the same server, return the same configuration error as the manager's `build`.
        if let Some(cause) = errors.iter().find_map(NodeError::config_message) {
            return Error::config(cause);
        }
        Error::Unavailable { key: key.to_owned(), needed, reached, nodes: errors, unheard }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn refused(holder: &str, conflict: Conflict, secs: u64) -> NodeRefusal {
        let expires_in = Some(Duration::from_secs(secs));
        NodeRefusal { expires_in, lock_id: holder.into(), holder_name: None, conflict }
    }

    /// Builds refusals from `(holder, conflict, remaining seconds)`.
    fn refusals(all: &[(&str, Conflict, u64)]) -> Vec<NodeRefusal> {
        all.iter().map(|&(holder, conflict, secs)| refused(holder, conflict, secs)).collect()
    }

    fn five_nodes(all: &[NodeRefusal]) -> Refusals<'_> {
        Refusals::new(all.iter(), 5)
    }

    fn held_by(holders: &[&'static str]) -> Vec<NodeRefusal> {
        holders.iter().map(|holder| refused(holder, Conflict::OtherOwner, 1)).collect()
    }

    #[test]
    fn refusals_are_decisive_when_majority_is_impossible() {
        for (count, is_decisive) in [(0, false), (1, false), (2, false), (3, true)] {
            let all = held_by(&["a", "a", "b"][..count]);
            let refusals = five_nodes(&all);
            assert_eq!((refusals.len(), refusals.is_empty()), (count, count == 0));
            assert_eq!(refusals.is_decisive(), is_decisive);
        }
        let one = held_by(&["a"]);
        assert!(
            five_nodes(&one).cannot_become_decisive(1)
                && !five_nodes(&one).cannot_become_decisive(2)
        );
        // Two refusals out of four nodes leave no majority.
        let two = held_by(&["a", "a"]);
        assert!(!Refusals::new(two[..1].iter(), 4).is_decisive());
        assert!(Refusals::new(two.iter(), 4).is_decisive());
    }

    #[test]
    fn refusals_are_split_when_no_holder_has_majority() {
        for (holders, is_split) in [
            (&[][..], true),
            (&["a", "b", "a", "b"], true),
            (&["a", "b", "a", "a"], false),
            (&["a"; 3], false),
        ] {
            assert_eq!(five_nodes(&held_by(holders)).is_split(), is_split, "{holders:?}");
        }
        assert!(five_nodes(&held_by(&["a", "b"])).has_multiple_holders());
        assert!(!five_nodes(&held_by(&["a", "a"])).has_multiple_holders());
    }

    #[test]
    fn key_is_done_when_done_marks_are_decisive() {
        for (done_marks, is_done, may_be_done) in
            [(0, false, false), (2, false, true), (3, true, false)]
        {
            let (mark, lock) = (("", Conflict::Done, 1), ("b", Conflict::OtherOwner, 1));
            let all = refusals(&[vec![mark; done_marks], vec![lock]].concat());
            let refusals = five_nodes(&all);
            assert_eq!((refusals.is_done(), refusals.may_be_done()), (is_done, may_be_done));
            assert_eq!(refusals.is_split(), !is_done);
        }
    }

    #[test]
    fn has_same_owner_requires_same_owner_conflict() {
        assert!(!five_nodes(&held_by(&["a"])).has_same_owner());
        let all = refusals(&[("a", Conflict::OtherOwner, 1), ("us", Conflict::SameOwner, 1)]);
        assert!(five_nodes(&all).has_same_owner());
    }

    /// A waiter need not retry before the last blocker has expired.
    #[test]
    fn last_blocker_expires_when_majority_becomes_possible() {
        let all = refusals(&[
            ("a", Conflict::OtherOwner, 30),
            ("b", Conflict::OtherOwner, 10),
            ("c", Conflict::OtherOwner, 20),
        ]);
        for (free_nodes, secs) in [(0, 30), (1, 20), (2, 10), (3, 10)] {
            let last = five_nodes(&all).last_blocker(free_nodes);
            let expires_in = last.and_then(|refused| refused.expires_in);
            assert_eq!(expires_in, Some(Duration::from_secs(secs)), "{free_nodes}");
        }
        let two = held_by(&["a", "a"]);
        assert!(five_nodes(&two).last_blocker(0).is_none(), "the other nodes are unreachable");
    }

    #[test]
    fn round_summary_counts_each_node_once() {
        let mut summary = RoundSummary::new(3);
        let error = NodeError::new(&"a:1".into(), io::Error::other("no"));
        assert_eq!(summary.record(Ok(7)), Some(7));
        assert_eq!(summary.record::<u8>(Err(error)), None);
        let RoundSummary { needed, reached, errors, unheard } = summary;
        assert_eq!((needed, reached, errors.len(), unheard), (2, 1, 1, 1));
    }
}
