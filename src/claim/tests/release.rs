//! Tests of which nodes get a claim's release, and of the result that their replies produce.

use std::assert_matches;

use super::*;
use crate::{Error, claim::wait::Condition};

const GONE: Option<ReleaseReply> = Some(ReleaseReply::Gone { counter: 7 });
const GONE_NO_COUNTER: Option<ReleaseReply> = Some(ReleaseReply::Gone { counter: 0 });
const DELETED: Option<ReleaseReply> = Some(ReleaseReply::Deleted);

/// Withdraws the claim and starts a release round. Returns the round.
fn release(claim: &Claim) -> u32 {
    claim.withdraw();
    claim.update(|state, _| state.begin_release_round()).0
}

/// Records a node's reply to a release, or a timeout for `None`.
fn record_release(
    claim: &Claim,
    round: u32,
    node: usize,
    released: Option<ReleaseReply>,
) -> ReleaseProgress {
    let request = Request { command: claim.release_command(), round, sent_at: clock::now() };
    let outcome = match released {
        Some(released) => Outcome::Replied(Response::Released(released)),
        None => Outcome::TimedOut(timeout_error()),
    };
    let connection_id = ConnectionId { serial: 1, is_single_server: true };
    claim.record_outcome(node, request, connection_id, outcome).changes.release_progress
}

/// Like `record_release`, but in a new release round.
fn release_on(claim: &Claim, node: usize, released: Option<ReleaseReply>) -> ReleaseProgress {
    let (round, _nodes) = claim.update(|state, _| state.begin_release_round());
    record_release(claim, round, node, released)
}

/// A lock that three nodes have granted.
fn held_by_all() -> Claim {
    let claim = held(NO_ID);
    assert!(grants(&claim, 2));
    claim
}
use crate::claim::command::Notice;

/// Whether the lock was still ours when it was released, or `None` if that is undecided.
fn was_held(claim: &Claim) -> Option<bool> {
    claim.read(ClaimState::release_result)
}

/// The release command's published ID, and how long it keeps the key.
fn command(claim: &Claim) -> (Option<u64>, Option<Duration>) {
    let Command::Release { release_id, keep_marked } = claim.release_command() else {
        panic!("expected a release command")
    };
    (release_id, keep_marked.map(|keep_marked| keep_marked.duration))
}

#[tokio::test(start_paused = true)]
async fn release_skips_refusing_and_uncontacted_nodes() {
    let claim = claim(NO_ID);
    assert!(grants(&claim, 0));
    refuses(&claim, 1);
    assert!(claim.nodes_to_release().is_empty(), "the claim is not withdrawn yet");
    claim.update(|state, _| state.mark_attempt_failed());
    claim.withdraw();
    assert_eq!(claim.nodes_to_release()[..], [0], "node 1 refused, and nothing was sent to node 2");
    assert_eq!(command(&claim), (None, None));
}

/// A waiter that was blocked by an attempt's key waits for that attempt's release, just as for a held lock's.
#[tokio::test(start_paused = true)]
async fn release_is_published_for_cancelled_but_not_failed_attempt() {
    let is_published = |claim: &Claim| {
        claim.withdraw();
        command(claim).0.is_some()
    };
    assert!(is_published(&granted(NO_ID)));
    let refused_by_one = granted(NO_ID);
    refuses(&refused_by_one, 2);
    assert!(is_published(&refused_by_one));
    let failed = granted(NO_ID);
    failed.update(|state, _| state.mark_attempt_failed());
    assert!(!is_published(&failed));
}

#[tokio::test(start_paused = true)]
async fn release_id_of_lock_is_fencing_token() {
    assert_eq!(command(&held(NO_ID)).0, Some(7));
}

#[test]
fn release_ids_differ_between_attempts_of_one_owner() {
    let [one, mut other] = [(); 2].map(|()| claim(AttemptId::random()));
    other.identity.owner = one.identity.owner.clone();
    assert_ne!(command(&one).0, command(&other).0);
}

