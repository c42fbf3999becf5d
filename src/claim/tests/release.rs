//! What the release of a claim deletes, where, and what the nodes' answers make of it.

use super::*;
use crate::{Error, claim::wait::Condition};

const GONE: Option<ReleaseReply> = Some(ReleaseReply::Gone { counter: 7 });
const GONE_NO_COUNTER: Option<ReleaseReply> = Some(ReleaseReply::Gone { counter: 0 });
const DELETED: Option<ReleaseReply> = Some(ReleaseReply::Deleted);

/// Withdraws a claim and asks the nodes to release it. Returns the round.
fn release(claim: &Claim) -> u32 {
    claim.withdraw();
    claim.begin_release_round().0
}

/// Notes what a node has said to a release, if it has said anything.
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
    claim.record_outcome(node, request, connection_id, outcome).progress
}

/// The same, asked anew: each node is heard in a round of its own.
fn release_on(claim: &Claim, node: usize, released: Option<ReleaseReply>) -> ReleaseProgress {
    let (round, _nodes) = claim.begin_release_round();
    record_release(claim, round, node, released)
}

/// A lock that three nodes have granted.
fn held_by_all() -> Claim {
    let claim = held(NO_ID);
    assert!(grants(&claim, 2));
    claim
}

/// Whether the lock was the claim's until its release. `None`: that is not known yet.
fn was_held(claim: &Claim) -> Option<bool> {
    claim.release_result().map(|result| result.is_ok())
}

