//! Blocking calls: on plain threads, beside runtimes, and inside of them.

use std::thread::{scope, sleep, spawn};
use std::time::Instant;

use redlatch::{Error, LockManager, LossReason};
use tokio::task::{block_in_place, spawn_blocking};

use super::runtimes::{runtime, threaded};
use crate::support::{Events, Fixture, Server, everywhere_outside, millis, secs, with_timeout};

everywhere_outside!(
    a_lock_is_taken_extended_and_released,
    one_holder_at_a_time_and_tokens_grow,
    a_drop_is_in_order,
    a_lock_is_renewed_while_its_thread_works,
    a_run_holds_the_lock_to_the_end_of_the_work,
    a_panic_in_the_work_releases_the_lock,
    sets_permits_and_elections_block_too,
    what_was_dropped_is_released_at_the_close,
    a_thread_that_holds_locks_hears_of_the_close,
    a_manager_serves_threads_and_tasks,
    an_async_task_is_told_what_to_await,
);

fn a_lock_is_taken_extended_and_released(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).blocking_acquire().unwrap();
    let error = manager.lock("k").blocking_try_acquire().unwrap_err();
    assert!(matches!(error, Error::AlreadyHeld { .. }), "{error:?}");
    let error = manager.lock("k").wait_timeout(millis(50)).blocking_acquire().unwrap_err();
    assert!(error.is_timeout() && error.is_contended(), "{error:?}");
    guard.blocking_extend(secs(900)).unwrap();
    assert_eq!(guard.ttl(), secs(900));
    guard.blocking_release().unwrap();
    manager.lock("k").blocking_try_acquire().unwrap().blocking_release().unwrap();
}

fn one_holder_at_a_time_and_tokens_grow(fixture: Fixture) {
    let managers = [fixture.manager(), fixture.manager()];
    let tokens = std::sync::Mutex::new(Vec::new());
    scope(|threads| {
        for n in 0..8 {
            let (manager, tokens) = (&managers[n % 2], &tokens);
            threads.spawn(move || {
                for _ in 0..5 {
                    let guard = manager.lock("k").ttl(secs(600)).blocking_acquire().unwrap();
                    let mut tokens = tokens.try_lock().expect("nobody else holds the lock");
                    tokens.push(guard.fencing_token());
                    drop(tokens);
                    guard.blocking_release().unwrap();
                }
            });
        }
    });
    let tokens = tokens.into_inner().unwrap();
    assert!(tokens.len() == 40 && tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
}

fn a_drop_is_in_order(fixture: Fixture) {
    let manager = fixture.manager();
    for _ in 0..50 {
        drop(manager.lock("k").ttl(secs(600)).blocking_try_acquire().unwrap());
    }
}

fn a_lock_is_renewed_while_its_thread_works(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(20)).auto_renew_every(millis(50)).blocking_acquire();
    let guard = guard.unwrap();
    let (first, began) = (guard.valid_until(), Instant::now());
    while guard.valid_until() < first + millis(150) {
        assert!(began.elapsed() < secs(30), "it is not renewed");
        sleep(millis(5));
    }
    guard.blocking_release().unwrap();
}

fn a_run_holds_the_lock_to_the_end_of_the_work(fixture: Fixture) {
    let manager = fixture.manager();
    let value = manager.lock("k").blocking_run(|guard| {
        assert!(guard.is_valid());
        assert!(manager.lock("k").blocking_try_acquire().unwrap_err().is_contended());
        42
    });
    assert_eq!(value.unwrap(), 42);
    let gone = manager.lock("k").blocking_run(|guard| {
        // As if somebody had deleted it.
        let ticket = guard.owner_token().clone();
        let other = redlatch::LockTicket::new("k", ticket, guard.fencing_token(), secs(600));
        let adopted = runtime().block_on(manager.adopt(other)).unwrap();
        adopted.blocking_release().unwrap();
    });
    assert!(gone.unwrap_err().is_lost());
}

fn a_panic_in_the_work_releases_the_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let request = manager.lock("k").ttl(secs(600));
    let panicked = spawn(move || request.blocking_run(|_| panic!("the work fails"))).join();
    assert!(panicked.is_err());
    drop(manager.lock("k").wait_timeout(secs(30)).blocking_acquire().unwrap());
}

fn sets_permits_and_elections_block_too(fixture: Fixture) {
    let manager = fixture.manager();
    let set = manager.lock_all(["a", "b"]).ttl(secs(600)).blocking_acquire().unwrap();
    assert!(manager.lock_all(["b", "c"]).blocking_try_acquire().unwrap_err().is_contended());
    set.blocking_extend(secs(900)).unwrap();
    set.blocking_release().unwrap();
    assert_eq!(manager.lock_all(["a", "b"]).blocking_run(|set| set.keys().count()).unwrap(), 2);

    let permit = manager.semaphore("s", 1).ttl(secs(600)).blocking_acquire().unwrap();
    assert!(manager.semaphore("s", 1).blocking_try_acquire().unwrap_err().is_contended());
    permit.blocking_release().unwrap();
    assert_eq!(manager.lock_any(["x"]).blocking_run(|guard| guard.key().len()).unwrap(), 1);

    let leader = manager.election("e").blocking_campaign().unwrap();
    assert!(leader.is_valid());
    leader.blocking_release().unwrap();
}

