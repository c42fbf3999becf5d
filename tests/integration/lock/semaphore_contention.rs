//! Throughput and command counts of semaphores under contention.

use std::time::Duration;

use futures_util::future::join_all;
use redlatch::{LockManager, Node};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Proxy, Server, eventually, millis, on_servers, uses_pools,
    with_timeout,
};

on_servers!(free_permits_are_acquired_concurrently);

/// Replies are held back until every task has sent its acquire, which requires the acquires to run concurrently.
async fn free_permits_are_acquired_concurrently(fixture: Fixture) {
    const TASKS: u64 = 40;
    const POOL_MAX_IN_FLIGHT: u64 = 32;
    let in_flight = if uses_pools() { POOL_MAX_IN_FLIGHT } else { TASKS };
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let manager = builder.node_timeout(MAX_WAIT * 2).build().unwrap();
    drop(manager.ping().await);
    let before: Vec<_> = fixture.servers().iter().map(Server::script_calls).collect();
    proxies.iter().for_each(Proxy::hold_replies);
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        tasks.spawn(manager.semaphore("s", 64).acquire());
    }
    eventually("every acquire has reached every server", async || {
        fixture
            .servers()
            .iter()
            .zip(&before)
            .all(|(server, before)| server.script_calls() - before >= in_flight)
    })
    .await;
    proxies.iter().for_each(Proxy::heal);
    let permits = with_timeout(tasks.join_all()).await;
    assert!(permits.iter().all(|permit| permit.as_ref().unwrap().is_valid()));
}

/// Simulates one process and then four, with a round trip time of 1 ms.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn contended_semaphore_has_near_ideal_throughput() {
    const TASKS: u32 = 200;
    const PERMITS: u32 = 3;
    const WORK: Duration = millis(20);
    for processes in [1, 4] {
        let (node, faults) = Node::in_memory_with_faults();
        faults.delay(millis(1));
        let manager = || LockManager::single(node.clone()).build().unwrap();
        let managers: Vec<_> = (0..processes).map(|_| manager()).collect();
        let (started, mut tasks) = (Instant::now(), JoinSet::new());
        for manager in managers.iter().cycle().take(TASKS as usize) {
            let request = manager.semaphore("s", PERMITS as usize);
            tasks.spawn(async move {
                let permit = request.acquire().await.unwrap();
                sleep(WORK).await;
                permit.release().await.unwrap();
            });
        }
        with_timeout(tasks.join_all()).await;
        let ideal = WORK * TASKS.div_ceil(PERMITS);
        let ratio = started.elapsed().as_secs_f64() / ideal.as_secs_f64();
        eprintln!(
            "{TASKS} of {processes} processes on {PERMITS} permits: {ratio:.2} of the ideal time"
        );
        assert!(ratio < 1.2, "{ratio} of the ideal time, for {processes} processes");
    }
}

/// Replies are held back until every `SUBSCRIBE` has been sent, which requires them to be pipelined.
#[tokio::test]
async fn slot_subscriptions_are_pipelined() {
    let fixture = Fixture::with_servers(1);
    let (server, holder) = (&fixture.servers()[0], fixture.manager());
    let mut held = Vec::new();
    for slot in 0..8 {
        held.push(holder.lock(format!("s#{slot}")).await.unwrap());
    }
    let _other = holder.lock("other").await.unwrap();
    let proxy = Proxy::start(server);
    let node = Node::open(server.url()).unwrap().with_notices(proxy.url()).unwrap();
    let manager = LockManager::single(node).node_timeout(MAX_WAIT * 2).build().unwrap();
    let mut waiters = JoinSet::new();
    waiters.spawn(manager.lock("other").acquire());
    let mut token = 0;
    eventually("the waiter receives release notices", async || {
        let (is_subscribed, scripts_before) =
            (server.calls("subscribe") >= 1, server.script_calls());
        token += 1;
        let _receivers: u64 = server.query(&["PUBLISH", "{other}:released", &format!("{token} 0")]);
        sleep(millis(50)).await;
        is_subscribed && server.script_calls() > scripts_before
    })
    .await;
    proxy.hold_replies();
    waiters.spawn(manager.semaphore("s", 8).acquire());
    eventually("the manager has subscribed to every slot", async || server.calls("subscribe") >= 9)
        .await;
    proxy.heal();
}

