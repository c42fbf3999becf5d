//! The in-process node: the scripts' semantics without a server.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::time::Instant;

use super::notices::{Notice, OnNotice};
use crate::{
    claim::command::{Answer, Command, Identity, Keep, Released},
    host::sync::lock,
    types::key::Key,
};

mod client;
mod kept;
mod search;
mod switch;

pub(super) use self::client::MemoryClient;
pub(crate) use self::kept::{Kept, Names};
#[cfg(feature = "test-util")]
pub(super) use self::switch::Fault;
use self::switch::Switch;

/// What an in-memory node keeps. Expiry follows tokio's clock, so that a test can pause it.
pub(super) struct Store {
    pub(super) name: Arc<str>,
    pub(super) switch: Switch,
    kept: Mutex<Kept>,
    /// By channel, and by a number of their own.
    listeners: Mutex<BTreeMap<(String, u64), Listens>>,
    next_listener: AtomicU64,
}

/// Who is told of a key's releases.
struct Listens {
    node: usize,
    key: Arc<Key>,
    on_notice: OnNotice,
}

impl Store {
    pub(super) fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(1);
        let name = format!("memory:{}", COUNT.fetch_add(1, Ordering::Relaxed));
        Self {
            name: name.into(),
            switch: Switch::new(),
            kept: Mutex::default(),
            listeners: Mutex::default(),
            next_listener: AtomicU64::new(0),
        }
    }

    /// Tells `hear` of a key's releases, as long as the returned value lives. A waiter must look
    /// once more: one may have come before.
    pub(super) fn listen(
        self: &Arc<Self>,
        node: usize,
        key: &Arc<Key>,
        on_notice: &OnNotice,
    ) -> MemorySubscription {
        let id = (key.channel().to_owned(), self.next_listener.fetch_add(1, Ordering::Relaxed));
        let listens = Listens { node, key: key.clone(), on_notice: on_notice.clone() };
        lock(&self.listeners).insert(id.clone(), listens);
        on_notice(node, key, Notice::Missed);
        MemorySubscription { store: self.clone(), id }
    }

    fn announce(&self, channel: &str, token: u64) {
        let listeners = lock(&self.listeners);
        let everyone = (channel.to_owned(), 0)..=(channel.to_owned(), u64::MAX);
        let told = listeners.range(everyone).map(|(_, listens)| listens);
        let told: Vec<_> = told
            .map(|listens| (listens.on_notice.clone(), listens.node, listens.key.clone()))
            .collect();
        drop(listeners);
        told.iter()
            .for_each(|(on_notice, node, key)| on_notice(*node, key, Notice::Released { token }));
    }

    /// Carries a command out, if it may follow when its turn has come.
    fn carry_out(
        &self,
        whose: &Identity,
        command: Command,
        may_follow: impl FnOnce() -> bool,
    ) -> Option<Answer> {
        // Rule 7: this lock is the node's lane. A release takes it too, so that a claiming command is carried out before it or
        // not at all.
        let mut kept = lock(&self.kept);
        if !may_follow() {
            return None;
        }
        let answer = kept.answer(Names::of(whose, command), command, Instant::now());
        drop(kept);
        if let Command::Release { announced: Some(token), keep } = command
            && keep.is_none_or(Keep::is_announced)
            && answer == Answer::Released(Released::Deleted)
        {
            self.announce(whose.key.channel(), token);
        }
        Some(answer)
    }
}

#[cfg(feature = "test-util")]
impl Store {
    /// Forgets a key of this name.
    pub(super) fn lose(&self, name: &str) {
        lock(&self.kept).lose(name);
    }

    /// Tells all who wait for releases that they may have missed some.
    pub(super) fn doubt(&self) {
        let listeners = lock(&self.listeners);
        let told = listeners.values();
        let told: Vec<_> = told
            .map(|listens| (listens.on_notice.clone(), listens.node, listens.key.clone()))
            .collect();
        drop(listeners);
        told.iter().for_each(|(on_notice, node, key)| on_notice(*node, key, Notice::Missed));
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&self.name).finish()
    }
}

/// Somebody is told of a key's releases.
pub(crate) struct MemorySubscription {
    store: Arc<Store>,
    id: (String, u64),
}

impl MemorySubscription {
    /// Whether a release is sure to be heard.
    pub(super) fn is_heard(&self) -> bool {
        self.store.switch.is_heard()
    }
}

impl Drop for MemorySubscription {
    fn drop(&mut self) {
        lock(&self.store.listeners).remove(&self.id);
    }
}