fn what_was_dropped_is_released_at_the_close(fixture: Fixture) {
    let manager = fixture.manager();
    drop(manager.lock("k").ttl(secs(600)).blocking_acquire().unwrap());
    assert_eq!(manager.blocking_close(), 0);
    assert!(matches!(manager.lock("k").blocking_acquire().unwrap_err(), Error::Closed));
    runtime().block_on(fixture.wait_until_empty("k"));
}

fn a_thread_that_holds_locks_hears_of_the_close(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).blocking_acquire().unwrap();
    let set = manager.lock_all(["a", "b"]).ttl(secs(600)).blocking_acquire().unwrap();
    scope(|threads| {
        let close = threads.spawn(|| manager.blocking_close());
        assert_eq!(guard.blocking_lost().unwrap(), LossReason::Closed);
        assert_eq!(set.blocking_lost().unwrap(), LossReason::Closed);
        drop((guard, set));
        assert_eq!(close.join().unwrap(), 0);
    });
}

fn a_manager_serves_threads_and_tasks(fixture: Fixture) {
    let (manager, runtime) = (fixture.manager(), threaded());
    runtime.block_on(async {
        let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
        let waits = manager.lock("k").ttl(secs(600));
        let waits = spawn_blocking(move || waits.blocking_acquire());
        guard.release().await.unwrap();
        drop(with_timeout(waits).await.unwrap().unwrap());
        // The drop was posted on the runtime of the background, so that nothing overtakes it.
        let request = manager.lock("k").ttl(secs(600));
        let held = tokio::spawn(async { block_in_place(|| request.blocking_acquire()) });
        with_timeout(held).await.unwrap().unwrap().release().await.unwrap();
    });
    drop(runtime);
    manager.lock("k").blocking_acquire().unwrap().blocking_release().unwrap();
}

/// Whatever kind of runtime it is, and whether the task was spawned or is the main one.
fn an_async_task_is_told_what_to_await(fixture: Fixture) {
    let manager = fixture.manager();
    let refused = |manager: &LockManager| {
        let error = manager.lock("k").blocking_acquire().unwrap_err();
        assert!(error.is_config() && error.to_string().contains("await `acquire`"), "{error}");
    };
    for runtime in [runtime(), threaded()] {
        runtime.block_on(async { refused(&manager) });
        let manager = manager.clone();
        runtime.block_on(runtime.spawn(async move { refused(&manager) })).unwrap();
    }
    let runtime = runtime();
    let guard = runtime.block_on(manager.lock("k").ttl(secs(600)).acquire()).unwrap();
    runtime.block_on(async {
        assert!(guard.blocking_extend(secs(900)).unwrap_err().is_config());
        assert!(guard.blocking_release().unwrap_err().is_config());
        // It is released all the same.
        fixture.wait_until_empty("k").await;
        let held = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
        assert_eq!(manager.blocking_close(), 1, "it waits for nothing");
        drop(held);
    });
}

#[test]
fn a_loss_ends_the_wait_for_it() {
    let fixture = Fixture::with_servers(1);
    let (manager, events) = (fixture.manager(), Events::default());
    let request = manager.lock("k").ttl(secs(1)).auto_renew().on_renewal(events.callback());
    let guard = request.blocking_acquire().unwrap();
    fixture.servers().iter().for_each(Server::pause);
    assert_eq!(guard.blocking_lost().unwrap(), LossReason::Expired);
    assert!(!guard.is_valid());
    fixture.servers().iter().for_each(Server::resume);
}

/// A program whose one runtime is blocked by a thread that it waits for.
#[test]
fn a_thread_gets_a_lock_although_the_managers_runtime_is_blocked() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    runtime().block_on(async {
        drop(with_timeout(manager.lock("first").acquire()).await.unwrap());
        let other = manager.clone();
        let lock_twice = move || {
            // What the blocked runtime has under way is given up, and must not be in the way.
            let request = other.lock("k").ttl(secs(600)).wait_timeout(secs(30));
            drop(request.clone().blocking_acquire()?);
            request.blocking_acquire()
        };
        let held = spawn(lock_twice).join().unwrap();
        held.unwrap().release().await.unwrap();
    });
}

#[test]
fn a_drop_on_a_plain_thread_is_in_order_beside_a_runtime() {
    let (fixture, runtime) = (Fixture::with_servers(1), threaded());
    let manager = fixture.manager();
    drop(runtime.block_on(manager.lock("first").acquire()).unwrap());
    let turns = spawn(move || {
        for _ in 0..300 {
            drop(manager.lock("k").ttl(secs(600)).blocking_try_acquire().unwrap());
        }
    });
    turns.join().unwrap();
}
