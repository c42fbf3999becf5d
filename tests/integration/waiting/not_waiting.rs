//! Requests that do not wait end at once, also beside waiting requests of their manager.

use std::time::Duration;

use futures_util::{FutureExt, future::BoxFuture};
use redlatch::{LockManager, Node, Result, Retry};
use tokio::time::{sleep, timeout};

use crate::support::{LONG_TTL, millis, secs};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Copy, Debug)]
enum Kind {
    Lock,
    Reader,
    Set,
    Any,
    Permit,
}

#[derive(Clone, Copy, Debug)]
enum Wait {
    Forever,
    TryAcquire,
    ZeroTimeout,
    NoRetries,
}

fn request(manager: &LockManager, kind: Kind, wait: Wait) -> BoxFuture<'static, Result<()>> {
    macro_rules! send {
        ($request:expr) => {
            match wait {
                Wait::Forever => $request.acquire().boxed(),
                Wait::TryAcquire => $request.try_acquire().boxed(),
                Wait::ZeroTimeout => $request.wait_timeout(Duration::ZERO).acquire().boxed(),
                Wait::NoRetries => {
                    $request.retry(Retry::default().max_retries(0)).acquire().boxed()
                }
            }
            .map(|result| result.map(drop))
            .boxed()
        };
    }
    match kind {
        Kind::Lock => send!(manager.lock(KEYS[0])),
        Kind::Reader => send!(manager.lock(KEYS[0]).shared()),
        Kind::Set => send!(manager.lock_all(KEYS)),
        Kind::Any => send!(manager.lock_any(KEYS)),
        Kind::Permit => send!(manager.semaphore("s", KEYS.len())),
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_does_not_wait_ends_beside_waiters_in_memory() {
    for node_count in [1, 3] {
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..node_count).map(|_| Node::in_memory_with_faults()).unzip();
        // Without a delay, the attempts of two requests would not overlap.
        faults.iter().for_each(|node| node.delay(millis(2)));
        let manager = || LockManager::quorum(nodes.clone()).ttl(LONG_TTL).build().unwrap();
        let holder = manager();
        let _keys = holder.lock_all(KEYS).await.unwrap();
        let permits = KEYS.map(|_| holder.semaphore("s", KEYS.len()).acquire());
        let _permits = futures_util::future::try_join_all(permits).await.unwrap();
        for kind in [Kind::Lock, Kind::Reader, Kind::Set, Kind::Any, Kind::Permit] {
            for wait in [Wait::TryAcquire, Wait::ZeroTimeout, Wait::NoRetries] {
                // The keys of a group are tried in a random order.
                for head_start in [Duration::ZERO, millis(150)].repeat(10) {
                    assert_ends_beside_waiters(&manager(), kind, wait, head_start).await;
                }
            }
        }
    }
}

/// One waiter starts `head_start` before the request, and another right after it.
async fn assert_ends_beside_waiters(
    manager: &LockManager,
    kind: Kind,
    wait: Wait,
    head_start: Duration,
) {
    let start = async |wait| {
        if !head_start.is_zero() {
            sleep(head_start).await;
        }
        request(manager, kind, wait).await
    };
    let ended = tokio::select! {
        biased;
        result = request(manager, kind, Wait::Forever) => panic!("the waiter ended: {result:?}"),
        ended = timeout(secs(1), start(wait)) => ended,
        result = start(Wait::Forever) => panic!("the waiter ended: {result:?}"),
    };
    let is_refused = matches!(&ended, Ok(Err(error)) if error.is_contended());
    assert!(is_refused, "{kind:?}, {wait:?}, {head_start:?}: {ended:?}");
}
