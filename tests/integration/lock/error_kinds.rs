//! How a failed acquire is classified: `AlreadyHeld`, `Unavailable` or `ValidityExpired`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{assert_matches, sync::Arc};

use redlatch::{ClockDrift, Error, LockManager, LockManagerBuilder, Retry};

use crate::support::{Fixture, Proxy, Server, eventually, millis, on_servers, secs, with_timeout};

on_servers!(
    late_grant_returns_validity_expired,
    late_grant_leaves_no_keys,
    acquire_gives_up_after_three_consecutive_late_rounds,
    retries_exhausted_by_late_rounds_has_validity_expired_source,
    acquire_succeeds_after_slow_nodes_recover,
    acquire_latency_is_subtracted_from_validity,
    extend_latency_is_subtracted_from_validity,
);

#[tokio::test]
async fn majority_held_with_dead_node_is_already_held() {
    for dead in 0..3 {
        let fixture = fixture_with_states(&states_at(3, dead, &[Dead], Held));
        let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
        assert_held(&error);
        let request = fixture.manager().lock("k").wait_timeout(secs(1));
        let error = with_timeout(request.acquire()).await.unwrap_err();
        assert!(error.is_timeout() && error.is_contended() && !error.is_unavailable());
    }
}

#[tokio::test]
async fn majority_held_with_paused_node_is_already_held() {
    for paused in 0..3 {
        let fixture = fixture_with_states(&states_at(3, paused, &[Paused], Held));
        let builder = fixture.builder().node_timeout(secs(3600));
        let manager = builder.build().unwrap();
        let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
        assert_held(&error);
    }
}

#[tokio::test]
async fn minority_held_with_dead_node_is_unavailable() {
    for offset in 0..3 {
        let fixture = fixture_with_states(&states_at(3, offset, &[Dead, Held], Free));
        let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
        assert_unavailable(&fixture, &error, offset, (2, 2));
        eventually("the free node is free again", async || {
            fixture.servers()[(offset + 2) % 3].lock_keys().is_empty()
        })
        .await;
    }
}

#[tokio::test]
async fn minority_held_with_paused_node_is_unavailable() {
    let fixture = fixture_with_states(&[Paused, Held, Free]);
    let manager = fixture.builder().node_timeout(millis(500)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert_unavailable(&fixture, &error, 0, (2, 2));
}

#[tokio::test]
async fn one_held_two_dead_of_three_is_unavailable() {
    let fixture = fixture_with_states(&[Dead, Dead, Held]);
    let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { needed: 2, reached: 0..=1, .. });
    assert_eq!(error.node_errors().len(), 2);
}

#[tokio::test]
async fn three_held_two_dead_of_five_is_already_held() {
    let fixture = fixture_with_states(&[Dead, Held, Held, Dead, Held]);
    assert_held(&with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err());
}

#[tokio::test]
async fn two_held_two_dead_of_five_is_unavailable() {
    let fixture = fixture_with_states(&[Held, Dead, Free, Held, Dead]);
    let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { needed: 3, reached: 2..=3, .. });
    assert_eq!(error.node_errors().len(), 2);
}

#[tokio::test]
async fn two_held_three_dead_of_five_is_unavailable() {
    let fixture = fixture_with_states(&[Dead, Held, Held, Dead, Dead]);
    let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { needed: 3, reached: 0..=2, .. });
}

#[tokio::test]
async fn acquire_succeeds_with_three_free_of_five() {
    let fixture = fixture_with_states(&[Held, Held, Free, Free, Free]);
    drop(with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap());
    let fixture = fixture_with_states(&[Held, Dead, Free, Free, Free]);
    drop(with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap());
}

#[tokio::test]
async fn two_of_four_nodes_are_not_quorum() {
    let fixture = fixture_with_states(&[Held, Held, Free, Free]);
    assert_held(&with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err());
    let fixture = fixture_with_states(&[Dead, Dead, Free, Free]);
    let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { needed: 3, .. });
    let fixture = fixture_with_states(&[Dead, Free, Free, Free]);
    drop(with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap());
}

#[tokio::test]
async fn acquire_keeps_waiting_while_majority_replies() {
    let fixture = fixture_with_states(&[Dead, Held, Free]);
    let manager = fixture.builder().outage_patience(Duration::ZERO).build().unwrap();
    let (rounds, retry) = counting_retry();
    let waiting = tokio::spawn(manager.lock("k").retry(retry).acquire());
    eventually("the acquire has retried several times", async || rounds.load(Ordering::SeqCst) > 3)
        .await;
    fixture.servers()[1].del("k");
    drop(with_timeout(waiting).await.unwrap().expect("the holder is gone"));
}

