//! Tests of how replies affect a claim's lease and renewal, and helpers for the submodules. The terms are defined in
//! the documentation of the `claim` module.

mod heal;
mod release;
mod tally;

use std::{io, sync::Arc};

use futures_util::FutureExt;
use tokio::time::advance;

use super::{
    command::{Precedence, ReleaseReply, Response},
    fencing::TokenChoice,
    options::RenewalConfig,
    reports::final_warning_at,
    schedule::next_extension,
    tally::RoundSummary,
    *,
};
use crate::types::{
    attempt_id::AttemptId,
    key::{FencingConfig, Key},
    token::OwnerToken,
};

/// The attempt ID of a generated owner token.
const NO_ID: AttemptId = AttemptId::EMPTY;
const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);
const VALIDITY: Duration = Duration::from_secs(9);
const ACQUIRE: Command = Command::Acquire { ttl: TTL, proposal: 7, precedence: Precedence::Ignore };
const EXTEND: Command = Command::Touch { ttl: Some(TTL), token: 7, mode: TouchMode::Extend };

impl Claim {
    pub(crate) fn nodes_to_release(&self) -> crate::types::PerNode<usize> {
        self.read(ClaimState::nodes_to_release)
    }
}

/// A claim on `node_count` nodes, with a drift allowance of one second.
fn claim_on(node_count: usize, id: AttemptId, origin: Origin) -> Claim {
    let key = Arc::new(Key::new("", "k".to_owned(), FencingConfig::default()).unwrap());
    let identity = Identity { key, owner: OwnerToken::random(), attempt_id: id };
    let options = ClaimOptions::new(origin, None, None);
    Claim::new(1, identity, node_count, ClockDrift::new(0.0, SECOND), options)
}

fn claim(id: AttemptId) -> Claim {
    claim_on(3, id, Origin::Acquired)
}

/// A claim that the first two of three nodes have granted with fencing token 7.
fn granted(id: AttemptId) -> Claim {
    let claim = claim(id);
    assert!(grants(&claim, 0) && grants(&claim, 1));
    claim
}

/// Like `granted`, with the lease started.
fn held(id: AttemptId) -> Claim {
    let claim = granted(id);
    assert!(claim.try_hold(7, TTL));
    claim
}

/// Sends a command to a node.
fn send(claim: &Claim, node: usize, command: Command) -> Request {
    let round = claim.begin_round([node].into_iter());
    assert!(claim.begin_send(node, command), "the claim forbids the command");
    Request { command, round, sent_at: clock::now() }
}

/// Records an outcome. Returns whether the request's round is confirmed.
fn record(claim: &Claim, node: usize, request: Request, outcome: Outcome) -> bool {
    claim.record_outcome(node, request, ConnectionId::default(), outcome).wake(claim);
    claim.read(|state| state.confirmed_count(request.round)) > 0
}

/// Sends `command` to `node` and records `response`. Returns whether that confirms the claim.
fn responds(claim: &Claim, node: usize, command: Command, response: Response) -> bool {
    let request = send(claim, node, command);
    record(claim, node, request, Outcome::Replied(response))
}

fn grants(claim: &Claim, node: usize) -> bool {
    responds(claim, node, ACQUIRE, Response::Granted { token: 7 })
}

fn responds_ours(claim: &Claim, node: usize, token: u64) -> bool {
    responds(claim, node, EXTEND, Response::AlreadyOwned { token, expires_in: TTL })
}

fn refuses(claim: &Claim, node: usize) {
    assert!(!responds(claim, node, EXTEND, Response::Gone));
}

fn timeout_error() -> NodeError {
    NodeError::new(&"a:1".into(), io::Error::other("no answer"))
}

/// Records a failed renewal, always with the same cause. Returns whether it is reported.
fn fails_to_renew(claim: &Claim) -> bool {
    let failure = RoundSummary { needed: 2, reached: 0, errors: vec![timeout_error()], unheard: 0 };
    claim.reports.record_renewal_failure(failure, &claim.lease().unwrap(), clock::now())
}

