//! What a lost attempt is refused with.

use std::io;

use Said::{Failed, No, Yes};

use super::*;
use crate::{
    LockManager, Node,
    acquire::tests::spec,
    claim::{
        command::{Conflict, ConnectionId, Outcome, Request, Response},
        options::{ClaimOptions, Origin},
    },
    error::NodeError,
    types::{attempt_id::AttemptId, key::Fencing, token::OwnerToken},
};

/// What a node has said.
#[derive(Clone, Copy)]
enum Said {
    Yes,
    /// It is this one's, for a second longer than at the node before.
    No(&'static str),
    Failed,
}

/// What an attempt is refused with once each node has said that.
fn refused(said: &[Said]) -> Refusal {
    let manager = LockManager::quorum(said.iter().map(|_| Node::in_memory())).build().unwrap();
    let keeper = manager.keeper();
    let key = Arc::new(keeper.key("k".to_owned(), Fencing::default()).unwrap());
    let spec = spec(&key);
    let offer = ClaimOptions::new(Origin::Own, None, None);
    let claim_guard = keeper.arm(key, OwnerToken::random(), AttemptId::EMPTY, offer).unwrap();
    let voting = Voting::new(&spec, &claim_guard, Proposal::now(), None);
    let (claim, command) = (voting.claim, Command::Acquire { ttl: spec.ttl, proposal: 7 });
    let asked = Request { command, round: claim.begin_round(0..said.len()), sent_at: clock::now() };
    for (node, said) in said.iter().enumerate() {
        let outcome = match said {
            Yes => Outcome::Replied(Response::Granted { token: 7 }),
            No(holder) => Outcome::Replied(Response::Refused {
                expires_in: Some(Duration::from_secs(1 + node as u64)),
                holder: (*holder).to_owned(),
                name: None,
                conflict: Conflict::OtherOwner,
            }),
            Failed => {
                Outcome::TimedOut(NodeError::new(&"a:1".into(), io::Error::other("no route")))
            }
        };
        assert!(claim.begin_send(node, command));
        claim.record_outcome(node, asked, ConnectionId::default(), outcome).wake(claim);
    }
    voting.refused()
}

#[tokio::test]
async fn only_those_who_took_votes_from_one_another_look_again_soon() {
    let is_brief = |said: &[Said]| refused(said).is_brief;
    assert!(is_brief(&[No("a"), No("b")]) && is_brief(&[No("a"), No("a"), Yes]));
    assert!(!is_brief(&[No("a"), No("a"), No("a")]) && !is_brief(&[No("a"), No("a"), Failed]));
}

#[tokio::test]
async fn votes_are_split_only_where_a_majority_answers() {
    assert!(refused(&[No("a"), Yes, Failed]).is_split);
    assert!(!refused(&[No("a"), Failed, Failed]).is_split);
}

#[tokio::test]
async fn a_lock_is_free_when_enough_of_its_keys_have_expired() {
    let free_in = |said: &[Said]| match refused(said).error {
        Error::AlreadyHeld { retry_after: Some(retry_after), .. } => retry_after.as_secs(),
        error => panic!("{error}"),
    };
    // A node that is out of reach can grant nothing.
    assert_eq!(free_in(&[No("a"), No("a"), No("a"), Yes, Yes]), 1);
    assert_eq!(free_in(&[No("a"), No("a"), No("a"), Yes, Failed]), 2);
    assert_eq!(free_in(&[No("a"), No("a"), No("a"), Failed, Failed]), 3);
}

/// Another waiter may have been refused by the votes that were not waited for.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn an_attempt_that_is_cut_short_is_announced_and_one_that_has_lost_is_not() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).node_timeout(Duration::from_secs(9)).build().unwrap();
    let keeper = manager.keeper();
    let is_announced = async |key: &str, until| {
        let spec = spec(&Arc::new(keeper.key(key.to_owned(), Fencing::default()).unwrap()));
        let offer = ClaimOptions::new(Origin::Own, None, None);
        let claim_guard =
            keeper.arm(spec.key.clone(), OwnerToken::random(), AttemptId::EMPTY, offer).unwrap();
        Voting::new(&spec, &claim_guard, Proposal::now(), until)
            .run(AskOrder::Census)
            .await
            .unwrap_err();
        matches!(
            claim_guard.claim().release_command(),
            Command::Release { release_id: Some(_), .. }
        )
    };
    let soon = || Some(Instant::now() + Duration::from_millis(100));
    let _held = manager.lock("held").await.unwrap();
    assert!(!is_announced("held", soon()).await);
    faults.delay(Duration::from_secs(2));
    assert!(is_announced("cut short", soon()).await);
    assert!(!is_announced("too late for its TTL", None).await);
    faults.down();
    assert!(!is_announced("unavailable", None).await);
}