#[tokio::test]
async fn retry_after_is_at_most_time_until_majority_is_free() {
    for (nodes, at_most) in [
        (&[HeldFor(100)][..], 100),
        (&[HeldFor(1000), HeldFor(100), Free][..], 100),
        (&[HeldFor(100), HeldFor(1000), HeldFor(500)][..], 500),
        (&[HeldFor(1000), HeldFor(100), Dead][..], 1000),
        (&[HeldFor(100), HeldFor(200), HeldFor(300), Free, Free][..], 100),
        (&[HeldFor(500), HeldFor(400), HeldFor(300), HeldFor(200), HeldFor(100)][..], 300),
    ] {
        let fixture = fixture_with_states(nodes);
        let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
        let Error::AlreadyHeld { retry_after: Some(left), .. } = error else {
            panic!("{nodes:?}: {error:?}");
        };
        assert!(!left.is_zero() && left <= secs(at_most), "{nodes:?}: {left:?}");
    }
}

async fn late_grant_returns_validity_expired(fixture: Fixture) {
    let (_proxies, manager) = slow(&fixture, 300);
    let error = with_timeout(manager.lock("k").ttl(millis(100)).try_acquire()).await.unwrap_err();
    let Error::ValidityExpired { key, ttl, elapsed, .. } = &error else {
        panic!("{error:?}");
    };
    assert_eq!((key.as_str(), *ttl), ("k", millis(100)));
    assert!(*elapsed >= millis(300), "{elapsed:?}");
    assert!(error.key() == Some("k") && error.node_errors().is_empty());
    assert!(![error.is_contended(), error.is_unavailable(), error.is_timeout()].contains(&true));
    assert!(![error.is_not_held(), error.is_lost(), error.is_config()].contains(&true));
}

async fn late_grant_leaves_no_keys(fixture: Fixture) {
    // The drift allowance leaves less validity than the reply delay. The key's TTL is long, so only a release can
    // remove it in time.
    let (_proxies, builder) = slow_builder(&fixture, 300);
    let drift = ClockDrift::new(0.0, millis(599_900));
    let manager = builder.ttl(secs(600)).clock_drift(drift).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::ValidityExpired { .. });
    fixture.wait_until_empty("k").await;
}

async fn acquire_gives_up_after_three_consecutive_late_rounds(fixture: Fixture) {
    let (_proxies, builder) = slow_builder(&fixture, 60);
    let manager = builder.build().unwrap();
    let (retries, retry) = counting_retry();
    let request = manager.lock("k").ttl(millis(40)).retry(retry);
    let error = with_timeout(request.acquire()).await.unwrap_err();
    assert_matches!(error, Error::ValidityExpired { .. });
    assert_eq!(retries.load(Ordering::SeqCst), 2, "three rounds need two retry delays");
}

async fn retries_exhausted_by_late_rounds_has_validity_expired_source(fixture: Fixture) {
    let (_proxies, manager) = slow(&fixture, 60);
    let retry = Retry::jittered(millis(1), millis(1)).max_retries(1);
    let request = manager.lock("k").ttl(millis(40)).retry(retry);
    let error = with_timeout(request.acquire()).await.unwrap_err();
    let Error::RetriesExhausted { attempts: 2, source, .. } = &error else {
        panic!("{error:?}");
    };
    assert_matches!(**source, Error::ValidityExpired { .. });
    assert!(!error.is_contended() && !error.is_unavailable());
}

async fn acquire_succeeds_after_slow_nodes_recover(fixture: Fixture) {
    let (proxies, manager) = slow(&fixture, 300);
    with_timeout(manager.lock("k").ttl(millis(100)).try_acquire()).await.unwrap_err();
    proxies.iter().for_each(Proxy::heal);
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
}

async fn acquire_latency_is_subtracted_from_validity(fixture: Fixture) {
    let (_proxies, builder) = slow_builder(&fixture, 300);
    let manager = builder.clock_drift(NO_DRIFT).build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    assert!(guard.remaining() + millis(300) <= secs(60), "{guard:?}");
}

async fn extend_latency_is_subtracted_from_validity(fixture: Fixture) {
    let (proxies, builder) = slow_builder(&fixture, 0);
    let manager = builder.clock_drift(NO_DRIFT).build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    proxies.iter().for_each(|proxy| proxy.delay_replies(millis(300)));
    with_timeout(guard.extend(secs(600))).await.unwrap();
    assert!(guard.remaining() + millis(300) <= secs(600), "{guard:?}");
}

#[tokio::test]
async fn slow_minority_does_not_block_acquire_or_release() {
    let fixture = Fixture::with_servers(3);
    let slow = Proxy::start(&fixture.servers()[0]);
    slow.delay_replies(secs(3600));
    let urls = [slow.url(), fixture.servers()[1].url(), fixture.servers()[2].url()];
    let manager = LockManager::quorum(urls).node_timeout(secs(3600)).build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).try_acquire()).await.unwrap();
    assert!(guard.is_valid());
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn error_changes_from_already_held_to_unavailable_when_server_dies() {
    let fixture = fixture_with_states(&[Held]);
    assert_held(&fixture.manager().lock("k").try_acquire().await.unwrap_err());
    fixture.servers()[0].kill();
    let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    fixture.servers().iter().for_each(Server::restart);
    drop(with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap());
}

