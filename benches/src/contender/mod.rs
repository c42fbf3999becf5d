//! The implementations under test, bare commands and lock libraries, behind one interface.

mod bare;
mod executor;

use std::{future::Future, time::Duration};

use redis::{IntoConnectionInfo, TlsCertificates};
use redlatch::deadpool_redis::{Config, Pool, Runtime};
use redlatch_bench::certificate;

use self::bare::Bare;
pub use self::executor::Executor;
use crate::{Outcome, measure::on_thread};

/// Identifies a contender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Bare,
    /// A second `Bare` client. The difference between the two shows the measurement noise.
    BareAgain,
    Redlatch,
    /// Uses the blocking API on a thread without a runtime.
    RedlatchBlocking,
    RedlatchDrop,
    /// On deadpool-redis pools with their default settings, so without release notices and `TCP_NODELAY`.
    RedlatchPool,
    RedlatchUnfenced,
    Rslock,
    /// rslock as its own constructor connects it, which leaves Nagle's algorithm on.
    RslockNagle,
    AsyncRedisLock,
}

impl Kind {
    /// The async contenders.
    pub const ALL: &[Self] = &[
        Self::Bare,
        Self::Redlatch,
        Self::RedlatchDrop,
        Self::RedlatchUnfenced,
        Self::Rslock,
        Self::AsyncRedisLock,
    ];
    /// The contenders that support a quorum of servers.
    pub const QUORUM: &[Self] =
        &[Self::Bare, Self::Redlatch, Self::RedlatchDrop, Self::RedlatchUnfenced, Self::Rslock];

    pub fn name(self) -> &'static str {
        match self {
            Self::Bare => "bare",
            Self::BareAgain => "bare (again)",
            Self::Redlatch => "redlatch",
            Self::RedlatchBlocking => "redlatch (blocking)",
            Self::RedlatchDrop => "redlatch (drop)",
            Self::RedlatchPool => "redlatch (pool)",
            Self::RedlatchUnfenced => "redlatch (unfenced)",
            Self::Rslock => "rslock",
            Self::RslockNagle => "rslock (Nagle)",
            Self::AsyncRedisLock => "async-redis-lock",
        }
    }

    /// Whether this contender sends `command` directly rather than from a script.
    pub fn sends(self, command: &str) -> bool {
        match self {
            Self::Bare
            | Self::BareAgain
            | Self::Rslock
            | Self::RslockNagle
            | Self::RedlatchUnfenced => command == "set",
            Self::Redlatch
            | Self::RedlatchBlocking
            | Self::RedlatchDrop
            | Self::RedlatchPool
            | Self::AsyncRedisLock => false,
        }
    }

    /// Whether this is redlatch in its default configuration.
    pub fn is_redlatch(self) -> bool {
        self == Self::Redlatch
    }
}

/// A client with connections of its own. Clones share them.
#[derive(Clone)]
pub struct Contender {
    pub kind: Kind,
    executor: Executor,
    ttl: Duration,
    locks: Locks,
}

#[derive(Clone)]
enum Locks {
    Bare(Bare),
    Redlatch(redlatch::LockManager),
    Rslock(rslock::LockManager),
    AsyncRedisLock(Box<async_redis_lock::Locker>),
}

impl Locks {
    async fn connect(kind: Kind, urls: &[String]) -> Outcome<Self> {
        Ok(match kind {
            Kind::Bare | Kind::BareAgain => Self::Bare(Bare::connect(clients(urls)?).await?),
            Kind::Redlatch | Kind::RedlatchBlocking | Kind::RedlatchDrop => {
                Self::Redlatch(redlatch(urls)?.build()?)
            }
            Kind::RedlatchPool => {
                Self::Redlatch(redlatch::LockManager::quorum(pools(urls)?).build()?)
            }
            Kind::RedlatchUnfenced => Self::Redlatch(redlatch(urls)?.unfenced().build()?),
            Kind::Rslock => Self::Rslock(rslock::LockManager::from_clients(clients(urls)?)),
            Kind::RslockNagle => Self::Rslock(rslock::LockManager::new(urls.to_vec())),
            Kind::AsyncRedisLock => {
                let client = clients(urls)?.pop().ok_or("no server")?;
                let locker = async_redis_lock::Locker::from_client(client).await?;
                Self::AsyncRedisLock(Box::new(locker))
            }
        })
    }
}

