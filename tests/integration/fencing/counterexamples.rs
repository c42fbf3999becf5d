//! Counterexamples to plausible shortcuts in fencing and adoption. Each test builds a scenario in which the shortcut
//! would be unsafe, and checks that the implementation is not.
//!
//! Ann and Ben are two clients. Ann reaches two servers through proxies, so that a test can intervene between her
//! acquire and her raise. The third server is unreachable for her. All other clients connect directly.

use std::{assert_matches, time::Duration};

use redlatch::{
    ClockDrift, Error, FencingToken, LockGuard, LockManager, LockTicket, OwnerToken, Result,
};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::support::{
    Fixture, Proxy, Server, eventually, everywhere, millis, on_servers, secs, with_timeout,
};

everywhere!(
    adopt_checks_fencing_token_as_well_as_owner,
    stale_ticket_cannot_adopt_lock_of_next_owner,
);

on_servers!(
    adopted_guard_does_not_outlive_keys,
    adopt_does_not_revive_expired_lock,
    adopt_validity_starts_before_send,
);

/// Ann's raise finds a higher counter on the first server. If that reply still counted for her token, she would get the
/// same token that Ben held between her acquire and her raise.
#[tokio::test]
async fn raise_reply_above_token_does_not_count_for_token() {
    let scenario = Scenario::new([4, 8, 8]).await;
    let ann = scenario.start_ann_acquire().await;
    // Ann's key disappears from the first server, and Ben acquires the lock on the first and the third.
    let [one, two, three] = scenario.servers();
    let owner = one.get("k").unwrap();
    one.del("k");
    let ben = scenario.ben().await.unwrap();
    assert_eq!(ben.fencing_token(), token(9), "equal to the second server's reply to Ann");
    // Ben's keys disappear too, and a late duplicate of Ann's acquire is granted on the first server.
    [one, three].iter().for_each(|server| server.del("k"));
    one.command(&["SET", "k", &owner, "PX", "600000"]);
    one.command(&["INCR", "{k}:fence"]);
    let ann = scenario.finish_ann_acquire(ann).await.unwrap();
    assert!(ann.fencing_token() > ben.fencing_token(), "{ann:?} after {ben:?}");
    assert_eq!(ann.fencing_token(), token(10));
    let exact = [one, two].map(|server| server.counter("{k}:fence"));
    assert_eq!(exact, [Some(token(10).get()); 2]);
}

#[tokio::test]
async fn raise_finding_higher_counter_increases_token() {
    let scenario = Scenario::new([4, 8, 8]).await;
    let ann = scenario.start_ann_acquire().await;
    scenario.preset(0, 20);
    let ann = scenario.finish_ann_acquire(ann).await.unwrap();
    assert_eq!(ann.fencing_token(), token(20));
    let [one, two, _] = scenario.servers();
    assert_eq!([one, two].map(|server| server.counter("{k}:fence")), [Some(token(20).get()); 2]);
}

/// Ann's raise to the first server is dropped. If she did not wait for its reply, she would hold the lock with the
/// second server's token, and Ben would then get a lower one.
#[tokio::test]
async fn acquire_fails_when_raise_is_lost() {
    let scenario = Scenario::new([1, 8, 1]).await;
    let ann = scenario.start_ann_acquire().await;
    scenario.proxies[0].drop_requests();
    scenario.proxies[1].heal();
    eventually("the raise is lost", async || scenario.proxies[0].dropped_requests() > 0).await;
    scenario.proxies[0].disconnect_all();
    let ann = with_timeout(ann).await.unwrap();
    // Delete any keys that Ann has, and block the second server so that Ben's majority is the other two.
    let [one, two, three] = scenario.servers();
    [one, two, three].iter().for_each(|server| server.del("k"));
    assert!(two.foreign_lock("k", "another", secs(600)));
    let ben = scenario.ben().await.unwrap();
    let ann = ann.map(|guard| guard.fencing_token());
    assert!(ann.as_ref().is_ok_and(|ann| ben.fencing_token() > *ann) || ann.is_err());
    assert_eq!(ben.fencing_token(), token(3));
    let error = ann.unwrap_err();
    assert!(error.is_unavailable() || error.is_contended(), "{error:?}");
}

