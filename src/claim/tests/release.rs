//! What the release of a claim deletes, where, and what the nodes' answers make of it.

use super::*;
use crate::{Error, claim::wait::Question};

const GONE: Option<Released> = Some(Released::Gone { counter: 7 });
const FORGOTTEN: Option<Released> = Some(Released::Gone { counter: 0 });
const DELETED: Option<Released> = Some(Released::Deleted);

/// Withdraws a claim and asks the nodes to release it. Returns the round.
fn release(claim: &Claim) -> u32 {
    claim.withdraw();
    claim.ask_release().0
}

/// Notes what a node has said to a release, if it has said anything.
fn told(claim: &Claim, round: u32, node: usize, released: Option<Released>) -> Turn {
    let asked = Asked { command: claim.release_command(), round, sent: clock::now() };
    let outcome = match released {
        Some(released) => Outcome::Answered(Answer::Released(released)),
        None => Outcome::Silent(silence()),
    };
    let via = Via { connection: 1, is_to_one_server: true };
    claim.note(node, asked, via, outcome).turn
}

/// The same, asked anew: each node is heard in a round of its own.
fn says(claim: &Claim, node: usize, released: Option<Released>) -> Turn {
    let (round, _nodes) = claim.ask_release();
    told(claim, round, node, released)
}

/// A lock that three nodes have granted.
fn held_by_all() -> Claim {
    let claim = held(ALONE);
    assert!(grants(&claim, 2));
    claim
}

/// Whether the lock was the claim's until its release. `None`: that is not known yet.
fn was_held(claim: &Claim) -> Option<bool> {
    claim.verdict().map(|verdict| verdict.is_ok())
}