/// The initial state of a node.
#[derive(Clone, Copy, Debug)]
enum State {
    Free,
    /// Another owner holds the key.
    Held,
    /// Another owner holds the key for this many seconds.
    HeldFor(u64),
    Dead,
    Paused,
}

use State::{Dead, Free, Held, HeldFor, Paused};

/// Starts one server for each state.
fn fixture_with_states(states: &[State]) -> Fixture {
    let fixture = Fixture::with_servers(states.len());
    for (server, state) in fixture.servers().iter().zip(states) {
        match state {
            Free => {}
            Held => assert!(server.foreign_lock("k", "another", secs(600))),
            HeldFor(end) => assert!(server.foreign_lock("k", "another", secs(*end))),
            Dead => server.kill(),
            Paused => server.pause(),
        }
    }
    fixture
}

/// The states of `n` nodes: `some` from index `first` onwards, wrapping around, and `rest` everywhere else.
fn states_at(n: usize, first: usize, some: &[State], rest: State) -> Vec<State> {
    let mut all = vec![rest; n];
    for (step, state) in some.iter().enumerate() {
        all[(first + step) % n] = *state;
    }
    all
}

fn assert_held(error: &Error) {
    assert_matches!(error, Error::AlreadyHeld { .. });
    assert!(error.is_contended() && !error.is_unavailable() && error.node_errors().is_empty());
}

/// Asserts that `error` is `Unavailable` with these `(needed, reached)` counts, and names only the server at
/// `failed_index`.
fn assert_unavailable(
    fixture: &Fixture,
    error: &Error,
    failed_index: usize,
    counts: (usize, usize),
) {
    let Error::Unavailable { needed, reached, nodes, .. } = error else {
        panic!("{error:?}");
    };
    assert_eq!((*needed, *reached), counts, "{error:?}");
    let failed_nodes: Vec<_> = nodes.iter().map(redlatch::NodeError::node).collect();
    assert_eq!(failed_nodes, [fixture.servers()[failed_index].name()]);
    assert!(error.is_unavailable() && !error.is_contended());
}

/// A manager whose servers reply after `delay` milliseconds.
fn slow(fixture: &Fixture, delay: u64) -> (Vec<Proxy>, LockManager) {
    let (proxies, builder) = slow_builder(fixture, delay);
    (proxies, builder.build().unwrap())
}

fn slow_builder(fixture: &Fixture, delay: u64) -> (Vec<Proxy>, LockManagerBuilder) {
    let proxies: Vec<_> = fixture.servers().iter().map(Proxy::start).collect();
    proxies.iter().for_each(|proxy| proxy.delay_replies(millis(delay)));
    let builder = LockManager::quorum(proxies.iter().map(Proxy::url));
    (proxies, builder.node_timeout(secs(20)).release_timeout(secs(20)))
}

/// A retry policy with 1 ms delays, and a counter of the retries.
fn counting_retry() -> (Arc<AtomicU32>, Retry) {
    let retries = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&retries);
    let retry = Retry::from_fn(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        millis(1)
    });
    (retries, retry.max_retries(u32::MAX))
}

const NO_DRIFT: ClockDrift = ClockDrift::new(0.0, Duration::ZERO);

#[tokio::test]
async fn shortened_owner_token_is_named_as_cause_in_memory() {
    let manager = LockManager::in_memory();
    let guard = manager.lock("k").holder("web").await.unwrap();
    let shortened = redlatch::OwnerToken::new(guard.owner_token().to_string()).unwrap();
    let ticket =
        redlatch::LockTicket::new("k", shortened.clone(), guard.fencing_token(), guard.ttl());
    let released = manager.release("k", &shortened).await.unwrap_err();
    let extended = manager.try_extend("k", &shortened, guard.ttl()).await.unwrap_err();
    for error in [released, extended, manager.adopt(ticket).await.unwrap_err()] {
        assert!(error.is_not_held() && error.to_string().contains("`as_str()`"), "{error}");
    }
    let other = manager.release("k", &redlatch::OwnerToken::random()).await.unwrap_err();
    assert!(other.is_not_held() && !other.to_string().contains("as_str"), "{other}");
}

#[tokio::test(start_paused = true)]
async fn holder_and_retry_after_are_found_behind_timeout_and_retries_in_memory() {
    let manager = LockManager::in_memory();
    let _guard = manager.lock("k").holder("web").ttl(secs(60)).await.unwrap();
    let retry = Retry::jittered(millis(1), millis(1)).max_retries(1);
    for error in [
        manager.lock("k").try_acquire().await.unwrap_err(),
        manager.lock("k").wait_timeout(secs(1)).await.unwrap_err(),
        manager.lock("k").retry(retry).await.unwrap_err(),
    ] {
        assert_eq!(error.holder(), Some("web"), "{error}");
        assert!((secs(58)..=secs(60)).contains(&error.retry_after().unwrap()), "{error}");
    }
    assert_eq!((Error::Closed.holder(), Error::Closed.retry_after()), (None, None));
}