#[tokio::test]
async fn acquire_completes_only_after_raise_is_confirmed() {
    let scenario = Scenario::new([1, 8, 1]).await;
    let ann = scenario.start_ann_acquire().await;
    scenario.proxies[0].hold_replies();
    scenario.proxies[1].heal();
    let [one, ..] = scenario.servers();
    let raised = async || one.counter("{k}:fence") == Some(token(9).get());
    eventually("the first server is raised", raised).await;
    assert!(!ann.is_finished(), "Ann has not received the reply to her raise");
    scenario.proxies[0].heal();
    let ann = with_timeout(ann).await.unwrap().unwrap();
    assert_eq!(ann.fencing_token(), token(9));
}

/// Ben holds the key on the first server when Ann's raise arrives. If the raise still succeeded, both would hold the
/// lock.
#[tokio::test]
async fn raise_is_refused_on_key_of_other_owner() {
    let scenario = Scenario::new([1, 8, 2]).await;
    let ann = scenario.start_ann_acquire().await;
    let [one, _, three] = scenario.servers();
    one.del("k");
    let ben = scenario.ben().await.unwrap();
    assert_eq!(ben.fencing_token(), token(3));
    let ann = scenario.finish_ann_acquire(ann).await;
    assert!(ann.is_err(), "{ann:?} beside {ben:?}");
    assert_eq!(one.counter("{k}:fence"), Some(token(3).get()), "nothing was raised");
    for server in [one, three] {
        assert_eq!(server.get("k").as_deref(), Some(ben.owner_token().as_str()));
    }
    with_timeout(ben.extend(secs(900))).await.expect("Ben still holds the lock");
    with_timeout(ben.release()).await.unwrap();
}

/// Ann's key is gone from the first server when her raise arrives. If the raise still succeeded, she would hold the
/// lock with only one server of three.
#[tokio::test]
async fn raise_is_refused_on_missing_key() {
    let scenario = Scenario::new([1, 8, 1]).await;
    let ann = scenario.start_ann_acquire().await;
    let [one, ..] = scenario.servers();
    one.del("k");
    let ann = scenario.finish_ann_acquire(ann).await;
    assert!(ann.is_err(), "{ann:?}");
    assert_eq!(one.counter("{k}:fence"), Some(token(2).get()), "nothing was raised");
    assert_eq!(one.get("k"), None, "the key was not restored");
    let ben = scenario.ben().await.unwrap();
    assert!(ben.is_valid());
}

/// The third server replies late, with a counter above the token that the other two reported. That reply must not
/// change the token, and the next holder's token must still be higher.
#[tokio::test]
async fn late_higher_counter_does_not_change_token() {
    let fixture = Fixture::with_servers(3);
    let proxies: Vec<_> = fixture.servers().iter().map(Proxy::start).collect();
    preset(&fixture, [1, 1, 50]);
    let manager = warmed_up_manager(proxies.iter().map(Proxy::url).collect()).await;
    proxies[2].hold_replies();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    assert_eq!(guard.fencing_token(), token(2));
    proxies[2].heal();
    for _ in 0..3 {
        with_timeout(guard.extend(secs(900))).await.unwrap();
    }
    assert_eq!(guard.fencing_token(), token(2));
    let late = async || fixture.servers()[2].counter("{k}:fence") == Some(token(51).get());
    eventually("the third server has granted a higher counter", late).await;
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_deleted("k").await;
    let next = with_timeout(manager.lock("k").acquire()).await.unwrap();
    assert!(next.fencing_token() > token(2), "{next:?}");
}

/// The worker loses its lock, another client holds it, and the worker acquires it again. If `adopt` checked only the
/// owner token, the old ticket would bring back a fencing token lower than the other client's.
async fn adopt_checks_fencing_token_as_well_as_owner(fixture: Fixture) {
    let worker = OwnerToken::new("worker-7").unwrap();
    let request = || fixture.manager().lock("k").ttl(secs(600)).owner(worker.clone());
    let old = request().await.unwrap().into_ticket();
    fixture.delete("k", &worker).await;
    let between = fixture.manager().lock("k").await.unwrap();
    let seen = between.fencing_token();
    with_timeout(between.release()).await.unwrap();
    let reacquired = request().await.unwrap();
    assert_eq!(reacquired.owner_token(), old.owner_token());
    match with_timeout(fixture.manager().adopt(old)).await {
        Ok(guard) => panic!("{:?} after {seen:?}", guard.fencing_token()),
        Err(error) => assert!(error.is_not_held(), "{error:?}"),
    }
    assert!(reacquired.fencing_token() > seen);
    with_timeout(reacquired.extend(secs(900)))
        .await
        .expect("the failed adopt did not affect the lock");
}

