//! The turns that this manager's waiters have requested on the nodes, so that each is given up when its request ends.
//!
//! A node lets the waiter that has the turn take a lock before younger requests (`protocol/lua/turn.lua`). A turn
//! that is left behind keeps the free lock idle for a while. Under overload that would happen all the time, because the
//! oldest waiter is also the next to be cancelled.
//!
//! The command that gives up a turn is not retried once it has failed, since the turn also expires by itself.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt, mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::Instant;

use super::quorum::Quorum;
use crate::{
    claim::{
        Claim, ClaimState,
        command::{Command, Identity},
    },
    rt::lock,
    types::key::Key,
};

/// For how long `close` is interested in the replies to a command that gave up a turn. No turn lasts longer.
const MAX_REPLY_AGE: Duration = Duration::from_secs(3);

/// The turns of one manager.
pub(crate) struct Turns {
    quorum: Arc<Quorum>,
    state: Mutex<TurnTable>,
}

#[derive(Default)]
struct TurnTable {
    /// The turns that nodes may have given to waiters, by the ID of their [`TurnGuard`].
    requested: BTreeMap<u64, Turn>,
    next_id: u64,
    /// The turns that were recently given up, oldest first.
    abandoned: VecDeque<Abandoned>,
}

struct Turn {
    key: Arc<Key>,
    /// When the waiter's request began, which identifies it to the nodes.
    since: u64,
}

struct Abandoned {
    sent_at: Instant,
    /// One future for each node, which resolves when that node has replied or failed.
    replies: Vec<BoxFuture<'static, ()>>,
}

impl Turns {
    pub(super) fn new(quorum: Arc<Quorum>) -> Self {
        Self { quorum, state: Mutex::default() }
    }

    /// Records that a waiter is about to request the turn for `key`.
    pub(crate) fn register(self: &Arc<Self>, key: Arc<Key>, since: u64) -> TurnGuard {
        let mut state = lock(&self.state);
        let id = state.next_id;
        state.next_id += 1;
        state.requested.insert(id, Turn { key, since });
        TurnGuard { turns: self.clone(), id }
    }

    /// Gives up all turns, because the manager is closing. Its waiters may never be polled again.
    pub(super) fn close(&self) {
        let requested = mem::take(&mut lock(&self.state).requested);
        requested.into_values().for_each(|turn| self.abandon(&turn));
    }

    /// Whether [`flush`](Self::flush) has nothing to wait for.
    pub(super) fn is_flushed(&self) -> bool {
        let mut state = lock(&self.state);
        state.prune();
        state.abandoned.is_empty()
    }

    /// Waits until a majority of the nodes has answered each command that gave up a turn.
    pub(super) async fn flush(&self) {
        let abandoned = mem::take(&mut lock(&self.state).abandoned);
        for Abandoned { replies, .. } in abandoned {
            FuturesUnordered::from_iter(replies).take(self.quorum.majority_size()).count().await;
        }
    }

    fn abandon(&self, turn: &Turn) {
        let replies = self.leave(turn, 0..self.quorum.node_count());
        let mut state = lock(&self.state);
        state.prune();
        state.abandoned.push_back(Abandoned { sent_at: Instant::now(), replies });
    }

    /// Sends the command that gives up `turn` to `nodes`, behind the commands that are in flight. Needs no runtime.
    fn leave(
        &self,
        turn: &Turn,
        nodes: impl IntoIterator<Item = usize>,
    ) -> Vec<BoxFuture<'static, ()>> {
        let identity = Identity::without_owner(turn.key.clone());
        let command = Command::LeaveTurn { since: turn.since };
        let post = |node| self.quorum.client(node).post(&identity, command);
        nodes.into_iter().filter_map(post).collect()
    }

    fn take(&self, id: u64) -> Option<Turn> {
        lock(&self.state).requested.remove(&id)
    }
}

impl TurnTable {
    fn prune(&mut self) {
        while self.abandoned.front().is_some_and(|turn| turn.sent_at.elapsed() > MAX_REPLY_AGE) {
            self.abandoned.pop_front();
        }
    }
}

impl fmt::Debug for Turns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Turns").finish_non_exhaustive()
    }
}

/// Gives up a waiter's turn on all nodes when it is dropped.
#[derive(Debug)]
pub(crate) struct TurnGuard {
    turns: Arc<Turns>,
    id: u64,
}

impl TurnGuard {
    /// Ends the turn of a request that has become `claim`. A node that granted the lock has deleted the turn itself,
    /// except for a cluster during a slot migration, where the acquire was repeated without the turn's key.
    pub(crate) fn finish(self, claim: &Claim) {
        if let Some(turn) = self.turns.take(self.id) {
            let (quorum, without_grant) =
                (&self.turns.quorum, claim.read(ClaimState::nodes_without_grant));
            let may_have_turn =
                |node: &usize| without_grant.contains(node) || quorum.node(*node).is_cluster();
            self.turns.leave(&turn, (0..quorum.node_count()).filter(may_have_turn));
        }
    }
}

impl Drop for TurnGuard {
    fn drop(&mut self) {
        if let Some(turn) = self.turns.take(self.id) {
            self.turns.abandon(&turn);
        }
    }
}
