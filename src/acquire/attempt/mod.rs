//! One attempt: joins the lock that the owner holds, if that will do, or has the nodes vote on it.
//!
//! The voting on one attempt: it asks the nodes for the lock, has them agree on a fencing token, and holds what a majority gave.
//!
//! What an attempt is told, and why it failed.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tracing::Span;

use super::adopt::join;
use crate::{
    claim::{
        Claim,
        command::{Command, TouchMode},
        fencing::Choice,
        options::{ClaimOptions, Origin, RenewalConfig},
        wait::Condition,
    },
    engine::{
        Engine,
        claim_guard::{ClaimGuard, Grant},
        outage::QuorumHealth,
        quorum::Quorum,
    },
    error::{Error, Result},
    metrics::Label,
    rt::clock,
    types::{attempt_id::AttemptId, key::Key, token::OwnerToken},
};

/// How long the first node alone may take over its vote.
const PROBE_TIMEOUT: Duration = Duration::from_millis(20);
/// How long the others are heard out once a round is lost.
const STRAGGLER_GRACE: Duration = Duration::from_millis(20);

/// Makes one attempt, and waits for its answers until then at the most. Dropping the future at any moment leaves no
/// lock behind.
pub(crate) async fn attempt(
    engine: &Arc<Engine>,
    spec: &LockSpec,
    fanout: Fanout,
    deadline: Option<Instant>,
) -> Result<ClaimGuard, AttemptError> {
    let started = Instant::now();
    let mut outcome = join_or_vote(engine, spec, fanout, deadline).await;
    if let Err(AttemptError { health, .. }) = &mut outcome
        && health.is_outage()
        && deadline.is_some_and(|deadline| deadline <= Instant::now())
    {
        // An attempt that does not wait for the nodes learns nothing of them.
        *health = QuorumHealth::Unknown;
    }
    let available = &QuorumHealth::Available;
    let health = outcome.as_ref().map_or_else(|failure| &failure.health, |_| available);
    engine.queues.record_health(&spec.key, started, health);
    outcome
}

async fn join_or_vote(
    engine: &Arc<Engine>,
    spec: &LockSpec,
    fanout: Fanout,
    deadline: Option<Instant>,
) -> Result<ClaimGuard, AttemptError> {
    if spec.join_existing
        && let Some(owner) = &spec.owner
        && let Some(claim_guard) = Box::pin(join(engine, spec, owner, deadline)).await?
    {
        return Ok(claim_guard);
    }
    let proposal = Proposal::now();
    let (owner, id) = match &spec.owner {
        None => {
            let fenced = spec.key.fence.as_ref().map(|_| proposal.token);
            let min_remaining =
                spec.renewal.as_ref().map(|renewal| renewal.min_remaining(spec.ttl));
            let owner = OwnerToken::for_attempt(spec.holder.as_deref(), fenced, min_remaining);
            (owner, AttemptId::EMPTY)
        }
        // Fresh for each attempt: a late undo of the one before must not fit this one.
        Some(owner) => (owner.clone(), AttemptId::random()),
    };
    let options = ClaimOptions::new(Origin::Own, spec.renewal.clone(), spec.label);
    let claim_guard = engine.arm(spec.key.clone(), owner, id, options)?;
    Voting::new(spec, &claim_guard, proposal, deadline).run(fanout).await?;
    Ok(claim_guard)
}

/// The votes of one attempt.
pub(super) struct Voting<'a> {
    spec: &'a LockSpec,
    claim_guard: &'a ClaimGuard,
    claim: &'a Arc<Claim>,
    nodes: &'a Quorum,
    proposal: Proposal,
    /// Until then the answers are waited for.
    deadline: Option<Instant>,
}

/// The fencing token that an attempt proposes, and when the attempt began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Proposal {
    pub(super) token: u64,
    started: Instant,
}

impl Proposal {
    pub(super) fn now() -> Self {
        // In this order: the age of the token is counted from then.
        let started = clock::now();
        Self { token: clock::proposal(), started }
    }
}

impl<'a> Voting<'a> {
    pub(super) fn new(
        spec: &'a LockSpec,
        claim_guard: &'a ClaimGuard,
        proposal: Proposal,
        deadline: Option<Instant>,
    ) -> Self {
        let engine = claim_guard.engine();
        Self {
            spec,
            claim_guard,
            claim: claim_guard.claim(),
            nodes: &engine.quorum,
            proposal,
            deadline,
        }
    }

