//! The subscriber: hears the release notices of a node from the first waiter on, until nobody has listened for a while.
//!
//! It has a connection of its own. On the command connection, a garbled push would shift the replies (Valkey 9.0.3 and 9.1.0
//! garble a message that a connection publishes to itself), and a proxy that rejects `HELLO 3` would fail unrelated commands.
//!
//! Somebody's interest in the releases of a key.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use redis::{Cmd, PushInfo, PushKind, Value, aio::MultiplexedConnection, cmd};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    protocol::{
        error::Failure,
        message::{Database, ReleaseMessage},
    },
    rt::{self, background::Background, lock, timeout::stall_tolerant_timeout},
    targets,
    transport::Connector,
    types::{SmallList, backoff::Backoff, key::Key, settings::Settings},
};

/// How long a connection serves at least that was no failure.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(1);

const BACKOFF: Backoff = Backoff::from_millis(50, 30_000);
/// How many channels are subscribed in one round trip.
const SUBSCRIBE_BATCH_SIZE: usize = 64;
/// How long a channel without listeners stays subscribed at the most.
const LINGER: Duration = Duration::from_secs(5);
/// How many times that the connection stays open without listeners.
const MAX_IDLE_TICKS: u32 = 2;

/// What a node lets those who listen know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// The lock with this fencing token was released.
    Released { token: u64 },
    /// Something may have been missed: look once.
    Missed,
}

/// Is told of every notice, with the node that gave it. It is called under no lock and must not block.
pub(crate) type OnNotice = Arc<dyn Fn(usize, &Key, Notice) + Send + Sync>;

/// The subscriber at one Redis node.
#[derive(Debug)]
pub(crate) struct Subscriber {
    shared: Arc<SharedSubscriber>,
    /// Not for the task to keep, which lives on it.
    background: Background,
}

struct SharedSubscriber {
    name: Arc<str>,
    index: usize,
    connector: Connector,
    /// Where the locks are: messages may be heard at another.
    database: Arc<Database>,
    node_timeout: Duration,
    on_notice: OnNotice,
    state: Mutex<SubscriberState>,
    changed: Notify,
    /// Told once, when there is to be no connection any more.
    closed: Notify,
}

#[derive(Default)]
struct SubscriberState {
    /// What is listened for, by channel.
    channels: BTreeMap<String, Channel>,
    /// The channels that are to be subscribed: one more listener must not cost a walk through all.
    missing: BTreeSet<String>,
    /// A task tends the connection.
    task_running: bool,
    /// There is to be none any more.
    is_closed: bool,
}

/// Pipelines `cmds`. The outer error is a failed connection; an inner one is the server's error for that command.
async fn send_all(
    connection: &MultiplexedConnection,
    cmds: SmallList<Cmd>,
) -> Result<Vec<Result<(), Failure>>, Failure> {
    let replies = cmds.iter().map(async |cmd| {
        let reply = connection.clone().send_packed_command(cmd).await;
        match reply.and_then(Value::extract_error).map_err(Failure::from) {
            Err(failure) if failure.code().is_none() => Err(failure),
            reply => Ok(reply.map(drop)),
        }
    });
    join_all(replies).await.into_iter().collect()
}

struct Channel {
    key: Arc<Key>,
    listeners: usize,
    subscription: SubscriptionState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubscriptionState {
    Missing,
    Confirmed,
    /// The server does not let us listen here.
    Denied,
}

impl Subscriber {
    pub(crate) fn new(
        name: Arc<str>,
        index: usize,
        connector: Connector,
        database: Arc<Database>,
        settings: &Settings,
        on_notice: OnNotice,
    ) -> Self {
        let state = Mutex::default();
        let changed = Notify::new();
        let closed = Notify::new();
        let shared = Arc::new(SharedSubscriber {
            name,
            index,
            connector,
            database,
            node_timeout: settings.node_timeout,
            on_notice,
            state,
            changed,
            closed,
        });
        Self { shared, background: settings.background.clone() }
    }

