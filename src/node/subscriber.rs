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
    types::{SmallList, key::Key, retry::doubled, settings::Settings},
};

/// How long a connection serves at least that was no failure.
const LASTING: Duration = Duration::from_secs(1);

const FIRST_BACK_OFF: Duration = Duration::from_millis(50);
const LONGEST_BACK_OFF: Duration = Duration::from_secs(30);
/// How many channels are subscribed in one round trip.
const SUBSCRIPTIONS_AT_A_TIME: usize = 64;
/// How long a channel without listeners stays subscribed at the most.
const LINGER: Duration = Duration::from_secs(5);
/// How many times that the connection stays open without listeners.
const QUIET_ENOUGH: u32 = 2;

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
    source: Connector,
    /// Where the locks are: messages may be heard at another.
    database: Arc<Database>,
    node_timeout: Duration,
    on_notice: OnNotice,
    state: Mutex<Channels>,
    changed: Notify,
    /// Told once, when there is to be no connection any more.
    ended: Notify,
}

#[derive(Default)]
struct Channels {
    /// What is listened for, by channel.
    wanted: BTreeMap<String, Wanted>,
    /// The channels that are to be subscribed: one more listener must not cost a walk through all.
    missing: BTreeSet<String>,
    /// A task tends the connection.
    is_attended: bool,
    /// There is to be none any more.
    is_ended: bool,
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

struct Wanted {
    key: Arc<Key>,
    listeners: usize,
    subscription: SubscriptionState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubscriptionState {
    Missing,
    Confirmed,
    /// The server does not let us listen here.
    Refused,
}

impl Subscriber {
    pub(crate) fn new(
        name: Arc<str>,
        index: usize,
        source: Connector,
        database: Arc<Database>,
        settings: &Settings,
        on_notice: OnNotice,
    ) -> Self {
        let state = Mutex::default();
        let changed = Notify::new();
        let ended = Notify::new();
        let shared = Arc::new(SharedSubscriber {
            name,
            index,
            source,
            database,
            node_timeout: settings.node_timeout,
            on_notice,
            state,
            changed,
            ended,
        });
        Self { shared, background: settings.background.clone() }
    }

    /// Listens for the releases of a key, as long as the returned value lives.
    pub(crate) fn listen(&self, key: &Arc<Key>) -> Subscription {
        let shared = &self.shared;
        let mut state = lock(&self.shared.state);
        let wanted = state.wanted.entry(key.channel().to_owned()).or_insert_with(|| Wanted {
            key: key.clone(),
            listeners: 0,
            subscription: SubscriptionState::Missing,
        });
        wanted.listeners += 1;
        if wanted.listeners == 1 && wanted.subscription == SubscriptionState::Missing {
            state.missing.insert(key.channel().to_owned());
        }
        drop(state);
        let shared = shared.clone();
        let background = self.background.clone();
        let subscription = Subscription { shared, background, key: key.clone() };
        subscription.keep_up();
        self.shared.changed.notify_one();
        subscription
    }

    /// Hears nothing more, at once and for good.
    pub(crate) fn end(&self) {
        lock(&self.shared.state).is_ended = true;
        // A task that has begun but does not wait yet finds it all the same.
        self.shared.ended.notify_one();
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.end();
    }
}

/// The task's presence. When it ends, also with its runtime, the next who listens starts another.
struct Attendance {
    shared: Arc<SharedSubscriber>,
    is_over: bool,
}

impl Attendance {
    /// Ends the task's presence if nobody listens, so that the next listener knows.
    fn ends_if_idle(&mut self) -> bool {
        let mut state = lock(&self.shared.state);
        self.is_over = state.wanted.values().all(|wanted| wanted.listeners == 0);
        if self.is_over {
            state.wanted.clear();
            state.is_attended = false;
        }
        self.is_over
    }
}

impl Drop for Attendance {
    fn drop(&mut self) {
        if !self.is_over {
            self.shared.tell_unheard(false);
        }
    }
}

impl Channels {
    fn unsubscribe_all(&mut self) {
        for wanted in self.wanted.values_mut() {
            wanted.subscription = SubscriptionState::Missing;
        }
        self.missing = self.wanted.keys().cloned().collect();
    }