/// Election observers treat any release ID in the range of fencing tokens as a term. Without its top bit set, one hash
/// in 2,000 would be in that range.
#[tokio::test]
async fn release_id_of_attempt_exceeds_all_fencing_tokens() {
    for _ in 0..50 {
        let claim = granted(NO_ID);
        claim.withdraw();
        assert!(command(&claim).0 > Some(u64::MAX / 2));
    }
}

/// Safety rule 3 (`docs/proofs.md`): a node may have the key if it has not replied, or if it refused while another
/// command was in flight.
#[tokio::test(start_paused = true)]
async fn release_covers_in_flight_and_overlapped_commands() {
    let claim = claim(NO_ID);
    let _unanswered = send(&claim, 0, ACQUIRE);
    let timed_out = send(&claim, 1, ACQUIRE);
    record(&claim, 1, timed_out, Outcome::TimedOut(timeout_error()));
    let (first, second) = (send(&claim, 2, ACQUIRE), send(&claim, 2, EXTEND));
    record(&claim, 2, first, Outcome::Replied(Response::Granted { token: 7 }));
    record(&claim, 2, second, Outcome::Replied(Response::Gone));
    claim.withdraw();
    assert_eq!(claim.nodes_to_release()[..], [0, 1, 2]);
}

/// Once commands have overlapped, the last refusal is not trusted even if all of them were refused.
#[tokio::test(start_paused = true)]
async fn release_covers_node_with_three_overlapped_refusals() {
    let claim = claim(NO_ID);
    let all = [ACQUIRE, EXTEND, EXTEND].map(|command| send(&claim, 0, command));
    for request in all {
        record(&claim, 0, request, Outcome::Replied(Response::Gone));
    }
    claim.withdraw();
    assert_eq!(claim.nodes_to_release()[..], [0]);
}

#[tokio::test(start_paused = true)]
async fn release_skips_commands_that_never_ran() {
    let claim = claim(NO_ID);
    send(&claim, 2, ACQUIRE);
    claim.cancel_send(2, ACQUIRE);
    let not_applied = send(&claim, 0, ACQUIRE);
    record(&claim, 0, not_applied, Outcome::NotApplied(timeout_error()));
    let indeterminate = send(&claim, 1, ACQUIRE);
    record(&claim, 1, indeterminate, Outcome::Indeterminate(timeout_error()));
    claim.withdraw();
    assert_eq!(claim.nodes_to_release()[..], [1]);
}

