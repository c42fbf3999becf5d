//! [`NodeClient`]: one interface for a manager's requests to a Redis node or an in-memory node.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;

use super::{
    Kind, Node,
    info::{InfoRequest, NodeInfo},
    memory::{self, client::MemoryClient},
    read::{self, BatchReader, Peek, Search, fetch_ttls},
    subscriber::{self, OnNotice, Subscriber},
};
use crate::{
    claim::{
        Claim,
        command::{Command, ConnectionId, Identity, Request, Response},
    },
    connection::{
        ManagedConnection, OnReconnect, context::OnProgress, duplicates::DuplicateDetector,
        established::WriteMode,
    },
    error::NodeError,
    protocol::message::Database,
    types::{key::Key, settings::Settings},
};

/// A manager's client for one node.
pub(crate) struct NodeClient {
    index: usize,
    backend: Backend,
    reader: BatchReader,
}

enum Backend {
    /// The connection for commands, and the subscriber if the node can deliver release notices.
    Redis(ManagedConnection, Option<Subscriber>),
    Memory(MemoryClient),
}

/// A subscription to the release notices of one key on one node.
pub(crate) enum NodeSubscription {
    Redis(subscriber::Subscription),
    Memory(memory::MemorySubscription),
}

/// Callbacks for a node's events. All are called with no mutex held and must not block.
#[derive(Clone)]
pub(crate) struct Callbacks {
    pub(crate) on_notice: OnNotice,
    pub(crate) on_reconnect: OnReconnect,
    pub(crate) on_progress: OnProgress,
}

impl Node {
    /// Creates a manager's client for this node. Does not connect.
    pub(crate) fn new_client(
        &self,
        index: usize,
        duplicates: &Arc<DuplicateDetector>,
        settings: &Settings,
        Callbacks { on_notice, on_reconnect, on_progress }: Callbacks,
    ) -> NodeClient {
        let backend = match &self.kind {
            Kind::Memory(store) => {
                let store = store.clone();
                let node_timeout = settings.node_timeout;
                let background = settings.background.clone();
                Backend::Memory(MemoryClient {
                    index,
                    store,
                    node_timeout,
                    background,
                    on_notice,
                    on_reconnect,
                    on_progress,
                })
            }
            Kind::Redis(connector) => {
                let name = || self.name.clone();
                let database = Arc::<Database>::default();
                let cloned_connector = connector.clone();
                let shared_database = database.clone();
                let duplicates = duplicates.clone();
                let node_id = (name(), index);
                let callbacks = (on_reconnect, on_progress);
                let connection = ManagedConnection::new(
                    node_id,
                    duplicates,
                    cloned_connector,
                    shared_database,
                    settings,
                    callbacks,
                );
                let own_connector = Some(connector).filter(|connector| connector.supports_pubsub());
                let subscriber =
                    self.notice_connector.as_ref().or(own_connector).map(|connector| {
                        Subscriber::new(name(), connector.clone(), database, settings, on_notice)
                    });
                Backend::Redis(connection, subscriber)
            }
        };
        NodeClient { index, backend, reader: BatchReader::default() }
    }
}

impl NodeClient {
    /// Sends a command for `claim`. The outcome is recorded on the claim. Commands reach the node in the order of the
    /// calls to this method, except for the copy of [`WriteMode::NowOrCopy`].
    pub(crate) fn send(&self, claim: &Arc<Claim>, request: Request, write_mode: WriteMode) {
        match &self.backend {
            Backend::Redis(connection, _) => connection.send(claim.clone(), request, write_mode),
            Backend::Memory(client) => client.send(claim, request),
        }
    }

    /// Writes the commands that were sent with [`WriteMode::Later`].
    pub(crate) fn flush(&self) {
        match &self.backend {
            Backend::Redis(connection, _) => connection.flush(),
            Backend::Memory(_) => {}
        }
    }

    /// Times out overdue requests. Normally the connection's task does that, but its runtime may be blocked or idle, so
    /// callers that wait for a reply call this method periodically.
    pub(crate) fn time_out_requests(&self) {
        match &self.backend {
            Backend::Redis(connection, _) => connection.time_out_requests(),
            Backend::Memory(_) => {}
        }
    }

    /// See [`ManagedConnection::prepare_for_exit`].
    pub(crate) fn prepare_for_exit(&self) {
        match &self.backend {
            Backend::Redis(connection, _) => connection.prepare_for_exit(),
            Backend::Memory(_) => {}
        }
    }

    /// See [`ManagedConnection::retire`].
    pub(crate) fn retire_connection(&self) {
        match &self.backend {
            Backend::Redis(connection, _) => connection.retire(),
            Backend::Memory(_) => {}
        }
    }

    /// Whether the connection that carried a reply is still in use.
    pub(crate) fn is_current(&self, connection_id: ConnectionId) -> bool {
        match &self.backend {
            Backend::Redis(connection, _) => connection.is_current(connection_id),
            Backend::Memory(_) => true,
        }
    }

    /// Runs a lock command that belongs to no claim, and returns the response.
    pub(crate) async fn execute(
        &self,
        identity: &Identity,
        command: Command,
    ) -> Result<Response, NodeError> {
        match &self.backend {
            Backend::Redis(connection, _) => connection.execute(identity, command).await,
            Backend::Memory(client) => client.execute(identity, command).await,
        }
    }

