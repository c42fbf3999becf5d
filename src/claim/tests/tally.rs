//! Tests of when an attempt or round is decided, and of how a failure is classified.

use Reply::{Failed, No, Nothing, Yes};

use super::*;
use crate::claim::{command::Conflict, wait::Condition};

/// A node's reply to an acquire.
#[derive(Clone, Copy)]
enum Reply {
    Yes,
    /// Refused in favour of this holder.
    No(&'static str),
    Failed,
    Nothing,
}

/// An attempt that was sent to all nodes and has received `votes`.
fn attempt_with(votes: &[Reply]) -> Claim {
    let claim = claim_on(votes.len(), NO_ID, Origin::Acquired);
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
    Response::Refused {
        expires_in,
        lock_id: holder,
        holder_name: name,
        conflict: Conflict::OtherOwner,
    }
}

fn is_met(votes: &[Reply], condition: Condition) -> bool {
    attempt_with(votes).wait(condition).now_or_never().is_some()
}

#[tokio::test(start_paused = true)]
async fn unsent_renewal_after_withdrawal_does_not_close_release_round() {
    let claim = held(NO_ID);
    claim.withdraw();
    let (release, _) = claim.update(|state, _| state.begin_release_round());
    let late = Request { command: EXTEND, round: claim.begin_round(0..3), sent_at: clock::now() };
    for node in 0..3 {
        record(&claim, node, late, Outcome::NotSent(timeout_error()));
    }
    assert!(claim.read(|state| state.is_round_open(release) && !state.is_round_open(late.round)));
}

#[tokio::test(start_paused = true)]
async fn round_completes_when_withdrawal_blocks_its_command() {
    let claim = held(NO_ID);
    let round = claim.begin_round(2..3);
    let mut wait = Box::pin(claim.wait(Condition::NodeOutcome { node: 2, round }));
    assert!(wait.as_mut().now_or_never().is_none());
    claim.withdraw();
    record(
        &claim,
        2,
        Request { command: EXTEND, round, sent_at: clock::now() },
        Outcome::NotSent(timeout_error()),
    );
    assert_eq!(lock(&claim.inner).waiters.len(), 0, "the waiter was woken");
    assert!(wait.now_or_never().is_some());
}

#[tokio::test]
async fn failed_attempt_ends_once_failure_is_classified() {
    for wait_for_reachability in [false, true] {
        let is_decided =
            |votes: &[Reply]| is_met(votes, Condition::VoteDecided { wait_for_reachability });
        // Contention, whatever the other nodes reply.
        assert!(is_decided(&[No("a"), No("a"), No("a"), Nothing, Nothing]));
        // An outage, whatever the last node replies.
        assert!(is_decided(&[No("a"), Failed, Failed, Failed, Nothing]));
        // The last node decides between contention and an outage.
        assert!(!is_decided(&[No("a"), No("a"), Failed, Failed, Nothing]));
        // A majority may or may not be reachable.
        assert!(!is_decided(&[Yes, No("a"), Failed, Failed, Nothing]));
        assert!(is_decided(&[Yes, No("a"), Failed, Failed, Failed]), "no reply is outstanding");
    }
    // Two refusals of four rule out a majority, but do not show whether one is reachable.
    let half = [No("a"), No("a"), Nothing, Nothing];
    assert!(is_met(&half, Condition::VoteDecided { wait_for_reachability: false }));
    assert!(!is_met(&half, Condition::VoteDecided { wait_for_reachability: true }));
}

#[tokio::test]
async fn attempt_wins_with_majority_on_one_token() {
    let is_decided =
        |votes: &[Reply]| is_met(votes, Condition::VoteDecided { wait_for_reachability: false });
    assert!(is_decided(&[Yes, Yes, Nothing]) && !is_decided(&[Yes, Nothing, Nothing]));
    assert_eq!(
        attempt_with(&[Yes, Nothing, Yes]).read(ClaimState::choose_token),
        TokenChoice::Agreed(7)
    );
    assert_eq!(
        attempt_with(&[Yes, Nothing, Nothing]).read(ClaimState::choose_token),
        TokenChoice::Wait
    );
}

#[tokio::test]
async fn refused_condition_needs_decisive_refusals_or_all_outcomes() {
    for identify_split in [false, true] {
        let is_known =
            |votes: &[Reply]| is_met(votes, Condition::RefusalsConclusive { identify_split });
        assert!(is_known(&[No("a"), No("a"), Nothing]) && !is_known(&[No("a"), Nothing, Nothing]));
        assert!(is_known(&[No("a"), Yes, Failed]) && !is_known(&[No("a"), Yes, Nothing]));
        // It is still open whether the key is done, which matters only to `run_once`.
        assert_eq!(is_known(&[No("a"), No("b"), Nothing]), !identify_split);
    }
}

#[tokio::test]
async fn node_outcome_condition_is_met_by_reply() {
    let claim = claim(NO_ID);
    let request = send(&claim, 0, ACQUIRE);
    let has_outcome =
        || claim.read(|state| state.is_met(Condition::NodeOutcome { node: 0, round: 1 }));
    assert!(!has_outcome());
    record(&claim, 0, request, Outcome::Replied(Response::Gone));
    assert!(has_outcome());
}

/// A node's grant still counts while its fencing counter is being raised; only the token is undecided.
#[tokio::test]
async fn vote_is_kept_during_raise() {
    let claim = claim(NO_ID);
    assert!(grants(&claim, 0));
    let _raise = send(&claim, 0, Command::Touch { ttl: None, token: 9, mode: TouchMode::Raise });
    assert!(claim.read(ClaimState::has_votes));
    assert_eq!(claim.read(ClaimState::choose_token), TokenChoice::Wait);
}

#[tokio::test]
async fn summary_counts_each_node_once_across_rounds() {
    let claim = attempt_with(&[Yes, Failed, Nothing]);
    let count = |claim: &Claim| {
        let RoundSummary { reached, errors, unheard, .. } =
            claim.read(|state| state.summary_of_all_rounds());
        (reached, errors.len(), unheard)
    };
    assert_eq!(count(&claim), (1, 1, 1));
    send(&claim, 0, Command::Touch { ttl: None, token: 8, mode: TouchMode::Raise });
    assert_eq!(count(&claim), (1, 1, 1), "the grant counts until the raise has failed");
    claim.fail_pending(|_node| Some(timeout_error()));
    assert_eq!(count(&claim), (0, 3, 0));
}

#[tokio::test(start_paused = true)]
async fn has_quorum_until_ends_at_quorum_deadline() {
    let (claim, deadline) = (held(NO_ID), clock::now() + VALIDITY);
    let has_quorum = |deadline| claim.read(|state| state.has_quorum_until(deadline));
    assert!(has_quorum(deadline) && !has_quorum(deadline + SECOND));
}

#[tokio::test]
async fn votes_are_split_when_majority_replies_without_winner() {
    let is_split = |votes: &[Reply]| attempt_with(votes).read(ClaimState::is_split);
    assert!(is_split(&[No("a"), No("b"), No("a"), No("b"), Yes]));
    assert!(is_split(&[No("a"), No("b"), Yes, Failed, Failed]));
    assert!(!is_split(&[No("a"), No("b"), No("a"), No("a"), Yes]));
    // A competitor may have a majority on the unreachable nodes.
    assert!(!is_split(&[No("a"), No("b"), Failed, Failed, Failed]));
}

#[tokio::test]
async fn late_grant_after_timeout_counts() {
    let claim = attempt_with(&[Yes, Failed, Failed]);
    assert_eq!(claim.read(ClaimState::choose_token), TokenChoice::Impossible);
    let request = Request { command: ACQUIRE, round: 1, sent_at: clock::now() };
    let outcome = Outcome::Replied(Response::Granted { token: 7 });
    claim.record_outcome(1, request, ConnectionId::default(), outcome).wake(&claim);
    assert_eq!(claim.read(ClaimState::choose_token), TokenChoice::Agreed(7));
}

#[tokio::test]
async fn round_is_decided_when_majority_confirms_or_is_impossible() {
    let is_decided = |replies: &[Option<bool>]| {
        let claim = held(NO_ID);
        assert!(grants(&claim, 2));
        let round = claim.begin_round(0..3);
        for (node, reply) in replies.iter().enumerate() {
            let Some(is_ours) = reply else { continue };
            assert!(claim.begin_send(node, EXTEND));
            let ours = Response::AlreadyOwned { token: 7, expires_in: TTL };
            let outcome = Outcome::Replied(if *is_ours { ours } else { Response::Gone });
            let request = Request { command: EXTEND, round, sent_at: clock::now() };
            claim.record_outcome(node, request, ConnectionId::default(), outcome).wake(&claim);
        }
        claim.wait(Condition::RoundDecided { round }).now_or_never().is_some()
    };
    assert!(is_decided(&[Some(true), Some(true)]) && is_decided(&[Some(false), Some(false)]));
    assert!(!is_decided(&[Some(true)]) && !is_decided(&[Some(true), Some(false)]));
}

/// As during an adoption, the claim has no lease yet.
#[tokio::test]
async fn adoption_round_is_decided_when_refusals_rule_out_majority() {
    let is_decided = |nodes: usize, refusals: usize| {
        let claim = claim_on(nodes, NO_ID, Origin::Adopted);
        let round = claim.begin_round(0..nodes);
        for node in 0..refusals {
            let request = Request { command: EXTEND, round, sent_at: clock::now() };
            assert!(claim.begin_send(node, EXTEND));
            record(&claim, node, request, Outcome::Replied(Response::Gone));
        }
        claim.wait(Condition::RoundDecided { round }).now_or_never().is_some()
    };
    assert!(is_decided(3, 2) && !is_decided(3, 1) && is_decided(5, 3) && !is_decided(5, 2));
}

#[tokio::test(start_paused = true)]
async fn round_of_expired_lease_waits_for_majority_of_replies() {
    let claim = held(NO_ID);
    let round = claim.begin_round(0..3);
    let is_decided = || claim.read(|state| state.is_met(Condition::RoundDecided { round }));
    advance(VALIDITY).await;
    assert!(claim.status().loss().is_some() && !is_decided());
    for node in 0..2 {
        assert!(!is_decided() && claim.begin_send(node, EXTEND));
        let request = Request { command: EXTEND, round, sent_at: clock::now() };
        record(
            &claim,
            node,
            request,
            Outcome::Replied(Response::AlreadyOwned { token: 7, expires_in: TTL }),
        );
    }
    assert!(is_decided());
}

/// A cancelled waiter is unregistered, and a live one is woken by the deciding reply.
#[tokio::test]
async fn waiter_is_woken_when_condition_is_met() {
    let claim = claim(NO_ID);
    let round = claim.begin_round(0..3);
    let condition = Condition::VoteDecided { wait_for_reachability: false };
    assert!(claim.wait(condition).now_or_never().is_none());
    assert_eq!(lock(&claim.inner).waiters.len(), 0);
    let mut wait = std::pin::pin!(claim.wait(condition));
    assert!((&mut wait).now_or_never().is_none() && wait.as_mut().now_or_never().is_none());
    assert_eq!(lock(&claim.inner).waiters.len(), 1, "polling twice registers once");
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
    assert_eq!(lock(&claim.inner).waiters.len(), 0);
}

#[test]
fn attempt_is_defeated_only_when_majority_is_impossible() {
    let is_defeated = |votes: &[Reply]| {
        attempt_with(votes).read(|state| state.has_failed_with_known_cause(false))
    };
    assert!(is_defeated(&[No("a"), No("a"), Nothing]));
    assert!(!is_defeated(&[No("a"), Yes, Nothing]) && !is_defeated(&[No("a"), Yes, Yes]));
}
