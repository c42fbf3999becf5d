//! The nodes a fact is tested on: one or several, real servers or in memory.

use std::time::Duration;

use redlatch::{LockManager, LockManagerBuilder, Node, OwnerToken};
use tokio::runtime::Builder;

use super::proxy::Proxy;
use super::server::Server;
use super::wait::{LONG_TTL, MAX_WAIT, eventually, with_timeout};

#[derive(Debug)]
pub(crate) enum Fixture {
    Servers(Vec<Server>),
    Memory(Vec<Node>),
}

impl Fixture {
    pub(crate) fn with_servers(n: usize) -> Self {
        Self::Servers(Server::start_many(n))
    }

    pub(crate) fn in_memory(n: usize) -> Self {
        Self::Memory((0..n).map(|_| Node::in_memory()).collect())
    }

    /// A builder over all nodes, patient enough for a loaded machine, of locks that no test sees expire unawares.
    pub(crate) fn builder(&self) -> LockManagerBuilder {
        let builder = match self {
            Self::Servers(servers) => match servers.as_slice() {
                [only] => LockManager::single(only.url()),
                several => LockManager::quorum(several.iter().map(Server::url)),
            },
            Self::Memory(nodes) => match nodes.as_slice() {
                [only] => LockManager::single(only.clone()),
                several => LockManager::quorum(several.to_vec()),
            },
        };
        with_test_defaults(builder)
    }

    /// A faulty network in front of each server, and a builder over them.
    pub(crate) fn proxied(&self) -> (Vec<Proxy>, LockManagerBuilder) {
        let proxies: Vec<_> = self.servers().iter().map(Proxy::start).collect();
        let builder = with_test_defaults(LockManager::quorum(proxies.iter().map(Proxy::url)));
        (proxies, builder)
    }

    /// A manager of its own over all nodes.
    pub(crate) fn manager(&self) -> LockManager {
        self.builder().build().expect("the settings are valid")
    }

    /// The real servers; none for nodes in memory.
    pub(crate) fn servers(&self) -> &[Server] {
        match self {
            Self::Servers(servers) => servers,
            Self::Memory(_) => &[],
        }
    }

    pub(crate) fn is_memory(&self) -> bool {
        matches!(self, Self::Memory(_))
    }

    /// The owner token that holds `key` on a majority of nodes.
    pub(crate) async fn holder(&self, key: &str) -> Option<String> {
        let status = self.manager().inspect(key).await.expect("the nodes answer");
        status.owner_token().map(|owner| owner.as_str().to_owned())
    }

    /// Deletes `key` on all nodes behind its holder's back.
    pub(crate) async fn delete(&self, key: &str, owner: &OwnerToken) {
        match self {
            Self::Servers(servers) => servers.iter().for_each(|server| server.del(key)),
            Self::Memory(_) => {
                let other_manager = self.manager();
                let request = other_manager.lock(key).owner(owner.clone());
                let held = request.acquire_or_extend().await.expect("the owner may take it over");
                held.release().await.expect("the owner may release it");
            }
        }
    }

    /// Gives `key` to another owner, behind its holder's back, on all nodes.
    pub(crate) async fn steal(&self, key: &str, owner: &OwnerToken) {
        self.delete(key, owner).await;
        let other = OwnerToken::new(OTHER_OWNER).expect("the token is valid");
        let request = self.manager().lock(key).owner(other).ttl(Duration::from_secs(600));
        request.try_acquire().await.expect("the key is free").forget();
    }

    /// Holds this thread, and all that runs on it, until another owner has had `key`.
    pub(crate) fn block_until_other_acquires(&self, key: &str) {
        let acquire_and_release = async {
            // Its runtime ends once a majority has released it: what a slow server still has, the TTL ends.
            let request = self.manager().lock(key).ttl(Duration::from_secs(5));
            with_timeout(request.acquire()).await.expect("it ends some time").release().await
        };
        let runtime = || Builder::new_current_thread().enable_all().build();
        let other = || runtime().expect("a runtime can be made").block_on(acquire_and_release);
        let released = std::thread::scope(|scope| scope.spawn(other).join());
        released.expect("the other does not panic").expect("it is the other's");
    }

    /// Lock keys on every node; empty for nodes in memory.
    pub(crate) fn lock_keys(&self) -> Vec<String> {
        self.servers().iter().flat_map(Server::lock_keys).collect()
    }

    /// Has every real server know the scripts: a lost answer that says it does not would cost the command as well.
    pub(crate) async fn preload_scripts(&self) {
        let (manager, key) = (self.manager(), "warm");
        let guard = manager.lock(key).await.expect("the key is free");
        self.wait_until_set(key).await;
        guard.extend(2 * LONG_TTL).await.expect("it is held");
        eventually("every server has extended it", async || self.pttl_exceeds(key, LONG_TTL)).await;
        manager.inspect(key).await.expect("the nodes answer");
        guard.release().await.expect("it is held");
        self.wait_until_deleted(key).await;
    }

    /// Whether `key` lives longer than `least` on every real server.
    pub(crate) fn pttl_exceeds(&self, key: &str, min: Duration) -> bool {
        self.servers().iter().all(|server| server.pttl(key) > Some(min))
    }

    /// Waits until every real server holds `key`.
    pub(crate) async fn wait_until_set(&self, key: &str) {
        eventually("every server has the key", async || {
            self.servers().iter().all(|server| server.get(key).is_some())
        })
        .await;
    }

    /// Waits until somebody listens for the releases of `key` on every real server.
    pub(crate) async fn wait_for_subscriber(&self, key: &str) {
        self.wait_for_subscribers(1, key).await;
    }

    /// The same, of so many managers.
    pub(crate) async fn wait_for_subscribers(&self, managers: u64, key: &str) {
        let channel = format!("{{{key}}}:released");
        let subscribers =
            |server: &Server| server.query::<(String, u64)>(&["PUBSUB", "NUMSUB", &channel]).1;
        eventually("they listen on every server", async || {
            self.servers().iter().all(|server| subscribers(server) >= managers)
        })
        .await;
    }

    /// Waits until no real server holds `key`.
    pub(crate) async fn wait_until_deleted(&self, key: &str) {
        eventually("the key is gone", async || {
            self.servers().iter().all(|server| server.get(key).is_none())
        })
        .await;
    }

    /// Waits until no node holds `key`, and no real server any lock key.
    pub(crate) async fn wait_until_empty(&self, key: &str) {
        eventually("no node holds a lock key", async || self.lock_keys().is_empty()).await;
        let inspector = self.manager();
        eventually("the key is free", async || {
            !inspector.inspect(key).await.expect("the nodes answer").is_held()
        })
        .await;
    }
}

fn with_test_defaults(builder: LockManagerBuilder) -> LockManagerBuilder {
    let timeout = Duration::from_secs(10);
    builder.node_timeout(timeout).release_timeout(timeout).ttl(LONG_TTL)
}

/// The owner token that [`Fixture::seize`] leaves.
const OTHER_OWNER: &str = "another-owner";

/// A manager whose connections stand, over three servers of which the third answers late.
pub(crate) async fn manager_with_slow_node(
    fixture: &Fixture,
    delay: Duration,
) -> (LockManager, Proxy) {
    let slow = Proxy::start(&fixture.servers()[2]);
    let urls = [fixture.servers()[0].url(), fixture.servers()[1].url(), slow.url()];
    let builder = LockManager::quorum(urls).node_timeout(MAX_WAIT).release_timeout(MAX_WAIT * 2);
    let manager = builder.build().unwrap();
    drop(manager.ping().await);
    slow.delay_replies(delay);
    (manager, slow)
}
