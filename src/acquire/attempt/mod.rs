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
        Keeper,
        claim_guard::{ClaimGuard, Grant},
        outage::Health,
        quorum::Quorum,
    },
    error::{Error, Result},
    metrics::Label,
    rt::clock,
    types::{attempt_id::AttemptId, key::Key, token::OwnerToken},
};

/// How long the first node alone may take over its vote.
const CANVASS_PATIENCE: Duration = Duration::from_millis(20);
/// How long the others are heard out once a round is lost.
const HEARING: Duration = Duration::from_millis(20);

/// Makes one attempt, and waits for its answers until then at the most. Dropping the future at any moment leaves no
/// lock behind.
pub(crate) async fn attempt(
    keeper: &Arc<Keeper>,
    spec: &LockSpec,
    ask_order: AskOrder,
    until: Option<Instant>,
) -> Result<ClaimGuard, Refusal> {
    let began = Instant::now();
    let mut outcome = attempt_by(keeper, spec, ask_order, until).await;
    if let Err(Refusal { health, .. }) = &mut outcome
        && health.is_out()
        && until.is_some_and(|until| until <= Instant::now())
    {
        // An attempt that does not wait for the nodes learns nothing of them.
        *health = Health::Unknown;
    }
    let answering = &Health::Answering;
    let health = outcome.as_ref().map_or_else(|refusal| &refusal.health, |_| answering);
    keeper.queues.note(&spec.key, began, health);
    outcome
}

async fn attempt_by(
    keeper: &Arc<Keeper>,
    spec: &LockSpec,
    ask_order: AskOrder,
    until: Option<Instant>,
) -> Result<ClaimGuard, Refusal> {
    if spec.joins
        && let Some(owner) = &spec.owner
        && let Some(claim_guard) = Box::pin(join(keeper, spec, owner, until)).await?
    {
        return Ok(claim_guard);
    }
    let proposal = Proposal::now();
    let (owner, id) = match &spec.owner {
        None => {
            let fenced = spec.key.fence.as_ref().map(|_| proposal.token);
            let least_left = spec.renewal.as_ref().map(|renewal| renewal.min_remaining(spec.ttl));
            let owner = OwnerToken::for_attempt(spec.holder.as_deref(), fenced, least_left);
            (owner, AttemptId::EMPTY)
        }
        // Fresh for each attempt: a late undo of the one before must not fit this one.
        Some(owner) => (owner.clone(), AttemptId::random()),
    };
    let offer = ClaimOptions::new(Origin::Own, spec.renewal.clone(), spec.label);
    let claim_guard = keeper.arm(spec.key.clone(), owner, id, offer)?;
    Voting::new(spec, &claim_guard, proposal, until).run(ask_order).await?;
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
    until: Option<Instant>,
}

/// The fencing token that an attempt proposes, and when the attempt began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Proposal {
    pub(super) token: u64,
    began: Instant,
}

impl Proposal {
    pub(super) fn now() -> Self {
        // In this order: the age of the token is counted from then.
        let began = clock::now();
        Self { token: clock::proposal(), began }
    }
}

impl<'a> Voting<'a> {
    pub(super) fn new(
        spec: &'a LockSpec,
        claim_guard: &'a ClaimGuard,
        proposal: Proposal,
        until: Option<Instant>,
    ) -> Self {
        let keeper = claim_guard.keeper();
        Self {
            spec,
            claim_guard,
            claim: claim_guard.claim(),
            nodes: &keeper.quorum,
            proposal,
            until,
        }
    }

    /// Makes a held lock of the claim. If this fails, the caller drops the claim's guard, which gives the votes back.
    pub(super) async fn run(&self, ask_order: AskOrder) -> Result<(), Refusal> {
        let outcome = self.win(ask_order).await;
        // An attempt whose time is over might still have won.
        if outcome.is_err() && !self.is_over() {
            self.claim.mark_attempt_failed();
        }
        outcome
    }

