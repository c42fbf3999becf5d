//! The quorum: the nodes that vote, and the ways to them.

use std::{
    convert::Infallible,
    future::{Future, pending},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use tokio::time::Instant;

use super::queue::Queues;
use crate::{
    claim::{
        Claim,
        command::{Command, Request},
        wait::Condition,
    },
    connection::{context::OnRelease, duplicates::DuplicateDetector, established::WriteMode},
    node::{
        Node,
        client::{Callbacks, NodeClient, NodeSubscription},
        subscriber::{Notice, OnNotice},
    },
    rt::timeout::timeout_with_tick,
    types::{key::Key, settings::Settings, validity::quorum},
};

/// The nodes of a manager.
#[derive(Debug)]
pub(crate) struct Quorum {
    clients: Box<[NodeClient]>,
    nodes: Box<[Node]>,
    node_timeout: Duration,
}

impl Quorum {
    /// `on_release`: is told what becomes of releases.
    pub(crate) fn new(
        nodes: Vec<Node>,
        settings: &Settings,
        queues: &Arc<Queues>,
        on_release: OnRelease,
    ) -> Arc<Self> {
        Arc::new_cyclic(|weak: &Weak<Self>| {
            let on_notice = notice_handler(weak.clone(), queues.clone());
            let wait_queues = queues.clone();
            let on_reconnected = Arc::new(move || wait_queues.on_reconnected());
            let callbacks = Callbacks { on_notice, on_reconnect: on_reconnected, on_release };
            let names = nodes.iter().map(|node| (node.name(), node.is_in_memory()));
            let duplicates = Arc::new(DuplicateDetector::new(names));
            let make_client = |(index, node): (usize, &Node)| {
                node.new_client(index, &duplicates, settings, callbacks.clone())
            };
            let clients = nodes.iter().enumerate().map(make_client).collect();
            Self { clients, nodes: nodes.into(), node_timeout: settings.node_timeout }
        })
    }

    pub(crate) const fn len(&self) -> usize {
        self.nodes.len()
    }

    /// How many nodes are a majority.
    pub(crate) const fn needed(&self) -> usize {
        quorum(self.nodes.len())
    }

    pub(crate) fn client(&self, node: usize) -> &NodeClient {
        &self.clients[node]
    }

    pub(crate) fn node(&self, node: usize) -> &Node {
        &self.nodes[node]
    }

    pub(crate) fn has_cluster(&self) -> bool {
        self.nodes.iter().any(Node::is_cluster)
    }

    /// Hears of no more releases.
    pub(crate) fn close_subscribers(&self) {
        self.clients.iter().for_each(NodeClient::close_subscriber);
    }

    /// Asks nodes something about a claim, which counts from `sent` on. Returns the number of the round. Nobody has to wait for
    /// the answers: they are noted on the claim.
    pub(crate) fn send_round(
        &self,
        claim: &Arc<Claim>,
        nodes: impl IntoIterator<Item = usize, IntoIter: Clone>,
        command: Command,
        sent: Instant,
    ) -> u32 {
        self.send_round_with(claim, nodes, command, sent, WriteMode::Now)
    }

    /// The same, written at once or with others that follow: see [`flush`](Self::flush).
    pub(crate) fn send_round_with(
        &self,
        claim: &Arc<Claim>,
        nodes: impl IntoIterator<Item = usize, IntoIter: Clone>,
        command: Command,
        sent: Instant,
        write: WriteMode,
    ) -> u32 {
        let nodes = nodes.into_iter();
        let round = claim.begin_round(nodes.clone());
        for node in nodes {
            self.clients[node].send(claim, Request { command, round, sent_at: sent }, write);
        }
        round
    }

    /// Writes what was to be written later.
    pub(crate) fn flush(&self) {
        self.clients.iter().for_each(NodeClient::flush);
    }

    /// Waits until the nodes' answers tell something of a claim, until then at the most. Returns whether they do.
    pub(crate) fn wait_for(
        &self,
        claim: &Claim,
        condition: Condition,
        deadline: Option<Instant>,
    ) -> impl Future<Output = bool> {
        self.wait_checking_timeouts(claim.wait(condition), deadline).map(|output| output.is_some())
    }

    /// Waits for something that follows from the nodes' answers, until then at the most. Where the connections' own tasks do not
    /// run, since their thread is blocked or their runtime rests, it is found out here which answers do not come.
    pub(crate) fn wait_checking_timeouts<F: Future>(
        &self,
        future: F,
        deadline: Option<Instant>,
    ) -> impl Future<Output = Option<F::Output>> {
        timeout_with_tick(future, self.node_timeout, deadline, || {
            self.clients.iter().for_each(NodeClient::expire_requests);
            true
        })
    }

    /// The nodes in an order that is the key's own: the same in every process, another for most other keys.
    /// Those that cannot be reached at this moment come last.
    pub(crate) fn probe_order(&self, key: &Key) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.sort_by_cached_key(|&node| {
            (!self.clients[node].is_up(), key.rank(self.nodes[node].name()))
        });
        order
    }

    /// Whether a majority of nodes can be asked without connecting first.
    pub(crate) fn is_majority_up(&self) -> bool {
        self.clients.iter().filter(|client| client.is_up()).count() >= self.needed()
    }

    /// Opens connections to the nodes that have none as soon as it is time for the next, as long as this is awaited.
    pub(crate) async fn keep_reconnecting(&self) -> Infallible {
        // Every waiter has room for this future, and few need it.
        Box::pin(join_all(self.clients.iter().map(NodeClient::keep_reconnecting))).await;
        pending().await
    }

    /// Listens for the releases of these keys at every node, as long as the returned value lives.
    pub(crate) fn subscribe(&self, keys: &[Arc<Key>]) -> Subscriptions {
        Subscriptions {
            by_key: keys
                .iter()
                .map(|key| self.clients.iter().filter_map(|client| client.subscribe(key)).collect())
                .collect(),
            needed: self.needed(),
        }
    }
}

/// Somebody listens for the releases of one key or several.
pub(crate) struct Subscriptions {
    /// At each node, for each key.
    by_key: Vec<Vec<NodeSubscription>>,
    needed: usize,
}

impl Subscriptions {
    /// Goes on listening if the runtime has ended on which that was done.
    pub(crate) fn ensure_task(&self) {
        self.by_key.iter().flatten().for_each(NodeSubscription::ensure_task);
    }

    /// Whether a release of any of the keys is sure to be heard: it reaches a majority, and a majority is listened to.
    pub(crate) fn covers_majority(&self) -> bool {
        self.by_key
            .iter()
            .all(|nodes| nodes.iter().filter(|node| node.is_active()).count() >= self.needed)
    }
}

/// Passes the nodes' notices on to those who wait.
fn notice_handler(quorum: Weak<Quorum>, queues: Arc<Queues>) -> OnNotice {
    Arc::new(move |node, key, notice| match notice {
        Notice::Missed => queues.resync(&key.name),
        Notice::Released { token } => {
            queues.on_released(&key.name, token, || {
                quorum
                    .upgrade()
                    .is_some_and(|quorum| quorum.probe_order(key).first() == Some(&node))
            });
        }
    })
}
