//! Choosing an attempt's fencing token from the nodes' replies (rule F in `docs/proofs.md`).
//!
//! Each node that grants the lock reports its fencing counter. If the counters differ, the attempt *raises* the lower
//! ones to the highest. A lock is acquired with fencing token T when a majority of nodes have each reported exactly T
//! in reply to the attempt's acquire or raise, while the key on that node belonged to this attempt. Reports other than
//! T do not count.
//!
//! A node's counter never decreases and increases with every grant, and any two majorities share a node. So tokens are
//! unique and increase in the order of acquisition, regardless of clocks and networks, provided that nodes keep their
//! counters.

/// What one node has reported about its fencing counter so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CounterStatus {
    /// No reply yet.
    Pending,
    /// The counter's value while the key on the node was ours.
    Reported(u64),
    /// The node reported this value earlier, and a raise is now in flight.
    Raising(u64),
    /// The key on the node is not ours, or the node failed.
    Excluded,
}

/// The attempt's next step, given the reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TokenChoice {
    /// A majority reported exactly this token.
    Agreed(u64),
    /// The counters of `nodes` are below the highest reported value, `to`, and must be raised to it.
    Raise { to: u64, nodes: Vec<usize> },
    /// More replies are needed.
    Wait,
    /// There cannot be a majority any more.
    Impossible,
}

/// Decides the attempt's next step. `statuses` has one entry for each node, in the order of the node indices.
pub(super) fn choose(
    statuses: impl Iterator<Item = CounterStatus> + Clone,
    majority_size: usize,
) -> TokenChoice {
    let count = |expected| statuses.clone().filter(|status| *status == expected).count();
    let reported = statuses.clone().filter_map(|status| status.token());
    let votes = reported.clone().count();
    if votes < majority_size {
        let may_win = votes + count(CounterStatus::Pending) >= majority_size;
        return if may_win { TokenChoice::Wait } else { TokenChoice::Impossible };
    }
    // `Raising` does not count: the raise in flight is about to change that node's counter.
    if let Some(token) =
        reported.clone().find(|token| count(CounterStatus::Reported(*token)) >= majority_size)
    {
        return TokenChoice::Agreed(token);
    }
    let to = reported.max().unwrap_or_default();
    // A node gets one raise at a time, and is reconsidered once it has replied.
    let lower_reports = statuses.enumerate().filter(
        |(_, status)| matches!(status, CounterStatus::Reported(reported) if *reported < to),
    );
    let nodes: Vec<usize> = lower_reports.map(|(node, _)| node).collect();
    if nodes.is_empty() { TokenChoice::Wait } else { TokenChoice::Raise { to, nodes } }
}

impl CounterStatus {
    /// The counter that the node last reported, if the node has granted the attempt.
    pub(super) const fn token(&self) -> Option<u64> {
        match self {
            Self::Reported(token) | Self::Raising(token) => Some(*token),
            Self::Pending | Self::Excluded => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CounterStatus::*, TokenChoice::*, *};

    fn choose(statuses: &[CounterStatus], majority_size: usize) -> TokenChoice {
        super::choose(statuses.iter().copied(), majority_size)
    }

    #[test]
    fn majority_with_equal_reports_agrees() {
        assert_eq!(choose(&[Reported(7), Pending, Reported(7)], 2), Agreed(7));
        assert_eq!(choose(&[Reported(9), Reported(7), Reported(7)], 2), Agreed(7));
    }

    #[test]
    fn unequal_reports_raise_lower_nodes() {
        let raise = Raise { to: 9, nodes: vec![0, 2] };
        assert_eq!(choose(&[Reported(7), Reported(9), Reported(8)], 2), raise);
    }

    #[test]
    fn in_flight_raise_does_not_count_before_reply() {
        assert_eq!(choose(&[Raising(7), Reported(9), Excluded], 2), Wait);
        assert_eq!(choose(&[Reported(9), Reported(9), Excluded], 2), Agreed(9));
    }

    #[test]
    fn in_flight_raise_invalidates_earlier_report() {
        assert_eq!(
            choose(&[Raising(5), Reported(7), Reported(5)], 2),
            Raise { to: 7, nodes: vec![2] }
        );
    }

    #[test]
    fn higher_report_does_not_count_for_lower_token() {
        assert_eq!(
            choose(&[Reported(12), Reported(9), Excluded], 2),
            Raise { to: 12, nodes: vec![1] }
        );
    }

    #[test]
    fn late_higher_report_triggers_another_raise() {
        let statuses = [Raising(7), Reported(9), Reported(12), Pending, Pending];
        assert_eq!(choose(&statuses, 3), Raise { to: 12, nodes: vec![1] });
        let statuses = [Reported(9), Raising(9), Reported(12), Pending, Pending];
        assert_eq!(choose(&statuses, 3), Raise { to: 12, nodes: vec![0] });
    }

    #[test]
    fn too_few_remaining_nodes_make_majority_impossible() {
        assert_eq!(choose(&[Excluded, Excluded, Reported(1)], 2), Impossible);
        assert_eq!(choose(&[Excluded, Pending, Reported(1)], 2), Wait);
    }
}
