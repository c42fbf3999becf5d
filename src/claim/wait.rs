//! Waiting until the state of a claim meets a [`Condition`].
//!
//! A *claim* is one attempt to acquire a lock, and the lock that it becomes. A *round* sends one command to one or more
//! nodes.
//!
//! Whichever task records an outcome wakes the waiters whose condition is now met. Waiting has no side effects, so a
//! waiter can be cancelled at any time.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use tokio::task::coop::cooperative;

use super::{Claim, ClaimState};
use crate::{rt::lock, types::SmallList};

/// A state of a claim that a task can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// A majority has granted the lock, or the attempt has failed. In the first case, some fencing counters may still
    /// have to be raised. With `wait_for_reachability`, a failure also needs enough replies to show whether a majority
    /// is reachable.
    VoteDecided { wait_for_reachability: bool },
    /// The reason for the attempt's failure is known: refusals rule out a majority, or no reply is outstanding. With
    /// `identify_split`, refusals that look like a split vote are not enough: the outstanding replies may show a holder
    /// or a done mark.
    RefusalsConclusive { identify_split: bool },
    /// `node` has replied or failed in `round`.
    NodeOutcome { node: usize, round: u32 },
    /// A majority has confirmed `round`, or it is certain that no majority will.
    RoundDecided { round: u32 },
    /// The command that marks the lock as held has a reply from a majority or an outcome on every node, or the lock
    /// needs no such mark.
    HeldMarkDecided,
    /// The result of the release is known, or no further release will be sent.
    ReleaseDecided,
}

/// The tasks that wait on a claim. There is rarely more than one.
#[derive(Debug, Default)]
pub(super) struct ClaimWaiters {
    entries: SmallList<ClaimWaiter>,
    next_id: u32,
}

#[derive(Debug)]
struct ClaimWaiter {
    id: u32,
    condition: Condition,
    waker: Waker,
}

impl ClaimWaiters {
    fn remove(&mut self, id: u32) {
        self.entries.retain(|waiter| waiter.id != id);
    }
}

impl ClaimState {
    /// Removes the waiters whose condition is met, and returns their wakers.
    pub(super) fn take_ready_wakers(&mut self) -> SmallList<Waker> {
        let mut ready = SmallList::new();
        for index in (0..self.waiters.entries.len()).rev() {
            if self.is_met(self.waiters.entries[index].condition) {
                ready.push(self.waiters.entries.swap_remove(index).waker);
            }
        }
        ready
    }

    #[cfg(test)]
    pub(super) fn waiter_count(&self) -> usize {
        self.waiters.entries.len()
    }
}

impl Claim {
    /// Waits until `condition` is met.
    pub(crate) fn wait(&self, condition: Condition) -> impl Future<Output = ()> + Send + use<'_> {
        // A caller that waits in a loop may find the condition met every time. `cooperative` makes such a caller yield,
        // so that it does not starve other tasks.
        cooperative(Wait { claim: self, condition, id: None })
    }
}

/// The future behind [`Claim::wait`].
#[derive(Debug)]
struct Wait<'a> {
    claim: &'a Claim,
    condition: Condition,
    /// The ID in [`ClaimWaiters`], once registered.
    id: Option<u32>,
}

impl Future for Wait<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = lock(&self.claim.state);
        if state.is_met(self.condition) {
            if let Some(id) = self.id.take() {
                state.waiters.remove(id);
            }
            return Poll::Ready(());
        }
        let ClaimWaiters { entries: all, next_id } = &mut state.waiters;
        match all.iter_mut().find(|waiter| Some(waiter.id) == self.id) {
            Some(waiter) => waiter.waker.clone_from(cx.waker()),
            None => {
                let id = *next_id;
                let condition = self.condition;
                let waker = cx.waker().clone();
                *next_id = next_id.wrapping_add(1);
                all.push(ClaimWaiter { id, condition, waker });
                drop(state);
                self.id = Some(id);
            }
        }
        Poll::Pending
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            lock(&self.claim.state).waiters.remove(id);
        }
    }
}
