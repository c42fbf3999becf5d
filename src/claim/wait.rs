//! Waiting for a claim: who does, and for what.
//!
//! A caller that wants to know something of a claim waits until its ballots can tell. Who has noted the last of them does not
//! matter, and a caller that goes away changes nothing.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use tokio::task::coop::cooperative;

use super::{Claim, ClaimState};
use crate::{rt::lock, types::SmallList};

/// What somebody waits to know of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// Whether an attempt has won, or what is to be done about its votes. `is_census`: also whether a majority answers.
    Voted { check_health: bool },
    /// Why an attempt has lost. `is_once`: also whether its key is done.
    Refused { check_done: bool },
    /// What this node says.
    NodeOutcome { node: usize, round: u32 },
    /// Whether a majority confirms a round.
    Confirmed { round: u32 },
    /// What every node says to a round.
    RoundComplete { round: u32 },
    /// What the release has come to.
    Released,
}

/// Those who wait for a claim: hardly ever more than one.
#[derive(Debug, Default)]
pub(super) struct ClaimWaiters {
    all: SmallList<ClaimWaiter>,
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
        self.all.retain(|waiter| waiter.id != id);
    }
}

impl ClaimState {
    /// Takes those whose question is answered.
    pub(super) fn take_ready(&mut self) -> SmallList<Waker> {
        let mut ready = SmallList::new();
        for index in (0..self.waiters.all.len()).rev() {
            if self.is_met(self.waiters.all[index].condition) {
                ready.push(self.waiters.all.swap_remove(index).waker);
            }
        }
        ready
    }

    #[cfg(test)]
    pub(super) fn waiter_count(&self) -> usize {
        self.waiters.all.len()
    }
}

impl Claim {
    /// Waits until the ballots tell.
    pub(crate) fn wait(&self, condition: Condition) -> impl Future<Output = ()> + Send + use<'_> {
        // They may tell at once, again and again: the caller must not keep others from running.
        cooperative(Wait { claim: self, condition, id: None })
    }
}

/// Somebody waits for a claim.
#[derive(Debug)]
struct Wait<'a> {
    claim: &'a Claim,
    condition: Condition,
    /// Its number among those who wait.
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
        let ClaimWaiters { all, next_id } = &mut state.waiters;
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