    /// Takes the keys of these channels, as far as they are to be subscribed and somebody still listens.
    fn take_missing(&mut self, channels: &[String]) -> Vec<Arc<Key>> {
        let mut keys = Vec::new();
        for channel in channels {
            self.missing.remove(channel);
            let wanted = self.wanted.get(channel).filter(|wanted| {
                wanted.subscription == SubscriptionState::Missing && wanted.listeners > 0
            });
            keys.extend(wanted.map(|wanted| wanted.key.clone()));
        }
        keys
    }
}

/// Tends the push connection until the subscriber ends: then it is closed, wherever that stands.
async fn attend(mut attendance: Attendance) {
    let shared = attendance.shared.clone();
    tokio::select! {
        biased;
        () = shared.ended.notified() => {}
        () = tend(&mut attendance) => {}
    }
}

/// Tends the push connection as long as somebody listens.
async fn tend(attendance: &mut Attendance) {
    let shared = attendance.shared.clone();
    let mut failures: u32 = 0;
    while !attendance.ends_if_idle() {
        let gone = Arc::new(Notify::new());
        let served = match shared.open(&gone).await {
            Ok(connection) => {
                let opened = Instant::now();
                let served = shared.serve(connection, &gone).await;
                // That it was opened is not enough: there are servers that let in and hang up.
                failures = if opened.elapsed() < LASTING { failures } else { 0 };
                served
            }
            Err(failure) => Err(failure),
        };
        shared.tell_unheard(true);
        if let Err(cause) = served {
            if failures == 0 {
                tracing::debug!(
                    target: targets::NODE,
                    node = %shared.name,
                    %cause,
                    "no release notices"
                );
            }
            sleep(back_off(failures)).await;
            failures = failures.saturating_add(1);
        }
    }
}

impl SharedSubscriber {
    async fn open(self: &Arc<Self>, gone: &Arc<Notify>) -> Result<MultiplexedConnection, Failure> {
        let shared = self.clone();
        let gone = gone.clone();
        let on_notice = move |push: PushInfo| {
            match push.kind {
                PushKind::Message => shared.on_notice(&push.data),
                PushKind::Disconnection => gone.notify_one(),
                _ => {}
            }
            Ok::<_, std::convert::Infallible>(())
        };
        let patience = self.source.connect_timeout(self.node_timeout);
        let opening = pin!(self.source.connect_for_pushes(on_notice, self.node_timeout));
        let opened = stall_tolerant_timeout(patience, opening).await;
        opened.unwrap_or(Err(Failure::TimedOut(patience)))
    }

    /// Passes a message on to those who wait for it.
    fn on_notice(&self, message: &[Value]) {
        let [Value::BulkString(channel), Value::BulkString(payload)] = message else { return };
        let Ok(channel) = str::from_utf8(channel) else { return };
        let key = lock(&self.state).wanted.get(channel).map(|wanted| wanted.key.clone());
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
    async fn serve(&self, connection: MultiplexedConnection, gone: &Notify) -> Result<(), Failure> {
        // Not anew at each change: somebody always comes.
        let mut quiet = 0;
        let mut tidy_at = Instant::now() + LINGER;
        while quiet < QUIET_ENOUGH {
            self.subscribe(&connection).await?;
            tokio::select! {
                biased;
                () = gone.notified() => return Err(Failure::NotConnected),
                () = sleep_until(tidy_at) => {
                    self.tidy(&connection).await?;
                    quiet = if self.is_idle() { quiet + 1 } else { 0 };
                    tidy_at = Instant::now() + LINGER;
                }
                () = self.changed.notified() => quiet = 0,
            }
        }
        Ok(())
    }

    /// Subscribes to what is wanted and not subscribed yet. A waiter must look once more: the
    /// release may have come in between.
    async fn subscribe(&self, connection: &MultiplexedConnection) -> Result<(), Failure> {
        let mut heard = Vec::new();
        // Listeners may come faster than the server answers. Those that come meanwhile have the next turn.
        let missing: Vec<_> = lock(&self.state).missing.iter().cloned().collect();
        for channels in missing.chunks(SUBSCRIPTIONS_AT_A_TIME) {
            let keys = lock(&self.state).take_missing(channels);
            if keys.is_empty() {
                continue;
            }
            let replies = self.ask_about(connection, "SUBSCRIBE", &keys).await?;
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
                        SubscriptionState::Refused
                    }
                };
                if let Some(wanted) = lock(&self.state).wanted.get_mut(key.channel()) {
                    wanted.subscription = subscription;
                }
            }
            heard.extend(keys);
        }
        // All at once: a waiter for any of many keys would look as often as there are keys.
        heard.iter().for_each(|key| (self.on_notice)(self.index, key, Notice::Missed));
        Ok(())
    }