    /// Makes a held lock of the claim. If this fails, the caller drops the claim's guard, which gives the votes back.
    pub(super) async fn run(&self, fanout: Fanout) -> Result<(), AttemptError> {
        let outcome = self.collect_votes(fanout).await;
        // An attempt whose time is over might still have won.
        if outcome.is_err() && !self.is_past_deadline() {
            self.claim.mark_attempt_failed();
        }
        outcome
    }

    async fn collect_votes(&self, fanout: Fanout) -> Result<(), AttemptError> {
        match fanout {
            Fanout::ProbeFirst if self.nodes.len() > 1 => self.probe_first_node().await?,
            _ => drop(self.send_acquire(0..self.nodes.len())),
        }
        let token = self.agree_on_token(fanout).await?;
        Ok(self.hold(token)?)
    }

    /// Asks one node, and the others unless it refuses.
    async fn probe_first_node(&self) -> Result<(), AttemptError> {
        let mut remaining = self.nodes.probe_order(&self.spec.key).into_iter();
        for node in remaining.by_ref() {
            let round = self.send_acquire([node]);
            // A node that is slow may vote with the others.
            let probe_deadline = Instant::now() + PROBE_TIMEOUT;
            if !self.wait_for(Condition::NodeOutcome { node, round }, Some(probe_deadline)).await {
                break;
            }
            let (has_refused, may_be_done, has_voted) = self.claim.read(|state| {
                let refusals = state.refusals();
                (!refusals.is_empty(), refusals.may_be_done(), state.has_votes())
            });
            if has_refused && !(self.spec.once && may_be_done) {
                return Err(if self.health().is_outage() {
                    self.no_majority_error()
                } else {
                    self.contended_error()
                });
            }
            if has_voted {
                break;
            }
        }
        self.send_acquire(remaining);
        Ok(())
    }

    fn send_acquire(&self, nodes: impl IntoIterator<Item = usize, IntoIter: Clone>) -> u32 {
        // Rule 5: the clock is read before there is a command, and a node starts the TTL later, so that the guard ends first.
        let ttl = self.spec.ttl;
        let sent = clock::now();
        self.claim.raise_max_expiry(sent, ttl);
        let acquire = Command::Acquire { ttl, proposal: self.proposal.token };
        self.nodes.send_round(self.claim, nodes, acquire, sent)
    }

    /// Waits for an answer until then, or until the attempt ends. Returns whether there is one.
    fn wait_for(
        &self,
        condition: Condition,
        deadline: Option<Instant>,
    ) -> impl Future<Output = bool> {
        self.nodes.wait_for(self.claim, condition, deadline.into_iter().chain(self.deadline).min())
    }

    /// Waits until a majority has reported one and the same fencing token: rule F.
    async fn agree_on_token(&self, fanout: Fanout) -> Result<u64, AttemptError> {
        let with_health = fanout == Fanout::AllWithHealth;
        while self.wait_for(Condition::Voted { check_health: with_health }, None).await {
            match self.claim.read(|state| state.choose_token()) {
                Choice::Agreed(token) => {
                    // Rule 4: the votes of nodes whose connection does not stand any more are void.
                    if !self.claim.discard_disconnected_votes(|node, connection_id| {
                        self.nodes.client(node).is_current(connection_id)
                    }) {
                        return Ok(token);
                    }
                }
                Choice::Raise { to, nodes } => {
                    let raise = Command::Touch { ttl: None, token: to, mode: TouchMode::Raise };
                    self.nodes.send_round(self.claim, nodes, raise, clock::now());
                }
                Choice::Impossible | Choice::Wait => {
                    // An answer may have come since the ballots could tell.
                    if self.claim.read(|state| state.is_defeated(with_health)) {
                        return Err(self.finish_failed(false).await);
                    }
                }
            }
        }
        Err(self.finish_failed(true).await)
    }

    /// Why there is no majority. Nodes that are about to answer are heard out, so that it can be told of them, unless the time is
    /// over.
    async fn finish_failed(&self, timed_out: bool) -> AttemptError {
        let deadline = Instant::now() + STRAGGLER_GRACE;
        let condition = Condition::Refused { check_done: self.spec.once };
        if timed_out || !self.wait_for(condition, Some(deadline)).await && self.is_past_deadline() {
            let waited = clock::now() - self.proposal.started;
            self.claim.time_out_pending(|node| self.nodes.node(node).timeout_error(waited));
        }
        self.no_majority_error()
    }

