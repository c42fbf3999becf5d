//! The judges: what the ballots of a claim come to. They change nothing.
//!
//! The refusals of an attempt: whether they rule a majority out, and whose lock is in the way until when.
//!
//! That no majority of the nodes could be reached, and why.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    ClaimState,
    command::{Answer, Whose},
    fencing::{Choice, Report, choose},
    node_state::Ballot,
    wait::Question,
};
use crate::{
    error::{Error, LossReason, NodeError},
    types::{Few, validity::quorum},
};

/// Nodes tell how long a key lives in whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

impl ClaimState {
    /// Whether the ballots answer a question.
    pub(crate) fn can_tell(&self, question: Question) -> bool {
        match question {
            Question::Voted { is_census } => match self.choose() {
                Choice::Agreed(_) | Choice::Raise { .. } => true,
                choice => self.is_final(&choice, is_census),
            },
            Question::Refused { is_once } => {
                let is_clear = self.refusals().are_decisive() && !(is_once && self.is_split());
                is_clear || !self.is_anyone_awaited()
            }
            Question::Heard { node, round } => self.ballots[node].is_heard(round),
            Question::Confirmed { round } => self.is_round_decided(round),
            Question::Answered { round } => !self.is_open(round),
            Question::Released => self.is_over || self.verdict().is_some(),
        }
    }

    /// Which fencing token an attempt has, or what it lacks to have one.
    pub(crate) fn choose(&self) -> Choice {
        choose(self.ballots.iter().map(Ballot::report), self.quorum)
    }

    /// Whether an attempt has lost, and enough is known of why.
    pub(crate) fn is_defeated(&self, is_census: bool) -> bool {
        let choice = self.choose();
        matches!(choice, Choice::Impossible | Choice::Wait) && self.is_final(&choice, is_census)
    }

    /// Whether no answer is worth waiting for, where an attempt has no majority.
    fn is_final(&self, choice: &Choice, is_census: bool) -> bool {
        *choice == Choice::Impossible && self.is_classified(is_census) || !self.is_anyone_awaited()
    }

    pub(crate) fn refusals(&self) -> Refusals<'_> {
        Refusals::new(self.ballots.iter().filter_map(Ballot::refusal), self.ballots.len())
    }

    /// Whether some node has reported a fencing token.
    pub(crate) fn has_votes(&self) -> bool {
        self.ballots.iter().any(|ballot| ballot.report().told().is_some())
    }

    /// Whether the answers that are still awaited cannot turn contention into an outage or back.
    pub(crate) fn is_classified(&self, is_census: bool) -> bool {
        let awaited = self.count(|ballot| ballot.report() == Report::Awaited);
        let refusals = self.refusals();
        if refusals.are_decisive() {
            return !is_census || self.is_health_known();
        }
        refusals.stay_indecisive(awaited) && self.is_health_known()
    }

    /// Whether it is certain that a majority of the nodes answers, or that none does.
    fn is_health_known(&self) -> bool {
        let failed = self.count(|ballot| ballot.error().is_some());
        self.reached(0) >= self.quorum || failed > self.ballots.len() - self.quorum
    }

    /// Whether a majority answers and nobody is seen to have one, so that the votes may be given back soon.
    pub(crate) fn is_split(&self) -> bool {
        self.reached(0) >= self.quorum && self.refusals().are_split()
    }

    /// Whether a majority has the lock until then, but for what the nodes round off.
    pub(crate) fn is_supported_until(&self, until: Instant) -> bool {
        self.supported().is_some_and(|supported| supported + ROUNDING >= until)
    }

    /// Whether every node has confirmed a round, and none has refused since.
    pub(crate) fn is_unanimous(&self, round: u32) -> bool {
        self.ballots.iter().all(|ballot| ballot.has_confirmed(round) && !ballot.vote.is_refusal())
    }

    /// How many nodes have confirmed a round.
    pub(crate) fn confirmed(&self, round: u32) -> usize {
        self.count(|ballot| ballot.has_confirmed(round))
    }

    /// How many nodes have said that the lock is not the claim's.
    pub(crate) fn refused(&self, round: u32) -> usize {
        if self.has_ended {
            return self.ballots.len();
        }
        self.count(|ballot| ballot.has_refused(round))
    }

    pub(crate) fn reached(&self, round: u32) -> usize {
        self.count(|ballot| ballot.has_confirmed(round) || ballot.has_refused(round))
    }

    /// Whom the round has reached, and why not the others.
    pub(crate) fn shortage(&self, round: u32) -> Shortage {
        let errors: Vec<NodeError> = self
            .ballots
            .iter()
            .filter(|ballot| ballot.is_heard(round) && !ballot.has_confirmed(round))
            .filter_map(Ballot::error)
            .cloned()
            .collect();
        let reached = self.reached(round);
        let unheard = self.ballots.len() - reached - errors.len();
        Shortage { needed: self.quorum, reached, errors, unheard }
    }

    /// Whether it is certain that a majority has confirmed a round, or that none will.
    fn is_round_decided(&self, round: u32) -> bool {
        let lost = self.held.as_ref().and_then(|held| held.lost);
        // A lock that ran out of time may have done so in an outage: whether it has, the rest of the round tells.
        let is_lost = match lost {
            Some(LossReason::Expired) => self.reached(round) >= self.quorum,
            lost => lost.is_some(),
        };
        is_lost
            || self.confirmed(round) >= self.quorum
            || self.refused(round) > self.ballots.len() - self.quorum
            || !self.is_open(round)
    }

    /// Whether some node owes something to a round.
    pub(super) fn is_open(&self, round: u32) -> bool {
        self.ballots.iter().any(|ballot| ballot.is_open(round))
    }

    fn is_anyone_awaited(&self) -> bool {
        self.ballots.iter().any(Ballot::is_awaited)
    }

    /// Whether everything that was asked is answered, each thing by itself.
    #[cfg(test)]
    pub(crate) fn is_answered(&self) -> bool {
        self.ballots.iter().all(Ballot::is_answered)
    }

    pub(super) fn count(&self, is_one: impl Fn(&Ballot) -> bool) -> usize {
        self.ballots.iter().filter(|ballot| is_one(ballot)).count()
    }
}

