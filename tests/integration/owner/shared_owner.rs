//! `acquire_or_extend`: guards that share an owner token share one lock.

use redlatch::deadpool_redis::Config;
use redlatch::{Error, LockManager, LossReason, OwnerToken};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{
    Fixture, Server, eventually, everywhere, millis, on_servers, secs, with_timeout,
};

everywhere!(
    a_free_lock_is_acquired,
    a_free_lock_is_acquired_without_an_owner_token_too,
    the_owners_lock_is_extended,
    the_owners_lock_is_not_shortened,
    guards_of_one_owner_share_the_fencing_token,
    a_lock_taken_anew_gets_a_new_fencing_token,
    anothers_lock_is_waited_for,
    anothers_lock_is_kept_when_the_wait_ends,
    releasing_one_guard_ends_the_lock_for_all,
    dropping_one_guard_ends_the_lock_for_all,
    a_lock_that_is_forgotten_at_once_is_shared,
);

on_servers!(the_owners_lock_is_extended_in_redis);

fn owner() -> OwnerToken {
    OwnerToken::new("worker-7").unwrap()
}

async fn a_free_lock_is_acquired(fixture: Fixture) {
    let request = fixture.manager().lock("k").owner(owner());
    let guard = request.acquire_or_extend().await.unwrap();
    assert!(guard.is_valid());
    assert_eq!(fixture.holder("k").await.as_deref(), Some("worker-7"));
}

async fn a_free_lock_is_acquired_without_an_owner_token_too(fixture: Fixture) {
    let guard = fixture.manager().lock("k").acquire_or_extend().await.unwrap();
    let holder = fixture.holder("k").await;
    assert_eq!(holder.as_deref(), Some(guard.owner_token().as_str()));
}

async fn the_owners_lock_is_extended(fixture: Fixture) {
    let first = fixture.manager().lock("k").owner(owner()).ttl(secs(20)).await.unwrap();
    let request = fixture.manager().lock("k").owner(owner()).ttl(secs(200));
    let second = request.acquire_or_extend().await.unwrap();
    assert!(second.valid_until() > first.valid_until() + secs(60));
}

async fn the_owners_lock_is_extended_in_redis(fixture: Fixture) {
    let _first = fixture.manager().lock("k").owner(owner()).ttl(secs(20)).await.unwrap();
    let request = fixture.manager().lock("k").owner(owner()).ttl(secs(200));
    let _second = request.acquire_or_extend().await.unwrap();
    let extended = fixture.servers().iter().filter(|server| server.pttl("k") > Some(secs(60)));
    assert!(extended.count() > fixture.servers().len() / 2);
}

async fn the_owners_lock_is_not_shortened(fixture: Fixture) {
    let _first = fixture.manager().lock("k").owner(owner()).ttl(secs(600)).await.unwrap();
    let request = fixture.manager().lock("k").owner(owner()).ttl(secs(5));
    let _second = request.acquire_or_extend().await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.expires_in() > Some(secs(300)), "{status:?}");
}

async fn guards_of_one_owner_share_the_fencing_token(fixture: Fixture) {
    let manager = fixture.manager();
    let request = || manager.lock("k").owner(owner());
    let first = request().acquire().await.unwrap();
    let second = request().acquire_or_extend().await.unwrap();
    let third = fixture.manager().lock("k").owner(owner()).acquire_or_extend().await.unwrap();
    assert_eq!(first.fencing_token(), second.fencing_token());
    assert_eq!(first.fencing_token(), third.fencing_token());
}

async fn a_lock_taken_anew_gets_a_new_fencing_token(fixture: Fixture) {
    let request = || fixture.manager().lock("k").owner(owner());
    let first = request().acquire_or_extend().await.unwrap();
    let old = first.fencing_token();
    first.release().await.unwrap();
    let second = request().acquire_or_extend().await.unwrap();
    assert!(second.fencing_token() > old);
}

async fn anothers_lock_is_waited_for(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let waiter = tokio::spawn(fixture.manager().lock("k").owner(owner()).acquire_or_extend());
    sleep(millis(20)).await;
    assert!(!waiter.is_finished(), "the lock is held");
    guard.release().await.unwrap();
    let _guard = with_timeout(waiter).await.unwrap().unwrap();
}

async fn anothers_lock_is_kept_when_the_wait_ends(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let request = fixture.manager().lock("k").owner(owner()).wait_timeout(secs(1));
    let error = with_timeout(request.acquire_or_extend()).await.unwrap_err();
    assert!(error.is_timeout() && error.is_contended(), "{error:?}");
    let holder = fixture.holder("k").await;
    assert_eq!(holder.as_deref(), Some(guard.owner_token().as_str()));
}

async fn releasing_one_guard_ends_the_lock_for_all(fixture: Fixture) {
    let request = || fixture.manager().lock("k").owner(owner());
    let first = request().acquire_or_extend().await.unwrap();
    let second = request().acquire_or_extend().await.unwrap();
    second.release().await.unwrap();
    let error = first.extend(secs(60)).await.unwrap_err();
    assert!(matches!(error, Error::NotHeld { .. }), "{error:?}");
    assert_eq!(with_timeout(first.lost()).await, LossReason::Taken);
}

