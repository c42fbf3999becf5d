//! Every duration that a caller can pass either works or is rejected with `Error::Config`, however extreme it is.

use std::cell::Cell;
use std::future::IntoFuture;
use std::time::Duration;

use proptest::prelude::*;
use redlatch::{ClockDrift, LockManager, LockManagerBuilder, Node, Retry};
use tokio::time::timeout;

use crate::support::{Server, millis, secs, with_timeout};

const BUILDER_SETTERS: [fn(LockManagerBuilder, Duration) -> LockManagerBuilder; 10] = [
    LockManagerBuilder::ttl,
    LockManagerBuilder::renewed_ttl,
    LockManagerBuilder::node_timeout,
    LockManagerBuilder::release_timeout,
    LockManagerBuilder::outage_patience,
    LockManagerBuilder::restart_quarantine,
    LockManagerBuilder::fencing_retention,
    |builder, floor| builder.clock_drift(ClockDrift::new(0.01, floor)),
    |builder, delay| builder.retry(Retry::jittered(delay, delay)),
    |builder, delay| builder.retry(Retry::exponential(delay, 2.0, delay).with_jitter(delay)),
];

/// Applies each duration setter of a request in turn, and acquires twice: a free lock, and then a held one.
macro_rules! try_each_setter {
    ($manager:ident => $request:expr, $duration:expr) => {
        try_each_setter!($manager => $request, $duration; ttl wait_timeout auto_renew_every max_hold min_hold progress_timeout)
    };
    ($manager:ident => $request:expr, $duration:expr; $($setter:ident)+) => {$(
        let $manager = LockManager::in_memory();
        let request = || $request.auto_renew().$setter($duration);
        let held = attempt(request()).await;
        drop(attempt(request()).await);
        drop(held);
        $manager.close().await;
    )+};
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn builder_setters_accept_or_reject_any_duration(duration in extreme()) {
        run_paused(async {
            for set in BUILDER_SETTERS {
                match set(LockManager::single(Node::in_memory()), duration).build() {
                    Ok(manager) => use_manager(&manager).await,
                    Err(error) => assert!(error.is_config(), "{error:?}"),
                }
            }
        });
    }

    #[test]
    fn request_setters_accept_or_reject_any_duration(duration in extreme()) {
        run_paused(async {
            try_each_setter!(manager => manager.lock("a"), duration);
            try_each_setter!(manager => manager.lock_all(["a", "b"]), duration);
            try_each_setter!(manager => manager.lock_any(["a"]), duration);
            try_each_setter!(manager => manager.semaphore("a", 1), duration);
        });
    }

    #[test]
    fn election_accepts_or_rejects_any_ttl(ttl in extreme()) {
        run_paused(async {
            let election = LockManager::in_memory().election("e").ttl(ttl);
            let _guard = attempt(election.campaign()).await;
            attempt(election.observe().changed()).await;
        });
    }

    #[test]
    fn guards_accept_or_reject_any_duration(duration in extreme()) {
        run_paused(async {
            let manager = LockManager::in_memory();
            let guard = manager.lock("a").await.unwrap();
            attempt(guard.extend(duration)).await;
            attempt(guard.try_extend(duration)).await;
            let _warned = timeout(millis(20), guard.warn_before(duration)).await;
            attempt(guard.complete(duration)).await;
            let set = manager.lock_all(["b", "c"]).await.unwrap();
            attempt(set.extend(duration)).await;
            attempt(set.try_extend(duration)).await;
            let _warned = timeout(millis(20), set.warn_before(duration)).await;
            attempt(manager.lock("d").acquire_once::<(), ()>(duration)).await;
        });
    }
}

#[tokio::test]
async fn longest_timeouts_work_with_real_servers() {
    let servers = Server::start_many(3);
    let builder = LockManager::quorum(servers.iter().map(Server::url));
    let builder = builder.node_timeout(Duration::MAX).release_timeout(Duration::MAX);
    let manager = builder.outage_patience(Duration::MAX).build().unwrap();
    let election = manager.election("e");
    let guard = with_timeout(election.campaign()).await.unwrap();
    assert!(with_timeout(election.observe().changed()).await.unwrap().is_some());
    with_timeout(guard.release()).await.unwrap();
    with_timeout(manager.close()).await;
}

#[tokio::test]
async fn lock_all_rejects_min_hold_above_limit() {
    let builder = LockManager::single(Node::in_memory());
    let manager = builder.restart_quarantine(secs(60)).build().unwrap();
    let request = manager.lock_all(["a", "b"]).min_hold(secs(61));
    assert!(request.clone().try_acquire().await.unwrap_err().is_config());
    assert!(request.acquire().await.unwrap_err().is_config());
}

#[tokio::test]
async fn restart_quarantine_caps_default_ttl_but_not_explicit_ttl() {
    let builder = || LockManager::single(Node::in_memory());
    for (quarantine, expected) in [(10, 10), (60, 30)] {
        let manager = builder().restart_quarantine(secs(quarantine)).build().unwrap();
        assert_eq!(manager.lock("k").await.unwrap().ttl(), secs(expected));
    }
    assert!(builder().ttl(secs(30)).restart_quarantine(secs(10)).build().unwrap_err().is_config());
    assert!(builder().restart_quarantine(secs(10)).ttl(secs(30)).build().unwrap_err().is_config());
}

async fn use_manager(manager: &LockManager) {
    let election = manager.election("e");
    let guard = attempt(election.campaign()).await;
    attempt(election.observe().changed()).await;
    attempt(manager.lock("e")).await;
    if let Some(guard) = guard {
        attempt(guard.release()).await;
    }
    attempt(manager.lock_all(["a", "b"])).await;
    manager.close().await;
}

/// Gives `call` a short time. Returns `None` if it is still waiting, or fails in a way that its durations explain.
async fn attempt<T>(call: impl IntoFuture<Output = redlatch::Result<T>>) -> Option<T> {
    let result = timeout(millis(20), call).await.ok()?;
    if let Err(error) = &result {
        let is_too_short = error.is_timeout() || error.is_not_held() || error.is_unavailable();
        assert!(error.is_config() || error.is_contended() || is_too_short, "{error:?}");
    }
    result.ok()
}

/// Runs `test` on a paused clock, and fails if a background task panics.
fn run_paused(test: impl Future<Output = ()>) {
    thread_local!(static HAS_PANICKED: Cell<bool> = const { Cell::new(false) });
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.set(true);
            previous(info);
        }));
    });
    HAS_PANICKED.set(false);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().start_paused(true).build().unwrap().block_on(Box::pin(test));
    assert!(!HAS_PANICKED.get(), "a task panicked");
}

/// Generates durations at the limits of the crate, of `Instant` and of `Duration`.
fn extreme() -> impl Strategy<Value = Duration> {
    prop_oneof![
        Just(Duration::ZERO),
        Just(Duration::MAX),
        (1..5_000_000u64).prop_map(Duration::from_nanos),
        (86_399..=86_401u64).prop_map(secs),
        (0..64u32).prop_map(|shift| secs(u64::MAX >> shift)),
        any::<Duration>(),
    ]
}
