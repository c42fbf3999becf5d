//! How long `complete` and `run_once` wait for their done mark during an outage.

use std::{assert_matches, thread, time::Duration};

use redlatch::{Faults, LockManager, LockManagerBuilder, Node, Once};
use tokio::{
    join,
    time::{Instant, sleep},
};

use super::once::KEEP;
use crate::support::{LONG_TTL, Proxy, Server, Trace, eventually, millis, secs, with_timeout};

const RELEASE_TIMEOUT: Duration = secs(5);
const MAX_MARK_WAIT: Duration = secs(30);

fn builder(node_count: usize) -> (LockManagerBuilder, Vec<Faults>) {
    let (nodes, faults): (Vec<_>, _) =
        (0..node_count).map(|_| Node::in_memory_with_faults()).unzip();
    (LockManager::quorum(nodes), faults)
}

/// Runs a job under the key `k`, whose last step is `last_step`. Returns how long `run_once` took.
async fn time_run_once(manager: &LockManager, last_step: impl FnOnce()) -> Duration {
    let started = Instant::now();
    let work = async |_: &_| {
        last_step();
        Ok::<_, ()>(())
    };
    assert_eq!(manager.lock("k").run_once(KEEP, work).await.unwrap(), Once::Ran(()));
    started.elapsed()
}

#[track_caller]
fn assert_ends_at(elapsed: Duration, expected: Duration) {
    assert!(elapsed.abs_diff(expected) < secs(1), "{elapsed:?}, not {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn complete_succeeds_after_outage_that_lock_survives() {
    let outages: [fn(&Faults); 2] = [Faults::down, Faults::hang];
    for (node_count, start_outage) in [1, 3].into_iter().flat_map(|n| outages.map(|it| (n, it))) {
        let (builder, faults) = builder(node_count);
        let manager = builder.build().unwrap();
        let guard = manager.lock("k").await.unwrap();
        faults.iter().for_each(start_outage);
        let recover = async {
            sleep(secs(16)).await;
            faults.iter().for_each(Faults::up);
        };
        join!(guard.complete(KEEP), recover).0.unwrap();
        assert!(manager.inspect("k").await.unwrap().is_done());
    }
}

#[test]
fn blocking_run_once_returns_only_after_outage_that_lock_survives() {
    let (builder, faults) = builder(1);
    let manager = builder.ttl(LONG_TTL).release_timeout(millis(1)).build().unwrap();
    let run = |work: &dyn Fn()| {
        manager.lock("k").blocking_run_once(KEEP, |_| {
            work();
            Ok::<_, ()>(())
        })
    };
    thread::scope(|scope| {
        let fail = || {
            faults[0].down();
            scope.spawn(|| {
                thread::sleep(millis(300));
                faults[0].up();
            });
        };
        assert_eq!(run(&fail).unwrap(), Once::Ran(()));
        assert_matches!(run(&|| ()), Ok(Once::Done { .. }));
    });
}

#[tokio::test(start_paused = true)]
async fn wait_for_mark_ends_at_deadline_of_lock_or_after_30_seconds() {
    for (ttl, release_timeout, expected) in [
        (secs(12), RELEASE_TIMEOUT, secs(12)),
        (secs(600), RELEASE_TIMEOUT, MAX_MARK_WAIT),
        (secs(600), secs(40), secs(40)),
    ] {
        let (builder, faults) = builder(1);
        let manager = builder.ttl(ttl).release_timeout(release_timeout).build().unwrap();
        assert_ends_at(time_run_once(&manager, || faults[0].down()).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn close_ends_wait_for_mark_but_not_before_release_timeout() {
    for (close_after, expected) in [(secs(1), RELEASE_TIMEOUT), (secs(9), secs(9))] {
        let (builder, faults) = builder(1);
        let manager = builder.node_timeout(secs(20)).build().unwrap();
        let close = async {
            sleep(close_after).await;
            manager.close().await;
        };
        assert_ends_at(join!(time_run_once(&manager, || faults[0].down()), close).0, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn run_once_returns_ran_with_warning_if_wait_for_mark_finds_lock_lost() {
    let trace = Trace::start();
    let (builder, faults) = builder(1);
    let manager = builder.build().unwrap();
    let restart_empty = async {
        sleep(secs(9)).await;
        faults[0].lose("k");
        faults[0].up();
    };
    let (elapsed, ()) = join!(time_run_once(&manager, || faults[0].down()), restart_empty);
    assert!(elapsed > secs(9) && elapsed < secs(12), "{elapsed:?}");
    assert!(trace.text().contains("its release was not confirmed"), "{}", trace.text());
}

#[tokio::test]
async fn permanent_error_ends_wait_for_mark() {
    let trace = Trace::start();
    let server = Server::start();
    let proxy = Proxy::start_framed(&server);
    let builder = LockManager::single(proxy.url()).node_timeout(secs(10)).ttl(LONG_TTL);
    let manager = builder.release_timeout(millis(100)).build().unwrap();
    let deny_after_release_timeout = async {
        let has_warned = async || trace.events().iter().any(|event| event.level == "WARN");
        eventually("the release timeout passes", has_warned).await;
        proxy.reject_scripts("NOPERM this user has no permissions to run the 'evalsha' command");
    };
    let start_loading = || proxy.reject_scripts("LOADING Redis is loading the dataset in memory");
    let run = with_timeout(time_run_once(&manager, start_loading));
    assert!(join!(run, deny_after_release_timeout).0 < MAX_MARK_WAIT / 2);
}

#[tokio::test(start_paused = true)]
async fn release_without_done_mark_ends_at_release_timeout() {
    for min_hold in [Duration::ZERO, secs(600)] {
        let (builder, faults) = builder(1);
        let guard = builder.build().unwrap().lock("k").min_hold(min_hold).await.unwrap();
        faults[0].down();
        let started = Instant::now();
        assert!(guard.release().await.unwrap_err().is_unavailable());
        assert_ends_at(started.elapsed(), RELEASE_TIMEOUT);
    }
}