impl Contender {
    /// Connects to all servers, and acquires one lock so that lazy initialisation is not measured.
    pub async fn connect(kind: Kind, urls: &[String]) -> Outcome<Self> {
        Self::connect_on(Executor::default(), kind, urls).await
    }

    async fn connect_on(executor: Executor, kind: Kind, urls: &[String]) -> Outcome<Self> {
        let urls = urls.to_vec();
        let locks = executor.run(async move { Locks::connect(kind, &urls).await }).await?;
        let contender = Self { kind, executor, ttl: TTL, locks };
        let key = format!("warm-up:{}:{}", kind.name(), std::process::id());
        let first = contender.clone();
        contender.run(async move { first.acquire(&key).await?.release().await }).await?;
        Ok(contender)
    }
    /// Runs `work` on the contender's executor, or on a plain thread if the contender uses blocking calls.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Outcome<T>> + Send + 'static,
    ) -> Outcome<T> {
        match self.kind {
            Kind::RedlatchBlocking => on_thread(work).await,
            _ => self.executor.run(work).await,
        }
    }

    /// Connects one contender per entry of `kinds`.
    pub async fn connect_all(
        executor: Executor,
        kinds: &[Kind],
        urls: &[String],
    ) -> Outcome<Vec<Self>> {
        let mut contenders = Vec::new();
        for &kind in kinds {
            contenders.push(Self::connect_on(executor, kind, urls).await?);
        }
        Ok(contenders)
    }

    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// The manager, if this is redlatch.
    pub fn manager(&self) -> Option<&redlatch::LockManager> {
        match &self.locks {
            Locks::Redlatch(manager) => Some(manager),
            _ => None,
        }
    }

    /// Acquires the lock, with no wait timeout.
    pub async fn acquire(&self, key: &str) -> Outcome<Held> {
        Ok(match &self.locks {
            Locks::Bare(bare) => Held::Bare(bare.acquire(key, self.ttl).await?),
            Locks::Redlatch(manager) => {
                let request = manager.lock(key).ttl(self.ttl);
                match self.kind {
                    Kind::RedlatchBlocking => Held::RedlatchBlocking(request.blocking_acquire()?),
                    Kind::RedlatchDrop => Held::RedlatchDrop(request.acquire().await?),
                    _ => Held::Redlatch(request.acquire().await?),
                }
            }
            Locks::Rslock(manager) => Held::Rslock(manager.acquire(key, self.ttl).await?),
            Locks::AsyncRedisLock(locker) => {
                let options = async_redis_lock::Options::new()
                    .timeout(None)
                    .ttl(self.ttl)
                    .extend(self.ttl / 3);
                let lock = locker.acquire_with_options(&options, key).await?;
                Held::AsyncRedisLock(Box::new(lock))
            }
        })
    }

    /// Like [`acquire`](Self::acquire), with automatic renewal. Fails for contenders that do not support it.
    pub async fn acquire_renewed(&self, key: &str) -> Outcome<Held> {
        match &self.locks {
            Locks::Redlatch(manager) => {
                let request = manager.lock(key).ttl(self.ttl).auto_renew();
                Ok(Held::Redlatch(request.acquire().await?))
            }
            Locks::AsyncRedisLock(_) => self.acquire(key).await,
            Locks::Bare(_) | Locks::Rslock(_) => Err("contender does not support renewal".into()),
        }
    }

    /// Acquires one of a semaphore's `permits`. Fails for contenders that have no semaphores.
    pub async fn acquire_permit(&self, name: &str, permits: usize) -> Outcome<Held> {
        let manager = self.manager().ok_or("contender does not support semaphores")?;
        Ok(Held::Redlatch(manager.semaphore(name, permits).ttl(self.ttl).acquire().await?))
    }

    /// Acquires the locks on all `keys`. Fails for contenders that have no sets of locks.
    pub async fn acquire_set(&self, keys: Vec<String>) -> Outcome<Held> {
        let manager = self.manager().ok_or("contender does not support sets of locks")?;
        Ok(Held::RedlatchSet(manager.lock_all(keys).ttl(self.ttl).acquire().await?))
    }
}

