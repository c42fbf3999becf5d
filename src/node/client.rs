//! A manager's way to a node, whether that is a Redis or this process' memory.

use std::{collections::BTreeSet, convert::Infallible, fmt, sync::Arc, time::Duration};

use super::{
    Kind, Node,
    info::{InfoRequest, NodeInfo},
    memory::{self, client::MemoryClient},
    read::{self, BatchReader, Peek, Search, ttls},
    subscriber::{self, OnNotice, Subscriber},
};
use crate::{
    claim::{
        Claim,
        command::{Command, ConnectionId, Identity, Request, Response},
    },
    connection::{
        ManagedConnection, OnReconnect, context::OnRelease, duplicates::DuplicateDetector,
        established::WriteMode,
    },
    error::NodeError,
    protocol::message::Database,
    types::{key::Key, settings::Settings},
};

/// A manager's way to one node.
pub(crate) struct NodeClient {
    index: usize,
    backend: Backend,
    reader: BatchReader,
}

enum Backend {
    Redis(ManagedConnection, Option<Subscriber>),
    Memory(MemoryClient),
}

/// Somebody listens for the releases of a key at one node.
pub(crate) enum NodeSubscription {
    Redis(subscriber::Subscription),
    Memory(memory::MemorySubscription),
}

/// Who is told of what happens at a node. All are called under no mutex and must not block.
#[derive(Clone)]
pub(crate) struct Callbacks {
    pub(crate) on_notice: OnNotice,
    pub(crate) on_reconnect: OnReconnect,
    pub(crate) on_release: OnRelease,
}

impl Node {
    /// Opens a manager's way to the node.
    pub(crate) fn new_client(
        &self,
        index: usize,
        duplicates: &Arc<DuplicateDetector>,
        settings: &Settings,
        Callbacks { on_notice, on_reconnect, on_release }: Callbacks,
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
                    on_release,
                })
            }
            Kind::Redis(connector) => {
                let name = || self.name.clone();
                let database = Arc::<Database>::default();
                let cloned_connector = connector.clone();
                let shared_database = database.clone();
                let duplicates = duplicates.clone();
                let node_id = (name(), index);
                let callbacks = (on_reconnect, on_release);
                let managed = ManagedConnection::new(
                    node_id,
                    duplicates,
                    cloned_connector,
                    shared_database,
                    settings,
                    callbacks,
                );
                let own_connector = Some(connector).filter(|connector| connector.supports_pubsub());
                let subscriber = self.notices.as_ref().or(own_connector).map(|connector| {
                    Subscriber::new(name(), index, connector.clone(), database, settings, on_notice)
                });
                Backend::Redis(managed, subscriber)
            }
        };
        NodeClient { index, backend, reader: BatchReader::default() }
    }
}

impl NodeClient {
    /// Asks something on behalf of a claim, where the answer is noted. The command takes its place in the order here and now.
    pub(crate) fn send(&self, claim: &Arc<Claim>, request: Request, write: WriteMode) {
        match &self.backend {
            Backend::Redis(managed, _) => managed.send(claim.clone(), request, write),
            Backend::Memory(client) => client.send(claim, request),
        }
    }

    /// Writes what was posted to be written later.
    pub(crate) fn flush(&self) {
        match &self.backend {
            Backend::Redis(managed, _) => managed.flush(),
            Backend::Memory(_) => {}
        }
    }

    /// Gives up what is not answered in time, where the connections' own tasks do not run.
    pub(crate) fn expire_requests(&self) {
        match &self.backend {
            Backend::Redis(managed, _) => managed.expire_requests(),
            Backend::Memory(_) => {}
        }
    }

    /// Whether the connection still stands on which something was learnt.
    pub(crate) fn is_current(&self, connection_id: ConnectionId) -> bool {
        match &self.backend {
            Backend::Redis(managed, _) => managed.is_current(connection_id),
            Backend::Memory(_) => true,
        }
    }