#[tokio::test(start_paused = true)]
async fn lease_is_valid_until_quorum_deadline() {
    let (claim, start) = (claim(NO_ID), clock::now());
    for node in 0..3 {
        assert!(grants(&claim, node));
        advance(SECOND).await;
    }
    assert!(claim.try_hold(7, TTL));
    assert_eq!(claim.status().validity(), Ok(start + SECOND + VALIDITY));
    assert_eq!(
        (claim.fencing_token(), claim.lease().map_or(Duration::ZERO, |lease| lease.ttl)),
        (FencingToken::new(7), TTL)
    );
}

#[tokio::test(start_paused = true)]
async fn try_hold_fails_with_one_of_three_votes() {
    let claim = claim(NO_ID);
    assert!(grants(&claim, 0));
    assert!(!claim.try_hold(7, TTL) && !claim.was_held());
    assert_eq!(claim.status().validity(), Err(LossReason::Expired));
    assert!(
        claim.lease().map(|lease| lease.valid_until()).is_none()
            && claim.status() != Status::Lost(LossReason::Taken)
    );
}

#[tokio::test(start_paused = true)]
async fn try_hold_fails_with_expired_votes() {
    let claim = granted(NO_ID);
    advance(VALIDITY).await;
    assert!(!claim.try_hold(7, TTL));
}

#[tokio::test(start_paused = true)]
async fn lost_vote_moves_deadline_back() {
    let (claim, start) = (held(NO_ID), clock::now());
    for node in [1, 2] {
        advance(SECOND).await;
        assert!(responds_ours(&claim, node, 7));
    }
    assert_eq!(claim.lease().map(|lease| lease.valid_until()), Some(start + SECOND + VALIDITY));
    refuses(&claim, 2);
    assert_eq!(claim.lease().map(|lease| lease.valid_until()), Some(start + VALIDITY));
}

#[tokio::test(start_paused = true)]
async fn lease_without_majority_is_permanently_taken() {
    let claim = held(NO_ID);
    refuses(&claim, 1);
    assert_eq!(claim.status(), Status::Lost(LossReason::Taken));
    assert!(!responds_ours(&claim, 1, 7) && !responds_ours(&claim, 2, 7));
    claim.mark_lost(LossReason::Closed);
    assert_eq!(claim.status().validity(), Err(LossReason::Taken));
}

#[tokio::test(start_paused = true)]
async fn reply_after_expiry_does_not_revive_lease() {
    let claim = held(NO_ID);
    advance(VALIDITY).await;
    assert!(!responds_ours(&claim, 0, 7) && !responds_ours(&claim, 1, 7));
    assert_eq!(claim.status().validity(), Err(LossReason::Expired));
    assert!(claim.status() != Status::Lost(LossReason::Taken));
}

#[tokio::test(start_paused = true)]
async fn changed_is_notified_on_deadline_change_or_loss() {
    let claim = held(NO_ID);
    let is_woken_by = |act: &dyn Fn()| {
        let mut changed = std::pin::pin!(claim.changed.notified());
        assert!(changed.as_mut().now_or_never().is_none());
        act();
        changed.now_or_never().is_some()
    };
    assert!(!is_woken_by(&|| assert!(responds_ours(&claim, 0, 7))), "node 1 limits the deadline");
    advance(SECOND).await;
    assert!(!is_woken_by(&|| assert!(responds_ours(&claim, 0, 7))), "node 1 limits the deadline");
    assert!(is_woken_by(&|| assert!(responds_ours(&claim, 1, 7))));
    assert!(is_woken_by(&|| refuses(&claim, 0)));
    assert!(!is_woken_by(&|| assert!(!responds_ours(&claim, 0, 7))), "the lock is already lost");
}

#[tokio::test(start_paused = true)]
async fn mark_lost_keeps_first_reason() {
    let claim = held(NO_ID);
    let mut changed = std::pin::pin!(claim.changed.notified());
    assert!(changed.as_mut().now_or_never().is_none());
    claim.mark_lost(LossReason::Closed);
    assert!(changed.now_or_never().is_some());
    claim.mark_lost(LossReason::Taken);
    assert_eq!(claim.status().validity(), Err(LossReason::Closed));
    assert_eq!(claim.reports.take_loss_event(claim.status()), Some(LossReason::Closed));
    assert_eq!(claim.reports.take_loss_event(claim.status()), None);
}

