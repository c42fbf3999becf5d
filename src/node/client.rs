//! A manager's way to a node, whether that is a Redis or this process' memory.

use std::{collections::BTreeSet, convert::Infallible, fmt, sync::Arc, time::Duration};

use super::{
    Kind, Node,
    info::{Facts, Questions},
    memory::{self, client::MemoryClient},
    read::{self, Peek, Peeking, Search, lives},
    subscriber::{self, OnNotice, Subscriber},
};
use crate::{
    claim::{
        Claim,
        command::{Command, ConnectionId, Identity, Request, Response},
    },
    connection::{Lane, Recovered, context::OnRelease, duplicates::Servers, established::Write},
    error::NodeError,
    protocol::message::Database,
    types::{key::Key, settings::Settings},
};

/// A manager's way to one node.
pub(crate) struct NodeClient {
    index: usize,
    backend: Backend,
    peeking: Peeking,
}

enum Backend {
    Redis(Lane, Option<Subscriber>),
    Memory(MemoryClient),
}

/// Somebody listens for the releases of a key at one node.
pub(crate) enum NodeSubscription {
    Redis(subscriber::Subscription),
    Memory(memory::MemorySubscription),
}

/// Who is told of what happens at a node. All are called under no mutex and must not block.
#[derive(Clone)]
pub(crate) struct Told {
    pub(crate) on_notice: OnNotice,
    pub(crate) recovered: Recovered,
    pub(crate) on_release: OnRelease,
}

impl Node {
    /// Opens a manager's way to the node.
    pub(crate) fn link(
        &self,
        index: usize,
        servers: &Arc<Servers>,
        settings: &Settings,
        Told { on_notice, recovered, on_release }: Told,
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
                    recovered,
                    on_release,
                })
            }
            Kind::Redis(source) => {
                let name = || self.name.clone();
                let database = Arc::<Database>::default();
                let source_of = source.clone();
                let known = database.clone();
                let servers = servers.clone();
                let place = (name(), index);
                let told = (recovered, on_release);
                let lane = Lane::new(place, servers, source_of, known, settings, told);
                let own = Some(source).filter(|source| source.supports_pubsub());
                let subscriber = self.notices.as_ref().or(own).map(|source| {
                    Subscriber::new(name(), index, source.clone(), database, settings, on_notice)
                });
                Backend::Redis(lane, subscriber)
            }
        };
        NodeClient { index, backend, peeking: Peeking::default() }
    }
}

impl NodeClient {
    /// Asks something on behalf of a claim, where the answer is noted. The command takes its place in the order here and now.
    pub(crate) fn post(&self, claim: &Arc<Claim>, asked: Request, write: Write) {
        match &self.backend {
            Backend::Redis(lane, _) => lane.post(claim.clone(), asked, write),
            Backend::Memory(client) => client.post(claim, asked),
        }
    }

    /// Writes what was posted to be written later.
    pub(crate) fn flush(&self) {
        match &self.backend {
            Backend::Redis(lane, _) => lane.flush(),
            Backend::Memory(_) => {}
        }
    }

    /// Gives up what is not answered in time, where the connections' own tasks do not run.
    pub(crate) fn give_up_late(&self) {
        match &self.backend {
            Backend::Redis(lane, _) => lane.give_up_late(),
            Backend::Memory(_) => {}
        }
    }

    /// Whether the connection still stands on which something was learnt.
    pub(crate) fn stands(&self, via: ConnectionId) -> bool {
        match &self.backend {
            Backend::Redis(lane, _) => lane.stands(via),
            Backend::Memory(_) => true,
        }
    }

    /// Asks about a lock on behalf of no claim.
    pub(crate) async fn ask(
        &self,
        whose: &Identity,
        command: Command,
    ) -> Result<Response, NodeError> {
        match &self.backend {
            Backend::Redis(lane, _) => lane.ask(whose, command).await,
            Backend::Memory(client) => client.ask(whose, command).await,
        }
    }

