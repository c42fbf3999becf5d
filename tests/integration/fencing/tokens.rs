//! Fencing tokens increase from each holder to the next, and their counters are retained.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redlatch::{FencingToken, LockManager, OwnerToken, Retry};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::{
    Fixture, Rng, Server, eventually, everywhere, millis, on_servers, secs, with_timeout,
};

everywhere!(
    tokens_increase_with_each_holder,
    tokens_increase_in_acquisition_order_under_contention,
    extend_keeps_fencing_token,
    tokens_increase_after_abandoned_lock,
    fencing_token_is_nonzero,
    tokens_increase_across_unfenced_lock,
);

on_servers!(
    majority_of_counters_equals_token,
    token_exceeds_counters_far_ahead_of_clock,
    tokens_increase_after_all_counters_are_lost,
    renewal_keeps_fencing_token,
    unfenced_lock_preserves_counters_ahead_of_clock,
    each_use_resets_counter_ttl_to_retention,
    counter_retention_defaults_to_one_day,
    counter_is_retained_for_twice_long_ttl,
    held_mark_does_not_shorten_counter_ttl,
    invalid_counter_fails_acquire_and_is_left_unchanged,
);

async fn tokens_increase_with_each_holder(fixture: Fixture) {
    let managers = [fixture.manager(), fixture.manager()];
    let mut last = FencingToken::new(0);
    for n in 0..20 {
        let guard = managers[n % 2].lock("k").acquire().await.unwrap();
        assert!(guard.fencing_token() > last);
        last = guard.fencing_token();
        guard.release().await.unwrap();
    }
}

async fn tokens_increase_in_acquisition_order_under_contention(fixture: Fixture) {
    let tokens = Arc::new(Mutex::new(Vec::new()));
    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        tasks.spawn(record_tokens(fixture.manager(), Arc::clone(&tokens)));
    }
    with_timeout(tasks.join_all()).await;
    let tokens = tokens.lock().unwrap();
    assert_eq!(tokens.len(), 4 * 15);
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

async fn record_tokens(manager: LockManager, tokens: Arc<Mutex<Vec<FencingToken>>>) {
    for _ in 0..15 {
        let request = manager.lock("k").retry(Retry::jittered(millis(0), millis(10)));
        let guard = request.acquire().await.unwrap();
        tokens.lock().unwrap().push(guard.fencing_token());
        guard.release().await.unwrap();
    }
}

async fn extend_keeps_fencing_token(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let token = guard.fencing_token();
    guard.extend(secs(60)).await.unwrap();
    assert_eq!(guard.fencing_token(), token);
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.fencing_token(), Some(token));
}

async fn tokens_increase_after_abandoned_lock(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(millis(500)).await.unwrap();
    let token = guard.fencing_token();
    guard.forget();
    let next = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
    assert!(next.fencing_token() > token);
}

async fn fencing_token_is_nonzero(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    assert!(guard.fencing_token().get() > 0);
    assert_eq!(u64::from(guard.fencing_token()), guard.fencing_token().get());
    assert_eq!(guard.fencing_token().to_string(), guard.fencing_token().get().to_string());
}

async fn tokens_increase_across_unfenced_lock(fixture: Fixture) {
    let (fenced, unfenced) = (fixture.manager(), fixture.builder().unfenced().build().unwrap());
    let mut last = FencingToken::NONE;
    for _ in 0..5 {
        let guard = fenced.lock("k").acquire().await.unwrap();
        assert!(guard.fencing_token() > last);
        last = guard.fencing_token();
        guard.release().await.unwrap();
        let guard = unfenced.lock("k").acquire().await.unwrap();
        assert!(guard.fencing_token() < last);
        guard.release().await.unwrap();
    }
}

async fn unfenced_lock_preserves_counters_ahead_of_clock(fixture: Fixture) {
    set_counters(&fixture, &vec![AHEAD; fixture.servers().len()]);
    let fenced = fixture.manager().lock("k").await.unwrap();
    let token = fenced.fencing_token();
    fenced.release().await.unwrap();
    let unfenced = fixture.manager().lock("k").unfenced().await.unwrap();
    unfenced.extend(secs(60)).await.unwrap();
    unfenced.release().await.unwrap();
    let next = fixture.manager().lock("k").await.unwrap();
    assert!(next.fencing_token() > token, "{next:?} after {token:?}");
}