    async fn win(&self, ask_order: AskOrder) -> Result<(), Refusal> {
        match ask_order {
            AskOrder::OneFirst if self.nodes.len() > 1 => self.canvass().await?,
            _ => drop(self.ask(0..self.nodes.len())),
        }
        let token = self.agree(ask_order).await?;
        Ok(self.hold(token)?)
    }

    /// Asks one node, and the others unless it refuses.
    async fn canvass(&self) -> Result<(), Refusal> {
        let mut unasked = self.nodes.order_of(&self.spec.key).into_iter();
        for node in unasked.by_ref() {
            let round = self.ask([node]);
            // A node that is slow may vote with the others.
            let patience = Instant::now() + CANVASS_PATIENCE;
            if !self.hear(Condition::NodeOutcome { node, round }, Some(patience)).await {
                break;
            }
            let (has_refused, may_be_done, has_voted) = self.claim.read(|state| {
                let refusals = state.refusals();
                (!refusals.is_empty(), refusals.may_be_done(), state.has_votes())
            });
            if has_refused && !(self.spec.once && may_be_done) {
                return Err(if self.health().is_out() { self.refused() } else { self.contended() });
            }
            if has_voted {
                break;
            }
        }
        self.ask(unasked);
        Ok(())
    }

    fn ask(&self, nodes: impl IntoIterator<Item = usize, IntoIter: Clone>) -> u32 {
        // Rule 5: the clock is read before there is a command, and a node starts the TTL later, so that the guard ends first.
        let ttl = self.spec.ttl;
        let sent = clock::now();
        self.claim.raise_max_expiry(sent, ttl);
        let acquire = Command::Acquire { ttl, proposal: self.proposal.token };
        self.nodes.ask(self.claim, nodes, acquire, sent)
    }

    /// Waits for an answer until then, or until the attempt ends. Returns whether there is one.
    fn hear(&self, question: Condition, until: Option<Instant>) -> impl Future<Output = bool> {
        self.nodes.hear(self.claim, question, until.into_iter().chain(self.until).min())
    }

    /// Waits until a majority has reported one and the same fencing token: rule F.
    async fn agree(&self, ask_order: AskOrder) -> Result<u64, Refusal> {
        let is_census = ask_order == AskOrder::Census;
        while self.hear(Condition::Voted { check_health: is_census }, None).await {
            match self.claim.read(|state| state.choose_token()) {
                Choice::Agreed(token) => {
                    // Rule 4: the votes of nodes whose connection does not stand any more are void.
                    if !self.claim.discard_disconnected_votes(|node, via| {
                        self.nodes.client(node).is_current(via)
                    }) {
                        return Ok(token);
                    }
                }
                Choice::Raise { to, nodes } => {
                    let raise = Command::Touch { ttl: None, token: to, mode: TouchMode::Raise };
                    self.nodes.ask(self.claim, nodes, raise, clock::now());
                }
                Choice::Impossible | Choice::Wait => {
                    // An answer may have come since the ballots could tell.
                    if self.claim.read(|state| state.is_defeated(is_census)) {
                        return Err(self.lost(false).await);
                    }
                }
            }
        }
        Err(self.lost(true).await)
    }

    /// Why there is no majority. Nodes that are about to answer are heard out, so that it can be told of them, unless the time is
    /// over.
    async fn lost(&self, is_cut: bool) -> Refusal {
        let until = Instant::now() + HEARING;
        let question = Condition::Refused { check_done: self.spec.once };
        if is_cut || !self.hear(question, Some(until)).await && self.is_over() {
            let waited = clock::now() - self.proposal.began;
            self.claim.time_out_pending(|node| self.nodes.node(node).timeout_error(waited));
        }
        self.refused()
    }