#[tokio::test(start_paused = true)]
async fn lock_released_while_valid_is_not_reported_as_lost() {
    let claim = held(NO_ID);
    claim.withdraw();
    advance(VALIDITY).await;
    assert_eq!(claim.reports.take_loss_event(claim.status()), None);
}

#[tokio::test(start_paused = true)]
async fn error_that_did_not_find_expiry_leaves_loss_unreported() {
    let claim = held(NO_ID);
    claim.reports.set_warns_on_drop(true);
    advance(VALIDITY).await;
    claim.mark_loss_returned();
    assert_eq!(claim.status(), Status::Lost(LossReason::Expired));
    assert!(!claim.reports.is_loss_reported(claim.status()) && !claim.reports.is_loss_returned());
}

#[tokio::test(start_paused = true)]
async fn unshared_lock_accepts_any_counter() {
    assert!(responds_ours(&claim(NO_ID), 0, 8));
    assert!(responds_ours(&held(NO_ID), 2, 8));
}

#[tokio::test(start_paused = true)]
async fn shared_lock_accepts_only_exact_token() {
    let id = AttemptId::random();
    assert!(responds_ours(&claim(id), 0, 8), "no token is agreed on yet");
    let held = held(id);
    assert!(responds_ours(&held, 2, 7));
    assert!(!responds_ours(&held, 2, 8), "another lock has raised the counter");
    assert!(held.status().validity().is_ok());
    assert!(!responds_ours(&held, 0, 8));
    assert_eq!(held.status(), Status::Lost(LossReason::Taken), "one node of three is left");
}

#[tokio::test(start_paused = true)]
async fn try_hold_of_shared_lock_ignores_votes_with_other_counter() {
    let claim = claim(AttemptId::random());
    assert!(grants(&claim, 0) && responds_ours(&claim, 1, 8));
    assert!(!claim.try_hold(7, TTL));
    assert!(grants(&claim, 2));
    assert!(claim.try_hold(7, TTL));
}

#[tokio::test(start_paused = true)]
async fn shared_lock_is_lost_when_one_node_reports_ended() {
    let claim = held(AttemptId::random());
    assert!(responds_ours(&claim, 2, 7));
    assert!(!responds(&claim, 0, EXTEND, Response::ReleasedByOtherGuard));
    assert_eq!(claim.status(), Status::Lost(LossReason::Taken));
}

#[tokio::test(start_paused = true)]
async fn max_expiry_includes_drift_and_never_decreases() {
    let (claim, start) = (claim(NO_ID), clock::now());
    assert_eq!(claim.read(ClaimState::max_expiry), start);
    advance(SECOND).await;
    claim.raise_max_expiry(clock::now(), TTL);
    assert_eq!(claim.read(ClaimState::max_expiry), start + SECOND + TTL + SECOND);
    claim.raise_max_expiry(clock::now(), 2 * SECOND);
    assert_eq!(claim.read(ClaimState::max_expiry), start + SECOND + TTL + SECOND);
}

#[tokio::test(start_paused = true)]
async fn next_extension_is_ttl_capped_by_max_hold() {
    let claim = held(NO_ID);
    let next = |now| next_extension(&claim, now).map(|it| (it.ttl, it.is_last));
    claim.update_lease(|lease| lease.ttl = 2 * TTL);
    assert_eq!(next(clock::now()), Some((2 * TTL, false)));
    claim.update_lease(|lease| lease.ttl = TTL);
    let mut renewal = RenewalConfig::new();
    renewal.max_hold = Some(TTL + 5 * SECOND);
    claim.schedule.configure(renewal.into());
    claim.schedule.configure(RenewalConfig::new().into());
    advance(8 * SECOND).await;
    assert_eq!(next(clock::now()), Some((7 * SECOND, true)));
    claim.update_lease(|lease| lease.acquired_at = clock::now());
    assert_eq!(next(clock::now()), Some((TTL, false)));
}

#[tokio::test(start_paused = true)]
async fn no_extension_after_max_hold_is_reached() {
    let claim = held(NO_ID);
    let mut renewal = RenewalConfig::new();
    renewal.max_hold = Some(60 * SECOND);
    claim.schedule.configure(renewal.into());
    assert!(next_extension(&claim, clock::now() + SECOND).is_some());
    claim.schedule.mark_max_hold_reached();
    assert!(next_extension(&claim, clock::now() + SECOND).is_none());
}

