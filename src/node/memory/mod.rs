//! The in-memory node. It reproduces the lock scripts, `SCAN` patterns and release notices without a server.

pub(super) mod client;
#[cfg(feature = "test-util")]
pub(crate) mod faults;
pub(crate) mod keyspace;
pub(super) mod switch;

use std::{
    collections::BTreeMap,
    fmt,
    ops::RangeBounds,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;

use self::{
    keyspace::{Keyspace, LockTarget},
    switch::FaultSwitch,
};
use super::subscriber::OnNotice;
use crate::{
    claim::command::{Command, Identity, Notice, Response},
    rt::lock,
    types::{key::Key, token::OwnerToken},
};

/// The data of an in-memory node, as one client sees it. Expiry follows tokio's clock, so that a test can pause it.
pub(super) struct Store {
    pub(super) name: Arc<str>,
    /// The outage or delay that a test has injected, if any.
    pub(super) faults: FaultSwitch,
    /// Shared with the stores of the node's other clients, which have the same name and their own faults.
    contents: Arc<Mutex<Contents>>,
}

#[derive(Default)]
struct Contents {
    keyspace: Keyspace,
    /// Keyed by channel and listener ID.
    listeners: BTreeMap<(String, u64), Listener>,
    last_listener_id: u64,
}

/// A subscriber to the releases of a key.
#[derive(Clone)]
struct Listener {
    key: Arc<Key>,
    on_notice: OnNotice,
    /// The store through which it subscribed.
    store: Arc<Store>,
}

impl Store {
    pub(super) fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(1);
        let name = format!("memory:{}", COUNT.fetch_add(1, Ordering::Relaxed));
        Self { name: name.into(), faults: FaultSwitch::new(), contents: Arc::default() }
    }

    /// Calls `on_notice` for each release of `key` until the returned value is dropped. `on_notice` is first called
    /// with [`Notice::Recheck`], because a release may have happened just before the subscription.
    fn subscribe(self: &Arc<Self>, key: &Arc<Key>, on_notice: &OnNotice) -> MemorySubscription {
        let listener =
            Listener { key: key.clone(), on_notice: on_notice.clone(), store: self.clone() };
        let mut contents = lock(&self.contents);
        contents.last_listener_id += 1;
        let id = (key.channel().to_owned(), contents.last_listener_id);
        contents.listeners.insert(id.clone(), listener);
        drop(contents);
        on_notice(key, Notice::Recheck);
        MemorySubscription { store: self.clone(), id }
    }

    /// Sends `notice` to the listeners in `range` whose store `is_recipient`, with no mutex held.
    fn notify(
        &self,
        range: impl RangeBounds<(String, u64)>,
        notice: Notice,
        is_recipient: impl Fn(&Self) -> bool,
    ) {
        let listeners: Vec<_> = lock(&self.contents)
            .listeners
            .range(range)
            .map(|(_, listener)| listener.clone())
            .collect();
        for Listener { key, on_notice, store } in listeners {
            if is_recipient(&store) {
                on_notice(&key, notice);
            }
        }
    }

    /// Executes a command, unless `may_send` returns `false` once the store is locked.
    fn execute(
        &self,
        identity: &Identity,
        command: Command,
        may_send: impl FnOnce() -> bool,
    ) -> Option<Response> {
        // This mutex serializes commands, as a real connection's pipeline does. A release takes it too, so a command
        // that may set the key runs before the release or not at all (safety rule 7 in docs/proofs.md).
        let mut contents = lock(&self.contents);
        if !may_send() {
            return None;
        }
        let target = LockTarget::new(identity, command);
        let (response, notice) = contents.keyspace.execute(target, command, Instant::now());
        drop(contents);
        if let Some(notice) = notice {
            let channel = identity.key.channel().to_owned();
            let listeners = (channel.clone(), 0)..=(channel, u64::MAX);
            self.notify(listeners, notice, |store| store.faults.publishes_notices());
        }
        Some(response)
    }
}

#[cfg(feature = "test-util")]
impl Store {
    /// Returns a store for another client of the same data, without a fault.
    fn add_client(&self) -> Self {
        Self {
            name: self.name.clone(),
            faults: FaultSwitch::new(),
            contents: self.contents.clone(),
        }
    }

    /// Deletes the lock or counter with this name.
    fn remove_key(&self, name: &str) {
        lock(&self.contents).keyspace.remove_key(name);
    }