    /// Listens for the releases of a key, as long as the returned value lives.
    pub(crate) fn subscribe(&self, key: &Arc<Key>) -> Subscription {
        let shared = &self.shared;
        let mut state = lock(&self.shared.state);
        let entry = state.channels.entry(key.channel().to_owned()).or_insert_with(|| Channel {
            key: key.clone(),
            listeners: 0,
            subscription: SubscriptionState::Missing,
        });
        entry.listeners += 1;
        if entry.listeners == 1 && entry.subscription == SubscriptionState::Missing {
            state.missing.insert(key.channel().to_owned());
        }
        drop(state);
        let shared = shared.clone();
        let background = self.background.clone();
        let subscription = Subscription { shared, background, key: key.clone() };
        subscription.ensure_task();
        self.shared.changed.notify_one();
        subscription
    }

    /// Hears nothing more, at once and for good.
    pub(crate) fn close(&self) {
        lock(&self.shared.state).is_closed = true;
        // A task that has begun but does not wait yet finds it all the same.
        self.shared.closed.notify_one();
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.close();
    }
}

/// The task's presence. When it ends, also with its runtime, the next who listens starts another.
struct TaskGuard {
    shared: Arc<SharedSubscriber>,
    finished: bool,
}

impl TaskGuard {
    /// Ends the task's presence if nobody listens, so that the next listener knows.
    fn finish_if_idle(&mut self) -> bool {
        let mut state = lock(&self.shared.state);
        self.finished = state.channels.values().all(|entry| entry.listeners == 0);
        if self.finished {
            state.channels.clear();
            state.task_running = false;
        }
        self.finished
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        if !self.finished {
            self.shared.notify_unsubscribed(false);
        }
    }
}

impl SubscriberState {
    fn mark_all_missing(&mut self) {
        for entry in self.channels.values_mut() {
            entry.subscription = SubscriptionState::Missing;
        }
        self.missing = self.channels.keys().cloned().collect();
    }

    /// Takes the keys of these channels, as far as they are to be subscribed and somebody still listens.
    fn take_missing(&mut self, channels: &[String]) -> Vec<Arc<Key>> {
        let mut keys = Vec::new();
        for channel in channels {
            self.missing.remove(channel);
            let entry = self.channels.get(channel).filter(|entry| {
                entry.subscription == SubscriptionState::Missing && entry.listeners > 0
            });
            keys.extend(entry.map(|entry| entry.key.clone()));
        }
        keys
    }
}

/// Tends the push connection until the subscriber ends: then it is closed, wherever that stands.
async fn run_until_closed(mut guard: TaskGuard) {
    let shared = guard.shared.clone();
    tokio::select! {
        biased;
        () = shared.closed.notified() => {}
        () = run(&mut guard) => {}
    }
}

/// Tends the push connection as long as somebody listens.
async fn run(guard: &mut TaskGuard) {
    let shared = guard.shared.clone();
    let mut failures: u32 = 0;
    while !guard.finish_if_idle() {
        let disconnected = Arc::new(Notify::new());
        let result = match shared.open(&disconnected).await {
            Ok(connection) => {
                let opened_at = Instant::now();
                let result = shared.serve(connection, &disconnected).await;
                // That it was opened is not enough: there are servers that let in and hang up.
                failures = if opened_at.elapsed() < MIN_STABLE_UPTIME { failures } else { 0 };
                result
            }
            Err(failure) => Err(failure),
        };
        shared.notify_unsubscribed(true);
        if let Err(cause) = result {
            if failures == 0 {
                tracing::debug!(
                    target: targets::NODE,
                    node = %shared.name,
                    %cause,
                    "no release notices"
                );
            }
            sleep(backoff(failures)).await;
            failures = failures.saturating_add(1);
        }
    }
}

impl SharedSubscriber {
    async fn open(
        self: &Arc<Self>,
        disconnected: &Arc<Notify>,
    ) -> Result<MultiplexedConnection, Failure> {
        let shared = self.clone();
        let disconnected = disconnected.clone();
        let on_push = move |push: PushInfo| {
            match push.kind {
                PushKind::Message => shared.on_notice(&push.data),
                PushKind::Disconnection => disconnected.notify_one(),
                _ => {}
            }
            Ok::<_, std::convert::Infallible>(())
        };
        let timeout = self.connector.connect_timeout(self.node_timeout);
        let connect = pin!(self.connector.connect_for_pushes(on_push, self.node_timeout));
        let result = stall_tolerant_timeout(timeout, connect).await;
        result.unwrap_or(Err(Failure::TimedOut(timeout)))
    }