async fn each_use_resets_counter_ttl_to_retention(fixture: Fixture) {
    let retention = secs(3_600);
    let manager = fixture.builder().fencing_retention(retention).build().unwrap();
    let guard = manager.lock("k").await.unwrap();
    wait_for_counter_ttl(&fixture, retention).await;
    shorten_counter_ttl(&fixture);
    guard.extend(secs(600)).await.unwrap();
    wait_for_counter_ttl(&fixture, retention).await;
    guard.release().await.unwrap();
    let _renewed = manager.lock("k").auto_renew_every(millis(20)).await.unwrap();
    fixture.wait_until_set("k").await;
    shorten_counter_ttl(&fixture);
    wait_for_counter_ttl(&fixture, retention).await;
}

async fn counter_retention_defaults_to_one_day(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    wait_for_counter_ttl(&fixture, DAY).await;
}

async fn counter_is_retained_for_twice_long_ttl(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(20 * HOUR).await.unwrap();
    wait_for_counter_ttl(&fixture, 40 * HOUR).await;
    shorten_counter_ttl(&fixture);
    guard.extend(23 * HOUR).await.unwrap();
    wait_for_counter_ttl(&fixture, 46 * HOUR).await;
}

/// The command that marks the lock as held carries no TTL, so it must keep the counter's current one.
async fn held_mark_does_not_shorten_counter_ttl(fixture: Fixture) {
    let owner = OwnerToken::new("worker-7").unwrap();
    let _guard = fixture.manager().lock("k").owner(owner).ttl(20 * HOUR).await.unwrap();
    eventually("the lock is marked as held", async || {
        let marked = |server: &Server| server.get("{k}:fence").is_some_and(|f| f.ends_with('h'));
        fixture.servers().iter().all(marked)
    })
    .await;
    wait_for_counter_ttl(&fixture, 40 * HOUR).await;
}

/// The acquire script sets the key before it reads the counter, so it must delete the key again if the counter is
/// invalid.
async fn invalid_counter_fails_acquire_and_is_left_unchanged(fixture: Fixture) {
    let command = |args: &[&str]| fixture.servers().iter().for_each(|s| drop(s.command(args)));
    let writes = [
        ("SET", &["garbage"][..]),
        ("SET", &["7 of 9"]),
        ("SET", &[""]),
        ("SET", &["9000000000000001"]),
        ("SET", &["99999999999999999999"]),
        ("HSET", &["field", "7"]),
    ];
    for (n, write) in writes.into_iter().enumerate() {
        // Each case has its own key, because a slow server may run an acquire only during the next case.
        let (key, fence) = (format!("k{n}"), format!("{{k{n}}}:fence"));
        command(&[&[write.0, &fence], write.1].concat());
        command(&["PEXPIRE", &fence, "100000"]);
        let before: Vec<_> = fixture.servers().iter().map(Server::dump_all).collect();
        let manager = fixture.manager();
        let error = with_timeout(manager.lock(key).ttl(secs(600)).try_acquire()).await.unwrap_err();
        assert!(error.is_unavailable(), "{write:?}: {error:?}");
        assert_eq!(with_timeout(manager.close()).await, 0);
        let after: Vec<_> = fixture.servers().iter().map(Server::dump_all).collect();
        assert_eq!(after, before, "{write:?}");
        let left = |server: &Server| server.pttl(&fence);
        assert!(fixture.servers().iter().all(|s| left(s).is_some_and(|left| left <= secs(100))));
    }
}

#[tokio::test]
async fn raise_does_not_shorten_counter_ttl() {
    let fixture = Fixture::with_servers(3);
    set_counters(&fixture, &[AHEAD, AHEAD + 5, AHEAD + 9]);
    let guard = fixture.manager().lock("k").ttl(20 * HOUR).await.unwrap();
    assert_majority_counter_is(&fixture, guard.fencing_token());
    wait_for_counter_ttl(&fixture, 40 * HOUR).await;
}

/// The key keeps its longer TTL, and a chosen owner's lock cannot be released without its counter.
#[tokio::test]
async fn shorter_extend_does_not_shorten_counter_ttl() {
    let fixture = Fixture::with_servers(3);
    let owner = OwnerToken::new("us").unwrap();
    let guard = fixture.manager().lock("k").owner(owner).ttl(20 * HOUR).await.unwrap();
    wait_for_counter_ttl(&fixture, 40 * HOUR).await;
    guard.extend(secs(10)).await.unwrap();
    wait_for_counter_ttl(&fixture, 40 * HOUR).await;
}

/// Waits until the counter's remaining TTL is about `retention` on every server.
async fn wait_for_counter_ttl(fixture: &Fixture, retention: Duration) {
    let is_kept = |server: &Server| {
        let left = server.pttl("{k}:fence");
        left.is_some_and(|left| left <= retention && retention < left + secs(10))
    };
    eventually("the counters are kept for the retention", async || {
        fixture.servers().iter().all(is_kept)
    })
    .await;
}