async fn stale_ticket_cannot_adopt_lock_of_next_owner(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").ttl(secs(600)).await.unwrap().into_ticket();
    fixture.delete("k", ticket.owner_token()).await;
    let other = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let error = with_timeout(fixture.manager().adopt(ticket)).await.unwrap_err();
    assert!(error.is_not_held(), "{error:?}");
    with_timeout(other.release()).await.expect("the failed adopt did not affect the lock");
}

/// The worker still has its old lock on one server, and newer locks on the other two. Checking only the owner on a
/// majority would mix different locks.
#[tokio::test]
async fn adopt_fails_when_majority_has_same_owner_with_other_tokens() {
    for kept in 0..3 {
        let fixture = Fixture::with_servers(3);
        let worker = OwnerToken::new("worker-7").unwrap();
        let ticket = held_everywhere(&fixture, &worker).await.into_ticket();
        for (n, server) in fixture.servers().iter().enumerate().filter(|(n, _)| *n != kept) {
            let counter = ticket.fencing_token().get() + u64::try_from(n).unwrap() + 1;
            server.command(&["SET", "{k}:fence", &counter.to_string()]);
        }
        let error = with_timeout(fixture.manager().adopt(ticket)).await.unwrap_err();
        assert!(error.is_not_held(), "{error:?}");
    }
}

/// A majority with both the right owner and the right token is enough, even if the counter has moved on a minority.
#[tokio::test]
async fn adopt_succeeds_when_counter_moved_on_minority() {
    let fixture = Fixture::with_servers(3);
    let worker = OwnerToken::new("worker-7").unwrap();
    let ticket: LockTicket = held_everywhere(&fixture, &worker).await.into_ticket();
    let moved = ticket.fencing_token().get() + 5;
    fixture.servers()[0].command(&["SET", "{k}:fence", &moved.to_string()]);
    let guard = with_timeout(fixture.manager().adopt(ticket.clone())).await.unwrap();
    assert_eq!(guard.fencing_token(), ticket.fencing_token());
}

/// The ticket's TTL is ten minutes, but the keys have ten seconds left. A guard that trusted the ticket would outlive
/// them, so `adopt` must extend the keys first.
async fn adopted_guard_does_not_outlive_keys(fixture: Fixture) {
    let ticket = held_everywhere(&fixture, &OwnerToken::random()).await.into_ticket();
    for server in fixture.servers() {
        server.command(&["PEXPIRE", "k", "10000"]);
    }
    let guard = with_timeout(fixture.manager().adopt(ticket)).await.unwrap();
    assert_guard_expires_before_keys(&fixture, &guard);
}

async fn adopt_does_not_revive_expired_lock(fixture: Fixture) {
    let ticket = held_everywhere(&fixture, &OwnerToken::random()).await.into_ticket();
    for server in fixture.servers() {
        server.command(&["PEXPIRE", "k", "1"]);
    }
    eventually("the keys expire", async || fixture.lock_keys().is_empty()).await;
    let error = with_timeout(fixture.manager().adopt(ticket)).await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
    assert!(fixture.lock_keys().is_empty());
}

/// Safety rule 5: if validity were counted from the reply, the guard would outlive the key.
async fn adopt_validity_starts_before_send(fixture: Fixture) {
    let proxies: Vec<_> = fixture.servers().iter().map(Proxy::start).collect();
    let builder = LockManager::quorum(proxies.iter().map(Proxy::url)).node_timeout(secs(20));
    let drift = ClockDrift::new(0.0, Duration::ZERO);
    let manager = builder.clock_drift(drift).build().unwrap();
    let ticket = held_everywhere(&fixture, &OwnerToken::random()).await.into_ticket();
    proxies.iter().for_each(|proxy| proxy.delay_replies(millis(300)));
    let guard = with_timeout(manager.adopt(ticket)).await.unwrap();
    assert!(guard.remaining() + millis(300) <= secs(600), "{guard:?}");
}