    /// Passes a message on to those who wait for it.
    fn on_notice(&self, message: &[Value]) {
        let [Value::BulkString(channel), Value::BulkString(payload)] = message else { return };
        let Ok(channel) = str::from_utf8(channel) else { return };
        let key = lock(&self.state).channels.get(channel).map(|entry| entry.key.clone());
        let Some(key) = key else { return };
        let notice = match ReleaseMessage::parse(payload) {
            Some(message) if self.database.is_foreign(message) => return,
            Some(ReleaseMessage { token, .. }) => Notice::Released { token },
            // It is still a reason to look.
            None => Notice::Missed,
        };
        (self.on_notice)(self.index, &key, notice);
    }

    /// Keeps the subscriptions as they are wanted, until nobody has listened for a while.
    async fn serve(
        &self,
        connection: MultiplexedConnection,
        disconnected: &Notify,
    ) -> Result<(), Failure> {
        // Not anew at each change: somebody always comes.
        let mut idle_ticks = 0;
        let mut prune_at = Instant::now() + LINGER;
        while idle_ticks < MAX_IDLE_TICKS {
            self.subscribe_missing(&connection).await?;
            tokio::select! {
                biased;
                () = disconnected.notified() => return Err(Failure::NotConnected),
                () = sleep_until(prune_at) => {
                    self.prune_and_ping(&connection).await?;
                    idle_ticks = if self.is_idle() { idle_ticks + 1 } else { 0 };
                    prune_at = Instant::now() + LINGER;
                }
                () = self.changed.notified() => idle_ticks = 0,
            }
        }
        Ok(())
    }

    /// Subscribes to what is wanted and not subscribed yet. A waiter must look once more: the
    /// release may have come in between.
    async fn subscribe_missing(&self, connection: &MultiplexedConnection) -> Result<(), Failure> {
        let mut subscribed = Vec::new();
        // Listeners may come faster than the server answers. Those that come meanwhile have the next turn.
        let missing: Vec<_> = lock(&self.state).missing.iter().cloned().collect();
        for channels in missing.chunks(SUBSCRIBE_BATCH_SIZE) {
            let keys = lock(&self.state).take_missing(channels);
            if keys.is_empty() {
                continue;
            }
            let replies = self.send_for_channels(connection, "SUBSCRIBE", &keys).await?;
            for (key, reply) in keys.iter().zip(replies) {
                let subscription = match reply {
                    Ok(()) => SubscriptionState::Confirmed,
                    Err(error) => {
                        tracing::debug!(
                            target: targets::NODE,
                            node = %self.name,
                            %error,
                            "no release notices"
                        );
                        SubscriptionState::Denied
                    }
                };
                if let Some(entry) = lock(&self.state).channels.get_mut(key.channel()) {
                    entry.subscription = subscription;
                }
            }
            subscribed.extend(keys);
        }
        // All at once: a waiter for any of many keys would look as often as there are keys.
        subscribed.iter().for_each(|key| (self.on_notice)(self.index, key, Notice::Missed));
        Ok(())
    }

    async fn send_for_channels(
        &self,
        connection: &MultiplexedConnection,
        command: &str,
        keys: &[Arc<Key>],
    ) -> Result<Vec<Result<(), Failure>>, Failure> {
        let cmds = keys.iter().map(|key| cmd(command).arg(key.channel()).take()).collect();
        self.with_timeout(send_all(connection, cmds)).await
    }

    /// Lets go of what nobody listens for, and makes sure that the connection lives.
    async fn prune_and_ping(&self, connection: &MultiplexedConnection) -> Result<(), Failure> {
        let idle_keys: Vec<_> =
            self.idle_keys().into_iter().filter(|key| self.unsubscribe_if_idle(key)).collect();
        for keys in idle_keys.chunks(SUBSCRIBE_BATCH_SIZE) {
            self.send_for_channels(connection, "UNSUBSCRIBE", keys).await?;
        }
        lock(&self.state).channels.retain(|_, entry| {
            entry.listeners > 0 || entry.subscription == SubscriptionState::Confirmed
        });
        // A refusal is a sign of life, too.
        self.with_timeout(send_all(connection, SmallList::from_elem(cmd("PING"), 1)))
            .await
            .map(drop)
    }

