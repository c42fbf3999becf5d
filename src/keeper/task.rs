//! The background task of a manager: it renews, and repeats releases.

use std::{
    panic::AssertUnwindSafe,
    sync::{Arc, Weak},
};

use futures_util::{
    FutureExt,
    stream::{FuturesUnordered, StreamExt},
};
use tokio::{
    runtime,
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{Keeper, ledger::Ledger, renewal::Schedule};
use crate::{
    claim::Claim,
    rt::{background::Background, clock},
};

/// What the background task owns. If its runtime ends before the manager, the task moves on.
pub(super) struct Task {
    /// The locks to watch over.
    pub(super) inbox: mpsc::UnboundedReceiver<Arc<Claim>>,
    pub(super) keeper: Weak<Keeper>,
    pub(super) ledger: Arc<Ledger>,
    pub(super) runtime: runtime::Id,
    /// It lasts as long as the task.
    pub(super) _background: Background,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.inbox.close();
        let goes_on = self.keeper.upgrade().is_some_and(|keeper| keeper.move_from(self.runtime));
        if !goes_on {
            self.ledger.tell_stranded();
        }
    }
}

/// The background task. It ends when the manager and all its guards are gone and everything is released.
pub(super) async fn run(mut task: Task) {
    let ledger = task.ledger.clone();
    // A panic in one, as of a callback, is no end of the others.
    let mut batches = FuturesUnordered::new();
    let mut schedule = Schedule::new(ledger.quorum().clone(), ledger.clone());
    let mut is_open = true;
    loop {
        let changed = ledger.changed();
        if !is_open && batches.is_empty() && ledger.is_settled() {
            return;
        }
        let retry = ledger.next_retry();
        tokio::select! {
            biased;
            // First, since it is never busy for long: a flood of releases must not hold renewals up.
            batch = schedule.next() => batches.push(AssertUnwindSafe(batch).catch_unwind()),
            watched = task.inbox.recv(), if is_open => match watched {
                Some(claim) => schedule.watch(&claim),
                None => {
                    is_open = false;
                    ledger.watch_settled();
                }
            },
            Some(_ended) = batches.next(), if !batches.is_empty() => {}
            () = sleep_until(retry.map_or_else(Instant::now, clock::wake_at)), if retry.is_some() => ledger.retry(),
            () = changed => {}
        }
    }
}