#[tokio::test(start_paused = true)]
async fn mark_max_hold_reached_returns_true_once() {
    let claim = held(NO_ID);
    assert!(!claim.schedule.has_reached_max_hold());
    assert!(claim.schedule.mark_max_hold_reached() && claim.schedule.has_reached_max_hold());
    assert!(!claim.schedule.mark_max_hold_reached() && claim.schedule.has_reached_max_hold());
}

#[tokio::test(start_paused = true)]
async fn renewal_failures_are_kept_until_success() {
    let claim = held(NO_ID);
    assert!(
        claim.reports.last_renewal_failure().is_none()
            && claim.reports.take_final_warning(clock::now()).is_none()
    );
    assert!(fails_to_renew(&claim) && claim.reports.last_renewal_failure().is_some());
    assert!(!fails_to_renew(&claim), "the cause is not new");
    claim.reports.clear_renewal_failures();
    assert!(
        claim.reports.last_renewal_failure().is_none()
            && claim.reports.take_final_warning(clock::now()).is_none()
    );
    assert!(fails_to_renew(&claim));
}

#[tokio::test(start_paused = true)]
async fn final_warning_reports_renewal_failure_once() {
    let (claim, start) = (held(NO_ID), clock::now());
    assert_eq!(claim.lease().as_ref().map(final_warning_at), Some(start + 8 * SECOND));
    assert!(fails_to_renew(&claim));
    advance(8 * SECOND).await;
    assert!(claim.reports.take_final_warning(clock::now()).is_some());
    assert!(claim.reports.take_final_warning(clock::now()).is_none());
    assert!(!fails_to_renew(&claim));
}

#[tokio::test(start_paused = true)]
async fn renewal_failure_near_expiry_counts_as_final_warning() {
    let claim = held(NO_ID);
    assert!(fails_to_renew(&claim));
    advance(SECOND / 2).await;
    assert!(!fails_to_renew(&claim));
    advance(15 * SECOND / 2).await;
    assert!(fails_to_renew(&claim));
    assert!(
        claim.reports.take_final_warning(clock::now()).is_none(),
        "the final warning was already given"
    );
}

#[tokio::test(start_paused = true)]
async fn touch_command_carries_token_and_raises_max_expiry() {
    let (claim, start) = (held(NO_ID), clock::now());
    let Command::Touch { ttl, token, mode } = claim.touch_command(TTL, TouchMode::Heal) else {
        panic!("expected a touch command");
    };
    assert_eq!((ttl, token, mode), (Some(TTL), 7, TouchMode::Heal));
    assert_eq!(claim.read(ClaimState::max_expiry), start + TTL + SECOND);
}

/// A reply to an older command can arrive late on another connection, after the node's state has changed.
#[tokio::test(start_paused = true)]
async fn stale_reply_to_older_round_is_ignored() {
    let claim = held(NO_ID);
    let older = send(&claim, 2, EXTEND);
    assert!(responds_ours(&claim, 2, 7));
    record(&claim, 2, older, Outcome::Replied(Response::Gone));
    assert!(claim.update(|state, now| state.take_nodes_to_heal(1, now)).is_empty());
    refuses(&claim, 0);
    assert!(claim.status().validity().is_ok(), "node 2 still has its vote");
}

#[tokio::test(start_paused = true)]
async fn votes_from_closed_connections_are_discarded() {
    let claim = granted(NO_ID);
    assert!(!claim.discard_disconnected_votes(|_, _| Ok(())));
    assert_eq!(claim.read(ClaimState::choose_token), TokenChoice::Agreed(7));
    let check = |node, _| if node == 1 { Err(timeout_error()) } else { Ok(()) };
    assert!(claim.discard_disconnected_votes(check));
    assert_eq!(claim.read(ClaimState::summary_of_all_rounds).errors.len(), 1);
    assert_ne!(claim.read(ClaimState::choose_token), TokenChoice::Agreed(7));
    assert!(!claim.try_hold(7, TTL));
}
