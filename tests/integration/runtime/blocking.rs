//! The blocking API: on plain threads, next to a runtime, and inside one.

use std::time::Instant;
use std::{
    assert_matches,
    thread::{scope, sleep, spawn},
};

use redlatch::{Error, LockManager, LossReason};
use tokio::task::{block_in_place, spawn_blocking};

use super::runtimes::{runtime, threaded};
use crate::support::{Events, Fixture, Server, everywhere_outside, millis, secs, with_timeout};

everywhere_outside!(
    blocking_acquire_extend_and_release_work,
    blocking_acquire_is_exclusive_and_tokens_increase,
    blocking_try_acquire_succeeds_immediately_after_drop,
    lock_is_renewed_while_holder_thread_is_busy,
    blocking_run_holds_lock_during_work_and_reports_loss,
    blocking_run_releases_lock_on_panic,
    sets_semaphores_and_elections_support_blocking_calls,
    blocking_close_releases_dropped_guards,
    blocking_lost_returns_closed_when_manager_closes,
    manager_serves_both_threads_and_tasks,
    thread_adopts_extends_lists_and_releases_lock,
    thread_checks_nodes,
    blocking_calls_of_manager_fail_in_async_task,
    blocking_call_in_async_task_returns_config_error,
);

fn blocking_acquire_extend_and_release_work(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).blocking_acquire().unwrap();
    let error = manager.lock("k").blocking_try_acquire().unwrap_err();
    assert_matches!(error, Error::AlreadyHeld { .. });
    let error = manager.lock("k").wait_timeout(millis(50)).blocking_acquire().unwrap_err();
    assert!(error.is_timeout() && error.is_contended(), "{error:?}");
    guard.blocking_extend(secs(900)).unwrap();
    assert_eq!(guard.ttl(), secs(900));
    guard.blocking_release().unwrap();
    manager.lock("k").blocking_try_acquire().unwrap().blocking_release().unwrap();
}