#[tokio::test(start_paused = true)]
async fn forgotten_claim_may_send_only_held_mark_and_adoption() {
    const MARK: Command = Command::Touch { ttl: None, token: 7, mode: TouchMode::Extend };
    let (claim, released) = (held(NO_ID), held(NO_ID));
    claim.forget();
    released.withdraw();
    for command in [MARK, Command::Touch { ttl: Some(TTL), token: 7, mode: TouchMode::Adopt }] {
        assert!(claim.begin_send(0, command) && !released.begin_send(0, command), "{command:?}");
    }
    let heal = Command::Touch { ttl: Some(TTL), token: 7, mode: TouchMode::Heal };
    for command in [ACQUIRE, EXTEND, heal] {
        assert!(!claim.begin_send(0, command) && !released.begin_send(0, command), "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn adopted_claim_is_released_on_all_nodes_only_if_held() {
    let adopting = claim_on(3, NO_ID, Origin::Adopted);
    assert!(grants(&adopting, 0) && grants(&adopting, 1));
    let adopted = claim_on(3, NO_ID, Origin::Adopted);
    assert!(grants(&adopted, 0) && grants(&adopted, 1) && adopted.try_hold(7, TTL));
    adopting.withdraw();
    adopted.withdraw();
    assert!(adopting.nodes_to_release().is_empty());
    assert_eq!(adopted.nodes_to_release()[..], [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn release_succeeds_when_majority_deletes() {
    let claim = held_by_all();
    let round = release(&claim);
    assert_eq!(record_release(&claim, round, 0, DELETED), ReleaseProgress::default());
    assert_eq!(was_held(&claim), None);
    let confirmed = ReleaseProgress { just_confirmed: true, should_check_for_retry: false };
    assert_eq!(record_release(&claim, round, 2, DELETED), confirmed);
    assert_eq!((was_held(&claim), claim.nodes_to_release()[..].to_vec()), (Some(true), vec![1]));
    let over = ReleaseProgress { just_confirmed: false, should_check_for_retry: true };
    assert_eq!(record_release(&claim, round, 1, DELETED), over, "confirmed only once");
    claim.withdraw();
    assert!(claim.nodes_to_release().is_empty(), "a second withdrawal has no effect");
}

#[tokio::test(start_paused = true)]
async fn release_is_not_held_when_majority_lacks_key() {
    let claim = held_by_all();
    let round = release(&claim);
    record_release(&claim, round, 0, GONE_NO_COUNTER);
    record_release(&claim, round, 1, GONE_NO_COUNTER);
    assert_eq!(was_held(&claim), Some(false));
}

#[tokio::test(start_paused = true)]
async fn deletion_still_counts_when_retry_finds_no_key() {
    let claim = held_by_all();
    claim.withdraw();
    for reply in [DELETED, GONE_NO_COUNTER, None] {
        release_on(&claim, 0, reply);
    }
    release_on(&claim, 1, DELETED);
    assert_eq!(was_held(&claim), Some(true));
}

#[tokio::test(start_paused = true)]
async fn deadline_decides_release_with_split_replies() {
    for was_valid in [true, false] {
        let claim = held_by_all();
        if !was_valid {
            advance(VALIDITY).await;
        }
        let round = release(&claim);
        record_release(&claim, round, 0, DELETED);
        record_release(&claim, round, 1, GONE_NO_COUNTER);
        assert_eq!(was_held(&claim), None);
        record_release(&claim, round, 2, None);
        assert_eq!(was_held(&claim), Some(was_valid));
    }
}

#[tokio::test(start_paused = true)]
async fn done_release_requires_majority_to_confirm_mark() {
    let claim = held_by_all();
    claim.update_lease(|lease| lease.done_for = Some(60 * SECOND));
    claim.withdraw();
    assert!(claim.read(ClaimState::marks_done));
    release_on(&claim, 0, DELETED);
    release_on(&claim, 1, None);
    release_on(&claim, 1, GONE);
    release_on(&claim, 2, None);
    assert_eq!(was_held(&claim), None, "node 2 may or may not have set the mark");
    release_on(&claim, 2, Some(ReleaseReply::NotOurs { counter: 8 }));
    assert_eq!(was_held(&claim), Some(false));
}

/// In the last case, only the withdrawal detects the loss.
#[tokio::test(start_paused = true)]
async fn lost_lock_is_not_marked_done() {
    for (loss, elapsed) in [
        (Some(LossReason::Closed), Duration::ZERO),
        (Some(LossReason::Taken), Duration::ZERO),
        (None, VALIDITY),
    ] {
        let claim = held_by_all();
        claim.update_lease(|lease| lease.done_for = Some(60 * SECOND));
        loss.into_iter().for_each(|reason| claim.mark_lost(reason));
        advance(elapsed).await;
        claim.withdraw();
        assert!(!claim.read(ClaimState::marks_done), "{loss:?}");
    }
}

/// The locks of a closed manager stay valid until their deadline, and no longer.
#[tokio::test(start_paused = true)]
async fn missing_key_after_timed_out_release_counts_as_deleted() {
    for (reply, late, was_ours) in [
        (GONE, Duration::ZERO, true),
        (GONE, VALIDITY, false),
        (GONE_NO_COUNTER, Duration::ZERO, false),
    ] {
        let claim = held_by_all();
        claim.mark_lost(LossReason::Closed);
        advance(late).await;
        claim.withdraw();
        for node in 0..2 {
            release_on(&claim, node, None);
            release_on(&claim, node, reply);
        }
        assert_eq!(was_held(&claim), Some(was_ours), "{reply:?} {late:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_owner_after_timed_out_release_counts_as_deleted_only_while_valid() {
    for (counter, late, was_ours) in
        [(8, Duration::ZERO, true), (8, VALIDITY, false), (6, Duration::ZERO, false)]
    {
        let claim = held_by_all();
        claim.withdraw();
        for node in 0..2 {
            release_on(&claim, node, None);
        }
        advance(late).await;
        for node in 0..2 {
            release_on(&claim, node, Some(ReleaseReply::NotOurs { counter }));
        }
        assert_eq!(was_held(&claim), Some(was_ours), "{counter} {late:?}");
    }
    let claim = held_by_all();
    let round = release(&claim);
    for node in 0..2 {
        record_release(&claim, round, node, Some(ReleaseReply::NotOurs { counter: 8 }));
    }
    assert_eq!(was_held(&claim), Some(false), "no earlier release timed out");
}

#[tokio::test(start_paused = true)]
async fn release_without_majority_is_unavailable() {
    let claim = held_by_all();
    let round = release(&claim);
    record_release(&claim, round, 0, DELETED);
    let over = ReleaseProgress { just_confirmed: false, should_check_for_retry: true };
    assert_eq!(
        [record_release(&claim, round, 1, None), record_release(&claim, round, 2, None)],
        [ReleaseProgress::default(), over]
    );
    assert_eq!(was_held(&claim), None);
    let error = claim.read(ClaimState::release_summary).into_error("k");
    let Error::Unavailable { needed: 2, reached: 1, nodes, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!(nodes.len(), 2, "one error per failed node");
}

/// A command that was in flight on a broken connection may have run after the release.
#[tokio::test(start_paused = true)]
async fn release_is_retried_after_indeterminate_command() {
    let claim = held_by_all();
    let late = send(&claim, 1, EXTEND);
    let round = release(&claim);
    for node in 0..3 {
        record_release(&claim, round, node, DELETED);
    }
    assert!(claim.nodes_to_release().is_empty());
    let wakeups = claim.record_outcome(
        1,
        late,
        ConnectionId::default(),
        Outcome::Indeterminate(timeout_error()),
    );
    assert!(wakeups.changes.release_progress.should_check_for_retry);
    assert_eq!(claim.nodes_to_release()[..], [1]);
    record_release(&claim, round, 1, DELETED);
    assert_eq!(claim.nodes_to_release()[..], [1], "a reply to the earlier round does not count");
    release_on(&claim, 1, GONE_NO_COUNTER);
    assert!(claim.nodes_to_release().is_empty());
}

#[tokio::test(start_paused = true)]
async fn orphaned_release_is_reported_once() {
    let claim = held_by_all();
    let is_orphaned = |claim: &Claim| {
        claim.read(ClaimState::is_unreleased_lock) && claim.reports.take_orphaned_warning()
    };
    assert!(!is_orphaned(&claim), "the claim is not withdrawn yet");
    let round = release(&claim);
    assert_eq!([is_orphaned(&claim), is_orphaned(&claim)], [true, false]);
    let released = held_by_all();
    let other = release(&released);
    for node in 0..2 {
        record_release(&released, other, node, DELETED);
    }
    assert!(
        released.read(ClaimState::is_release_confirmed) && !is_orphaned(&released) && round > 0
    );
}

#[tokio::test(start_paused = true)]
async fn release_keeps_key_until_min_hold() {
    let is_kept_for_min_hold =
        |claim: &Claim| claim.release_command().notice() == Some(Notice::Recheck);
    for (loss, is_kept) in
        [(None, true), (Some(LossReason::Closed), true), (Some(LossReason::Taken), false)]
    {
        let claim = held(NO_ID);
        claim.update_lease(|lease| lease.min_hold = 5 * SECOND);
        advance(SECOND).await;
        claim.update_lease(|lease| lease.acquired_at = clock::now());
        advance(SECOND).await;
        loss.into_iter().for_each(|reason| claim.mark_lost(reason));
        assert!(!is_kept_for_min_hold(&claim), "the lock is not released yet");
        claim.withdraw();
        assert_eq!(is_kept_for_min_hold(&claim), is_kept, "{loss:?}");
        assert_eq!(command(&claim).1, is_kept.then_some(4 * SECOND), "{loss:?}");
        advance(4 * SECOND).await;
        assert!(!is_kept_for_min_hold(&claim));
        assert_eq!(command(&claim).1, None);
    }
}

/// Waiters must not mistake one release for another.
#[tokio::test]
async fn release_ids_of_unfenced_locks_differ() {
    let manager = crate::LockManager::in_memory();
    let release = async || command(manager.lock("k").unfenced().await.unwrap().claim()).0;
    assert_ne!(release().await, release().await);
}

/// Without a counter, only an unbroken connection proves that the node has not restarted.
#[tokio::test(start_paused = true)]
async fn missing_unfenced_key_counts_as_deleted_only_on_same_connection() {
    for (serial, was_ours) in [(1, true), (2, false)] {
        let claim = claim(NO_ID);
        for node in 0..2 {
            let request = send(&claim, node, ACQUIRE);
            let connection_id = ConnectionId { serial, is_single_server: true };
            let granted = Outcome::Replied(Response::Granted { token: 0 });
            claim.record_outcome(node, request, connection_id, granted).wake(&claim);
        }
        assert!(claim.try_hold(0, TTL));
        claim.withdraw();
        for node in 0..2 {
            release_on(&claim, node, None);
            release_on(&claim, node, GONE_NO_COUNTER);
        }
        assert_eq!(was_held(&claim), Some(was_ours), "{serial}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_of_five_replies_do_not_decide_release() {
    let claim = claim_on(5, NO_ID, Origin::Acquired);
    assert!((0..5).all(|node| grants(&claim, node)) && claim.try_hold(7, TTL));
    let round = release(&claim);
    record_release(&claim, round, 0, GONE_NO_COUNTER);
    record_release(&claim, round, 1, GONE_NO_COUNTER);
    assert_eq!(was_held(&claim), None);
    for node in 2..5 {
        record_release(&claim, round, node, None);
    }
    let error = claim.read(ClaimState::release_summary).into_error("k");
    assert_matches!(error, Error::Unavailable { needed: 3, reached: 2, .. });
}

#[tokio::test(start_paused = true)]
async fn claim_is_finished_after_finish_or_max_expiry() {
    let (claim, ended) = (held(NO_ID), held(NO_ID));
    claim.raise_max_expiry(clock::now(), TTL);
    assert!(
        !claim.is_finished(clock::now()) && claim.is_finished(claim.read(ClaimState::max_expiry))
    );
    ended.raise_max_expiry(clock::now(), TTL);
    ended.withdraw();
    let round = ended.update(|state, _| state.begin_release_round()).0;
    record_release(&ended, round, 0, None);
    ended.finish();
    assert!(ended.is_finished(clock::now()));
    assert!(ended.wait(Condition::ReleaseDecided).now_or_never().is_none(), "a reply is due");
    record_release(&ended, round, 1, None);
    assert!(ended.wait(Condition::ReleaseDecided).now_or_never().is_some());
}

/// An undo is a release that is also sent on a retired connection, after an unanswered command. If the undo fails,
/// that command may have set the key.
#[tokio::test(start_paused = true)]
async fn failed_undo_requires_release_retry() {
    let (claim, forgotten) = (held_by_all(), held_by_all());
    let round = release(&claim);
    for node in 0..3 {
        record_release(&claim, round, node, DELETED);
    }
    assert!(claim.require_release_retry(1).changes.release_progress.should_check_for_retry);
    assert_eq!(claim.nodes_to_release()[..], [1]);
    forgotten.forget();
    assert_eq!(
        forgotten.require_release_retry(1).changes.release_progress,
        ReleaseProgress::default()
    );
}

#[tokio::test(start_paused = true)]
async fn missing_key_after_undo_counts_as_deleted_unless_counter_is_gone() {
    for (reply, was_ours) in [(GONE, true), (GONE_NO_COUNTER, false)] {
        let claim = held_by_all();
        let round = release(&claim);
        for node in 0..3 {
            claim.record_undo(node);
            record_release(&claim, round, node, reply);
        }
        assert_eq!(was_held(&claim), Some(was_ours));
    }
}