/// What the nodes that refused have said.
pub(crate) struct Refusals<'a> {
    all: Few<&'a Refused>,
    /// How many refusals rule a majority out.
    decisive: usize,
    quorum: usize,
}

/// A node's refusal.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) expires_in: Option<Duration>,
    /// Tells locks apart.
    pub(crate) holder: String,
    /// What people call the holder.
    pub(crate) name: Option<String>,
    whose: Whose,
}

impl From<Answer> for Refused {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Refused { expires_in, holder, name, whose } => {
                Self { expires_in, holder, name, whose }
            }
            // The lock is gone, or about to go.
            _ => Self {
                expires_in: Some(Duration::ZERO),
                holder: String::new(),
                name: None,
                whose: Whose::Anothers,
            },
        }
    }
}

impl<'a> Refusals<'a> {
    /// Those of so many nodes.
    pub(crate) fn new(all: impl Iterator<Item = &'a Refused>, nodes: usize) -> Self {
        let quorum = quorum(nodes);
        Self { all: all.collect(), decisive: nodes - quorum + 1, quorum }
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether they rule a majority out, whatever the other nodes say.
    pub(crate) fn are_decisive(&self) -> bool {
        self.all.len() >= self.decisive
    }

    /// Whether they cannot become decisive by so many more.
    pub(crate) fn stay_indecisive(&self, more: usize) -> bool {
        self.all.len() + more < self.decisive
    }

    /// Whether the marks of keys that are done rule a majority out alone, no matter who has left them.
    pub(crate) fn is_done(&self) -> bool {
        self.marks() >= self.decisive
    }

    /// Whether the key may turn out to be done, or not.
    pub(crate) fn may_be_done(&self) -> bool {
        self.marks() > 0 && !self.is_done()
    }

    fn marks(&self) -> usize {
        self.count(|refused| refused.whose == Whose::Nobodys)
    }

    /// Whether nobody is seen to have a majority.
    pub(crate) fn are_split(&self) -> bool {
        let votes = |one: &Refused| self.count(|other| other.holder == one.holder);
        !self.is_done() && self.all.iter().all(|one| votes(one) < self.quorum)
    }

    /// Whether the nodes have named different holders.
    pub(crate) fn name_several(&self) -> bool {
        self.all.iter().any(|refused| refused.holder != self.all[0].holder)
    }

    /// Whether another attempt of the same owner is in the way.
    pub(crate) fn name_owner(&self) -> bool {
        self.count(|refused| refused.whose == Whose::Owners) > 0
    }

    /// The last of the keys in the way that must have expired before there can be a majority, if the holders do nothing
    /// about it and so many other nodes grant the lock.
    pub(crate) fn last_in_the_way(&self, others: usize) -> Option<&'a Refused> {
        let missing = self.quorum.saturating_sub(others).max(1);
        let mut by_end = self.all.clone();
        by_end.sort_by_key(|refused| refused.expires_in.unwrap_or(Duration::MAX));
        by_end.get(missing - 1).copied()
    }

    fn count(&self, is_one: impl Fn(&Refused) -> bool) -> usize {
        self.all.iter().filter(|refused| is_one(refused)).count()
    }
}

/// How many nodes have answered, and why the others have not. A node is *reached* if its answer is of use, whether that is a
/// yes or a no.
#[derive(Clone, Debug)]
pub(crate) struct Shortage {
    pub(crate) needed: usize,
    pub(crate) reached: usize,
    pub(crate) errors: Vec<NodeError>,
    pub(crate) unheard: usize,
}

impl Shortage {
    /// Nobody was heard yet.
    pub(crate) const fn of(nodes: usize) -> Self {
        Self { needed: quorum(nodes), reached: 0, errors: Vec::new(), unheard: nodes }
    }