    async fn ask_about(
        &self,
        connection: &MultiplexedConnection,
        what: &str,
        keys: &[Arc<Key>],
    ) -> Result<Vec<Result<(), Failure>>, Failure> {
        let cmds = keys.iter().map(|key| cmd(what).arg(key.channel()).take()).collect();
        self.bounded(send_all(connection, cmds)).await
    }

    /// Lets go of what nobody listens for, and makes sure that the connection lives.
    async fn tidy(&self, connection: &MultiplexedConnection) -> Result<(), Failure> {
        let idle: Vec<_> = self.idle().into_iter().filter(|key| self.lets_go(key)).collect();
        for keys in idle.chunks(SUBSCRIPTIONS_AT_A_TIME) {
            self.ask_about(connection, "UNSUBSCRIBE", keys).await?;
        }
        lock(&self.state).wanted.retain(|_, wanted| {
            wanted.listeners > 0 || wanted.subscription == SubscriptionState::Confirmed
        });
        // A refusal is a sign of life, too.
        self.bounded(send_all(connection, SmallList::from_elem(cmd("PING"), 1))).await.map(drop)
    }

    /// Notes that a channel is not subscribed any more, unless somebody has come who listens. A later listener has it
    /// subscribed again.
    fn lets_go(&self, key: &Key) -> bool {
        let mut state = lock(&self.state);
        let wanted = state.wanted.get_mut(key.channel()).filter(|wanted| wanted.listeners == 0);
        wanted.map(|wanted| wanted.subscription = SubscriptionState::Missing).is_some()
    }

    async fn bounded<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let told = stall_tolerant_timeout(self.node_timeout, pin!(work)).await;
        told.unwrap_or(Err(Failure::TimedOut(self.node_timeout)))
    }

    /// The keys whose channels are subscribed, though nobody listens.
    fn idle(&self) -> Vec<Arc<Key>> {
        let state = lock(&self.state);
        state
            .wanted
            .values()
            .filter(|wanted| {
                wanted.subscription == SubscriptionState::Confirmed && wanted.listeners == 0
            })
            .map(|wanted| wanted.key.clone())
            .collect()
    }

    fn is_idle(&self) -> bool {
        lock(&self.state).wanted.values().all(|wanted| wanted.listeners == 0)
    }

    /// Tells those who listen that nothing is subscribed any more: waiters who relied on notices must not sleep on. To fail
    /// to open anew is no news to anybody.
    fn tell_unheard(&self, goes_on: bool) {
        let keys = self.unsubscribed(goes_on);
        keys.iter().for_each(|key| (self.on_notice)(self.index, key, Notice::Missed));
    }

    /// Notes that nothing is subscribed any more. Returns the keys whose releases somebody would have heard.
    fn unsubscribed(&self, goes_on: bool) -> Vec<Arc<Key>> {
        let mut state = lock(&self.state);
        state.is_attended = goes_on;
        state.wanted.retain(|_, wanted| wanted.listeners > 0);
        let heard = state
            .wanted
            .values()
            .filter(|wanted| wanted.subscription == SubscriptionState::Confirmed);
        let keys = heard.map(|wanted| wanted.key.clone()).collect();
        state.unsubscribe_all();
        keys
    }
}

impl fmt::Debug for SharedSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscriber").field("node", &self.name).finish_non_exhaustive()
    }
}

/// The pause after so many failures in a row: from 50 ms, doubling, to 30 s. Nobody waits for the subscriber.
fn back_off(failures: u32) -> Duration {
    LONGEST_BACK_OFF.min(doubled(FIRST_BACK_OFF, failures))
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
    pub(crate) fn keep_up(&self) {
        let mut state = lock(&self.shared.state);
        let needs_task = !state.is_attended && !state.is_ended;
        let runtime = self.background.runtime().filter(|_| needs_task);
        state.is_attended |= runtime.is_some();
        // Unlocked first: a runtime that is ending drops the task, and so its presence, at once.
        drop(state);
        if let Some(runtime) = runtime {
            let attendance = Attendance { shared: self.shared.clone(), is_over: false };
            rt::spawn(&runtime, attend(attendance));
        }
    }

    /// Whether a release is sure to be heard, as far as the connection stands.
    pub(crate) fn is_heard(&self) -> bool {
        let state = lock(&self.shared.state);
        let wanted = state.wanted.get(self.key.channel());
        wanted.is_some_and(|wanted| wanted.subscription == SubscriptionState::Confirmed)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The channel stays subscribed for a while: the next waiter may be about to listen.
        if let Some(wanted) = lock(&self.shared.state).wanted.get_mut(self.key.channel()) {
            wanted.listeners -= 1;
        }
    }
}
