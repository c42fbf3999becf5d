//! The refusals of an attempt: whether they rule a majority out, and whose lock is in the way until when.

use std::time::Duration;

use super::command::{Answer, Whose};
use crate::types::{Few, validity::quorum};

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

#[cfg(test)]
mod tests {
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
}