/// Sets the counters' TTL below any retention period, so that the next reset is visible.
fn shorten_counter_ttl(fixture: &Fixture) {
    fixture.servers().iter().for_each(|s| drop(s.command(&["PEXPIRE", "{k}:fence", "50000"])));
}

async fn majority_of_counters_equals_token(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    assert_majority_counter_is(&fixture, guard.fencing_token());
}

async fn token_exceeds_counters_far_ahead_of_clock(fixture: Fixture) {
    set_counters(&fixture, &vec![AHEAD; fixture.servers().len()]);
    let guard = fixture.manager().lock("k").await.unwrap();
    assert!(guard.fencing_token().get() > AHEAD);
    assert_majority_counter_is(&fixture, guard.fencing_token());
}

async fn tokens_increase_after_all_counters_are_lost(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let token = guard.fencing_token();
    guard.release().await.unwrap();
    fixture.servers().iter().for_each(Server::restart);
    let next = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
    assert!(next.fencing_token() > token, "the clock provides the lower bound");
}

async fn renewal_keeps_fencing_token(fixture: Fixture) {
    let request = fixture.manager().lock("k").auto_renew_every(millis(10));
    let guard = request.await.unwrap();
    let (token, first) = (guard.fencing_token(), guard.valid_until());
    eventually("the lock is renewed", async || guard.valid_until() > first).await;
    assert_eq!(guard.fencing_token(), token);
    assert_majority_counter_is(&fixture, token);
}

#[tokio::test]
async fn divergent_counters_converge_on_one_token() {
    let fixture = Fixture::with_servers(3);
    let mut rng = Rng::new(1);
    for _ in 0..60 {
        let counters: Vec<u64> = (0..3).map(|_| AHEAD + rng.below(10)).collect();
        assert_token_exceeds_median(&fixture, &counters).await;
    }
}

#[tokio::test]
async fn divergent_counters_on_five_servers_converge_on_one_token() {
    let fixture = Fixture::with_servers(5);
    let mut rng = Rng::new(2);
    for _ in 0..60 {
        let base = AHEAD + rng.below(1 << 40);
        let counters: Vec<u64> = (0..5).map(|_| base + rng.below(4)).collect();
        assert_token_exceeds_median(&fixture, &counters).await;
    }
}