    /// Whether the time of the attempt is over.
    fn is_over(&self) -> bool {
        self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Turns the votes into a held lock, if there is something left of them.
    fn hold(&self, token: u64) -> Result<()> {
        let key = &self.spec.key;
        let ttl = self.spec.ttl;
        let elapsed = clock::now() - self.proposal.began;
        if key.fence.as_ref().is_some_and(|fence| elapsed > fence.max_attempt_age()) {
            return Err(Error::ValidityExpired { key: key.name.to_string(), ttl, elapsed });
        }
        let grant = Grant { token, ttl, began: self.proposal.began };
        self.claim_guard.hold(grant, &self.spec.caller)?;
        if !self.claim.identity.id.is_empty() {
            // A lock that may be shared is marked as held, so that others of its owner may join it. Nobody waits for the
            // answers: a request that comes before them looks again.
            let mark = Command::Touch { ttl: None, token, mode: TouchMode::Extend };
            self.nodes.ask(self.claim, 0..self.nodes.len(), mark, clock::now());
        }
        Ok(())
    }

    fn health(&self) -> Health {
        Health::of(self.claim.read(|state| state.summary(0)))
    }

    /// Why there is no majority: held, if the refusals alone rule it out, else unavailable.
    fn refused(&self) -> Refusal {
        let (is_decisive, is_split, shortage) = self.claim.read(|state| {
            let refusals = state.refusals();
            let is_split = !refusals.is_empty() && state.is_split();
            (refusals.is_decisive(), is_split, state.summary(0))
        });
        if is_decisive {
            return self.contended();
        }
        let health = Health::of(shortage.clone());
        Refusal {
            error: shortage.into_error(self.claim.key()),
            is_brief: false,
            is_split,
            blocker: None,
            health,
        }
    }

    fn contended(&self) -> Refusal {
        self.claim.read(|state| {
            let refusals = state.refusals();
            // A node that has not refused may grant it next time, unless it is out of reach.
            let shortage = state.summary(0);
            let out = refusals.len() + shortage.errors.len();
            let last = refusals.last_blocker(self.nodes.len().saturating_sub(out));
            let retry_after = last.and_then(|refused| refused.expires_in);
            let holder = last.and_then(|refused| refused.name.clone());
            let is_brief = refusals.has_multiple_holders()
                || state.has_votes()
                || self.spec.joins && refusals.has_same_owner();
            let key = self.claim.key().to_owned();
            let is_done = refusals.is_done();
            let error = Error::AlreadyHeld { key, retry_after, holder, is_done };
            Refusal {
                error,
                is_brief,
                is_split: state.is_split(),
                blocker: last.map(|refused| refused.holder.clone()),
                health: Health::of(shortage),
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
    pub(crate) joins: bool,
    /// Whether a key that is done ends the waiting.
    pub(crate) once: bool,
    pub(crate) renewal: Option<Arc<RenewalConfig>>,
    pub(crate) label: Label,
    /// The span that the lock's life belongs to.
    pub(crate) caller: Span,
}

/// How an attempt begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AskOrder {
    /// All nodes are asked at once: one round trip if nobody else is at it.
    AllAtOnce,
    /// The same, and it is found out whether a majority answers: with an even number of nodes, fewer refusals rule
    /// a majority out.
    Census,
    /// The key's first node is asked, and the others only after its yes: a contender that is refused there has torn
    /// nobody's votes apart and has nothing to clean up.
    OneFirst,
}

/// Why an attempt failed, and what it says of the next.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) error: Error,
    /// It is worth another look soon: the contenders took the votes from one another, and will all give them back, or
    /// another attempt of the owner got what this one will share.
    pub(crate) is_brief: bool,
    /// A majority answered, and nobody is known to have one.
    pub(crate) is_split: bool,
    /// What tells the lock in the way from others, if one is.
    pub(crate) blocker: Option<String>,
    /// What it says of the nodes.
    pub(crate) health: Health,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let health = Health::from(&error);
        Self { error, is_brief: false, is_split: false, blocker: None, health }
    }
}

#[cfg(test)]
mod tests;