/// With which fencing token a node is told that the lock was held, and for how long it is kept.
fn command(claim: &Claim) -> (Option<u64>, Option<Duration>) {
    let Command::Release { release_id: announced, keep } = claim.release_command() else {
        panic!("a release")
    };
    (announced, keep.map(|keep| keep.duration))
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_released_where_it_was_asked_for_and_not_refused() {
    let claim = claim(NO_ID);
    assert!(grants(&claim, 0));
    refuses(&claim, 1);
    assert!(claim.nodes_to_release().is_empty(), "not before it is withdrawn");
    claim.mark_attempt_failed();
    claim.withdraw();
    assert_eq!(
        claim.nodes_to_release()[..],
        [0],
        "the second has refused, the third was not asked"
    );
    assert_eq!(command(&claim), (None, None));
}

/// A waiter that was refused by an attempt waits for its end as for that of a lock.
#[tokio::test(start_paused = true)]
async fn an_attempt_is_announced_only_if_it_was_given_up_while_it_could_win() {
    let announced = |claim: &Claim| {
        claim.withdraw();
        command(claim).0.is_some()
    };
    assert!(announced(&granted(NO_ID)));
    let refused_by_one = granted(NO_ID);
    refuses(&refused_by_one, 2);
    assert!(announced(&refused_by_one));
    let lost = granted(NO_ID);
    lost.mark_attempt_failed();
    assert!(!announced(&lost));
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_announced_under_its_fencing_token() {
    assert_eq!(command(&held(NO_ID)).0, Some(7));
}

#[test]
fn attempts_of_one_owner_are_announced_under_different_numbers() {
    let [one, mut other] = [(); 2].map(|()| claim(AttemptId::random()));
    other.identity.owner = one.identity.owner.clone();
    assert_ne!(command(&one).0, command(&other).0);
}

/// Observers of an election take what may be a fencing token for a term, and one hash in 2,000 is so low.
#[tokio::test]
async fn an_attempt_is_announced_under_a_number_above_all_fencing_tokens() {
    for _ in 0..50 {
        let claim = granted(NO_ID);
        claim.withdraw();
        assert!(command(&claim).0 > Some(u64::MAX / 2));
    }
}

/// Rule 3: silence may mean a key, and so may a refusal that another command may have overtaken.
#[tokio::test(start_paused = true)]
async fn a_claim_is_released_where_something_is_unanswered() {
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

/// Each command sees whether another is under way: the first two of three are no reason to trust the last.
#[tokio::test(start_paused = true)]
async fn a_claim_is_released_where_three_commands_have_overlapped() {
    let claim = claim(NO_ID);
    let all = [ACQUIRE, EXTEND, EXTEND].map(|command| send(&claim, 0, command));
    for request in all {
        record(&claim, 0, request, Outcome::Replied(Response::Gone));
    }
    claim.withdraw();
    assert_eq!(claim.nodes_to_release()[..], [0]);
}

#[tokio::test(start_paused = true)]
async fn what_was_never_carried_out_needs_no_release() {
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
async fn nothing_but_the_mark_of_a_lock_follows_when_it_is_forgotten() {
    const MARK: Command = Command::Touch { ttl: None, token: 7, mode: TouchMode::Extend };
    let (claim, released) = (held(NO_ID), held(NO_ID));
    claim.forget();
    released.withdraw();
    assert!(claim.begin_send(0, MARK) && !released.begin_send(0, MARK));
    let heal = Command::Touch { ttl: Some(TTL), token: 7, mode: TouchMode::Heal };
    for command in [ACQUIRE, EXTEND, heal] {
        assert!(!claim.begin_send(0, command) && !released.begin_send(0, command), "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_another_guards_is_released_everywhere_once_it_is_held() {
    let adopting = claim_on(3, NO_ID, Origin::Adopted);
    assert!(grants(&adopting, 0) && grants(&adopting, 1));
    let adopted = claim_on(3, NO_ID, Origin::Adopted);
    assert!(grants(&adopted, 0) && grants(&adopted, 1) && adopted.try_hold(7, TTL, Span::none()));
    adopting.withdraw();
    adopted.withdraw();
    assert!(adopting.nodes_to_release().is_empty());
    assert_eq!(adopted.nodes_to_release()[..], [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_majority_of_deletions_is_a_release() {
    let claim = held_by_all();
    let round = release(&claim);
    assert_eq!(record_release(&claim, round, 0, DELETED), ReleaseProgress::default());
    assert_eq!(was_held(&claim), None);
    let confirmed = ReleaseProgress { is_confirmed: true, is_round_over: false };
    assert_eq!(record_release(&claim, round, 2, DELETED), confirmed);
    assert_eq!((was_held(&claim), claim.nodes_to_release()[..].to_vec()), (Some(true), vec![1]));
    let over = ReleaseProgress { is_confirmed: false, is_round_over: true };
    assert_eq!(record_release(&claim, round, 1, DELETED), over, "it is confirmed once");
    claim.withdraw();
    assert!(claim.nodes_to_release().is_empty(), "it is withdrawn once");
}

#[tokio::test(start_paused = true)]
async fn a_majority_without_the_key_is_not_held() {
    let claim = held_by_all();
    let round = release(&claim);
    record_release(&claim, round, 0, GONE_NO_COUNTER);
    record_release(&claim, round, 1, GONE_NO_COUNTER);
    assert_eq!(was_held(&claim), Some(false));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_stays_one_when_a_repeated_release_finds_nothing() {
    let claim = held_by_all();
    claim.withdraw();
    for reply in [DELETED, GONE_NO_COUNTER, None] {
        release_on(&claim, 0, reply);
    }
    release_on(&claim, 1, DELETED);
    assert_eq!(was_held(&claim), Some(true));
}

#[tokio::test(start_paused = true)]
async fn a_split_majority_goes_by_the_deadline() {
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
async fn a_key_is_done_only_where_a_majority_has_said_so() {
    let claim = held_by_all();
    claim.set_done_for(60 * SECOND);
    claim.withdraw();
    assert!(claim.is_done());
    release_on(&claim, 0, DELETED);
    release_on(&claim, 1, None);
    release_on(&claim, 1, GONE);
    release_on(&claim, 2, None);
    assert_eq!(was_held(&claim), None, "the third may have marked it or not");
    release_on(&claim, 2, Some(ReleaseReply::NotOurs { counter: 8 }));
    assert_eq!(was_held(&claim), Some(false));
}

/// The locks of a closed manager last for their time, and no longer.
#[tokio::test(start_paused = true)]
async fn a_key_that_is_gone_after_a_silent_release_was_deleted_by_it() {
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
async fn the_next_owner_shows_what_a_silent_release_did_only_while_the_lock_is_valid() {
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
    assert_eq!(was_held(&claim), Some(false), "nothing was unanswered");
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_a_release_is_unavailable() {
    let claim = held_by_all();
    let round = release(&claim);
    record_release(&claim, round, 0, DELETED);
    let over = ReleaseProgress { is_confirmed: false, is_round_over: true };
    assert_eq!(
        [record_release(&claim, round, 1, None), record_release(&claim, round, 2, None)],
        [ReleaseProgress::default(), over]
    );
    assert_eq!(was_held(&claim), None);
    let error = claim.release_error();
    let Error::Unavailable { needed: 2, reached: 1, nodes, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!(nodes.len(), 2, "each node is blamed once");
}

/// What was under way on a connection that has ended may have come through behind the release.
#[tokio::test(start_paused = true)]
async fn a_release_is_asked_once_more_where_a_connection_has_ended_since() {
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
    assert!(wakeups.progress.is_round_over);
    assert_eq!(claim.nodes_to_release()[..], [1]);
    record_release(&claim, round, 1, DELETED);
    assert_eq!(claim.nodes_to_release()[..], [1], "an answer from before says nothing");
    release_on(&claim, 1, GONE_NO_COUNTER);
    assert!(claim.nodes_to_release().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_nobody_releases_is_told_of_once() {
    let claim = held_by_all();
    assert!(!claim.mark_orphaned(), "it is not withdrawn");
    let round = release(&claim);
    assert_eq!([claim.mark_orphaned(), claim.mark_orphaned()], [true, false]);
    let released = held_by_all();
    let other = release(&released);
    for node in 0..2 {
        record_release(&released, other, node, DELETED);
    }
    assert!(released.is_released() && !released.mark_orphaned() && round > 0);
}

#[tokio::test(start_paused = true)]
async fn a_key_is_kept_until_it_was_held_for_so_long() {
    for (loss, is_kept) in
        [(None, true), (Some(LossReason::Closed), true), (Some(LossReason::Taken), false)]
    {
        let claim = held(NO_ID);
        claim.set_min_hold(5 * SECOND);
        advance(SECOND).await;
        claim.set_acquired_at(clock::now());
        advance(SECOND).await;
        loss.into_iter().for_each(|reason| claim.mark_lost(reason));
        assert!(!claim.is_kept(), "it is not released yet");
        claim.withdraw();
        assert_eq!(claim.is_kept(), is_kept, "{loss:?}");
        assert_eq!(command(&claim).1, is_kept.then_some(4 * SECOND), "{loss:?}");
        advance(4 * SECOND).await;
        assert!(!claim.is_kept());
        assert_eq!(command(&claim).1, None);
    }
}

/// Waiters must not take the one for the other.
#[tokio::test]
async fn releases_of_unfenced_locks_differ() {
    let manager = crate::LockManager::in_memory();
    let release = async || manager.lock("k").unfenced().await.unwrap().claim().release_id();
    assert_ne!(release().await, release().await);
}

/// Where there is no counter, only a connection that stands tells that the node has not restarted.
#[tokio::test(start_paused = true)]
async fn an_unfenced_lock_that_is_gone_was_deleted_if_the_connection_stands() {
    for (serial, was_ours) in [(1, true), (2, false)] {
        let claim = claim(NO_ID);
        for node in 0..2 {
            let request = send(&claim, node, ACQUIRE);
            let connection_id = ConnectionId { serial, is_single_server: true };
            let granted = Outcome::Replied(Response::Granted { token: 0 });
            claim.record_outcome(node, request, connection_id, granted).wake(&claim);
        }
        assert!(claim.try_hold(0, TTL, Span::none()));
        claim.withdraw();
        for node in 0..2 {
            release_on(&claim, node, None);
            release_on(&claim, node, GONE_NO_COUNTER);
        }
        assert_eq!(was_held(&claim), Some(was_ours), "{serial}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_minority_of_five_says_nothing_of_a_release() {
    let claim = claim_on(5, NO_ID, Origin::Own);
    assert!((0..5).all(|node| grants(&claim, node)) && claim.try_hold(7, TTL, Span::none()));
    let round = release(&claim);
    record_release(&claim, round, 0, GONE_NO_COUNTER);
    record_release(&claim, round, 1, GONE_NO_COUNTER);
    assert_eq!(was_held(&claim), None);
    for node in 2..5 {
        record_release(&claim, round, node, None);
    }
    let error = claim.release_error();
    assert!(matches!(error, Error::Unavailable { needed: 3, reached: 2, .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_undone_once_a_claim_is_over_or_its_keys_have_ended() {
    let (claim, ended) = (held(NO_ID), held(NO_ID));
    claim.raise_max_expiry(clock::now(), TTL);
    assert!(!claim.is_finished(clock::now()) && claim.is_finished(claim.max_expiry()));
    ended.raise_max_expiry(clock::now(), TTL);
    ended.withdraw();
    assert!(ended.wait(Condition::Released).now_or_never().is_none());
    ended.finish();
    assert!(ended.is_finished(clock::now()));
    assert!(ended.wait(Condition::Released).now_or_never().is_some());
}

/// What was to be undone on a connection that has ended may have come through.
#[tokio::test(start_paused = true)]
async fn an_undo_that_ends_with_its_connection_is_asked_once_more() {
    let (claim, forgotten) = (held_by_all(), held_by_all());
    let round = release(&claim);
    for node in 0..3 {
        record_release(&claim, round, node, DELETED);
    }
    assert!(claim.require_release_retry(1).progress.is_round_over);
    assert_eq!(claim.nodes_to_release()[..], [1]);
    forgotten.forget();
    assert_eq!(forgotten.require_release_retry(1).progress, ReleaseProgress::default());
}
