//! Many who want permits of a semaphore at the same time.

use std::time::Duration;

use futures_util::future::join_all;
use redlatch::{LockManager, Node};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::support::{BOUND, LASTING, Proxy, Server, Site, eventually, millis, on_servers, within};

on_servers!(free_permits_are_taken_at_the_same_time);

/// No answer comes before all have asked.
async fn free_permits_are_taken_at_the_same_time(site: Site) {
    const CROWD: u64 = 40;
    site.learns_the_scripts().await;
    let (proxies, builder) = site.proxied();
    let manager = builder.node_timeout(BOUND * 2).build().unwrap();
    drop(manager.ping().await);
    let before: Vec<_> = site.all().iter().map(Server::scripts).collect();
    proxies.iter().for_each(Proxy::hold_replies);
    let mut crowd = JoinSet::new();
    for _ in 0..CROWD {
        crowd.spawn(manager.semaphore("s", 64).acquire());
    }
    eventually("all have asked each server", async || {
        site.all().iter().zip(&before).all(|(server, before)| server.scripts() - before >= CROWD)
    })
    .await;
    proxies.iter().for_each(Proxy::heal);
    let permits = within(crowd.join_all()).await;
    assert!(permits.iter().all(|permit| permit.as_ref().unwrap().is_valid()));
}

/// One process, or several, whose every round trip takes a millisecond.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn few_permits_serve_many_in_almost_the_ideal_time() {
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

/// No answer comes before all channels are subscribed.
#[tokio::test]
async fn the_releases_of_many_slots_are_subscribed_to_at_the_same_time() {
    let site = Site::servers(1);
    let (server, holder) = (&site.all()[0], site.manager());
    let mut held = Vec::new();
    for slot in 0..8 {
        held.push(holder.lock(format!("s#{slot}")).await.unwrap());
    }
    let _other = holder.lock("other").await.unwrap();
    let proxy = Proxy::start(server);
    let node = Node::open(server.url()).unwrap().with_notices(proxy.url()).unwrap();
    let manager = LockManager::single(node).node_timeout(BOUND * 2).build().unwrap();
    let mut waiters = JoinSet::new();
    waiters.spawn(manager.lock("other").acquire());
    let mut token = 0;
    eventually("it hears of releases", async || {
        let (has_asked, looks) = (server.calls("subscribe") >= 1, server.scripts());
        token += 1;
        let _heard: u64 = server.query(&["PUBLISH", "{other}:released", &format!("{token} 0")]);
        sleep(millis(50)).await;
        has_asked && server.scripts() > looks
    })
    .await;
    proxy.hold_replies();
    waiters.spawn(manager.semaphore("s", 8).acquire());
    eventually("all are asked for", async || server.calls("subscribe") >= 9).await;
    proxy.heal();
}

/// All commands that a server has run, those of its scripts included.
fn commands(server: &Server) -> u64 {
    server.all_calls().values().sum()
}

/// Both take half of them, so that in the end few are free among many that are taken.
#[tokio::test]
async fn permits_that_two_managers_take_at_once_cost_a_few_commands() {
    const PERMITS: usize = 400;
    let site = Site::servers(1);
    let (server, managers) = (&site.all()[0], [site.manager(), site.manager()]);
    for manager in &managers {
        within(manager.lock("first").acquire()).await.unwrap().release().await.unwrap();
    }
    let before = commands(server);
    let take = (0..PERMITS).map(|n| managers[n % 2].semaphore("s", PERMITS).ttl(LASTING).acquire());
    let held: Vec<_> = join_all(take).await.into_iter().map(Result::unwrap).collect();
    let each = (commands(server) - before) as f64 / PERMITS as f64;
    eprintln!("{each:.1} commands a permit");
    assert!(each <= 10.0, "{each} commands a permit");
    let error = within(managers[0].semaphore("s", PERMITS).try_acquire()).await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    drop(held);
}

/// How many commands a permit costs, its release included, if so many workers each take one again and again.
async fn cost_of_turns(site: &Site, managers: usize, workers: usize, permits: usize) -> f64 {
    const TURNS: usize = 20;
    let (server, managers) =
        (&site.all()[0], (0..managers).map(|_| site.manager()).collect::<Vec<_>>());
    for manager in &managers {
        within(manager.lock("first").acquire()).await.unwrap().release().await.unwrap();
    }
    let (before, mut crowd) = (commands(server), JoinSet::new());
    for manager in managers.iter().cycle().take(workers) {
        let request = manager.semaphore("s", permits).ttl(LASTING);
        crowd.spawn(async move {
            for _ in 0..TURNS {
                let permit = within(request.clone().acquire()).await.unwrap();
                sleep(millis(2)).await;
                permit.release().await.unwrap();
            }
        });
    }
    crowd.join_all().await;
    (commands(server) - before) as f64 / (workers * TURNS) as f64
}

#[tokio::test]
async fn a_permit_costs_a_few_commands_while_many_workers_take_turns() {
    let site = Site::servers(1);
    for managers in [1, 2, 32] {
        let each = cost_of_turns(&site, managers, 32, 100).await;
        assert!(each <= 20.0, "{each} commands a permit, with {managers} managers");
    }
    // All but a few are taken for long, and nobody waits for them in vain.
    let holder = site.manager();
    let held = (0..95).map(|slot| holder.lock(format!("s#{slot}")).ttl(LASTING).acquire());
    let held: Vec<_> = within(join_all(held)).await.into_iter().map(Result::unwrap).collect();
    let each = cost_of_turns(&site, 1, 32, 100).await;
    assert!(each <= 20.0, "{each} commands a permit of the last five");
    drop(held);
}

/// The quickest of many permits, so that whatever else the machine does counts for neither.
async fn quickest_permit(manager: &LockManager) -> Duration {
    let mut quickest = Duration::MAX;
    for _ in 0..50 {
        let began = Instant::now();
        manager.semaphore("s", 10).acquire().await.unwrap().release().await.unwrap();
        quickest = quickest.min(began.elapsed());
    }
    quickest
}

/// Looking through all of them for a permit would take dozens of times as long.
#[tokio::test]
async fn a_permit_takes_no_longer_beside_thousands_of_other_locks() {
    let manager = LockManager::in_memory();
    let alone = quickest_permit(&manager).await;
    let others = (0..5_000).map(|n| manager.lock(format!("k{n}")).ttl(LASTING).acquire());
    let others: Vec<_> = join_all(others).await.into_iter().map(Result::unwrap).collect();
    let beside = quickest_permit(&manager).await;
    assert!(beside < 10 * alone, "{beside:?} beside {} locks, {alone:?} alone", others.len());
}