/// A held lock. If it is dropped instead of released, what happens to the key depends on the contender.
pub enum Held {
    Bare(bare::Held),
    Redlatch(redlatch::LockGuard),
    RedlatchBlocking(redlatch::LockGuard),
    RedlatchDrop(redlatch::LockGuard),
    RedlatchSet(redlatch::LockSet),
    Rslock(rslock::LockGuard),
    AsyncRedisLock(Box<async_redis_lock::Lock>),
}

impl Held {
    /// Releases the lock. Fails if the contender reports that the lock was already lost.
    pub async fn release(self) -> Outcome<()> {
        match self {
            Self::Bare(held) => held.release().await?,
            Self::Redlatch(guard) => guard.release().await?,
            Self::RedlatchBlocking(guard) => guard.blocking_release()?,
            Self::RedlatchDrop(guard) => drop(guard),
            Self::RedlatchSet(set) => set.release().await?,
            Self::Rslock(guard) => guard.release().await,
            Self::AsyncRedisLock(lock) => lock.release().await?,
        }
        Ok(())
    }

    /// Size in bytes of the wrapped guard.
    pub fn guard_size(&self) -> usize {
        match self {
            Self::Bare(held) => size_of_val(held),
            Self::Redlatch(guard) | Self::RedlatchBlocking(guard) | Self::RedlatchDrop(guard) => {
                size_of_val(guard)
            }
            Self::RedlatchSet(set) => size_of_val(set),
            Self::Rslock(guard) => size_of_val(guard),
            Self::AsyncRedisLock(_) => 0, // boxed, so the allocator already counts it
        }
    }

    /// Whether the contender has detected that the lock is lost.
    pub fn is_lost(&self) -> bool {
        match self {
            Self::Redlatch(guard) | Self::RedlatchBlocking(guard) | Self::RedlatchDrop(guard) => {
                !guard.is_valid()
            }
            Self::RedlatchSet(set) => !set.is_valid(),
            Self::AsyncRedisLock(lock) => lock.is_lost(),
            Self::Bare(_) | Self::Rslock(_) => false,
        }
    }
}

fn redlatch(urls: &[String]) -> Outcome<redlatch::LockManagerBuilder> {
    let mut nodes = Vec::new();
    for url in urls {
        let node = redlatch::Node::open(url)?;
        nodes.push(if is_tls(url) { node.with_ca(certificate::pem()?) } else { node });
    }
    Ok(redlatch::LockManager::quorum(nodes))
}

fn pools(urls: &[String]) -> Outcome<Vec<Pool>> {
    urls.iter().map(|url| Ok(Config::from_url(url).create_pool(Some(Runtime::Tokio1))?)).collect()
}

/// Creates clients with `TCP_NODELAY`, so that socket options do not skew the comparison.
fn clients(urls: &[String]) -> Outcome<Vec<redis::Client>> {
    urls.iter().map(|url| client(url)).collect()
}

fn client(url: &str) -> Outcome<redis::Client> {
    let info = url.into_connection_info()?;
    let tcp = info.tcp_settings().clone().set_nodelay(true);
    let info = info.set_tcp_settings(tcp);
    if !is_tls(url) {
        return Ok(redis::Client::open(info)?);
    }
    let trusted =
        TlsCertificates { client_tls: None, root_cert: Some(certificate::pem()?.to_vec()) };
    Ok(redis::Client::build_with_tls(info, trusted)?)
}

fn is_tls(url: &str) -> bool {
    url.starts_with("rediss://")
}

/// The default TTL: longer than any hold that uses it, but short enough that a leaked lock expires during the run.
const TTL: Duration = Duration::from_secs(10);
