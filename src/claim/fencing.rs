//! Rule F: choosing the fencing token from the votes.
//!
//! A lock is acquired with fencing token T when a majority of nodes have each reported exactly T to it, in
//! answer to its acquire or raise, while the lock there was its own. Reports other than T do not count.
//! Each node's counter only grows, and grows with every grant; any two majorities share a node. So tokens are
//! unique and grow in the order of acquisition, whatever clocks and networks do, while nodes keep their counters.

/// What one node has reported so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Report {
    /// No answer yet.
    Pending,
    /// The counter's value while the lock there was ours.
    Reported(u64),
    /// The same, and a raise is under way.
    Raising(u64),
    /// The lock there is not ours, or the node failed.
    Excluded,
}

/// What to do about the reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// A majority reported exactly this.
    Agreed(u64),
    /// These nodes reported less than the highest: raise them to it.
    Raise { to: u64, nodes: Vec<usize> },
    /// More answers are needed.
    Wait,
    /// There cannot be a majority any more.
    Impossible,
}

pub(crate) fn choose(reports: impl Iterator<Item = Report> + Clone, quorum: usize) -> Choice {
    let count = |expected| reports.clone().filter(|report| *report == expected).count();
    let reported = reports.clone().filter_map(|report| report.token());
    let votes = reported.clone().count();
    if votes < quorum {
        let may_win = votes + count(Report::Pending) >= quorum;
        return if may_win { Choice::Wait } else { Choice::Impossible };
    }
    // A node that is being raised will soon not stand by what it told.
    if let Some(token) = reported.clone().find(|token| count(Report::Reported(*token)) >= quorum) {
        return Choice::Agreed(token);
    }
    let to = reported.max().unwrap_or_default();
    // A node gets one raise at a time: it is looked at again when it has answered.
    let lower = reports
        .enumerate()
        .filter(|(_, report)| matches!(report, Report::Reported(reported) if *reported < to));
    let nodes: Vec<usize> = lower.map(|(node, _)| node).collect();
    if nodes.is_empty() { Choice::Wait } else { Choice::Raise { to, nodes } }
}

impl Report {
    pub(crate) const fn token(&self) -> Option<u64> {
        match self {
            Self::Reported(token) | Self::Raising(token) => Some(*token),
            Self::Pending | Self::Excluded => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Choice::*, Report::*, *};

    fn choose(reports: &[Report], quorum: usize) -> Choice {
        super::choose(reports.iter().copied(), quorum)
    }

    #[test]
    fn equal_reports_of_a_majority_agree() {
        assert_eq!(choose(&[Reported(7), Pending, Reported(7)], 2), Agreed(7));
        assert_eq!(choose(&[Reported(9), Reported(7), Reported(7)], 2), Agreed(7));
    }

    #[test]
    fn unequal_reports_raise_the_lower_ones() {
        let raise = Raise { to: 9, nodes: vec![0, 2] };
        assert_eq!(choose(&[Reported(7), Reported(9), Reported(8)], 2), raise);
    }

    #[test]
    fn a_raise_under_way_does_not_count_before_its_answer() {
        assert_eq!(choose(&[Raising(7), Reported(9), Excluded], 2), Wait);
        assert_eq!(choose(&[Reported(9), Reported(9), Excluded], 2), Agreed(9));
    }

    #[test]
    fn a_raise_under_way_takes_back_what_was_told() {
        assert_eq!(
            choose(&[Raising(5), Reported(7), Reported(5)], 2),
            Raise { to: 7, nodes: vec![2] }
        );
    }

    #[test]
    fn a_higher_report_never_counts_for_a_lower_token() {
        assert_eq!(
            choose(&[Reported(12), Reported(9), Excluded], 2),
            Raise { to: 12, nodes: vec![1] }
        );
    }

    #[test]
    fn a_late_higher_report_raises_again() {
        let reports = [Raising(7), Reported(9), Reported(12), Pending, Pending];
        assert_eq!(choose(&reports, 3), Raise { to: 12, nodes: vec![1] });
        let reports = [Reported(9), Raising(9), Reported(12), Pending, Pending];
        assert_eq!(choose(&reports, 3), Raise { to: 12, nodes: vec![0] });
    }

    #[test]
    fn too_few_that_may_still_vote_are_no_majority() {
        assert_eq!(choose(&[Excluded, Excluded, Reported(1)], 2), Impossible);
        assert_eq!(choose(&[Excluded, Pending, Reported(1)], 2), Wait);
    }
}