    /// Counts what a node says, and passes it on if it is an answer.
    pub(crate) fn note<T>(&mut self, answer: Result<T, NodeError>) -> Option<T> {
        self.unheard -= 1;
        match answer {
            Ok(answer) => {
                self.reached += 1;
                Some(answer)
            }
            Err(error) => {
                self.errors.push(error);
                None
            }
        }
    }

    /// The error of a request for this lock.
    pub(crate) fn error(self, key: &str) -> Error {
        let Self { needed, reached, errors, unheard } = self;
        // That two nodes are one server is a wrong setting, as where `build` sees it.
        if let Some(cause) = errors.iter().find_map(NodeError::wrong_setting) {
            return Error::config(cause);
        }
        Error::Unavailable { key: key.to_owned(), needed, reached, nodes: errors, unheard }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn refused(holder: &str, whose: Whose, secs: u64) -> Refused {
        let expires_in = Some(Duration::from_secs(secs));
        Refused { expires_in, holder: holder.into(), name: None, whose }
    }

    /// Of five nodes, these have refused: for whom, whose lock it was, and for how many seconds more.
    fn refusals(all: &[(&str, Whose, u64)]) -> Vec<Refused> {
        all.iter().map(|&(holder, whose, secs)| refused(holder, whose, secs)).collect()
    }

    fn of_five(all: &[Refused]) -> Refusals<'_> {
        Refusals::new(all.iter(), 5)
    }

    fn by(holders: &[&'static str]) -> Vec<Refused> {
        holders.iter().map(|holder| refused(holder, Whose::Anothers, 1)).collect()
    }

    #[test]
    fn as_many_as_a_majority_lacks_are_decisive() {
        for (count, is_decisive) in [(0, false), (1, false), (2, false), (3, true)] {
            let all = by(&["a", "a", "b"][..count]);
            let refusals = of_five(&all);
            assert_eq!((refusals.len(), refusals.is_empty()), (count, count == 0));
            assert_eq!(refusals.are_decisive(), is_decisive);
        }
        let one = by(&["a"]);
        assert!(of_five(&one).stay_indecisive(1) && !of_five(&one).stay_indecisive(2));
        // Of four nodes, two are no majority.
        let two = by(&["a", "a"]);
        assert!(!Refusals::new(two[..1].iter(), 4).are_decisive());
        assert!(Refusals::new(two.iter(), 4).are_decisive());
    }

    #[test]
    fn a_split_leaves_nobody_a_majority() {
        for (holders, are_split) in [
            (&[][..], true),
            (&["a", "b", "a", "b"], true),
            (&["a", "b", "a", "a"], false),
            (&["a"; 3], false),
        ] {
            assert_eq!(of_five(&by(holders)).are_split(), are_split, "{holders:?}");
        }
        assert!(of_five(&by(&["a", "b"])).name_several());
        assert!(!of_five(&by(&["a", "a"])).name_several());
    }

    #[test]
    fn a_key_is_done_where_its_marks_are_decisive() {
        for (marks, is_done, may_be_done) in [(0, false, false), (2, false, true), (3, true, false)]
        {
            let (mark, lock) = (("", Whose::Nobodys, 1), ("b", Whose::Anothers, 1));
            let all = refusals(&[vec![mark; marks], vec![lock]].concat());
            let refusals = of_five(&all);
            assert_eq!((refusals.is_done(), refusals.may_be_done()), (is_done, may_be_done));
            assert_eq!(refusals.are_split(), !is_done);
        }
    }

    #[test]
    fn only_another_attempt_of_the_owner_is_the_owners() {
        assert!(!of_five(&by(&["a"])).name_owner());
        let all = refusals(&[("a", Whose::Anothers, 1), ("us", Whose::Owners, 1)]);
        assert!(of_five(&all).name_owner());
    }

    /// A waiter need not look before.
    #[test]
    fn the_way_is_free_once_a_majority_can_be_had() {
        let all = refusals(&[
            ("a", Whose::Anothers, 30),
            ("b", Whose::Anothers, 10),
            ("c", Whose::Anothers, 20),
        ]);
        for (others, secs) in [(0, 30), (1, 20), (2, 10), (3, 10)] {
            let last = of_five(&all).last_in_the_way(others);
            let expires_in = last.and_then(|refused| refused.expires_in);
            assert_eq!(expires_in, Some(Duration::from_secs(secs)), "{others}");
        }
        let two = by(&["a", "a"]);
        assert!(of_five(&two).last_in_the_way(0).is_none(), "the others are out of reach");
    }

    #[test]
    fn each_node_is_counted_once() {
        let mut shortage = Shortage::of(3);
        let error = NodeError::new(&"a:1".into(), io::Error::other("no"));
        assert_eq!(shortage.note(Ok(7)), Some(7));
        assert_eq!(shortage.note::<u8>(Err(error)), None);
        let Shortage { needed, reached, errors, unheard } = shortage;
        assert_eq!((needed, reached, errors.len(), unheard), (2, 1, 1, 1));
    }
}
