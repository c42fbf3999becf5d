//! Bounded waiting for readers, permits and requests with limited retries.

use std::{assert_matches, time::Duration};

use futures_util::future::join_all;
use redlatch::{LockAnyRequest, LockManager, Node, Retry};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Fixture, Server, eventually, millis, secs, with_timeout, without_timers};

#[tokio::test(start_paused = true)]
async fn queued_readers_enter_together_in_memory() {
    let limited = Retry::jittered(secs(60), Duration::ZERO).max_retries(3);
    for (node_count, retry) in [(1, Retry::default()), (3, Retry::default()), (1, limited)] {
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..node_count).map(|_| Node::in_memory_with_faults()).unzip();
        let manager = || LockManager::quorum(nodes.clone()).build().unwrap();
        let writer = manager().lock("k").await.unwrap();
        faults.iter().for_each(|node| node.delay(millis(10)));
        let request = manager().lock("k").shared().retry(retry);
        let readers: Vec<_> = (0..300).map(|_| tokio::spawn(request.clone().acquire())).collect();
        sleep(secs(1)).await;
        drop(writer);
        let guards = timeout(millis(60), join_all(readers)).await.expect("within six round trips");
        assert!(guards.iter().all(|guard| matches!(guard, Ok(Ok(_)))));
    }
}