fn blocking_acquire_is_exclusive_and_tokens_increase(fixture: Fixture) {
    let managers = [fixture.manager(), fixture.manager()];
    let tokens = std::sync::Mutex::new(Vec::new());
    scope(|threads| {
        for n in 0..8 {
            let (manager, tokens) = (&managers[n % 2], &tokens);
            threads.spawn(move || {
                for _ in 0..5 {
                    let guard = manager.lock("k").ttl(secs(600)).blocking_acquire().unwrap();
                    let mut tokens = tokens.try_lock().expect("no other thread holds the lock");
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

fn blocking_try_acquire_succeeds_immediately_after_drop(fixture: Fixture) {
    let manager = fixture.manager();
    for _ in 0..50 {
        drop(manager.lock("k").ttl(secs(600)).blocking_try_acquire().unwrap());
    }
}

fn lock_is_renewed_while_holder_thread_is_busy(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(20)).auto_renew_every(millis(50)).blocking_acquire();
    let guard = guard.unwrap();
    let (first, started) = (guard.valid_until(), Instant::now());
    while guard.valid_until() < first + millis(150) {
        assert!(started.elapsed() < secs(30), "the lock was not renewed");
        sleep(millis(5));
    }
    guard.blocking_release().unwrap();
}

fn blocking_run_holds_lock_during_work_and_reports_loss(fixture: Fixture) {
    let manager = fixture.manager();
    let value = manager.lock("k").blocking_run(|guard| {
        assert!(guard.is_valid());
        assert!(manager.lock("k").blocking_try_acquire().unwrap_err().is_contended());
        42
    });
    assert_eq!(value.unwrap(), 42);
    let gone = manager.lock("k").blocking_run(|guard| {
        // Deletes the lock through a second guard, without the first guard's knowledge.
        let ticket = guard.owner_token().clone();
        let other = redlatch::LockTicket::new("k", ticket, guard.fencing_token(), secs(600));
        let adopted = runtime().block_on(manager.adopt(other)).unwrap();
        adopted.blocking_release().unwrap();
    });
    assert!(gone.unwrap_err().is_lost());
}

fn blocking_run_releases_lock_on_panic(fixture: Fixture) {
    let manager = fixture.manager();
    let request = manager.lock("k").ttl(secs(600));
    let panicked = spawn(move || request.blocking_run(|_| panic!("the work fails"))).join();
    assert!(panicked.is_err());
    drop(manager.lock("k").wait_timeout(secs(30)).blocking_acquire().unwrap());
}

fn sets_semaphores_and_elections_support_blocking_calls(fixture: Fixture) {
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

fn blocking_close_releases_dropped_guards(fixture: Fixture) {
    let manager = fixture.manager();
    drop(manager.lock("k").ttl(secs(600)).blocking_acquire().unwrap());
    assert_eq!(manager.blocking_close(), 0);
    assert_matches!(manager.lock("k").blocking_acquire().unwrap_err(), Error::Closed);
    runtime().block_on(fixture.wait_until_empty("k"));
}

fn blocking_lost_returns_closed_when_manager_closes(fixture: Fixture) {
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

fn manager_serves_both_threads_and_tasks(fixture: Fixture) {
    let (manager, runtime) = (fixture.manager(), threaded());
    runtime.block_on(async {
        let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
        let waiter = manager.lock("k").ttl(secs(600));
        let waiter = spawn_blocking(move || waiter.blocking_acquire());
        guard.release().await.unwrap();
        drop(with_timeout(waiter).await.unwrap().unwrap());
        // The drop has already queued its release, so the next acquire cannot overtake it.
        let request = manager.lock("k").ttl(secs(600));
        let held = tokio::spawn(async { block_in_place(|| request.blocking_acquire()) });
        with_timeout(held).await.unwrap().unwrap().release().await.unwrap();
    });
    drop(runtime);
    manager.lock("k").blocking_acquire().unwrap().blocking_release().unwrap();
}

/// Covers both runtime flavors, and both spawned tasks and the future passed to `block_on`.
fn blocking_call_in_async_task_returns_config_error(fixture: Fixture) {
    let manager = fixture.manager();
    let assert_rejected = |manager: &LockManager| {
        let error = manager.lock("k").blocking_acquire().unwrap_err();
        assert!(error.is_config() && error.to_string().contains("await `acquire`"), "{error}");
    };
    for runtime in [runtime(), threaded()] {
        runtime.block_on(async { assert_rejected(&manager) });
        let manager = manager.clone();
        runtime.block_on(runtime.spawn(async move { assert_rejected(&manager) })).unwrap();
    }
    let runtime = runtime();
    let guard = runtime.block_on(manager.lock("k").ttl(secs(600)).acquire()).unwrap();
    runtime.block_on(async {
        assert!(guard.blocking_extend(secs(900)).unwrap_err().is_config());
        assert!(guard.blocking_release().unwrap_err().is_config());
        // `blocking_release` failed, but it dropped the guard, which releases the lock.
        fixture.wait_until_empty("k").await;
        let held = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
        assert_eq!(manager.blocking_close(), 1, "`blocking_close` must not wait in an async task");
        drop(held);
    });
}

#[test]
fn blocking_lost_returns_when_lock_expires() {
    let fixture = Fixture::with_servers(1);
    let (manager, events) = (fixture.manager(), Events::default());
    let request = manager.lock("k").ttl(secs(1)).auto_renew().on_renewal(events.callback());
    let guard = request.blocking_acquire().unwrap();
    fixture.servers().iter().for_each(Server::pause);
    assert_eq!(guard.blocking_lost().unwrap(), LossReason::Expired);
    assert!(!guard.is_valid());
    fixture.servers().iter().for_each(Server::resume);
}

/// The program's only runtime is blocked, because it joins the thread that acquires the lock.
#[test]
fn blocking_acquire_succeeds_while_manager_runtime_is_blocked() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    runtime().block_on(async {
        drop(with_timeout(manager.lock("first").acquire()).await.unwrap());
        let other = manager.clone();
        let lock_twice = move || {
            // Requests in flight on the blocked runtime's connection are abandoned, and must not block these acquires.
            let request = other.lock("k").ttl(secs(600)).wait_timeout(secs(30));
            drop(request.clone().blocking_acquire()?);
            request.blocking_acquire()
        };
        let held = spawn(lock_twice).join().unwrap();
        held.unwrap().release().await.unwrap();
    });
}

#[test]
fn blocking_try_acquire_succeeds_after_drop_with_running_runtime() {
    let (fixture, runtime) = (Fixture::with_servers(1), threaded());
    let manager = fixture.manager();
    drop(runtime.block_on(manager.lock("first").acquire()).unwrap());
    let worker = spawn(move || {
        for _ in 0..300 {
            drop(manager.lock("k").ttl(secs(600)).blocking_try_acquire().unwrap());
        }
    });
    worker.join().unwrap();
}

fn thread_adopts_extends_lists_and_releases_lock(fixture: Fixture) {
    let (first, second) = (fixture.manager(), fixture.manager());
    let guard = first.lock("k").blocking_acquire().unwrap();
    runtime().block_on(fixture.wait_until_set("k"));
    let ticket = guard.into_ticket();
    let adopted = second.blocking_adopt(ticket.clone()).unwrap();
    assert_eq!(adopted.fencing_token(), ticket.fencing_token());
    assert!(first.blocking_try_extend("k", ticket.owner_token(), secs(900)).unwrap() > secs(800));
    assert!(first.blocking_list("*", 10).unwrap().keys().eq(["k"]));
    first.blocking_release("k", adopted.owner_token()).unwrap();
    assert!(first.blocking_release("k", adopted.owner_token()).unwrap_err().is_not_held());
    assert!(first.blocking_adopt(ticket).unwrap_err().is_not_held());
}

fn thread_checks_nodes(fixture: Fixture) {
    let manager = fixture.manager();
    let is_up = || manager.blocking_ping().unwrap()[0].round_trip().is_ok();
    let worst = runtime().block_on(fixture.manager().preflight()).worst();
    assert!(is_up() && manager.blocking_preflight().unwrap().worst() == worst);
    if !fixture.is_memory() {
        fixture.servers().iter().for_each(Server::kill);
        assert!(!is_up() && !manager.blocking_preflight().unwrap().is_ok());
    }
}

fn blocking_calls_of_manager_fail_in_async_task(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").blocking_acquire().unwrap();
    let (owner, ticket) = (guard.owner_token().clone(), guard.into_ticket());
    runtime().block_on(async {
        for (error, method) in [
            (manager.blocking_adopt(ticket).unwrap_err(), "await `adopt`"),
            (manager.blocking_try_extend("k", &owner, secs(9)).unwrap_err(), "await `try_extend`"),
            (manager.blocking_release("k", &owner).unwrap_err(), "await `release`"),
            (manager.blocking_list("*", 1).unwrap_err(), "await `list`"),
            (manager.blocking_ping().unwrap_err(), "await `ping`"),
            (manager.blocking_preflight().unwrap_err(), "await `preflight`"),
        ] {
            assert!(error.is_config() && error.to_string().contains(method), "{error}");
        }
    });
    assert!(manager.blocking_inspect("k").unwrap().is_held());
}
