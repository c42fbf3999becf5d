//! Distributed locks on Redis, on a single node or on a majority of several independent nodes (Redlock), with fencing
//! tokens and cancel-safe acquires. A lock can be renewed in the background, and can stop your work when it is lost.
//!
//! ```
//! use std::time::Duration;
//! use redlatch::LockManager;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
//! // With a server: LockManager::single("redis://127.0.0.1:6379").key_prefix("lock:").build()?
//! let manager = LockManager::in_memory();
//!
//! let guard = manager.lock("invoice:42").ttl(Duration::from_secs(10)).acquire().await?; // not renewed
//! println!("write with fencing token {}", guard.fencing_token());
//! guard.extend(Duration::from_secs(10)).await?;
//! guard.release().await?; // or just drop it
//!
//! // Acquires the lock, renews it while the work runs, and releases it. Drops the work if the lock is lost.
//! let report = manager.lock("report").run(async |guard| guard.fencing_token()).await?;
//!
//! manager.close().await; // before the program exits: waits for the releases that still run in the background
//! # Ok(()) }
//! ```
//!
//! # Before you rely on a lock
//!
//! A lock is a **lease**: Redis deletes it when its time to live (TTL) is over, whether its holder has finished or not.
//! If you use the lock only to avoid duplicate work, a lease is all you need. If two holders at once would corrupt
//! something, the protected resource must also check the [fencing token](LockGuard::fencing_token) of every write,
//! because a holder can be paused at any point and resume after another client has acquired its lock (Kleppmann, "How
//! to do distributed locking", 2016).
//!
//! **[`acquire`](LockRequest::acquire) does not [renew](guide::using#renewal) a lock with a `ttl` by default, and does not stop
//! your work when a lock is lost.** [`run`](LockRequest::run) does both. If you keep the guard yourself, renew such a lock with
//! [`auto_renew`](LockRequest::auto_renew) or [`start_renewal`](LockGuard::start_renewal), and watch for its loss with
//! [`while_held`](LockGuard::while_held) or [`lost`](LockGuard::lost).
//!
//! **The key of a lock is a Redis key.** If you lock `invoice:42` and then write your own data to `invoice:42` in the
//! same database, the write destroys the lock. Keep locks and data apart with a
//! [`key_prefix`](LockManagerBuilder::key_prefix) such as `"lock:"`.
//!
//! # The guide
//!
//! Start with [Using locks](guide::using), or with [Moving](guide::moving) if you have lock code of your own. The [guide]
//! lists all pages, including recipes, configuration, operations and the `redlatch` command.
//!
//! # The main types
//!
//! 1. [`LockManager`] connects to the nodes. Create one with [`single`](LockManager::single) or
//!    [`quorum`](LockManager::quorum), and clone it. Specify each node as a URL, a `deadpool_redis`
//!    [pool](guide::configuration#pools), or a [`Node`] for more settings.
//! 2. [`LockRequest`], from [`lock`](LockManager::lock), sets how long to hold the lock and how long to wait for it.
//!    With [`shared`](LockRequest::shared), several readers can hold the lock together. Send the request with
//!    [`acquire`](LockRequest::acquire), [`try_acquire`](LockRequest::try_acquire) or [`run`](LockRequest::run).
//!    [`Retry`] sets the delays between attempts.
//! 3. [`LockGuard`] is a held lock, which you can [check](LockGuard::is_valid), [extend](LockGuard::extend) and
//!    [release](LockGuard::release). Pass its [`FencingToken`] to the resource that the lock protects.
//! 4. [`LockSetRequest`], from [`lock_all`](LockManager::lock_all), locks several keys and returns a [`LockSet`].
//!    [`LockAnyRequest`], from [`lock_any`](LockManager::lock_any) or [`semaphore`](LockManager::semaphore), locks any
//!    one of several keys.
//! 5. [`Election`], from [`election`](LockManager::election), keeps one leader among several processes.
//! 6. [`LockTicket`] hands a lock to another process.
//! 7. [`Error`] distinguishes a held lock, unreachable nodes, a late grant, a lost lock and an invalid setting.
//!
//! # Features
//!
//! `deadpool` is on by default. The others are `cluster`, `sentinel`, `tls-rustls`, `tls-native-tls`, `metrics`,
//! `serde`, `test-util` and `cli`: see [what each adds](guide::configuration#features).
//!
//! redlatch needs tokio, and Redis 6.2 or later or Valkey.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod acquire;
mod claim;
mod config;
mod connection;
mod election;
mod engine;
mod error;
#[cfg(any(doc, doctest))]
pub mod guide;
mod inspect;
#[doc(hidden)]
pub mod internals;
mod lock;
mod logging;
mod manager;
mod metrics;
mod node;
mod preflight;
mod protocol;
mod rt;
mod targets;
mod transport;
mod types;

#[cfg(feature = "deadpool")]
pub use deadpool_redis;
#[cfg(feature = "deadpool")]
pub use redis;

#[cfg(feature = "metrics")]
pub use crate::metrics::describe_metrics;
#[cfg(feature = "test-util")]
pub use crate::node::memory::faults::Faults;
pub use crate::{
    election::{Election, leader::Leader, watch::LeaderWatch},
    error::{Error, LossReason, NodeError, Result, Waiter},
    inspect::{LockStatus, NodeHealth, NodeVote},
    lock::{
        any_request::LockAnyRequest,
        guard::LockGuard,
        loss::{Loss, Lost, WarnBefore, WhileHeld},
        once::Once,
        request::LockRequest,
        set::LockSet,
        set_request::LockSetRequest,
    },
    manager::{LockManager, builder::LockManagerBuilder},
    node::{Node, into_node::IntoNode},
    preflight::{Finding, Preflight, Severity},
    transport::credentials::Credentials,
    types::{
        event::RenewalEvent,
        retry::Retry,
        ticket::LockTicket,
        token::{FencingToken, OwnerToken},
        validity::ClockDrift,
    },
};

/// Runs the examples in the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

#[cfg(test)]
#[path = "../tests/simulation/mod.rs"]
mod simulation;