/// Asserts that the key outlives the guard's validity on a majority of servers.
fn assert_guard_expires_before_keys(fixture: &Fixture, guard: &LockGuard) {
    let mut expiries: Vec<_> = fixture
        .servers()
        .iter()
        .map(|server| Instant::now() + server.pttl("k").unwrap_or_default())
        .collect();
    expiries.sort_unstable();
    expiries.reverse();
    let quorum_expiry = expiries[fixture.servers().len() / 2];
    assert!(guard.valid_until() <= quorum_expiry, "valid for {:?}", guard.remaining());
}

/// Three servers, and Ann's manager with her proxies to the first two.
struct Scenario {
    fixture: Fixture,
    proxies: Vec<Proxy>,
    ann: LockManager,
}

impl Scenario {
    /// Starts three servers with these fencing counters, relative to `AHEAD`.
    async fn new(counters: [u64; 3]) -> Self {
        let fixture = Fixture::with_servers(3);
        preset(&fixture, counters);
        let proxies: Vec<_> = fixture.servers()[..2].iter().map(Proxy::start).collect();
        let unreachable_url = "redis://127.0.0.1:1".to_owned();
        let urls = proxies.iter().map(Proxy::url).chain([unreachable_url]).collect();
        Self { fixture, proxies, ann: warmed_up_manager(urls).await }
    }

    fn servers(&self) -> [&Server; 3] {
        [0, 1, 2].map(|n| &self.fixture.servers()[n])
    }

    fn preset(&self, server: usize, counter: u64) {
        let counter = (AHEAD + counter).to_string();
        self.fixture.servers()[server].command(&["SET", "{k}:fence", &counter]);
    }

    /// Starts Ann's acquire. On return, both servers have granted it, but the second reply is held back, so she has not
    /// sent a raise yet.
    async fn start_ann_acquire(&self) -> JoinHandle<Result<LockGuard>> {
        self.proxies[1].hold_replies();
        let ann = tokio::spawn(self.ann.lock("k").ttl(secs(600)).try_acquire());
        eventually("both have voted", async || {
            self.fixture.servers()[..2].iter().all(|server| server.get("k").is_some())
        })
        .await;
        ann
    }

    /// Delivers the second reply, so that Ann sends her raise, and waits for her acquire to finish.
    async fn finish_ann_acquire(&self, ann: JoinHandle<Result<LockGuard>>) -> Result<LockGuard> {
        self.proxies[1].heal();
        with_timeout(ann).await.expect("Ann's task does not panic")
    }

    async fn ben(&self) -> Result<LockGuard> {
        with_timeout(self.fixture.manager().lock("k").ttl(secs(600)).try_acquire()).await
    }
}

/// A manager that has connected to every reachable server and loaded the scripts there.
async fn warmed_up_manager(urls: Vec<String>) -> LockManager {
    let manager = LockManager::quorum(urls).node_timeout(secs(20)).build().unwrap();
    with_timeout(manager.ping()).await;
    for _ in 0..3 {
        let guard = with_timeout(manager.lock("warm").acquire()).await.unwrap();
        with_timeout(guard.extend(secs(60))).await.unwrap();
        with_timeout(guard.release()).await.unwrap();
    }
    eventually("every server has released the warm-up lock", async || {
        with_timeout(manager.inspect("warm"))
            .await
            .unwrap()
            .votes()
            .iter()
            .all(|vote| vote.owner_token().is_none())
    })
    .await;
    manager
}

/// Acquires the lock and waits until every server has the key.
async fn held_everywhere(fixture: &Fixture, owner: &OwnerToken) -> LockGuard {
    let request = fixture.manager().lock("k").ttl(secs(600)).owner(owner.clone());
    let guard = request.await.unwrap();
    eventually("every server has the key", async || {
        fixture.lock_keys().len() == fixture.servers().len()
    })
    .await;
    guard
}

fn preset(fixture: &Fixture, counters: [u64; 3]) {
    for (server, counter) in fixture.servers().iter().zip(counters) {
        server.command(&["SET", "{k}:fence", &(AHEAD + counter).to_string()]);
    }
}

fn token(number: u64) -> FencingToken {
    FencingToken::new(AHEAD + number)
}

/// A Unix time in microseconds, so far in the future that tokens depend only on the counters and not on the clock.
const AHEAD: u64 = 4_000_000_000_000_000;
