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
use crate::{rt::lock, types::Few};

/// What somebody waits to know of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// Whether an attempt has won, or what is to be done about its votes. `is_census`: also whether a majority answers.
    Voted { is_census: bool },
    /// Why an attempt has lost. `is_once`: also whether its key is done.
    Refused { is_once: bool },
    /// What this node says.
    Heard { node: usize, round: u32 },
    /// Whether a majority confirms a round.
    Confirmed { round: u32 },
    /// What every node says to a round.
    Answered { round: u32 },
    /// What the release has come to.
    Released,
}

/// Those who wait for a claim: hardly ever more than one.
#[derive(Debug, Default)]
pub(super) struct Askers {
    all: Few<Asker>,
    next: u32,
}

#[derive(Debug)]
struct Asker {
    number: u32,
    question: Question,
    waker: Waker,
}

impl Askers {
    fn leave(&mut self, number: u32) {
        self.all.retain(|waiter| waiter.number != number);
    }
}

impl ClaimState {
    /// Takes those whose question is answered.
    pub(super) fn take_answered(&mut self) -> Few<Waker> {
        let mut answered = Few::new();
        for place in (0..self.waiters.all.len()).rev() {
            if self.can_tell(self.waiters.all[place].question) {
                answered.push(self.waiters.all.swap_remove(place).waker);
            }
        }
        answered
    }

    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.waiters.all.len()
    }
}

impl Claim {
    /// Waits until the ballots tell.
    pub(crate) fn wait(&self, question: Question) -> impl Future<Output = ()> + Send + use<'_> {
        // They may tell at once, again and again: the caller must not keep others from running.
        cooperative(Wait { claim: self, question, number: None })
    }
}

/// Somebody waits for a claim.
#[derive(Debug)]
struct Wait<'a> {
    claim: &'a Claim,
    question: Question,
    /// Its number among those who wait.
    number: Option<u32>,
}

impl Future for Wait<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = lock(&self.claim.state);
        if state.can_tell(self.question) {
            if let Some(number) = self.number.take() {
                state.waiters.leave(number);
            }
            return Poll::Ready(());
        }
        let Askers { all, next } = &mut state.waiters;
        match all.iter_mut().find(|waiter| Some(waiter.number) == self.number) {
            Some(waiter) => waiter.waker.clone_from(cx.waker()),
            None => {
                let number = *next;
                let question = self.question;
                let waker = cx.waker().clone();
                *next = next.wrapping_add(1);
                all.push(Asker { number, question, waker });
                drop(state);
                self.number = Some(number);
            }
        }
        Poll::Pending
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            lock(&self.claim.state).waiters.leave(number);
        }
    }
}
