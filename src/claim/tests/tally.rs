//! What the votes come to so far: whether a voting is over, and how it was lost.

use Word::{Failed, No, Nothing, Yes};

use super::*;
use crate::claim::{command::Whose, wait::Question};

/// What a node has said, if anything.
#[derive(Clone, Copy)]
enum Word {
    Yes,
    /// It is this one's.
    No(&'static str),
    Failed,
    Nothing,
}

/// An attempt for which all nodes were asked, once they have said that.
fn voting(said: &[Word]) -> Claim {
    let claim = claim_on(said.len(), ALONE, Origin::Own);
    let round = claim.begin_round(0..said.len());
    for (node, said) in said.iter().enumerate() {
        assert!(claim.begin(node, ACQUIRE));
        let outcome = match said {
            Yes => Outcome::Answered(Answer::Granted { token: 7 }),
            No(holder) => Outcome::Answered(refused(holder)),
            Failed => Outcome::Silent(silence()),
            Nothing => continue,
        };
        let asked = Asked { command: ACQUIRE, round, sent: clock::now() };
        claim.note(node, asked, Via::default(), outcome).tell(&claim);
    }
    claim
}

fn refused(holder: &str) -> Answer {
    let (expires_in, holder, name) = (Some(TTL), holder.to_owned(), None);
    Answer::Refused { expires_in, holder, name, whose: Whose::Anothers }
}

fn tells(said: &[Word], question: Question) -> bool {
    voting(said).wait(question).now_or_never().is_some()
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_comes_behind_the_release_leaves_that_unanswered() {
    let claim = held(ALONE);
    claim.withdraw();
    let (release, _) = claim.ask_release();
    let late = Asked { command: EXTEND, round: claim.begin_round(0..3), sent: clock::now() };
    for node in 0..3 {
        hear(&claim, node, late, Outcome::Unsent(silence()));
    }
    assert!(claim.read(|state| state.is_open(release) && !state.is_open(late.round)));
}

#[tokio::test(start_paused = true)]
async fn a_round_ends_although_the_release_has_kept_a_command_from_being_sent() {
    let claim = held(ALONE);
    let round = claim.begin_round(2..3);
    let mut waits = Box::pin(claim.wait(Question::Answered { round }));
    assert!(waits.as_mut().now_or_never().is_none());
    claim.withdraw();
    hear(
        &claim,
        2,
        Asked { command: EXTEND, round, sent: clock::now() },
        Outcome::Unsent(silence()),
    );
    assert_eq!(claim.read(ClaimState::waiting), 0, "it is woken");
    assert!(waits.now_or_never().is_some());
}

#[tokio::test]
async fn a_lost_voting_is_over_when_no_answer_can_change_what_it_is() {
    for is_census in [false, true] {
        let is_over = |said: &[Word]| tells(said, Question::Voted { is_census });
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
    assert!(tells(&half, Question::Voted { is_census: false }));
    assert!(!tells(&half, Question::Voted { is_census: true }));
}

#[tokio::test]
async fn a_voting_is_won_by_a_majority_under_one_token() {
    let is_over = |said: &[Word]| tells(said, Question::Voted { is_census: false });
    assert!(is_over(&[Yes, Yes, Nothing]) && !is_over(&[Yes, Nothing, Nothing]));
    assert_eq!(voting(&[Yes, Nothing, Yes]).read(ClaimState::choose), Choice::Agreed(7));
    assert_eq!(voting(&[Yes, Nothing, Nothing]).read(ClaimState::choose), Choice::Wait);
}

#[tokio::test]
async fn why_a_voting_is_lost_is_known_when_enough_have_refused_or_all_have_spoken() {
    for is_once in [false, true] {
        let is_known = |said: &[Word]| tells(said, Question::Refused { is_once });
        assert!(is_known(&[No("a"), No("a"), Nothing]) && !is_known(&[No("a"), Nothing, Nothing]));
        assert!(is_known(&[No("a"), Yes, Failed]) && !is_known(&[No("a"), Yes, Nothing]));
        // Whether the key is done, which nobody knows yet, matters only to who runs its work once.
        assert_eq!(is_known(&[No("a"), No("b"), Nothing]), !is_once);
    }
}

#[tokio::test]
async fn a_node_is_heard_once_it_has_said_something_of_the_round() {
    let claim = claim(ALONE);
    let asked = ask(&claim, 0, ACQUIRE);
    let is_heard = || claim.read(|state| state.can_tell(Question::Heard { node: 0, round: 1 }));
    assert!(!is_heard());
    hear(&claim, 0, asked, Outcome::Answered(Answer::Gone));
    assert!(is_heard());
}

/// A vote that is being raised is one still: only its token is open.
#[tokio::test]
async fn a_vote_stays_one_while_it_is_raised() {
    let claim = claim(ALONE);
    assert!(grants(&claim, 0));
    let _raise = ask(&claim, 0, Command::Touch { ttl: None, token: 9, mode: Touch::Raise });
    assert!(claim.read(ClaimState::has_votes));
    assert_eq!(claim.read(ClaimState::choose), Choice::Wait);
}

#[tokio::test]
async fn each_node_counts_once_whatever_it_has_said_since() {
    let claim = voting(&[Yes, Failed, Nothing]);
    let count = |claim: &Claim| {
        let Shortage { reached, errors, unheard, .. } = claim.read(|state| state.shortage(0));
        (reached, errors.len(), unheard)
    };
    assert_eq!(count(&claim), (1, 1, 1));
    let later = ask(&claim, 0, EXTEND);
    hear(&claim, 0, later, Outcome::Silent(silence()));
    assert_eq!(count(&claim), (1, 1, 1), "that it has granted the lock is known");
    claim.blame_silent(|_node| silence());
    assert_eq!(count(&claim), (1, 2, 0));
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_supported_for_as_long_as_a_majority_has_it() {
    let (claim, until) = (held(ALONE), clock::now() + VALID);
    let is_supported = |until| claim.read(|state| state.is_supported_until(until));
    assert!(is_supported(until) && !is_supported(until + SECOND));
}

#[tokio::test]
async fn votes_are_split_where_a_majority_answers_and_nobody_has_one() {
    let is_split = |said: &[Word]| voting(said).read(ClaimState::is_split);
    assert!(is_split(&[No("a"), No("b"), No("a"), No("b"), Yes]));
    assert!(is_split(&[No("a"), No("b"), Yes, Failed, Failed]));
    assert!(!is_split(&[No("a"), No("b"), No("a"), No("a"), Yes]));
    // Who has the silent ones may have a majority.
    assert!(!is_split(&[No("a"), No("b"), Failed, Failed, Failed]));
}

#[tokio::test]
async fn a_node_that_is_silent_may_still_answer() {
    let claim = voting(&[Yes, Failed, Failed]);
    assert_eq!(claim.read(ClaimState::choose), Choice::Impossible);
    let asked = Asked { command: ACQUIRE, round: 1, sent: clock::now() };
    let outcome = Outcome::Answered(Answer::Granted { token: 7 });
    claim.note(1, asked, Via::default(), outcome).tell(&claim);
    assert_eq!(claim.read(ClaimState::choose), Choice::Agreed(7));
}

#[tokio::test]
async fn a_round_is_decided_by_a_majority_or_when_there_cannot_be_one() {
    let is_decided = |answers: &[Option<bool>]| {
        let claim = held(ALONE);
        assert!(grants(&claim, 2));
        let round = claim.begin_round(0..3);
        for (node, answer) in answers.iter().enumerate() {
            let Some(is_ours) = answer else { continue };
            assert!(claim.begin(node, EXTEND));
            let ours = Answer::Ours { token: 7, expires_in: TTL };
            let outcome = Outcome::Answered(if *is_ours { ours } else { Answer::Gone });
            let asked = Asked { command: EXTEND, round, sent: clock::now() };
            claim.note(node, asked, Via::default(), outcome).tell(&claim);
        }
        claim.wait(Question::Confirmed { round }).now_or_never().is_some()
    };
    assert!(is_decided(&[Some(true), Some(true)]) && is_decided(&[Some(false), Some(false)]));
    assert!(!is_decided(&[Some(true)]) && !is_decided(&[Some(true), Some(false)]));
}

/// As when a lock is taken over: nobody holds it yet.
#[tokio::test]
async fn a_proof_has_failed_when_the_others_are_no_majority() {
    let is_decided = |nodes: usize, refusals: usize| {
        let claim = claim_on(nodes, ALONE, Origin::Adopted);
        let round = claim.begin_round(0..nodes);
        for node in 0..refusals {
            let asked = Asked { command: EXTEND, round, sent: clock::now() };
            assert!(claim.begin(node, EXTEND));
            hear(&claim, node, asked, Outcome::Answered(Answer::Gone));
        }
        claim.wait(Question::Confirmed { round }).now_or_never().is_some()
    };
    assert!(is_decided(3, 2) && !is_decided(3, 1) && is_decided(5, 3) && !is_decided(5, 2));
}

#[tokio::test(start_paused = true)]
async fn whether_a_lock_ran_out_of_time_in_an_outage_the_rest_of_the_round_tells() {
    let claim = held(ALONE);
    let round = claim.begin_round(0..3);
    let is_decided = || claim.read(|state| state.can_tell(Question::Confirmed { round }));
    advance(VALID).await;
    assert!(claim.is_lost() && !is_decided());
    for node in 0..2 {
        assert!(!is_decided() && claim.begin(node, EXTEND));
        let asked = Asked { command: EXTEND, round, sent: clock::now() };
        hear(&claim, node, asked, Outcome::Answered(Answer::Ours { token: 7, expires_in: TTL }));
    }
    assert!(is_decided());
}

/// A caller that goes away while it waits leaves nothing behind, and who waits is woken by the answer that counts.
#[tokio::test]
async fn who_waits_is_woken_when_the_ballots_tell() {
    let claim = claim(ALONE);
    let round = claim.begin_round(0..3);
    let question = Question::Voted { is_census: false };
    assert!(claim.wait(question).now_or_never().is_none());
    assert_eq!(claim.read(ClaimState::waiting), 0);
    let mut waits = std::pin::pin!(claim.wait(question));
    assert!((&mut waits).now_or_never().is_none() && waits.as_mut().now_or_never().is_none());
    assert_eq!(claim.read(ClaimState::waiting), 1, "it is the same one");
    let answers = async {
        for node in 0..2 {
            tokio::task::yield_now().await;
            assert!(claim.begin(node, ACQUIRE));
            let asked = Asked { command: ACQUIRE, round, sent: clock::now() };
            let outcome = Outcome::Answered(Answer::Granted { token: 7 });
            claim.note(node, asked, Via::default(), outcome).tell(&claim);
        }
    };
    tokio::join!(biased; waits, answers);
    assert_eq!(claim.read(ClaimState::waiting), 0);
}

#[test]
fn an_attempt_is_defeated_only_when_no_answer_can_save_it() {
    let is_defeated = |said: &[Word]| voting(said).read(|state| state.is_defeated(false));
    assert!(is_defeated(&[No("a"), No("a"), Nothing]));
    assert!(!is_defeated(&[No("a"), Yes, Nothing]) && !is_defeated(&[No("a"), Yes, Yes]));
}

#[test]
fn a_round_is_unanimous_only_when_the_last_node_has_said_yes() {
    for (last, is_unanimous) in [(Yes, true), (Nothing, false), (No("a"), false)] {
        assert_eq!(voting(&[Yes, Yes, last]).read(|state| state.is_unanimous(1)), is_unanimous);
    }
}
