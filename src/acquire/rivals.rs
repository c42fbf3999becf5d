//! Rivals: what a request's attempts have shown of others who want the lock. That decides whom it asks next, and how soon.
//!
//! The end of a lock is announced, so a waiter may sleep for long. The end of an attempt that has *lost* is not, or waiters would
//! wake one another for ever. So a waiter that a mere attempt may have refused looks again soon, and ever less often:
//!
//! | from | when | to |
//! |---|---|---|
//! | any | a release is heard | `RACE`, the shortest pauses |
//! | `Quiet` | the votes are split | `RACE` |
//! | `RACE` | one rival was quicker | `Lively`, with longer pauses |
//! | `Lively` | it pauses | `Lively` with twice the pause, and `Settled` in the end |
//! | `Settled` | the lock is about to expire | `Quiet` |

use std::time::Duration;

use tokio::time::Instant;

use super::{SAFETY_LOOK, spec::AskOrder};
use crate::types::retry::below;

#[derive(Default)]
pub(super) struct Rivals {
    pub(super) contention: Contention,
    /// When it was known last how the nodes are, and not one of them alone.
    pub(super) asked_all: Option<Instant>,
    /// How long the last attempt took.
    took: Duration,
    /// The lock that was in the way last, and how often in a row one node alone has said so.
    blocker: Option<String>,
    blocked: u32,
    /// It was in the way of the attempt before, too. The passing vote of a rival never is, but of several keys all blockers
    /// count as one.
    is_same_blocker: bool,
}

/// Whether others are about to take the lock too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Contention {
    #[default]
    Quiet,
    /// They are. The next pause is drawn from this range, or a wider one if attempts take long.
    Lively(Duration),
    /// They have had the time to settle, and the lock is held all the same. The votes of other nodes, which they go on to take
    /// from one another, are no reason to look soon again.
    Settled,
}

impl Rivals {
    /// Notes a release, after which all who wait come at once.
    pub(super) const fn note_release(&mut self) {
        self.contention = RACE;
    }

    /// Notes which lock was in the way of an attempt that began then.
    pub(super) fn note_blocker(
        &mut self,
        blocker: Option<String>,
        asked: AskOrder,
        began: Instant,
    ) {
        self.took = began.elapsed();
        self.is_same_blocker = blocker == self.blocker;
        self.blocker = blocker;
        match asked {
            AskOrder::OneFirst if self.is_same_blocker => self.blocked += 1,
            AskOrder::OneFirst => self.blocked = 1,
            AskOrder::AllAtOnce | AskOrder::Census => {
                self.blocked = 0;
                self.asked_all = Some(began);
            }
        }
    }

    /// Notes that rivals have taken the votes from one another.
    pub(super) fn note_split(&mut self) {
        if self.contention == Contention::Quiet {
            self.contention = RACE;
        }
    }

    /// Notes that one rival alone was in the way, at a manager of so many nodes.
    pub(super) fn note_beaten(&mut self, nodes: usize) {
        if self.contention == RACE {
            self.contention = if nodes > 1 { BEATEN } else { BEATEN_FOR_SURE };
        }
    }

    /// Notes that the blocker expires before the next look. If it is a lock, all who wait will come then.
    pub(super) fn note_expiry(&mut self) {
        if self.contention == Contention::Settled && self.is_same_blocker {
            self.contention = Contention::Quiet;
        }
    }

    /// Whether the refusal of one node may stand for all in the next attempt.
    pub(super) fn is_one_node_enough(&self) -> bool {
        if self.contention == RACE {
            // Rivals that all ask all nodes split the votes. A lock that was just released may be there for one more look.
            return self.blocked <= MOST_BLOCKED;
        }
        let is_known = self.asked_all.is_some_and(|asked| asked.elapsed() < HEARSAY);
        is_known && self.blocked < MOST_BLOCKED
    }

    /// The next pause, if rivals are at it.
    pub(super) fn next_pause(&mut self) -> Option<Duration> {
        let Contention::Lively(longest) = self.contention else { return None };
        self.contention = if longest < SAFETY_LOOK {
            Contention::Lively(2 * longest)
        } else {
            Contention::Settled
        };
        // Rivals whose pauses differ by less than an attempt takes would meet again.
        let two_attempts = 2 * self.took.min(LONGEST_ROUND_TRIP);
        Some(SHORTEST_PAUSE + below(longest.clamp(two_attempts, SAFETY_LOOK)))
    }
}

pub(super) const RACE: Contention = Contention::Lively(Duration::from_millis(2));
/// The quicker rival is all but sure to win a quorum.
const BEATEN: Contention = Contention::Lively(Duration::from_millis(8));
/// On a single node it has won. Only an end that nobody announces, as after `min_hold`, is still worth a look.
const BEATEN_FOR_SURE: Contention = Contention::Lively(Duration::from_millis(128));
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);
/// An attempt that takes longer tells more of a slow node than of the distance.
const LONGEST_ROUND_TRIP: Duration = Duration::from_millis(125);
/// How long one node's word is taken for all. It does not know how the others are.
pub(super) const HEARSAY: Duration = Duration::from_millis(100);
/// How often in a row it is, where the node names the same lock: that may be a dead client's leftover.
const MOST_BLOCKED: u32 = 2;
