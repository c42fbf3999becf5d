//! Throughput and command counts of semaphores under contention.

use std::time::Duration;

use futures_util::future::join_all;
use redlatch::{LockManager, Node};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Proxy, Server, eventually, millis, on_servers, with_timeout,
};

on_servers!(free_permits_are_acquired_concurrently);

/// Replies are held back until every task has sent its acquire, which requires the acquires to run concurrently.
async fn free_permits_are_acquired_concurrently(fixture: Fixture) {
    const CROWD: u64 = 40;
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let manager = builder.node_timeout(MAX_WAIT * 2).build().unwrap();
    drop(manager.ping().await);
    let before: Vec<_> = fixture.servers().iter().map(Server::script_calls).collect();
    proxies.iter().for_each(Proxy::hold_replies);
    let mut crowd = JoinSet::new();
    for _ in 0..CROWD {
        crowd.spawn(manager.semaphore("s", 64).acquire());
    }
    eventually("every acquire has reached every server", async || {
        fixture
            .servers()
            .iter()
            .zip(&before)
            .all(|(server, before)| server.script_calls() - before >= CROWD)
    })
    .await;
    proxies.iter().for_each(Proxy::heal);
    let permits = with_timeout(crowd.join_all()).await;
    assert!(permits.iter().all(|permit| permit.as_ref().unwrap().is_valid()));
}

/// Simulates one process and then four, with a round trip time of 1 ms.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn contended_semaphore_has_near_ideal_throughput() {
    const CROWD: u32 = 200;
    const PERMITS: u32 = 3;
    const WORK: Duration = millis(20);
    for processes in [1, 4] {
        let (node, faults) = Node::in_memory_with_faults();
        faults.delay(millis(1));
        let manager = || LockManager::single(node.clone()).build().unwrap();
        let managers: Vec<_> = (0..processes).map(|_| manager()).collect();
        let (began, mut crowd) = (Instant::now(), JoinSet::new());
        for manager in managers.iter().cycle().take(CROWD as usize) {
            let request = manager.semaphore("s", PERMITS as usize);
            crowd.spawn(async move {
                let permit = request.acquire().await.unwrap();
                sleep(WORK).await;
                permit.release().await.unwrap();
            });
        }
        crowd.join_all().await;
        let ideal = WORK * CROWD.div_ceil(PERMITS);
        let took = began.elapsed().as_secs_f64() / ideal.as_secs_f64();
        eprintln!(
            "{CROWD} of {processes} processes on {PERMITS} permits: {took:.2} of the ideal time"
        );
        assert!(took < 1.2, "{took} of the ideal time, for {processes} processes");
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
        let (has_asked, looks) = (server.calls("subscribe") >= 1, server.script_calls());
        token += 1;
        let _heard: u64 = server.query(&["PUBLISH", "{other}:released", &format!("{token} 0")]);
        sleep(millis(50)).await;
        has_asked && server.script_calls() > looks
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
    let take =
        (0..PERMITS).map(|n| managers[n % 2].semaphore("s", PERMITS).ttl(LONG_TTL).acquire());
    let held: Vec<_> = join_all(take).await.into_iter().map(Result::unwrap).collect();
    let each = (commands(server) - before) as f64 / PERMITS as f64;
    eprintln!("{each:.1} commands a permit");
    assert!(each <= 10.0, "{each} commands a permit");
    let error = with_timeout(managers[0].semaphore("s", PERMITS).try_acquire()).await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    drop(held);
}

/// The average number of commands per permit, including its release, when `workers` tasks each acquire and release
/// repeatedly.
async fn cost_of_turns(fixture: &Fixture, managers: usize, workers: usize, permits: usize) -> f64 {
    const TURNS: usize = 20;
    let (server, managers) =
        (&fixture.servers()[0], (0..managers).map(|_| fixture.manager()).collect::<Vec<_>>());
    for manager in &managers {
        with_timeout(manager.lock("first").acquire()).await.unwrap().release().await.unwrap();
    }
    let (before, mut crowd) = (commands(server), JoinSet::new());
    for manager in managers.iter().cycle().take(workers) {
        let request = manager.semaphore("s", permits).ttl(LONG_TTL);
        crowd.spawn(async move {
            for _ in 0..TURNS {
                let permit = with_timeout(request.clone().acquire()).await.unwrap();
                sleep(millis(2)).await;
                permit.release().await.unwrap();
            }
        });
    }
    crowd.join_all().await;
    (commands(server) - before) as f64 / (workers * TURNS) as f64
}

#[tokio::test]
async fn repeated_acquires_use_few_commands_per_permit() {
    let fixture = Fixture::with_servers(1);
    for managers in [1, 2, 32] {
        let each = cost_of_turns(&fixture, managers, 32, 100).await;
        assert!(each <= 20.0, "{each} commands a permit, with {managers} managers");
    }
    // Hold all but five slots for a long time. The workers must not waste commands on those.
    let holder = fixture.manager();
    let held = (0..95).map(|slot| holder.lock(format!("s#{slot}")).ttl(LONG_TTL).acquire());
    let held: Vec<_> = with_timeout(join_all(held)).await.into_iter().map(Result::unwrap).collect();
    let each = cost_of_turns(&fixture, 1, 32, 100).await;
    assert!(each <= 20.0, "{each} commands a permit of the last five");
    drop(held);
}

/// The minimum time to acquire and release a permit. Taking the minimum filters out other load on the machine.
async fn quickest_permit(manager: &LockManager) -> Duration {
    let mut quickest = Duration::MAX;
    for _ in 0..50 {
        let began = Instant::now();
        manager.semaphore("s", 10).acquire().await.unwrap().release().await.unwrap();
        quickest = quickest.min(began.elapsed());
    }
    quickest
}

/// An acquire that scanned all of the manager's locks would take dozens of times as long.
#[tokio::test]
async fn permit_latency_is_independent_of_number_of_other_locks() {
    let manager = LockManager::in_memory();
    let alone = quickest_permit(&manager).await;
    let others = (0..5_000).map(|n| manager.lock(format!("k{n}")).ttl(LONG_TTL).acquire());
    let others: Vec<_> = join_all(others).await.into_iter().map(Result::unwrap).collect();
    let beside = quickest_permit(&manager).await;
    assert!(beside < 10 * alone, "{beside:?} beside {} locks, {alone:?} alone", others.len());
}