    /// Notes that a channel is not subscribed any more, unless somebody has come who listens. A later listener has it
    /// subscribed again.
    fn unsubscribe_if_idle(&self, key: &Key) -> bool {
        let mut state = lock(&self.state);
        let entry = state.channels.get_mut(key.channel()).filter(|entry| entry.listeners == 0);
        entry.map(|entry| entry.subscription = SubscriptionState::Missing).is_some()
    }

    async fn with_timeout<T>(
        &self,
        future: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let result = stall_tolerant_timeout(self.node_timeout, pin!(future)).await;
        result.unwrap_or(Err(Failure::TimedOut(self.node_timeout)))
    }

    /// The keys whose channels are subscribed, though nobody listens.
    fn idle_keys(&self) -> Vec<Arc<Key>> {
        let state = lock(&self.state);
        state
            .channels
            .values()
            .filter(|entry| {
                entry.subscription == SubscriptionState::Confirmed && entry.listeners == 0
            })
            .map(|entry| entry.key.clone())
            .collect()
    }

    fn is_idle(&self) -> bool {
        lock(&self.state).channels.values().all(|entry| entry.listeners == 0)
    }

    /// Tells those who listen that nothing is subscribed any more: waiters who relied on notices must not sleep on. To fail
    /// to open anew is no news to anybody.
    fn notify_unsubscribed(&self, task_running: bool) {
        let keys = self.reset_subscriptions(task_running);
        keys.iter().for_each(|key| (self.on_notice)(self.index, key, Notice::Missed));
    }

    /// Notes that nothing is subscribed any more. Returns the keys whose releases somebody would have heard.
    fn reset_subscriptions(&self, task_running: bool) -> Vec<Arc<Key>> {
        let mut state = lock(&self.state);
        state.task_running = task_running;
        state.channels.retain(|_, entry| entry.listeners > 0);
        let subscribed = state
            .channels
            .values()
            .filter(|entry| entry.subscription == SubscriptionState::Confirmed);
        let keys = subscribed.map(|entry| entry.key.clone()).collect();
        state.mark_all_missing();
        keys
    }
}

impl fmt::Debug for SharedSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscriber").field("node", &self.name).finish_non_exhaustive()
    }
}

/// The pause after so many failures in a row: from 50 ms, doubling, to 30 s. Nobody waits for the subscriber.
fn backoff(failures: u32) -> Duration {
    BACKOFF.delay(failures)
}

/// Somebody listens for the releases of a key.
pub(crate) struct Subscription {
    shared: Arc<SharedSubscriber>,
    background: Background,
    key: Arc<Key>,
}

impl Subscription {
    /// Has the connection tended, unless a task does. It ends with its runtime, which may be another's than that of those
    /// who listen.
    pub(crate) fn ensure_task(&self) {
        let mut state = lock(&self.shared.state);
        let needs_task = !state.task_running && !state.is_closed;
        let runtime = self.background.runtime().filter(|_| needs_task);
        state.task_running |= runtime.is_some();
        // Unlocked first: a runtime that is ending drops the task, and so its presence, at once.
        drop(state);
        if let Some(runtime) = runtime {
            let guard = TaskGuard { shared: self.shared.clone(), finished: false };
            rt::spawn(&runtime, run_until_closed(guard));
        }
    }

    /// Whether a release is sure to be heard, as far as the connection stands.
    pub(crate) fn is_active(&self) -> bool {
        let state = lock(&self.shared.state);
        let entry = state.channels.get(self.key.channel());
        entry.is_some_and(|entry| entry.subscription == SubscriptionState::Confirmed)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The channel stays subscribed for a while: the next waiter may be about to listen.
        if let Some(entry) = lock(&self.shared.state).channels.get_mut(self.key.channel()) {
            entry.listeners -= 1;
        }
    }
}