    /// Sends a lock command that belongs to no claim, behind all earlier commands. It is not retried once it has failed. Needs no
    /// runtime. If the reply is outstanding, returns a future that resolves when the node has replied or failed.
    pub(crate) fn post(
        &self,
        identity: &Identity,
        command: Command,
    ) -> Option<BoxFuture<'static, ()>> {
        match &self.backend {
            Backend::Redis(connection, _) => connection.post(identity, command),
            Backend::Memory(client) => {
                client.post(identity, command);
                None
            }
        }
    }

    pub(crate) async fn ping(&self) -> Result<Duration, NodeError> {
        match &self.backend {
            Backend::Redis(connection, _) => connection.ping().await,
            Backend::Memory(client) => client.ping().await,
        }
    }

    /// Fetches the node's configuration and the user's ACL permissions. Returns `None` for an in-memory node.
    pub(crate) async fn fetch_info(
        &self,
        request: &InfoRequest<'_>,
    ) -> Option<Result<NodeInfo, NodeError>> {
        match &self.backend {
            Backend::Redis(connection, _) => Some(request.fetch(connection).await),
            Backend::Memory(..) => None,
        }
    }

    /// Returns the keys of the locks that match `search`. The result may include locks that have just ended.
    pub(crate) async fn search(&self, search: &Search<'_>) -> Result<BTreeSet<String>, NodeError> {
        match &self.backend {
            Backend::Redis(connection, _) => search.scan_redis(connection).await,
            Backend::Memory(client) => client.search(search).await,
        }
    }

    /// Reads the value of each key.
    pub(crate) async fn fetch_values(&self, keys: &[Arc<Key>]) -> Result<Vec<Peek>, NodeError> {
        match &self.backend {
            Backend::Redis(connection, _) => self
                .reader
                .fetch_values(connection, keys)
                .await
                .map_err(|failure| connection.error(failure)),
            Backend::Memory(client) => client.fetch_values(keys).await,
        }
    }

    /// Reads the remaining TTL of each key. It is zero for a missing key, and `None` if it is unlimited or unknown.
    pub(crate) async fn fetch_ttls(
        &self,
        keys: &[Arc<Key>],
    ) -> Result<Vec<Option<Duration>>, NodeError> {
        match &self.backend {
            Backend::Redis(connection, _) => {
                fetch_ttls(connection, keys).await.map_err(|failure| connection.error(failure))
            }
            Backend::Memory(client) => client.fetch_ttls(keys).await,
        }
    }

    /// If a writer has the turn for `key`, returns when its request began, in microseconds. Errors count as no turn.
    pub(crate) async fn fetch_writer_turn(&self, key: &Key) -> Option<u64> {
        match &self.backend {
            Backend::Redis(connection, _) => read::fetch_writer_turn(connection, key).await,
            Backend::Memory(client) => client.fetch_writer_turn(key).await,
        }
    }

    /// Returns the number of subscribers to each lock's release channel, if the node can report it.
    pub(crate) async fn fetch_subscriber_counts(&self, keys: &[Key]) -> Option<Vec<u64>> {
        match &self.backend {
            Backend::Redis(connection, _) => read::fetch_subscriber_counts(connection, keys).await,
            Backend::Memory(..) => None,
        }
    }

    /// Subscribes to the release notices of a key, if the node supports them.
    pub(crate) fn subscribe(&self, key: &Arc<Key>) -> Option<NodeSubscription> {
        match &self.backend {
            Backend::Redis(_, subscriber) => subscriber
                .as_ref()
                .map(|subscriber| NodeSubscription::Redis(subscriber.subscribe(key))),
            Backend::Memory(client) => Some(NodeSubscription::Memory(client.subscribe(key))),
        }
    }

    /// Stops receiving release notices permanently.
    pub(crate) fn close_subscriber(&self) {
        match &self.backend {
            Backend::Redis(_, subscriber) => subscriber.iter().for_each(Subscriber::close),
            Backend::Memory(..) => {}
        }
    }

    /// Opens the first connection, which may take longer than a request waits. Returns whether the node is up.
    pub(crate) async fn connect(&self) -> bool {
        if let Backend::Redis(connection, _) = &self.backend {
            connection.connect().await;
        }
        self.is_up()
    }

    /// Reconnects whenever the node is down and the back-off has elapsed, for as long as this future is polled.
    pub(crate) async fn keep_reconnecting(&self) -> ! {
        match &self.backend {
            Backend::Redis(connection, _) => connection.keep_reconnecting().await,
            Backend::Memory(client) => client.keep_reconnecting().await,
        }
    }

    /// Whether a request can be sent without connecting first.
    pub(crate) fn is_up(&self) -> bool {
        match &self.backend {
            Backend::Redis(connection, _) => connection.is_up(),
            Backend::Memory(client) => client.store.faults.is_up(),
        }
    }
}

impl NodeSubscription {
    /// Restarts the subscriber task if a runtime shutdown or a move has ended it.
    pub(crate) fn ensure_subscriber_task(&self) {
        match self {
            Self::Redis(subscription) => subscription.ensure_subscriber_task(),
            Self::Memory(_) => {}
        }
    }

    /// Whether the node has confirmed the subscription, so that release notices arrive unless the connection fails.
    pub(crate) fn is_active(&self) -> bool {
        match self {
            Self::Redis(subscription) => subscription.is_active(),
            Self::Memory(subscription) => subscription.is_active(),
        }
    }
}

impl fmt::Debug for NodeClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodeClient").field(&self.index).finish()
    }
}