async fn dropping_one_guard_ends_the_lock_for_all(fixture: Fixture) {
    let request = || fixture.manager().lock("k").owner(owner());
    let first = request().acquire_or_extend().await.unwrap();
    drop(request().acquire_or_extend().await.unwrap());
    fixture.wait_until_empty("k").await;
    let error = first.try_extend(secs(60)).await.unwrap_err();
    assert!(matches!(error, Error::NotHeld { .. }), "{error:?}");
}

/// It was forgotten before the servers had even said that they do not know the script which marks it as held.
async fn a_lock_that_is_forgotten_at_once_is_shared(fixture: Fixture) {
    let manager = fixture.manager();
    let request = || manager.lock("k").owner(owner()).ttl(secs(600));
    fixture.servers().iter().for_each(|server| drop(server.command(&["SCRIPT", "FLUSH"])));
    let first = with_timeout(request().try_acquire()).await.unwrap();
    let token = first.fencing_token();
    first.forget();
    let second = with_timeout(request().acquire_or_extend()).await.unwrap();
    assert_eq!(second.fencing_token(), token);
}

/// A connection of redis-rs takes the mark of a held lock later than it is posted, when the guard has gone.
#[tokio::test]
async fn a_lock_that_is_forgotten_at_once_is_shared_through_a_pool() {
    let server = Server::start();
    let pool = Config::from_url(server.url()).create_pool(None).unwrap();
    let manager = LockManager::single(pool).node_timeout(secs(10)).build().unwrap();
    let request = || manager.lock("k").owner(owner()).ttl(secs(600));
    let first = with_timeout(request().try_acquire()).await.unwrap();
    let token = first.fencing_token();
    first.forget();
    let second = with_timeout(request().acquire_or_extend()).await.unwrap();
    assert_eq!(second.fencing_token(), token);
}

/// There is no use in waiting for the end of a lock that it may share. On the clock of a test, what is no wait takes no
/// time.
#[tokio::test(start_paused = true)]
async fn whoever_stands_behind_its_own_owner_in_the_queue_joins_at_once() {
    let fixture = Fixture::in_memory(3);
    let (manager, other) = (fixture.manager(), fixture.manager());
    let request = || manager.lock("k").owner(owner()).ttl(secs(600));
    let held = other.lock("k").ttl(secs(600)).await.unwrap();
    let first = tokio::spawn(request().acquire());
    sleep(millis(10)).await;
    let joiner = tokio::spawn(request().acquire_or_extend());
    sleep(millis(10)).await;
    held.release().await.unwrap();
    let first = first.await.unwrap().unwrap();
    let start = Instant::now();
    let joined = joiner.await.unwrap().unwrap();
    assert_eq!(joined.fencing_token(), first.fencing_token());
    assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
}

/// The stranger waits for the end of the lock, which may come only after the joiner has done its part.
#[tokio::test(start_paused = true)]
async fn whoever_stands_behind_a_stranger_joins_the_lock_of_its_owner() {
    let fixture = Fixture::in_memory(3);
    let (manager, other) = (fixture.manager(), fixture.manager());
    let request = || manager.lock("k").owner(owner()).ttl(secs(600));
    let held = other.lock("k").ttl(secs(600)).await.unwrap();
    let first = tokio::spawn(request().acquire());
    sleep(millis(10)).await;
    let stranger = tokio::spawn(manager.lock("k").acquire());
    sleep(millis(10)).await;
    let joiner = tokio::spawn(request().acquire_or_extend());
    sleep(millis(10)).await;
    held.release().await.unwrap();
    let first = first.await.unwrap().unwrap();
    let joined = timeout(secs(5), joiner).await.unwrap().unwrap().unwrap();
    assert_eq!(joined.fencing_token(), first.fencing_token());
    assert!(!stranger.is_finished());
    drop((first, joined));
    drop(stranger.await.unwrap().unwrap());
}

#[tokio::test]
async fn a_lock_is_released_where_it_was_put_back_beside_a_counter_that_went_on() {
    let fixture = Fixture::with_servers(3);
    let manager = fixture.manager();
    let request = manager.lock("k").owner(owner()).ttl(secs(600)).auto_renew_every(millis(20));
    let guard = request.acquire().await.unwrap();
    eventually("all have it", async || fixture.lock_keys().len() == 3).await;
    // As an attempt leaves it that got this one vote and gave it back.
    let counter = (guard.fencing_token().get() + 100).to_string();
    let node = &fixture.servers()[0];
    node.command(&["SET", "{k}:fence", &counter]);
    node.del("k");
    eventually("it is put back", async || node.get("k").is_some()).await;
    let known = node.script_calls() + 2;
    eventually("its renewals are answered", async || node.script_calls() > known).await;
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}
