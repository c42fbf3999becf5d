//! What the votes come to so far: whether a voting is over, and how it was lost.

use Reply::{Failed, No, Nothing, Yes};

use super::*;
use crate::claim::{command::Conflict, wait::Condition};

/// What a node has said, if anything.
#[derive(Clone, Copy)]
enum Reply {
    Yes,
    /// It is this one's.
    No(&'static str),
    Failed,
    Nothing,
}

/// An attempt for which all nodes were asked, once they have said that.
fn attempt_with(votes: &[Reply]) -> Claim {
    let claim = claim_on(votes.len(), NO_ID, Origin::Own);
    let round = claim.begin_round(0..votes.len());
    for (node, votes) in votes.iter().enumerate() {
        assert!(claim.begin_send(node, ACQUIRE));
        let outcome = match votes {
            Yes => Outcome::Replied(Response::Granted { token: 7 }),
            No(holder) => Outcome::Replied(refused(holder)),
            Failed => Outcome::TimedOut(timeout_error()),
            Nothing => continue,
        };
        let request = Request { command: ACQUIRE, round, sent_at: clock::now() };
        claim.record_outcome(node, request, ConnectionId::default(), outcome).wake(&claim);
    }
    claim
}

fn refused(holder: &str) -> Response {
    let (expires_in, holder, name) = (Some(TTL), holder.to_owned(), None);
    Response::Refused { expires_in, holder, name, conflict: Conflict::OtherOwner }
}

fn is_met(votes: &[Reply], condition: Condition) -> bool {
    attempt_with(votes).wait(condition).now_or_never().is_some()
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_comes_behind_the_release_leaves_that_unanswered() {
    let claim = held(NO_ID);
    claim.withdraw();
    let (release, _) = claim.begin_release_round();
    let late = Request { command: EXTEND, round: claim.begin_round(0..3), sent_at: clock::now() };
    for node in 0..3 {
        record(&claim, node, late, Outcome::NotSent(timeout_error()));
    }
    assert!(claim.read(|state| state.is_open(release) && !state.is_open(late.round)));
}

#[tokio::test(start_paused = true)]
async fn a_round_ends_although_the_release_has_kept_a_command_from_being_sent() {
    let claim = held(NO_ID);
    let round = claim.begin_round(2..3);
    let mut wait = Box::pin(claim.wait(Condition::RoundComplete { round }));
    assert!(wait.as_mut().now_or_never().is_none());
    claim.withdraw();
    record(
        &claim,
        2,
        Request { command: EXTEND, round, sent_at: clock::now() },
        Outcome::NotSent(timeout_error()),
    );
    assert_eq!(claim.read(ClaimState::waiter_count), 0, "it is woken");
    assert!(wait.now_or_never().is_some());
}

#[tokio::test]
async fn a_lost_voting_is_over_when_no_answer_can_change_what_it_is() {
    for check_health in [false, true] {
        let is_over = |votes: &[Reply]| is_met(votes, Condition::Voted { check_health });
        // It is held, whatever the others say.
        assert!(is_over(&[No("a"), No("a"), No("a"), Nothing, Nothing]));
        // It is an outage, whatever the last one says.
        assert!(is_over(&[No("a"), Failed, Failed, Failed, Nothing]));
        // The last one can make it either.
        assert!(!is_over(&[No("a"), No("a"), Failed, Failed, Nothing]));
        // Whether a majority answers is open.
        assert!(!is_over(&[Yes, No("a"), Failed, Failed, Nothing]));
        assert!(is_over(&[Yes, No("a"), Failed, Failed, Failed]), "nobody is left to answer");
    }
    // Two of four rule a majority out, but do not tell whether one answers.
    let half = [No("a"), No("a"), Nothing, Nothing];
    assert!(is_met(&half, Condition::Voted { check_health: false }));
    assert!(!is_met(&half, Condition::Voted { check_health: true }));
}

#[tokio::test]
async fn a_voting_is_won_by_a_majority_under_one_token() {
    let is_over = |votes: &[Reply]| is_met(votes, Condition::Voted { check_health: false });
    assert!(is_over(&[Yes, Yes, Nothing]) && !is_over(&[Yes, Nothing, Nothing]));
    assert_eq!(
        attempt_with(&[Yes, Nothing, Yes]).read(ClaimState::choose_token),
        Choice::Agreed(7)
    );
    assert_eq!(attempt_with(&[Yes, Nothing, Nothing]).read(ClaimState::choose_token), Choice::Wait);
}

#[tokio::test]
async fn why_a_voting_is_lost_is_known_when_enough_have_refused_or_all_have_spoken() {
    for check_done in [false, true] {
        let is_known = |votes: &[Reply]| is_met(votes, Condition::Refused { check_done });
        assert!(is_known(&[No("a"), No("a"), Nothing]) && !is_known(&[No("a"), Nothing, Nothing]));
        assert!(is_known(&[No("a"), Yes, Failed]) && !is_known(&[No("a"), Yes, Nothing]));
        // Whether the key is done, which nobody knows yet, matters only to who runs its work once.
        assert_eq!(is_known(&[No("a"), No("b"), Nothing]), !check_done);
    }
}

#[tokio::test]
async fn a_node_is_heard_once_it_has_said_something_of_the_round() {
    let claim = claim(NO_ID);
    let request = send(&claim, 0, ACQUIRE);
    let has_outcome =
        || claim.read(|state| state.is_met(Condition::NodeOutcome { node: 0, round: 1 }));
    assert!(!has_outcome());
    record(&claim, 0, request, Outcome::Replied(Response::Gone));
    assert!(has_outcome());
}

/// A vote that is being raised is one still: only its token is open.
#[tokio::test]
async fn a_vote_stays_one_while_it_is_raised() {
    let claim = claim(NO_ID);
    assert!(grants(&claim, 0));
    let _raise = send(&claim, 0, Command::Touch { ttl: None, token: 9, mode: TouchMode::Raise });
    assert!(claim.read(ClaimState::has_votes));
    assert_eq!(claim.read(ClaimState::choose_token), Choice::Wait);
}

#[tokio::test]
async fn each_node_counts_once_whatever_it_has_said_since() {
    let claim = attempt_with(&[Yes, Failed, Nothing]);
    let count = |claim: &Claim| {
        let RoundSummary { reached, errors, unheard, .. } = claim.read(|state| state.summary(0));
        (reached, errors.len(), unheard)
    };
    assert_eq!(count(&claim), (1, 1, 1));
    let later = send(&claim, 0, EXTEND);
    record(&claim, 0, later, Outcome::TimedOut(timeout_error()));
    assert_eq!(count(&claim), (1, 1, 1), "that it has granted the lock is known");
    claim.time_out_pending(|_node| timeout_error());
    assert_eq!(count(&claim), (1, 2, 0));
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_supported_for_as_long_as_a_majority_has_it() {
    let (claim, deadline) = (held(NO_ID), clock::now() + VALIDITY);
    let has_quorum = |deadline| claim.read(|state| state.has_quorum_until(deadline));
    assert!(has_quorum(deadline) && !has_quorum(deadline + SECOND));
}

#[tokio::test]
async fn votes_are_split_where_a_majority_answers_and_nobody_has_one() {
    let is_split = |votes: &[Reply]| attempt_with(votes).read(ClaimState::is_split);
    assert!(is_split(&[No("a"), No("b"), No("a"), No("b"), Yes]));
    assert!(is_split(&[No("a"), No("b"), Yes, Failed, Failed]));
    assert!(!is_split(&[No("a"), No("b"), No("a"), No("a"), Yes]));
    // Who has the silent ones may have a majority.
    assert!(!is_split(&[No("a"), No("b"), Failed, Failed, Failed]));
}

#[tokio::test]
async fn a_node_that_is_silent_may_still_answer() {
    let claim = attempt_with(&[Yes, Failed, Failed]);
    assert_eq!(claim.read(ClaimState::choose_token), Choice::Impossible);
    let request = Request { command: ACQUIRE, round: 1, sent_at: clock::now() };
    let outcome = Outcome::Replied(Response::Granted { token: 7 });
    claim.record_outcome(1, request, ConnectionId::default(), outcome).wake(&claim);
    assert_eq!(claim.read(ClaimState::choose_token), Choice::Agreed(7));
}

#[tokio::test]
async fn a_round_is_decided_by_a_majority_or_when_there_cannot_be_one() {
    let is_decided = |replies: &[Option<bool>]| {
        let claim = held(NO_ID);
        assert!(grants(&claim, 2));
        let round = claim.begin_round(0..3);
        for (node, reply) in replies.iter().enumerate() {
            let Some(is_ours) = reply else { continue };
            assert!(claim.begin_send(node, EXTEND));
            let ours = Response::Ours { token: 7, expires_in: TTL };
            let outcome = Outcome::Replied(if *is_ours { ours } else { Response::Gone });
            let request = Request { command: EXTEND, round, sent_at: clock::now() };
            claim.record_outcome(node, request, ConnectionId::default(), outcome).wake(&claim);
        }
        claim.wait(Condition::Confirmed { round }).now_or_never().is_some()
    };
    assert!(is_decided(&[Some(true), Some(true)]) && is_decided(&[Some(false), Some(false)]));
    assert!(!is_decided(&[Some(true)]) && !is_decided(&[Some(true), Some(false)]));
}

/// As when a lock is taken over: nobody holds it yet.
#[tokio::test]
async fn a_proof_has_failed_when_the_others_are_no_majority() {
    let is_decided = |nodes: usize, refusals: usize| {
        let claim = claim_on(nodes, NO_ID, Origin::Adopted);
        let round = claim.begin_round(0..nodes);
        for node in 0..refusals {
            let request = Request { command: EXTEND, round, sent_at: clock::now() };
            assert!(claim.begin_send(node, EXTEND));
            record(&claim, node, request, Outcome::Replied(Response::Gone));
        }
        claim.wait(Condition::Confirmed { round }).now_or_never().is_some()
    };
    assert!(is_decided(3, 2) && !is_decided(3, 1) && is_decided(5, 3) && !is_decided(5, 2));
}

#[tokio::test(start_paused = true)]
async fn whether_a_lock_ran_out_of_time_in_an_outage_the_rest_of_the_round_tells() {
    let claim = held(NO_ID);
    let round = claim.begin_round(0..3);
    let is_decided = || claim.read(|state| state.is_met(Condition::Confirmed { round }));
    advance(VALIDITY).await;
    assert!(claim.is_lost() && !is_decided());
    for node in 0..2 {
        assert!(!is_decided() && claim.begin_send(node, EXTEND));
        let request = Request { command: EXTEND, round, sent_at: clock::now() };
        record(
            &claim,
            node,
            request,
            Outcome::Replied(Response::Ours { token: 7, expires_in: TTL }),
        );
    }
    assert!(is_decided());
}

/// A caller that goes away while it waits leaves nothing behind, and who waits is woken by the answer that counts.
#[tokio::test]
async fn who_waits_is_woken_when_the_ballots_tell() {
    let claim = claim(NO_ID);
    let round = claim.begin_round(0..3);
    let condition = Condition::Voted { check_health: false };
    assert!(claim.wait(condition).now_or_never().is_none());
    assert_eq!(claim.read(ClaimState::waiter_count), 0);
    let mut wait = std::pin::pin!(claim.wait(condition));
    assert!((&mut wait).now_or_never().is_none() && wait.as_mut().now_or_never().is_none());
    assert_eq!(claim.read(ClaimState::waiter_count), 1, "it is the same one");
    let replies = async {
        for node in 0..2 {
            tokio::task::yield_now().await;
            assert!(claim.begin_send(node, ACQUIRE));
            let request = Request { command: ACQUIRE, round, sent_at: clock::now() };
            let outcome = Outcome::Replied(Response::Granted { token: 7 });
            claim.record_outcome(node, request, ConnectionId::default(), outcome).wake(&claim);
        }
    };
    tokio::join!(biased; wait, replies);
    assert_eq!(claim.read(ClaimState::waiter_count), 0);
}

#[test]
fn an_attempt_is_defeated_only_when_no_answer_can_save_it() {
    let is_defeated = |votes: &[Reply]| attempt_with(votes).read(|state| state.is_defeated(false));
    assert!(is_defeated(&[No("a"), No("a"), Nothing]));
    assert!(!is_defeated(&[No("a"), Yes, Nothing]) && !is_defeated(&[No("a"), Yes, Yes]));
}

#[test]
fn a_round_is_unanimous_only_when_the_last_node_has_said_yes() {
    for (last, is_unanimous) in [(Yes, true), (Nothing, false), (No("a"), false)] {
        assert_eq!(
            attempt_with(&[Yes, Yes, last]).read(|state| state.is_unanimous(1)),
            is_unanimous
        );
    }
}