    /// Asks about a lock on behalf of no claim.
    pub(crate) async fn execute(
        &self,
        identity: &Identity,
        command: Command,
    ) -> Result<Response, NodeError> {
        match &self.backend {
            Backend::Redis(managed, _) => managed.execute(identity, command).await,
            Backend::Memory(client) => client.execute(identity, command).await,
        }
    }

    pub(crate) async fn ping(&self) -> Result<Duration, NodeError> {
        match &self.backend {
            Backend::Redis(managed, _) => managed.ping().await,
            Backend::Memory(client) => client.ping().await,
        }
    }

    /// Asks the node about itself and the user's rights. A node in memory has nothing to tell.
    pub(crate) async fn fetch_info(
        &self,
        request: &InfoRequest<'_>,
    ) -> Option<Result<NodeInfo, NodeError>> {
        match &self.backend {
            Backend::Redis(managed, _) => Some(request.fetch(managed).await),
            Backend::Memory(..) => None,
        }
    }

    /// Finds the keys of locks, perhaps of some that have just ended.
    pub(crate) async fn search(&self, search: &Search<'_>) -> Result<BTreeSet<String>, NodeError> {
        match &self.backend {
            Backend::Redis(managed, _) => search.scan_redis(managed).await,
            Backend::Memory(client) => client.search(search).await,
        }
    }

    /// What lies under each of many keys.
    pub(crate) async fn values(&self, keys: &[Arc<Key>]) -> Result<Vec<Peek>, NodeError> {
        match &self.backend {
            Backend::Redis(managed, _) => {
                self.reader.values(managed, keys).await.map_err(|failure| managed.error(failure))
            }
            Backend::Memory(client) => client.values(keys).await,
        }
    }

    /// How long each of many keys still lives, as far as it ends.
    pub(crate) async fn ttls(&self, keys: &[Arc<Key>]) -> Result<Vec<Option<Duration>>, NodeError> {
        match &self.backend {
            Backend::Redis(managed, _) => {
                ttls(managed, keys).await.map_err(|failure| managed.error(failure))
            }
            Backend::Memory(client) => client.ttls(keys).await,
        }
    }

    /// How many connections listen for the release of each lock, if the node can tell.
    pub(crate) async fn subscriber_counts(&self, keys: &[Key]) -> Option<Vec<u64>> {
        match &self.backend {
            Backend::Redis(managed, _) => read::subscriber_counts(managed, keys).await,
            Backend::Memory(..) => None,
        }
    }

    /// Listens for the releases of a key, if this node lets anybody hear of them.
    pub(crate) fn subscribe(&self, key: &Arc<Key>) -> Option<NodeSubscription> {
        match &self.backend {
            Backend::Redis(_, subscriber) => subscriber
                .as_ref()
                .map(|subscriber| NodeSubscription::Redis(subscriber.subscribe(key))),
            Backend::Memory(client) => Some(NodeSubscription::Memory(client.subscribe(key))),
        }
    }

    /// Hears of no more releases.
    pub(crate) fn close_subscriber(&self) {
        match &self.backend {
            Backend::Redis(_, subscriber) => subscriber.iter().for_each(Subscriber::close),
            Backend::Memory(..) => {}
        }
    }

    /// Opens a connection whenever there is none and it is time for the next, as long as this is awaited.
    pub(crate) async fn keep_reconnecting(&self) -> Infallible {
        match &self.backend {
            Backend::Redis(managed, _) => managed.keep_reconnecting().await,
            Backend::Memory(client) => client.keep_reconnecting().await,
        }
    }

    /// Whether the node can be asked without connecting first.
    pub(crate) fn is_up(&self) -> bool {
        match &self.backend {
            Backend::Redis(managed, _) => managed.is_up(),
            Backend::Memory(client) => client.store.switch.is_up(),
        }
    }
}

impl NodeSubscription {
    /// Goes on listening if the runtime has ended on which that was done.
    pub(crate) fn ensure_task(&self) {
        match self {
            Self::Redis(subscription) => subscription.ensure_task(),
            Self::Memory(_) => {}
        }
    }

    /// Whether a release is sure to be heard, as far as the connection stands.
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