/// The number of commands that the server has run, including those called by scripts.
fn commands(server: &Server) -> u64 {
    server.all_calls().values().sum()
}

/// Each manager acquires half of the permits, so the last acquires must find a few free slots among many held ones.
#[tokio::test]
async fn two_managers_filling_semaphore_use_few_commands_per_permit() {
    const PERMITS: usize = 400;
    let fixture = Fixture::with_servers(1);
    let (server, managers) = (&fixture.servers()[0], [fixture.manager(), fixture.manager()]);
    for manager in &managers {
        with_timeout(manager.lock("first").acquire()).await.unwrap().release().await.unwrap();
    }
    let before = commands(server);
    let acquires =
        (0..PERMITS).map(|n| managers[n % 2].semaphore("s", PERMITS).ttl(LONG_TTL).acquire());
    let held: Vec<_> = join_all(acquires).await.into_iter().map(Result::unwrap).collect();
    let per_permit = (commands(server) - before) as f64 / PERMITS as f64;
    eprintln!("{per_permit:.1} commands a permit");
    assert!(per_permit <= 10.0, "{per_permit} commands a permit");
    let error = with_timeout(managers[0].semaphore("s", PERMITS).try_acquire()).await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    drop(held);
}

/// The average number of commands per permit, including its release, when `workers` tasks each acquire and release
/// repeatedly.
async fn commands_per_permit(
    fixture: &Fixture,
    managers: usize,
    workers: usize,
    permits: usize,
) -> f64 {
    const ROUNDS: usize = 20;
    let (server, managers) =
        (&fixture.servers()[0], (0..managers).map(|_| fixture.manager()).collect::<Vec<_>>());
    for manager in &managers {
        with_timeout(manager.lock("first").acquire()).await.unwrap().release().await.unwrap();
    }
    let (before, mut tasks) = (commands(server), JoinSet::new());
    for manager in managers.iter().cycle().take(workers) {
        let request = manager.semaphore("s", permits).ttl(LONG_TTL);
        tasks.spawn(async move {
            for _ in 0..ROUNDS {
                let permit = with_timeout(request.clone().acquire()).await.unwrap();
                sleep(millis(2)).await;
                permit.release().await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    (commands(server) - before) as f64 / (workers * ROUNDS) as f64
}

#[tokio::test]
async fn repeated_acquires_use_few_commands_per_permit() {
    let fixture = Fixture::with_servers(1);
    for managers in [1, 2, 32] {
        let per_permit = commands_per_permit(&fixture, managers, 32, 100).await;
        assert!(per_permit <= 20.0, "{per_permit} commands a permit, with {managers} managers");
    }
    // Hold all but five slots for a long time. The workers must not waste commands on those.
    let holder = fixture.manager();
    let held = (0..95).map(|slot| holder.lock(format!("s#{slot}")).ttl(LONG_TTL).acquire());
    let held: Vec<_> = with_timeout(join_all(held)).await.into_iter().map(Result::unwrap).collect();
    let per_permit = commands_per_permit(&fixture, 1, 32, 100).await;
    assert!(per_permit <= 20.0, "{per_permit} commands a permit of the last five");
    drop(held);
}

/// The minimum time to acquire and release a permit. Taking the minimum filters out other load on the machine.
async fn min_permit_latency(manager: &LockManager) -> Duration {
    let mut fastest = Duration::MAX;
    for _ in 0..50 {
        let started = Instant::now();
        manager.semaphore("s", 10).acquire().await.unwrap().release().await.unwrap();
        fastest = fastest.min(started.elapsed());
    }
    fastest
}

/// An acquire that scanned all of the manager's locks would take dozens of times as long.
#[tokio::test]
async fn permit_latency_is_independent_of_number_of_other_locks() {
    let manager = LockManager::in_memory();
    let alone = min_permit_latency(&manager).await;
    let others = (0..5_000).map(|n| manager.lock(format!("k{n}")).ttl(LONG_TTL).acquire());
    let others: Vec<_> = join_all(others).await.into_iter().map(Result::unwrap).collect();
    let with_others = min_permit_latency(&manager).await;
    assert!(
        with_others < 10 * alone,
        "{with_others:?} beside {} locks, {alone:?} alone",
        others.len()
    );
}