    /// Sends [`Notice::Recheck`] to the listeners that subscribed through this store.
    fn notify_missed(&self) {
        self.notify(.., Notice::Recheck, |store| std::ptr::eq(store, self));
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&self.name).finish()
    }
}

/// A subscription to the releases of a key. Dropping it unsubscribes.
pub(crate) struct MemorySubscription {
    store: Arc<Store>,
    /// The key of the listener in `Contents::listeners`.
    id: (String, u64),
}

impl MemorySubscription {
    /// Whether the subscriber can rely on receiving release notices, which it cannot while the node is down or hung.
    pub(super) fn is_active(&self) -> bool {
        self.store.faults.publishes_notices()
    }
}

impl Drop for MemorySubscription {
    fn drop(&mut self) {
        lock(&self.store.contents).listeners.remove(&self.id);
    }
}

impl Store {
    /// Returns the value and remaining TTL of each key.
    fn get_all(&self, keys: &[Arc<Key>]) -> Vec<Option<(OwnerToken, Duration)>> {
        let keyspace = &lock(&self.contents).keyspace;
        let now = Instant::now();
        keys.iter().map(|key| keyspace.get(key.lock_name(), now)).collect()
    }

    /// If a writer has the turn for `key`, returns when its request began.
    fn writer_turn(&self, key: &Key) -> Option<u64> {
        lock(&self.contents).keyspace.writer_turn(key.lock_name(), Instant::now())
    }

    /// Returns the names of all locks that match `pattern`.
    pub(super) fn matching_keys(&self, pattern: &str) -> Vec<String> {
        let keyspace = &lock(&self.contents).keyspace;
        let now = Instant::now();
        let matching_locks = keyspace.locks.iter().filter(|(name, (_, expiry))| {
            *expiry > now && glob_match(pattern.as_bytes(), name.as_bytes())
        });
        matching_locks.map(|(name, _)| name.clone()).collect()
    }
}

/// Whether all of `text` matches a Redis glob pattern: `*` matches any bytes, `?` one byte, `[a-c]` one byte in the
/// set and `[^a-c]` one outside it. `\` escapes the next byte.
fn glob_match(pattern: &[u8], text: &[u8]) -> bool {
    match (pattern, text) {
        ([], _) => text.is_empty(),
        ([b'*', rest @ ..], _) => (0..=text.len()).any(|index| glob_match(rest, &text[index..])),
        (_, []) => false,
        ([b'?', rest @ ..], [_, text @ ..]) => glob_match(rest, text),
        ([b'[', b'^', set @ ..], [byte, text @ ..]) => {
            let (matched, rest) = match_class(set, *byte);
            !matched && glob_match(rest, text)
        }
        ([b'[', set @ ..], [byte, text @ ..]) => {
            let (matched, rest) = match_class(set, *byte);
            matched && glob_match(rest, text)
        }
        ([b'\\', expected, rest @ ..] | [expected, rest @ ..], [byte, text @ ..]) => {
            expected == byte && glob_match(rest, text)
        }
    }
}

/// Returns whether `byte` is in the character class, and the rest of the pattern after the class.
fn match_class(mut set: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut matched = false;
    loop {
        set = match set {
            [] => return (matched, set),
            [b']', rest @ ..] => return (matched, rest),
            [b'\\', member, rest @ ..] => {
                matched |= *member == byte;
                rest
            }
            [from, b'-', to, rest @ ..] => {
                matched |= (*from.min(to)..=*from.max(to)).contains(&byte);
                rest
            }
            [member, rest @ ..] => {
                matched |= *member == byte;
                rest
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_match_follows_redis_patterns() {
        for (pattern, matching, non_matching) in [
            ("*", &["", "a", "a:b"][..], &[][..]),
            ("app:*", &["app:", "app:k"], &["app", "xapp:k"]),
            ("*a*b", &["ab", "aab", "xaxbxb"], &["ba", "a"]),
            ("h?llo", &["hello", "h*llo"], &["hllo", "heello"]),
            ("h[ae]llo", &["hello", "hallo"], &["hillo"]),
            ("h[^e]llo", &["hallo"], &["hello", "hllo"]),
            ("h[a-c]", &["ha", "hc"], &["hd", "h-"]),
            (r"a\*[\]]", &["a*]"], &["ab]", r"a\*]"]),
        ] {
            for text in matching {
                assert!(glob_match(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
            for text in non_matching {
                assert!(!glob_match(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
        }
    }
}
