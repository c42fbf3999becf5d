//! Outage detection. A round shows an *outage* if so many nodes fail that a majority cannot reply.

use std::time::Duration;

use tokio::time::Instant;

use crate::{claim::tally::RoundSummary, error::Error};

/// Whether a majority of the nodes is reachable, based on one round.
#[derive(Debug)]
pub(crate) enum QuorumHealth {
    /// A majority replied.
    Available,
    /// So many nodes failed that a majority cannot reply. A retry may succeed.
    Outage(Box<RoundSummary>),
    /// Permanent errors alone, such as a wrong password, rule out a majority. Retrying will not help.
    PermanentFailure,
    /// Too few nodes have replied or failed so far to tell whether a majority is reachable.
    Unknown,
}

/// An ongoing outage.
#[derive(Clone, Debug)]
pub(crate) struct Outage {
    /// See [`QuorumHealth::since`].
    pub(crate) started: Instant,
    /// The replies and errors of the latest round that did not reach a majority.
    pub(crate) summary: RoundSummary,
}

impl QuorumHealth {
    /// Classifies a round by the replies and errors received so far.
    pub(crate) fn from_summary(summary: RoundSummary) -> Self {
        let RoundSummary { needed, reached, errors, unheard } = &summary;
        let node_count = reached + errors.len() + unheard;
        let prevents_majority = |failed_count: usize| failed_count > node_count - needed;
        let permanent_count = errors.iter().filter(|error| error.is_permanent()).count();
        if reached >= needed {
            Self::Available
        } else if prevents_majority(permanent_count) {
            Self::PermanentFailure
        } else if prevents_majority(errors.len()) {
            Self::Outage(Box::new(summary))
        } else {
            Self::Unknown
        }
    }

    /// When the outage began, if a round that began at `started` has just shown one.
    ///
    /// The caller's runtime may have stalled during the round, which must not use up the outage patience. So a lost connection
    /// counts from now, and any other failure from at most a node timeout ago.
    pub(crate) fn since(&self, started: Instant, node_timeout: Duration) -> Instant {
        let Self::Outage(summary) = self else { return started };
        let lost_count = summary.errors.iter().filter(|error| error.is_disconnect()).count();
        let is_due_to_loss = summary.reached + summary.unheard + lost_count >= summary.needed;
        let max_age = if is_due_to_loss { Duration::ZERO } else { node_timeout };
        started + started.elapsed().saturating_sub(max_age)
    }

    pub(crate) const fn is_known(&self) -> bool {
        !matches!(self, Self::Unknown)
    }

    pub(crate) const fn is_outage(&self) -> bool {
        matches!(self, Self::Outage(_))
    }
}

/// Derives the health of the nodes from the error of a failed attempt to acquire a lock.
impl From<&Error> for QuorumHealth {
    fn from(error: &Error) -> Self {
        match error {
            Error::Unavailable { needed, reached, nodes, unheard, .. } => {
                let needed = *needed;
                let reached = *reached;
                let unheard = *unheard;
                Self::from_summary(RoundSummary { needed, reached, errors: nodes.clone(), unheard })
            }
            // A majority granted the lock, so it is reachable, even though the replies came too late for the TTL.
            Error::ValidityExpired { .. } => Self::Available,
            _ => Self::Unknown,
        }
    }
}

/// Whether permanent errors alone ruled out a majority in the last attempt.
pub(crate) fn is_permanent(error: &Error) -> bool {
    matches!(error.last_cause().into(), QuorumHealth::PermanentFailure)
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, io};

    use super::*;
    use crate::{error::NodeError, types::validity::majority_size};

    fn errors(transient: usize, permanent: usize) -> Vec<NodeError> {
        let error = || NodeError::new(&"a:1".into(), io::Error::other("no"));
        let transient = (0..transient).map(|_| error());
        transient.chain((0..permanent).map(|_| error().into_permanent())).collect()
    }

    fn health(nodes: usize, reached: usize, errors: &[NodeError]) -> QuorumHealth {
        let (needed, unheard) = (majority_size(nodes), nodes - reached - errors.len());
        QuorumHealth::from_summary(RoundSummary {
            needed,
            reached,
            errors: errors.to_vec(),
            unheard,
        })
    }

    #[test]
    fn majority_of_replies_is_available() {
        assert_matches!(health(3, 2, &errors(1, 0)), QuorumHealth::Available);
        assert_matches!(health(1, 1, &[]), QuorumHealth::Available);
    }

    #[test]
    fn unreachable_majority_is_outage_despite_one_reply() {
        let QuorumHealth::Outage(summary) = health(3, 1, &errors(2, 0)) else {
            panic!("an outage")
        };
        assert_eq!((summary.needed, summary.reached, summary.unheard), (2, 1, 0));
        assert!(health(2, 1, &errors(1, 0)).is_outage());
    }

    #[tokio::test(start_paused = true)]
    async fn outage_counts_from_lost_connection_or_at_most_one_node_timeout() {
        let (started, secs) = (Instant::now(), Duration::from_secs);
        tokio::time::advance(secs(20)).await;
        for (lost_count, node_timeout, expected) in [(2, 3, 20), (1, 3, 17), (1, 30, 0)] {
            let mut failures = errors(3 - lost_count, 0);
            failures.extend(errors(lost_count, 0).into_iter().map(NodeError::into_disconnect));
            let since = health(3, 0, &failures).since(started, secs(node_timeout));
            assert_eq!(since - started, secs(expected));
        }
    }

    #[test]
    fn one_reply_and_one_error_of_three_is_unknown() {
        assert!(!health(3, 1, &errors(1, 0)).is_known());
    }

    #[test]
    fn permanent_errors_that_prevent_majority_are_not_outage() {
        assert_matches!(health(3, 0, &errors(1, 2)), QuorumHealth::PermanentFailure);
        assert!(health(3, 0, &errors(2, 1)).is_outage());
    }

    #[test]
    fn is_outage_and_is_known_match_variants() {
        let all =
            [(2, 0, 0), (0, 2, 0), (0, 0, 2), (1, 1, 0)].map(|(reached, transient, permanent)| {
                health(3, reached, &errors(transient, permanent))
            });
        assert_eq!(all.each_ref().map(QuorumHealth::is_outage), [false, true, false, false]);
        assert_eq!(all.each_ref().map(QuorumHealth::is_known), [true, true, true, false]);
    }

    #[test]
    fn health_from_error_reflects_failed_round() {
        let unavailable = |reached, failed, unheard| {
            let (key, nodes) = ("k".to_owned(), errors(failed, 0));
            QuorumHealth::from(&Error::Unavailable { key, needed: 2, reached, nodes, unheard })
        };
        let QuorumHealth::Outage(summary) = unavailable(0, 2, 1) else { panic!("an outage") };
        assert_eq!((summary.needed, summary.reached, summary.unheard), (2, 0, 1));
        assert!(!unavailable(1, 1, 1).is_known());
        let (key, ttl) = ("k".to_owned(), Duration::from_secs(1));
        let expired = Error::ValidityExpired { key, ttl, elapsed: ttl };
        assert_matches!(QuorumHealth::from(&expired), QuorumHealth::Available);
        assert!(!QuorumHealth::from(&Error::Closed).is_known());
    }
}