/// Every earlier token was reported by a majority, so none can exceed the median counter.
async fn assert_token_exceeds_median(fixture: &Fixture, counters: &[u64]) {
    set_counters(fixture, counters);
    let guard = fixture.manager().lock("k").acquire().await.unwrap();
    let mut sorted = counters.to_vec();
    sorted.sort_unstable();
    let median = sorted[counters.len() / 2];
    assert!(guard.fencing_token().get() > median, "{counters:?}: {guard:?}");
    assert_majority_counter_is(fixture, guard.fencing_token());
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

#[tokio::test]
async fn tokens_increase_when_minority_loses_counter() {
    let fixture = Fixture::with_servers(3);
    set_counters(&fixture, &[AHEAD; 3]);
    let mut last = FencingToken::new(AHEAD);
    for n in 0..30 {
        let guard = fixture.manager().lock("k").acquire().await.unwrap();
        assert!(guard.fencing_token() > last);
        last = guard.fencing_token();
        guard.release().await.unwrap();
        fixture.wait_until_empty("k").await;
        assert_majority_counter_is(&fixture, last);
        let agreeing =
            fixture.servers().iter().filter(|s| s.counter("{k}:fence") == Some(last.get()));
        if agreeing.count() == 3 {
            fixture.servers()[n % 3].del("{k}:fence");
        }
    }
}

#[tokio::test]
async fn tokens_increase_across_alternating_majorities() {
    let fixture = Fixture::with_servers(3);
    set_counters(&fixture, &[AHEAD, AHEAD + 5, AHEAD + 9]);
    let mut last = FencingToken::new(AHEAD + 5);
    for n in 0..30 {
        let excluded = &fixture.servers()[n % 3];
        assert!(excluded.foreign_lock("k", "foreign", secs(600)));
        let guard = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
        assert!(guard.fencing_token() > last, "round {n}");
        last = guard.fencing_token();
        assert_majority_counter_is(&fixture, last);
        guard.release().await.unwrap();
        excluded.del("k");
        fixture.wait_until_empty("k").await;
    }
}

#[tokio::test]
async fn tokens_increase_when_servers_are_paused_in_turn() {
    let fixture = Fixture::with_servers(3);
    let manager = fixture.builder().node_timeout(millis(300)).build().unwrap();
    set_counters(&fixture, &[AHEAD; 3]);
    let mut last = FencingToken::new(AHEAD);
    for n in 0..9 {
        let excluded = &fixture.servers()[n % 3];
        excluded.pause();
        let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
        assert!(guard.fencing_token() > last, "round {n}");
        last = guard.fencing_token();
        guard.release().await.unwrap();
        excluded.resume();
        fixture.wait_until_empty("k").await;
    }
}

#[tokio::test]
async fn tokens_increase_when_keys_are_deleted_under_holders() {
    let fixture = Fixture::with_servers(3);
    let managers = [fixture.manager(), fixture.manager(), fixture.manager()];
    let mut rng = Rng::new(3);
    set_counters(&fixture, &[AHEAD, AHEAD + 1, AHEAD + 2]);
    let (mut last, mut forgotten) = (FencingToken::new(AHEAD + 1), Vec::new());
    for round in 0..150 {
        let spared = usize::try_from(rng.below(4)).unwrap();
        let victims = fixture.servers().iter().enumerate().filter(|(n, _)| *n != spared);
        victims.for_each(|(_, server)| server.del("k"));
        let guard =
            with_timeout(managers[round % 3].lock("k").ttl(secs(600)).acquire()).await.unwrap();
        assert!(guard.fencing_token() > last, "round {round}");
        // Otherwise a delayed acquire from this round could take a key that the next round deletes.
        eventually("every server has a lock key", async || fixture.lock_keys().len() == 3).await;
        last = guard.fencing_token();
        forgotten.push(guard);
    }
    assert_eq!(forgotten.len(), 150);
}

#[tokio::test]
async fn tokens_increase_while_old_holders_keep_renewing() {
    let fixture = Fixture::with_servers(3);
    let managers = [fixture.manager(), fixture.manager(), fixture.manager()];
    let mut rng = Rng::new(4);
    set_counters(&fixture, &[AHEAD, AHEAD + 3, AHEAD + 3]);
    let (mut last, mut old) = (FencingToken::new(AHEAD + 3), Vec::new());
    for round in 0..40 {
        let retry = Retry::jittered(millis(1), millis(5)).max_retries(u32::MAX);
        let request = managers[round % 3].lock("k").ttl(secs(600)).retry(retry);
        let acquire = request.auto_renew_every(millis(2)).acquire();
        let guard = with_timeout(while_deleting_keys(&fixture, &mut rng, acquire)).await.unwrap();
        assert!(guard.fencing_token() > last, "round {round}");
        last = guard.fencing_token();
        old.push(guard);
    }
}

/// Awaits `future` while repeatedly deleting the key on a random majority of servers.
async fn while_deleting_keys<F: Future>(fixture: &Fixture, rng: &mut Rng, future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        if let Ok(output) = timeout(millis(3), &mut future).await {
            return output;
        }
        let victim = usize::try_from(rng.below(3)).unwrap();
        fixture.servers()[victim].del("k");
        fixture.servers()[(victim + 1) % 3].del("k");
    }
}

#[tokio::test]
async fn acquire_or_extend_gets_new_token_after_key_is_deleted() {
    let fixture = Fixture::with_servers(3);
    let owner = OwnerToken::new("worker-7").unwrap();
    let request = || fixture.manager().lock("k").owner(owner.clone());
    let first = request().acquire_or_extend().await.unwrap();
    fixture.delete("k", &owner).await;
    let second = request().acquire_or_extend().await.unwrap();
    assert!(second.fencing_token() > first.fencing_token());
}

/// Sets the fencing counter of `k` on each server.
fn set_counters(fixture: &Fixture, counters: &[u64]) {
    for (server, counter) in fixture.servers().iter().zip(counters) {
        server.command(&["SET", "{k}:fence", &counter.to_string(), "PX", "86400000"]);
    }
}

/// Asserts that the counter equals `token` on a majority of servers.
fn assert_majority_counter_is(fixture: &Fixture, token: FencingToken) {
    let counters: Vec<_> = fixture.servers().iter().map(|s| s.counter("{k}:fence")).collect();
    let exact = counters.iter().filter(|counter| **counter == Some(token.get()));
    assert!(exact.count() > fixture.servers().len() / 2, "{counters:?}, token {token:?}");
}

const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A Unix time in microseconds that is far in the future, but still exactly representable as a double.
const AHEAD: u64 = 4_000_000_000_000_000;