    /// Whether the time of the attempt is over.
    fn is_past_deadline(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Turns the votes into a held lock, if there is something left of them.
    fn hold(&self, token: u64) -> Result<()> {
        let key = &self.spec.key;
        let ttl = self.spec.ttl;
        let elapsed = clock::now() - self.proposal.started;
        if key.fence.as_ref().is_some_and(|fence| elapsed > fence.max_attempt_age()) {
            return Err(Error::ValidityExpired { key: key.name.to_string(), ttl, elapsed });
        }
        let grant = Grant { token, ttl, started: self.proposal.started };
        self.claim_guard.hold(grant, &self.spec.caller)?;
        if !self.claim.identity.id.is_empty() {
            // A lock that may be shared is marked as held, so that others of its owner may join it. Nobody waits for the
            // answers: a request that comes before them looks again.
            let mark = Command::Touch { ttl: None, token, mode: TouchMode::Extend };
            self.nodes.send_round(self.claim, 0..self.nodes.len(), mark, clock::now());
        }
        Ok(())
    }

    fn health(&self) -> QuorumHealth {
        QuorumHealth::from_summary(self.claim.read(|state| state.summary(0)))
    }

    /// Why there is no majority: held, if the refusals alone rule it out, else unavailable.
    fn no_majority_error(&self) -> AttemptError {
        let (is_decisive, is_split, summary) = self.claim.read(|state| {
            let refusals = state.refusals();
            let is_split = !refusals.is_empty() && state.is_split();
            (refusals.is_decisive(), is_split, state.summary(0))
        });
        if is_decisive {
            return self.contended_error();
        }
        let health = QuorumHealth::from_summary(summary.clone());
        AttemptError {
            error: summary.into_error(self.claim.key()),
            retry_soon: false,
            is_split,
            blocker: None,
            health,
        }
    }

    fn contended_error(&self) -> AttemptError {
        self.claim.read(|state| {
            let refusals = state.refusals();
            // A node that has not refused may grant it next time, unless it is out of reach.
            let summary = state.summary(0);
            let unavailable = refusals.len() + summary.errors.len();
            let blocker = refusals.last_blocker(self.nodes.len().saturating_sub(unavailable));
            let retry_after = blocker.and_then(|refusal| refusal.expires_in);
            let holder = blocker.and_then(|refusal| refusal.name.clone());
            let retry_soon = refusals.has_multiple_holders()
                || state.has_votes()
                || self.spec.join_existing && refusals.has_same_owner();
            let key = self.claim.key().to_owned();
            let is_done = refusals.is_done();
            let error = Error::AlreadyHeld { key, retry_after, holder, is_done };
            AttemptError {
                error,
                retry_soon,
                is_split: state.is_split(),
                blocker: blocker.map(|refusal| refusal.holder.clone()),
                health: QuorumHealth::from_summary(summary),
            }
        })
    }
}

/// What is to be locked, and how.
#[derive(Clone)]
pub(crate) struct LockSpec {
    pub(crate) key: Arc<Key>,
    pub(crate) ttl: Duration,
    /// The owner token that the caller chose.
    pub(crate) owner: Option<OwnerToken>,
    /// What people call who holds it, beside a random owner token.
    pub(crate) holder: Option<Arc<str>>,
    /// Whether a lock that the owner holds already will do.
    pub(crate) join_existing: bool,
    /// Whether a key that is done ends the waiting.
    pub(crate) once: bool,
    pub(crate) renewal: Option<Arc<RenewalConfig>>,
    pub(crate) label: Label,
    /// The span that the lock's life belongs to.
    pub(crate) caller: Span,
}

/// How an attempt begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fanout {
    /// All nodes are asked at once: one round trip if nobody else is at it.
    All,
    /// The same, and it is found out whether a majority answers: with an even number of nodes, fewer refusals rule
    /// a majority out.
    AllWithHealth,
    /// The key's first node is asked, and the others only after its yes: a contender that is refused there has torn
    /// nobody's votes apart and has nothing to clean up.
    ProbeFirst,
}

/// Why an attempt failed, and what it says of the next.
#[derive(Debug)]
pub(crate) struct AttemptError {
    pub(crate) error: Error,
    /// It is worth another look soon: the contenders took the votes from one another, and will all give them back, or
    /// another attempt of the owner got what this one will share.
    pub(crate) retry_soon: bool,
    /// A majority answered, and nobody is known to have one.
    pub(crate) is_split: bool,
    /// What tells the lock in the way from others, if one is.
    pub(crate) blocker: Option<String>,
    /// What it says of the nodes.
    pub(crate) health: QuorumHealth,
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        let health = QuorumHealth::from(&error);
        Self { error, retry_soon: false, is_split: false, blocker: None, health }
    }
}

#[cfg(test)]
mod tests;