    pub(crate) async fn ping(&self) -> Result<Duration, NodeError> {
        match &self.backend {
            Backend::Redis(lane, _) => lane.ping().await,
            Backend::Memory(client) => client.ping().await,
        }
    }

    /// Asks the node about itself and the user's rights. A node in memory has nothing to tell.
    pub(crate) async fn survey(
        &self,
        questions: &Questions<'_>,
    ) -> Option<Result<Facts, NodeError>> {
        match &self.backend {
            Backend::Redis(lane, _) => Some(questions.ask(lane).await),
            Backend::Memory(..) => None,
        }
    }

    /// Finds the keys of locks, perhaps of some that have just ended.
    pub(crate) async fn search(&self, search: &Search<'_>) -> Result<BTreeSet<String>, NodeError> {
        match &self.backend {
            Backend::Redis(lane, _) => search.of_lane(lane).await,
            Backend::Memory(client) => client.search(search).await,
        }
    }

    /// What lies under each of many keys.
    pub(crate) async fn values(&self, keys: &[Arc<Key>]) -> Result<Vec<Peek>, NodeError> {
        match &self.backend {
            Backend::Redis(lane, _) => {
                self.peeking.values(lane, keys).await.map_err(|failure| lane.error(failure))
            }
            Backend::Memory(client) => client.values(keys).await,
        }
    }

    /// How long each of many keys still lives, as far as it ends.
    pub(crate) async fn lives(
        &self,
        keys: &[Arc<Key>],
    ) -> Result<Vec<Option<Duration>>, NodeError> {
        match &self.backend {
            Backend::Redis(lane, _) => {
                lives(lane, keys).await.map_err(|failure| lane.error(failure))
            }
            Backend::Memory(client) => client.lives(keys).await,
        }
    }

    /// How many connections listen for the release of each lock, if the node can tell.
    pub(crate) async fn audience(&self, keys: &[Key]) -> Option<Vec<u64>> {
        match &self.backend {
            Backend::Redis(lane, _) => read::of_lane(lane, keys).await,
            Backend::Memory(..) => None,
        }
    }

    /// Listens for the releases of a key, if this node lets anybody hear of them.
    pub(crate) fn listen(&self, key: &Arc<Key>) -> Option<NodeSubscription> {
        match &self.backend {
            Backend::Redis(_, subscriber) => subscriber
                .as_ref()
                .map(|subscriber| NodeSubscription::Redis(subscriber.listen(key))),
            Backend::Memory(client) => Some(NodeSubscription::Memory(client.listen(key))),
        }
    }

    /// Hears of no more releases.
    pub(crate) fn hear_no_more(&self) {
        match &self.backend {
            Backend::Redis(_, subscriber) => subscriber.iter().for_each(Subscriber::end),
            Backend::Memory(..) => {}
        }
    }

    /// Opens a connection whenever there is none and it is time for the next, as long as this is awaited.
    pub(crate) async fn mend(&self) -> Infallible {
        match &self.backend {
            Backend::Redis(lane, _) => lane.mend().await,
            Backend::Memory(client) => client.mend().await,
        }
    }

    /// Whether the node can be asked without connecting first.
    pub(crate) fn is_up(&self) -> bool {
        match &self.backend {
            Backend::Redis(lane, _) => lane.is_up(),
            Backend::Memory(client) => client.store.switch.is_up(),
        }
    }
}

impl NodeSubscription {
    /// Goes on listening if the runtime has ended on which that was done.
    pub(crate) fn keep_up(&self) {
        match self {
            Self::Redis(listening) => listening.keep_up(),
            Self::Memory(_) => {}
        }
    }

    /// Whether a release is sure to be heard, as far as the connection stands.
    pub(crate) fn is_heard(&self) -> bool {
        match self {
            Self::Redis(listening) => listening.is_heard(),
            Self::Memory(listening) => listening.is_heard(),
        }
    }
}

impl fmt::Debug for NodeClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodeClient").field(&self.index).finish()
    }
}
