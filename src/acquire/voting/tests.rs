//! What a lost attempt is refused with.

use std::io;

use super::*;
use crate::{
    LockManager, Node,
    acquire::tests::spec,
    claim::{
        command::{Answer, Asked, Outcome, Via, Whose},
        origin::{Offer, Origin},
    },
    types::{attempt_id::AttemptId, error::NodeError, fencing::Fencing, token::OwnerToken},
};

/// What a node has said.
#[derive(Clone, Copy)]
enum Said {
    Yes,
    /// It is this one's, for a second longer than at the node before.
    No(&'static str),
    Failed,
}
use Said::{Failed, No, Yes};

/// What an attempt is refused with once each node has said that.
fn refused(said: &[Said]) -> Refusal {
    let manager = LockManager::quorum(said.iter().map(|_| Node::in_memory())).build().unwrap();
    let keeper = manager.keeper();
    let key = Arc::new(keeper.key("k".to_owned(), Fencing::default()).unwrap());
    let spec = spec(&key);
    let offer = Offer::new(Origin::Own, None, None);
    let armed = keeper.arm(key, OwnerToken::random(), AttemptId::EMPTY, offer).unwrap();
    let voting = Voting::new(&spec, &armed, Proposal::now(), None);
    let (claim, command) = (voting.claim, Command::Acquire { ttl: spec.ttl, proposal: 7 });
    let asked = Asked { command, round: claim.begin_round(0..said.len()), sent: clock::now() };
    for (node, said) in said.iter().enumerate() {
        let outcome = match said {
            Yes => Outcome::Answered(Answer::Granted { token: 7 }),
            No(holder) => Outcome::Answered(Answer::Refused {
                expires_in: Some(Duration::from_secs(1 + node as u64)),
                holder: (*holder).to_owned(),
                name: None,
                whose: Whose::Anothers,
            }),
            Failed => Outcome::Silent(NodeError::new(&"a:1".into(), io::Error::other("no route"))),
        };
        assert!(claim.begin(node, command));
        claim.note(node, asked, Via::default(), outcome).tell(claim);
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
