//! Signals: the reasons to look at a key again, and how often each was heard.

use tokio::time::Instant;

/// A reason for a waiter to look again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    /// A lock was released. Each release counts once, however many nodes tell of it.
    Release,
    /// The key may be free now: a release is new, or has reached the node that is asked first.
    Notice,
    /// A notice may have been missed.
    Doubt,
    /// A node that had failed has a connection again. It stands last, and so tells [`Signals`] how many there are.
    Recovery,
}

/// How often each reason was heard. A waiter copies this before it asks the nodes, and so can tell what it has missed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Signals([u64; Signal::Recovery as usize + 1]);

impl Signals {
    pub(super) const fn note(&mut self, reason: Signal) {
        self.0[reason as usize] += 1;
    }

    /// Whether one of these reasons was heard since `seen` was copied.
    pub(crate) fn has_any(self, reasons: &[Signal], seen: Self) -> bool {
        reasons.iter().any(|&reason| self.0[reason as usize] > seen.0[reason as usize])
    }

    /// Takes one reason as seen, as far as `later` has heard it.
    pub(crate) const fn catch_up(mut self, reason: Signal, later: Self) -> Self {
        self.0[reason as usize] = later.0[reason as usize];
        self
    }
}

/// What a waiter waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// To be the head of the queue.
    Turn,
    /// One of these reasons, beyond what it has seen.
    Signals { seen: Signals, wake_on: &'static [Signal] },
}

/// What is known of the lock's holder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalHolder {
    /// When its lock ends at the latest, if nobody extends it.
    pub(crate) until: Instant,
    /// What had been heard when it took the lock.
    pub(crate) seen: Signals,
}