/// With which fencing token a node is told that the lock was held, and for how long it is kept.
fn command(claim: &Claim) -> (Option<u64>, Option<Duration>) {
    let Command::Release { announced, keep } = claim.release_command() else { panic!("a release") };
    (announced, keep.map(|keep| keep.time))
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_released_where_it_was_asked_for_and_not_refused() {
    let claim = claim(ALONE);
    assert!(grants(&claim, 0));
    refuses(&claim, 1);
    assert!(claim.to_release().is_empty(), "not before it is withdrawn");
    claim.concede();
    claim.withdraw();
    assert_eq!(claim.to_release()[..], [0], "the second has refused, the third was not asked");
    assert_eq!(command(&claim), (None, None));
}

/// A waiter that was refused by an attempt waits for its end as for that of a lock.
#[tokio::test(start_paused = true)]
async fn an_attempt_is_announced_only_if_it_was_given_up_while_it_could_win() {
    let announced = |claim: &Claim| {
        claim.withdraw();
        command(claim).0.is_some()
    };
    assert!(announced(&granted(ALONE)));
    let refused_by_one = granted(ALONE);
    refuses(&refused_by_one, 2);
    assert!(announced(&refused_by_one));
    let lost = granted(ALONE);
    lost.concede();
    assert!(!announced(&lost));
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_announced_under_its_fencing_token() {
    assert_eq!(command(&held(ALONE)).0, Some(7));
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
        let claim = granted(ALONE);
        claim.withdraw();
        assert!(command(&claim).0 > Some(u64::MAX / 2));
    }
}

/// Rule 3: silence may mean a key, and so may a refusal that another command may have overtaken.
#[tokio::test(start_paused = true)]
async fn a_claim_is_released_where_something_is_unanswered() {
    let claim = claim(ALONE);
    let _unanswered = ask(&claim, 0, ACQUIRE);
    let silent = ask(&claim, 1, ACQUIRE);
    hear(&claim, 1, silent, Outcome::Silent(silence()));
    let (first, second) = (ask(&claim, 2, ACQUIRE), ask(&claim, 2, EXTEND));
    hear(&claim, 2, first, Outcome::Answered(Answer::Granted { token: 7 }));
    hear(&claim, 2, second, Outcome::Answered(Answer::Gone));
    claim.withdraw();
    assert_eq!(claim.to_release()[..], [0, 1, 2]);
}

/// Each command sees whether another is under way: the first two of three are no reason to trust the last.
#[tokio::test(start_paused = true)]
async fn a_claim_is_released_where_three_commands_have_overlapped() {
    let claim = claim(ALONE);
    let all = [ACQUIRE, EXTEND, EXTEND].map(|command| ask(&claim, 0, command));
    for asked in all {
        hear(&claim, 0, asked, Outcome::Answered(Answer::Gone));
    }
    claim.withdraw();
    assert_eq!(claim.to_release()[..], [0]);
}

#[tokio::test(start_paused = true)]
async fn what_was_never_carried_out_needs_no_release() {
    let claim = claim(ALONE);
    ask(&claim, 2, ACQUIRE);
    claim.take_back(2, ACQUIRE);
    let void = ask(&claim, 0, ACQUIRE);
    hear(&claim, 0, void, Outcome::Void(silence()));
    let doubtful = ask(&claim, 1, ACQUIRE);
    hear(&claim, 1, doubtful, Outcome::Doubtful(silence()));
    claim.withdraw();
    assert_eq!(claim.to_release()[..], [1]);
}

#[tokio::test(start_paused = true)]
async fn nothing_but_the_mark_of_a_lock_follows_when_it_is_forgotten() {
    const MARK: Command = Command::Touch { ttl: None, token: 7, mode: Touch::Extend };
    let (claim, released) = (held(ALONE), held(ALONE));
    claim.forget();
    released.withdraw();
    assert!(claim.begin(0, MARK) && !released.begin(0, MARK));
    let heal = Command::Touch { ttl: Some(TTL), token: 7, mode: Touch::Heal };
    for command in [ACQUIRE, EXTEND, heal] {
        assert!(!claim.begin(0, command) && !released.begin(0, command), "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_another_guards_is_released_everywhere_once_it_is_held() {
    let adopting = claim_on(3, ALONE, Origin::Adopted);
    assert!(grants(&adopting, 0) && grants(&adopting, 1));
    let adopted = claim_on(3, ALONE, Origin::Adopted);
    assert!(grants(&adopted, 0) && grants(&adopted, 1) && adopted.hold(7, TTL, Span::none()));
    adopting.withdraw();
    adopted.withdraw();
    assert!(adopting.to_release().is_empty());
    assert_eq!(adopted.to_release()[..], [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_majority_of_deletions_is_a_release() {
    let claim = held_by_all();
    let round = release(&claim);
    assert_eq!(told(&claim, round, 0, DELETED), Turn::default());
    assert_eq!(was_held(&claim), None);
    let confirmed = Turn { is_confirmed: true, is_round_over: false };
    assert_eq!(told(&claim, round, 2, DELETED), confirmed);
    assert_eq!((was_held(&claim), claim.to_release()[..].to_vec()), (Some(true), vec![1]));
    let over = Turn { is_confirmed: false, is_round_over: true };
    assert_eq!(told(&claim, round, 1, DELETED), over, "it is confirmed once");
    claim.withdraw();
    assert!(claim.to_release().is_empty(), "it is withdrawn once");
}

#[tokio::test(start_paused = true)]
async fn a_majority_without_the_key_is_not_held() {
    let claim = held_by_all();
    let round = release(&claim);
    told(&claim, round, 0, FORGOTTEN);
    told(&claim, round, 1, FORGOTTEN);
    assert_eq!(was_held(&claim), Some(false));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_stays_one_when_a_repeated_release_finds_nothing() {
    let claim = held_by_all();
    claim.withdraw();
    for said in [DELETED, FORGOTTEN, None] {
        says(&claim, 0, said);
    }
    says(&claim, 1, DELETED);
    assert_eq!(was_held(&claim), Some(true));
}

#[tokio::test(start_paused = true)]
async fn a_split_majority_goes_by_the_deadline() {
    for was_valid in [true, false] {
        let claim = held_by_all();
        if !was_valid {
            advance(VALID).await;
        }
        let round = release(&claim);
        told(&claim, round, 0, DELETED);
        told(&claim, round, 1, FORGOTTEN);
        assert_eq!(was_held(&claim), None);
        told(&claim, round, 2, None);
        assert_eq!(was_held(&claim), Some(was_valid));
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_is_done_only_where_a_majority_has_said_so() {
    let claim = held_by_all();
    claim.done_for(60 * SECOND);
    claim.withdraw();
    assert!(claim.is_done());
    says(&claim, 0, DELETED);
    says(&claim, 1, None);
    says(&claim, 1, GONE);
    says(&claim, 2, None);
    assert_eq!(was_held(&claim), None, "the third may have marked it or not");
    says(&claim, 2, Some(Released::NotOurs { counter: 8 }));
    assert_eq!(was_held(&claim), Some(false));
}

/// The locks of a closed manager last for their time, and no longer.
#[tokio::test(start_paused = true)]
async fn a_key_that_is_gone_after_a_silent_release_was_deleted_by_it() {
    for (said, late, was_ours) in
        [(GONE, Duration::ZERO, true), (GONE, VALID, false), (FORGOTTEN, Duration::ZERO, false)]
    {
        let claim = held_by_all();
        claim.lose(LossReason::Closed);
        advance(late).await;
        claim.withdraw();
        for node in 0..2 {
            says(&claim, node, None);
            says(&claim, node, said);
        }
        assert_eq!(was_held(&claim), Some(was_ours), "{said:?} {late:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_owner_shows_what_a_silent_release_did_only_while_the_lock_is_valid() {
    for (counter, late, was_ours) in
        [(8, Duration::ZERO, true), (8, VALID, false), (6, Duration::ZERO, false)]
    {
        let claim = held_by_all();
        claim.withdraw();
        for node in 0..2 {
            says(&claim, node, None);
        }
        advance(late).await;
        for node in 0..2 {
            says(&claim, node, Some(Released::NotOurs { counter }));
        }
        assert_eq!(was_held(&claim), Some(was_ours), "{counter} {late:?}");
    }
    let claim = held_by_all();
    let round = release(&claim);
    for node in 0..2 {
        told(&claim, round, node, Some(Released::NotOurs { counter: 8 }));
    }
    assert_eq!(was_held(&claim), Some(false), "nothing was unanswered");
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_a_release_is_unavailable() {
    let claim = held_by_all();
    let round = release(&claim);
    told(&claim, round, 0, DELETED);
    let over = Turn { is_confirmed: false, is_round_over: true };
    assert_eq!(
        [told(&claim, round, 1, None), told(&claim, round, 2, None)],
        [Turn::default(), over]
    );
    assert_eq!(was_held(&claim), None);
    let error = claim.release_unavailable();
    let Error::Unavailable { needed: 2, reached: 1, nodes, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!(nodes.len(), 2, "each node is blamed once");
}

/// What was under way on a connection that has ended may have come through behind the release.
#[tokio::test(start_paused = true)]
async fn a_release_is_asked_once_more_where_a_connection_has_ended_since() {
    let claim = held_by_all();
    let late = ask(&claim, 1, EXTEND);
    let round = release(&claim);
    for node in 0..3 {
        told(&claim, round, node, DELETED);
    }
    assert!(claim.to_release().is_empty());
    let news = claim.note(1, late, Via::default(), Outcome::Doubtful(silence()));
    assert!(news.turn.is_round_over);
    assert_eq!(claim.to_release()[..], [1]);
    told(&claim, round, 1, DELETED);
    assert_eq!(claim.to_release()[..], [1], "an answer from before says nothing");
    says(&claim, 1, FORGOTTEN);
    assert!(claim.to_release().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_nobody_releases_is_told_of_once() {
    let claim = held_by_all();
    assert!(!claim.strand(), "it is not withdrawn");
    let round = release(&claim);
    assert_eq!([claim.strand(), claim.strand()], [true, false]);
    let released = held_by_all();
    let other = release(&released);
    for node in 0..2 {
        told(&released, other, node, DELETED);
    }
    assert!(released.is_released() && !released.strand() && round > 0);
}

#[tokio::test(start_paused = true)]
async fn a_key_is_kept_until_it_was_held_for_so_long() {
    for (loss, is_kept) in
        [(None, true), (Some(LossReason::Closed), true), (Some(LossReason::Taken), false)]
    {
        let claim = held(ALONE);
        claim.keep_for(5 * SECOND);
        advance(SECOND).await;
        claim.begin_hold(clock::now());
        advance(SECOND).await;
        loss.into_iter().for_each(|reason| claim.lose(reason));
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
    let release = async || manager.lock("k").unfenced().await.unwrap().claim().released_as();
    assert_ne!(release().await, release().await);
}

/// Where there is no counter, only a connection that stands tells that the node has not restarted.
#[tokio::test(start_paused = true)]
async fn an_unfenced_lock_that_is_gone_was_deleted_if_the_connection_stands() {
    for (connection, was_ours) in [(1, true), (2, false)] {
        let claim = claim(ALONE);
        for node in 0..2 {
            let asked = ask(&claim, node, ACQUIRE);
            let via = Via { connection, is_to_one_server: true };
            let granted = Outcome::Answered(Answer::Granted { token: 0 });
            claim.note(node, asked, via, granted).tell(&claim);
        }
        assert!(claim.hold(0, TTL, Span::none()));
        claim.withdraw();
        for node in 0..2 {
            says(&claim, node, None);
            says(&claim, node, FORGOTTEN);
        }
        assert_eq!(was_held(&claim), Some(was_ours), "{connection}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_minority_of_five_says_nothing_of_a_release() {
    let claim = claim_on(5, ALONE, Origin::Own);
    assert!((0..5).all(|node| grants(&claim, node)) && claim.hold(7, TTL, Span::none()));
    let round = release(&claim);
    told(&claim, round, 0, FORGOTTEN);
    told(&claim, round, 1, FORGOTTEN);
    assert_eq!(was_held(&claim), None);
    for node in 2..5 {
        told(&claim, round, node, None);
    }
    let error = claim.release_unavailable();
    assert!(matches!(error, Error::Unavailable { needed: 3, reached: 2, .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_undone_once_a_claim_is_over_or_its_keys_have_ended() {
    let (claim, ended) = (held(ALONE), held(ALONE));
    claim.expect_until(clock::now(), TTL);
    assert!(!claim.is_over(clock::now()) && claim.is_over(claim.ends()));
    ended.expect_until(clock::now(), TTL);
    ended.withdraw();
    assert!(ended.wait(Question::Released).now_or_never().is_none());
    ended.end();
    assert!(ended.is_over(clock::now()));
    assert!(ended.wait(Question::Released).now_or_never().is_some());
}

/// What was to be undone on a connection that has ended may have come through.
#[tokio::test(start_paused = true)]
async fn an_undo_that_ends_with_its_connection_is_asked_once_more() {
    let (claim, forgotten) = (held_by_all(), held_by_all());
    let round = release(&claim);
    for node in 0..3 {
        told(&claim, round, node, DELETED);
    }
    assert!(claim.doubt_release(1).turn.is_round_over);
    assert_eq!(claim.to_release()[..], [1]);
    forgotten.forget();
    assert_eq!(forgotten.doubt_release(1).turn, Turn::default());
}
