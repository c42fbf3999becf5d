//! A leader, as others see it.

use crate::{
    inspect::{LockStatus, NodeVote},
    types::{token::FencingToken, validity::quorum},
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
    /// A leader of whom no more is known than that it has resigned.
    pub(super) const fn resigned(term: FencingToken) -> Self {
        Self { name: None, term }
    }

    pub(super) fn from_status(status: &LockStatus) -> Option<Self> {
        let owner = status.owner_token().filter(|_| !status.is_kept() && !status.is_done())?;
        let is_owner_vote = |vote: &&NodeVote| vote.owner_token() == Some(owner);
        let mut tokens: Vec<_> = terms(status.votes().iter().filter(is_owner_vote)).collect();
        tokens.sort_unstable();
        let agreed = tokens.iter().copied().find(|token| has_quorum(*token, status));
        // Where some of those who agree are out of reach, another node may be ahead of the term, and none that was renewed is
        // behind.
        let term = agreed.or_else(|| tokens.first().copied())?;
        Some(Self { name: status.holder().map(str::to_owned), term })
    }

    /// Whether a majority was seen beside this very term. Else its votes may still be about to agree on another.
    pub(super) fn is_confirmed(&self, status: &LockStatus) -> bool {
        has_quorum(self.term, status)
    }

    /// Returns the leader's [name](super::Election::holder), if it campaigned under one. Of a leader that resigned before it
    /// was looked at, only the term is known.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns the leader's term: the fencing token of its lock, which grows from leader to leader.
    #[must_use]
    pub const fn term(&self) -> FencingToken {
        self.term
    }
}

/// Whether nobody leads, whatever the nodes would say that did not answer.
pub(super) fn is_vacant(status: &LockStatus) -> bool {
    let votes = status.votes();
    let is_active =
        |vote: &&NodeVote| !vote.is_kept() && !vote.is_done() && vote.owner_token().is_some();
    let failed = votes.iter().filter(|vote| vote.error().is_some()).count();
    votes.iter().filter(is_active).all(|candidate| {
        let owner_votes = votes
            .iter()
            .filter(is_active)
            .filter(|vote| vote.owner_token() == candidate.owner_token());
        owner_votes.count() + failed < quorum(votes.len())
    })
}

/// The highest term that may have begun before a look that found nobody.
///
/// A majority has counted each of those. So at least this many of the nodes that answered have, and a leader that is elected
/// later has a higher term.
pub(super) fn last_term(status: &LockStatus) -> FencingToken {
    let votes = status.votes();
    let failed = votes.iter().filter(|vote| vote.error().is_some()).count();
    let mut counters: Vec<_> = terms(votes.iter()).collect();
    counters.sort_unstable();
    let min_overlap = quorum(votes.len()) - failed;
    counters.iter().nth_back(min_overlap - 1).copied().unwrap_or(FencingToken::NONE)
}

fn has_quorum(term: FencingToken, status: &LockStatus) -> bool {
    let owner_votes =
        status.votes().iter().filter(|vote| vote.owner_token() == status.owner_token());
    terms(owner_votes).filter(|other| *other == term).count() >= quorum(status.votes().len())
}

fn terms<'a>(votes: impl Iterator<Item = &'a NodeVote>) -> impl Iterator<Item = FencingToken> {
    votes.filter_map(NodeVote::fencing_token)
}
