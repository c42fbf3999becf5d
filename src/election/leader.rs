//! [`Leader`], and the functions that derive the leader and its term from a [`LockStatus`].
//!
//! A *term* is the fencing token of the leader's lock. A *poll* reads the lock from all nodes, and a node's *vote* is
//! its reply: the owner token and the fencing counter that it stores.

use crate::{
    inspect::{LockStatus, NodeVote},
    types::{token::FencingToken, validity::majority_size},
};

/// The leader of an election: see [`Election::leader`](super::Election::leader).
///
/// ```
/// # use redlatch::LockManager;
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
/// let election = LockManager::in_memory().election("scheduler").holder("db1");
/// let _guard = election.campaign().await?;
/// let leader = election.leader().await?.expect("there is one");
/// assert_eq!(leader.name(), Some("db1"));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Leader {
    name: Option<String>,
    term: FencingToken,
}

impl Leader {
    /// Creates a leader that is known only from the message published at its release. That message has the term but no
    /// name.
    pub(super) const fn from_resignation(term: FencingToken) -> Self {
        Self { name: None, term }
    }

    /// Returns the lock's holder as the leader. Returns `None` if the lock is not held, is shared, is only kept or marked as
    /// done, or has no fencing counter.
    pub(super) fn from_status(status: &LockStatus) -> Option<Self> {
        let owner = status
            .owner_token()
            .filter(|_| !status.is_kept() && !status.is_done() && status.readers().is_empty())?;
        let is_owner_vote = |vote: &&NodeVote| vote.owner_token() == Some(owner);
        let mut tokens: Vec<_> =
            fencing_counters(status.votes().iter().filter(is_owner_vote)).collect();
        tokens.sort_unstable();
        let majority_term =
            tokens.iter().copied().find(|token| is_term_on_majority(*token, status));
        // If some of the nodes that store the term are unreachable, no counter value has a majority. Then use the
        // lowest: a node's counter may be above the term, but is never below it once the lock was renewed on that node.
        let term = majority_term.or_else(|| tokens.first().copied())?;
        Some(Self { name: status.holder().map(str::to_owned), term })
    }

    /// Whether a majority reported exactly this term. If not, the candidate may still be writing its final fencing
    /// token to nodes whose counters are lower.
    pub(super) fn is_confirmed(&self, status: &LockStatus) -> bool {
        is_term_on_majority(self.term, status)
    }

    /// Returns the leader's [name](super::Election::holder), if it campaigned with one. Also returns `None` for a
    /// leader that resigned before the observer could read its lock, because then only the term is known.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns the leader's term: the fencing token of its lock, which grows from leader to leader.
    ///
    /// Like [`LockStatus::fencing_token`], it can be too high.
    #[must_use]
    pub const fn term(&self) -> FencingToken {
        self.term
    }
}

/// Whether there is certainly no leader: no candidate would have a majority even if it also held every node that did
/// not reply.
pub(super) fn is_vacant(status: &LockStatus) -> bool {
    let votes = status.votes();
    let is_active = |vote: &&NodeVote| {
        !vote.is_kept() && !vote.is_done() && !vote.is_shared() && vote.owner_token().is_some()
    };
    let failed_nodes = votes.iter().filter(|vote| vote.error().is_some()).count();
    votes.iter().filter(is_active).all(|candidate| {
        let owner_votes = votes
            .iter()
            .filter(is_active)
            .filter(|vote| vote.owner_token() == candidate.owner_token());
        owner_votes.count() + failed_nodes < majority_size(votes.len())
    })
}

/// Returns an upper bound for the terms that began before the poll that produced `status`.
///
/// Every term that has begun is stored on a majority, and therefore on at least `min_overlap` of the nodes that
/// replied. A leader that is elected later has a higher term.
pub(super) fn term_upper_bound(status: &LockStatus) -> FencingToken {
    let votes = status.votes();
    let failed_nodes = votes.iter().filter(|vote| vote.error().is_some()).count();
    let mut counters: Vec<_> = fencing_counters(votes.iter()).collect();
    counters.sort_unstable();
    let min_overlap = majority_size(votes.len()) - failed_nodes;
    counters.iter().nth_back(min_overlap - 1).copied().unwrap_or(FencingToken::NONE)
}

/// Whether a majority of the nodes stores both the holder's owner token and `term` as the fencing counter.
fn is_term_on_majority(term: FencingToken, status: &LockStatus) -> bool {
    let owner_votes =
        status.votes().iter().filter(|vote| vote.owner_token() == status.owner_token());
    fencing_counters(owner_votes).filter(|other| *other == term).count()
        >= majority_size(status.votes().len())
}

fn fencing_counters<'a>(
    votes: impl Iterator<Item = &'a NodeVote>,
) -> impl Iterator<Item = FencingToken> {
    votes.filter_map(NodeVote::fencing_token)
}
