//! Tests of where a claim is healed, and of when a moved counter counts.

use super::*;

const HEAL: Command = Command::Touch { ttl: Some(TTL), token: 7, mode: TouchMode::Heal };
const ADOPT: Command = Command::Touch { ttl: Some(TTL), token: 7, mode: TouchMode::Adopt };

/// Records a round of extends that the nodes in `confirming` confirm, and in which node 2 lacks the key. Returns whether
/// node 2 is healed.
fn heals_after_round(claim: &Claim, confirming: &[usize]) -> bool {
    let round = claim.read(|state| state.latest_round) + 1;
    assert!(confirming.iter().all(|node| responds_ours(claim, *node, 7)));
    refuses(claim, 2);
    claim.update(|state, now| state.take_nodes_to_heal(round, now))[..] == [2]
}

#[tokio::test(start_paused = true)]
async fn node_that_never_granted_is_healed_after_one_confirmation() {
    assert!(heals_after_round(&held(NO_ID), &[0]));
    assert!(!heals_after_round(&held(NO_ID), &[]));
    for outcome in [Outcome::Replied(Response::Gone), Outcome::NotApplied(timeout_error())] {
        let claim = held(NO_ID);
        record(&claim, 2, send(&claim, 2, ACQUIRE), outcome);
        assert!(heals_after_round(&claim, &[0]));
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_may_have_granted_is_healed_only_after_majority_confirmed() {
    let outcomes = [
        (ACQUIRE, Outcome::Replied(Response::Granted { token: 7 })),
        (EXTEND, Outcome::Replied(Response::AlreadyOwned { token: 7, expires_in: TTL })),
        (ACQUIRE, Outcome::Indeterminate(timeout_error())),
        (HEAL, Outcome::TimedOut(timeout_error())),
    ];
    for (command, outcome) in outcomes {
        let claim = held(NO_ID);
        record(&claim, 2, send(&claim, 2, command), outcome);
        assert!(!heals_after_round(&claim, &[0]), "{command:?}");
        assert!(heals_after_round(&claim, &[0, 1]), "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn adopted_lock_may_have_been_on_node_unless_it_refused_adoption() {
    for has_refused in [false, true] {
        let claim = claim_on(3, NO_ID, Origin::Adopted);
        let ours = Response::AlreadyOwned { token: 7, expires_in: TTL };
        assert!((0..2).all(|node| responds(&claim, node, ADOPT, ours.clone())));
        assert!(claim.try_hold(7, TTL));
        if has_refused {
            responds(&claim, 2, ADOPT, Response::Gone);
        }
        assert_eq!(heals_after_round(&claim, &[0]), has_refused);
    }
}

#[tokio::test(start_paused = true)]
async fn expired_or_withdrawn_lock_is_not_healed() {
    for is_withdrawn in [false, true] {
        let claim = held(NO_ID);
        refuses(&claim, 2);
        assert!(claim.update(ClaimState::needs_healing));
        if is_withdrawn {
            claim.withdraw();
        } else {
            advance(VALIDITY).await;
        }
        assert!(
            !claim.update(ClaimState::needs_healing)
                && claim.update(|state, now| state.take_nodes_to_heal(1, now)).is_empty()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn missing_key_is_healed_every_time() {
    let claim = held(NO_ID);
    for loss in 1..=100 {
        assert!(heals_after_round(&claim, &[0, 1]), "loss {loss}");
        assert!(responds(&claim, 2, HEAL, Response::Granted { token: 7 }));
    }
}

#[tokio::test(start_paused = true)]
async fn lock_has_one_healing_task_at_a_time() {
    let claim = held(NO_ID);
    let starts_task = || {
        let (request, gone) = (send(&claim, 2, EXTEND), Outcome::Replied(Response::Gone));
        claim.record_outcome(2, request, ConnectionId::default(), gone).changes.must_start_healing
    };
    assert!(starts_task() && !starts_task());
    claim.update(|state, _| state.end_healing());
    assert!(starts_task());
}

#[tokio::test(start_paused = true)]
async fn moved_counter_counts_after_majority_confirmed_later_round() {
    let claim = held(AttemptId::random());
    let earlier = [0, 1].map(|node| send(&claim, node, EXTEND));
    assert!(!responds(&claim, 2, HEAL, Response::Granted { token: 9 }));
    for (node, request) in earlier.into_iter().enumerate() {
        let ours = Response::AlreadyOwned { token: 7, expires_in: TTL };
        assert!(record(&claim, node, request, Outcome::Replied(ours)));
    }
    assert!(!responds_ours(&claim, 2, 9), "the rounds began before the report");
    assert!(responds_ours(&claim, 0, 7) && !responds_ours(&claim, 2, 9));
    assert!(responds_ours(&claim, 1, 7) && responds_ours(&claim, 2, 9));
    assert!(!responds_ours(&claim, 2, 10), "the counter has moved again");
}

#[tokio::test(start_paused = true)]
async fn node_that_one_lock_keeps_refusing_needs_no_healing_until_it_is_free() {
    let claim = held(NO_ID);
    let refusal = Response::Refused {
        expires_in: None,
        lock_id: "another".to_owned(),
        holder_name: None,
        conflict: command::Conflict::Foreign,
    };
    let polls = (0..100).take_while(|_| {
        responds(&claim, 2, EXTEND, refusal.clone());
        claim.update(ClaimState::needs_healing)
    });
    assert_eq!(polls.count(), 16);
    refuses(&claim, 2);
    assert!(claim.update(ClaimState::needs_healing));
}

#[tokio::test(start_paused = true)]
async fn heal_that_is_granted_after_loss_gets_release() {
    let claim = held(NO_ID);
    assert!(heals_after_round(&claim, &[0]));
    // The reply to another extend arrives before the heal is sent.
    refuses(&claim, 2);
    let heal = send(&claim, 2, HEAL);
    refuses(&claim, 1);
    record(&claim, 2, heal, Outcome::Replied(Response::Granted { token: 7 }));
    claim.withdraw();
    assert!(claim.nodes_to_release().contains(&2));
}

/// After `NOSCRIPT`, an acquire or heal is resent behind a later extend.
#[tokio::test(start_paused = true)]
async fn grant_that_overlaps_refused_extend_allows_one_more_round() {
    for command in [ACQUIRE, HEAL] {
        let claim = held(NO_ID);
        let may_confirm = |round| claim.read(|state| state.may_confirm_next_round(round));
        let extend = || {
            let round = claim.read(|state| state.latest_round) + 1;
            assert!(responds_ours(&claim, 0, 7));
            refuses(&claim, 2);
            round
        };
        let grant = send(&claim, 2, command);
        let round = extend();
        assert!(may_confirm(round), "{command:?} is in flight");
        record(&claim, 2, grant, Outcome::Replied(Response::Granted { token: 7 }));
        assert!(may_confirm(round), "{command:?} has been granted");
        assert!(!may_confirm(extend()), "the key of {command:?} is gone again");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_that_may_be_shared_is_released_on_node_that_refused_it() {
    for (id, origin, is_released) in [
        (NO_ID, Origin::Acquired, false),
        (NO_ID, Origin::Adopted, true),
        (AttemptId::random(), Origin::Acquired, true),
    ] {
        let claim = claim_on(3, id, origin);
        assert!(grants(&claim, 0) && grants(&claim, 1) && claim.try_hold(7, TTL));
        refuses(&claim, 2);
        claim.withdraw();
        assert_eq!(claim.nodes_to_release().contains(&2), is_released);
    }
}