#[tokio::test(start_paused = true)]
async fn readers_that_enter_together_do_not_overtake_older_writer_in_memory() {
    let limited = Retry::jittered(secs(60), Duration::ZERO).max_retries(5);
    for (is_same_manager, retry) in
        [(false, Retry::default()), (true, Retry::default()), (false, limited)]
    {
        let fixture = Fixture::in_memory(3);
        let holder = fixture.manager().lock("k").await.unwrap();
        let manager = fixture.manager();
        let start_readers = || [(); 5].map(|()| tokio::spawn(manager.lock("k").shared().acquire()));
        let older = start_readers();
        sleep(millis(150)).await;
        let writer_manager = if is_same_manager { manager.clone() } else { fixture.manager() };
        let writer = tokio::spawn(writer_manager.lock("k").retry(retry).acquire());
        sleep(millis(150)).await;
        drop(holder);
        let older = timeout(millis(10), join_all(older)).await.unwrap();
        // In its back-off, the writer gets the turn that the first reader had.
        sleep(millis(150)).await;
        let younger = start_readers();
        sleep(millis(150)).await;
        drop(older);
        let writer = timeout(millis(10), writer).await.unwrap().unwrap().unwrap();
        assert!(younger.iter().all(|reader| !reader.is_finished()));
        drop(writer);
        timeout(millis(10), join_all(younger)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn writer_has_turn_on_node_that_granted_its_failed_attempt_in_memory() {
    let nodes = [(); 3].map(|()| Node::in_memory());
    let lock_on = |nodes: &[Node]| LockManager::quorum(nodes.to_vec()).build().unwrap().lock("k");
    let _reader = lock_on(&nodes[..2]).shared().await.unwrap();
    let _writer = tokio::spawn(lock_on(&nodes).acquire());
    sleep(millis(150)).await;
    assert!(lock_on(&nodes[2..]).shared().try_acquire().await.unwrap_err().is_contended());
}

/// Starts workers that each take a permit again right after releasing one, so that no notice can be used in time.
fn start_looping_workers(
    count: usize,
    hold: Duration,
    request: impl Fn() -> LockAnyRequest,
) -> JoinSet<()> {
    let mut workers = JoinSet::new();
    for _ in 0..count {
        let request = request();
        workers.spawn(async move {
            loop {
                let _permit = request.clone().await.unwrap();
                sleep(hold).await;
            }
        });
    }
    workers
}

#[tokio::test(start_paused = true)]
async fn permit_is_granted_beside_looping_workers_and_long_holds_in_memory() {
    for (nodes, permits, long_holds) in [(1, 1, 0), (1, 2, 0), (3, 2, 1), (1, 20, 19), (1, 20, 0)] {
        for hold in [millis(20), secs(1), secs(7)] {
            let fixture = Fixture::in_memory(nodes);
            let request = || fixture.manager().semaphore("k", permits);
            let _long_holds = join_all((0..long_holds).map(|_| request().acquire())).await;
            // One manager for all workers, so that each hand-over is local.
            let shared = request();
            let _workers = start_looping_workers(permits - long_holds + 1, hold, || shared.clone());
            sleep(millis(5)).await;
            for _ in 0..5 {
                let permit = request().wait_timeout(millis(200) + 4 * hold).await;
                assert!(
                    permit.is_ok(),
                    "{permits} permits, {long_holds} held, {hold:?}: {permit:?}"
                );
                drop(permit);
                sleep(hold * 5 / 4).await;
            }
        }
    }
}

#[tokio::test]
async fn request_tries_permit_that_its_manager_released_last_in_memory() {
    let request = Fixture::in_memory(1).manager().semaphore("k", 100);
    let key = request.clone().await.unwrap().key().to_owned();
    for _ in 0..5 {
        assert_eq!(request.clone().await.unwrap().key(), key);
    }
}

#[tokio::test]
async fn permit_is_granted_beside_looping_workers_without_notices() {
    let fixture = Fixture::with_servers(1);
    let request = || {
        let builder = LockManager::single(super::queue::pooled(&fixture.servers()[0]));
        builder.node_timeout(secs(10)).build().unwrap().semaphore("k", 2)
    };
    let shared = request();
    let _workers = start_looping_workers(4, millis(5), || shared.clone());
    eventually("both permits are held", async || fixture.lock_keys().len() == 2).await;
    for _ in 0..3 {
        drop(with_timeout(request().acquire()).await.unwrap());
    }
}

#[tokio::test]
async fn short_wait_for_permit_sends_no_more_commands_in_large_group() {
    let fixture = Fixture::with_servers(1);
    let (server, manager) = (&fixture.servers()[0], fixture.manager());
    let keys = (0..1_024).map(|index| format!("k#{index}"));
    let mut held = manager.lock_all(keys).try_acquire().await.unwrap().into_guards();
    server.reset_calls();
    without_timers(async {
        let release = async {
            // A waiter subscribes after its first search.
            while server.subscriber_count("{k#0}:released") == 0 {
                tokio::task::yield_now().await;
            }
            drop(held.pop());
        };
        let (permit, ()) = tokio::join!(manager.semaphore("k", 1_024).acquire(), release);
        drop(permit.unwrap());
    })
    .await;
    assert!(server.calls("pttl") < 10, "{}", server.calls("pttl"));
}

#[tokio::test(start_paused = true)]
async fn waiter_in_large_group_wakes_when_permit_expires_in_memory() {
    for (ttl, limit) in [(millis(200), millis(510)), (secs(1), millis(1_010))] {
        let fixture = Fixture::in_memory(1);
        let keys = (1..100).map(|index| format!("k#{index}"));
        let _held = fixture.manager().lock_all(keys).await.unwrap();
        fixture.manager().lock("k#0").ttl(ttl).await.unwrap().forget();
        drop(
            timeout(limit, fixture.manager().semaphore("k", 100).acquire()).await.unwrap().unwrap(),
        );
    }
}

#[tokio::test]
async fn waiter_for_permit_has_few_turns_and_gives_them_up() {
    let turn_count = |server: &Server| server.query::<Vec<String>>(&["KEYS", "*{next}*"]).len();
    for permits in [2, 1_024] {
        let fixture = Fixture::with_servers(1);
        let (server, holder) = (&fixture.servers()[0], fixture.manager());
        let keys = (0..permits).map(|index| format!("k#{index}"));
        let _held = holder.lock_all(keys).try_acquire().await.unwrap();
        let waiter = tokio::spawn(fixture.manager().semaphore("k", permits).acquire());
        eventually("the waiter has a turn", async || turn_count(server) > 0).await;
        // Each notice makes the waiter try that key, as if it had changed hands.
        without_timers(async {
            for index in 0..permits.min(20) {
                let (channel, calls) = (format!("{{k#{index}}}:released"), server.script_calls());
                // A notice that arrives during a search may lead to a scan only, so publish until a script runs.
                for release_id in (1_u64..).take_while(|_| server.script_calls() == calls) {
                    server.command(&["PUBLISH", &channel, &release_id.to_string()]);
                    tokio::task::yield_now().await;
                }
                assert!(turn_count(server) <= 4);
            }
        })
        .await;
        for turn in server.query::<Vec<String>>(&["KEYS", "*{next}*"]) {
            server.command(&["PERSIST", &turn]);
        }
        waiter.abort();
        eventually("the turns are given up", async || turn_count(server) == 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writer_with_limited_retries_keeps_turn_during_long_delay_in_memory() {
    for max_retries in [1, 2] {
        let fixture = Fixture::in_memory(3);
        let readers = fixture.manager();
        let first = readers.lock("k").shared().await.unwrap();
        let retry = Retry::jittered(secs(20), Duration::ZERO).max_retries(max_retries);
        let writer = tokio::spawn(fixture.manager().lock("k").retry(retry).acquire());
        for _ in 0..50 {
            sleep(millis(300)).await;
            assert!(readers.lock("k").shared().try_acquire().await.unwrap_err().is_contended());
        }
        drop(first);
        drop(timeout(millis(10), writer).await.unwrap().unwrap().unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn keeping_turn_neither_uses_nor_adds_retries_in_memory() {
    let fixture = Fixture::in_memory(1);
    let _guard = fixture.manager().lock("k").await.unwrap();
    let (retry, started) =
        (Retry::jittered(secs(7), Duration::ZERO).max_retries(2), Instant::now());
    let error = fixture.manager().lock("k").retry(retry).await.unwrap_err();
    assert_matches!(error, redlatch::Error::RetriesExhausted { attempts: 3, .. });
    assert!((secs(14)..secs(15)).contains(&started.elapsed()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn outage_during_long_delay_does_not_end_request_in_memory() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = || LockManager::single(node.clone()).ttl(secs(600)).build().unwrap();
    let guard = manager().lock("k").await.unwrap();
    let retry = Retry::jittered(secs(60), Duration::ZERO).max_retries(1);
    let waiter = tokio::spawn(manager().lock("k").retry(retry).acquire());
    sleep(secs(1)).await;
    faults.hang();
    sleep(secs(20)).await;
    faults.up();
    drop(guard);
    drop(waiter.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn key_of_chosen_owner_does_not_stop_renewal_of_turn_on_other_key_in_memory() {
    let fixture = Fixture::in_memory(1);
    let owner = redlatch::OwnerToken::new("me").unwrap();
    let _long_hold = fixture.manager().lock("a").owner(owner).await.unwrap();
    let shared = fixture.manager().lock_any(["b"]);
    let _workers = start_looping_workers(1, secs(5), || shared.clone());
    sleep(millis(5)).await;
    drop(fixture.manager().lock_any(["a", "b"]).wait_timeout(secs(11)).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn waiter_with_long_delay_gets_free_lock_when_turn_of_dead_waiter_ends_in_memory() {
    let fixture = Fixture::in_memory(1);
    fixture.manager().lock("k").ttl(millis(400)).await.unwrap().forget();
    let mut dead = Box::pin(fixture.manager().lock("k").acquire());
    assert!(timeout(millis(200), &mut dead).await.is_err());
    sleep(millis(250)).await;
    let retry = Retry::jittered(secs(60), Duration::ZERO).max_retries(3);
    drop(
        timeout(secs(1), fixture.manager().lock("k").retry(retry).acquire())
            .await
            .unwrap()
            .unwrap(),
    );
}

#[tokio::test(start_paused = true)]
async fn releases_use_up_no_retries_in_memory() {
    let fixture = Fixture::in_memory(3);
    let busy = fixture.manager().lock_any(["k"]);
    let _workers = start_looping_workers(1, millis(5), || busy.clone());
    sleep(millis(2)).await;
    let retry = Retry::jittered(millis(200), Duration::ZERO).max_retries(3);
    drop(fixture.manager().lock("k").retry(retry).await.unwrap());
}

#[tokio::test]
async fn refused_try_on_large_semaphore_reads_few_ttls() {
    let fixture = Fixture::with_servers(1);
    let server = &fixture.servers()[0];
    (0..200)
        .for_each(|permit| assert!(server.foreign_lock(&format!("s#{permit}"), "x", secs(600))));
    let error = fixture.manager().semaphore("s", 200).try_acquire().await.unwrap_err();
    assert!(error.retry_after().is_some(), "{error:?}");
    // The script of the first guess reads a TTL too.
    assert!(server.calls("pttl") <= 20, "{}", server.calls("pttl"));
}
