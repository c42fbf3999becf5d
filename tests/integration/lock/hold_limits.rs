//! `max_hold`, `min_hold` and `warn_before`: limits on how long a lock is held, and the warning before it ends.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use redlatch::{LockTicket, LossReason, OwnerToken, Retry};
use tokio::time::{Instant, sleep};

use crate::support::{
    Events, Fixture, RecordedEvent, Server, eventually, everywhere, millis, on_servers, secs,
    with_timeout,
};

everywhere!(
    renewal_stops_at_max_hold,
    next_waiter_acquires_after_max_hold,
    extend_is_not_limited_by_max_hold,
    release_keeps_key_for_min_hold,
    dropped_guard_keeps_key_for_min_hold,
    release_shortens_longer_ttl_to_min_hold,
    release_after_min_hold_deletes_key,
    lost_lock_is_not_kept_for_min_hold,
    waiter_acquires_after_min_hold,
    warn_before_fires_while_lock_is_valid,
    warn_before_fires_immediately_on_loss,
    invalid_hold_limits_are_config_errors,
    max_hold_of_duration_max_does_not_limit_renewal,
    kept_key_cannot_be_reacquired_by_last_owner,
    kept_key_cannot_be_taken_with_lookalike_owner_token,
    release_with_min_hold_ends_lock_for_all_shared_guards,
    release_with_min_hold_does_not_consume_waiter_retries,
);

on_servers!(delayed_release_keeps_key_only_for_remaining_min_hold);

async fn renewal_stops_at_max_hold(fixture: Fixture) {
    let (events, before) = (Events::default(), Instant::now());
    let request = fixture.manager().lock("k").ttl(secs(2)).max_hold(secs(3)).auto_renew();
    let guard = request.on_renewal(events.callback()).await.unwrap();
    let latest = Instant::now() + secs(3);
    assert_eq!(with_timeout(guard.lost()).await, LossReason::Expired);
    assert!(guard.valid_until() <= latest, "the lock was renewed beyond max_hold");
    assert!(guard.valid_until() > before + secs(2), "the lock was renewed");
    let all = events.all();
    let stops: Vec<_> =
        all.iter().filter(|event| matches!(event, RecordedEvent::Stopped { .. })).collect();
    let [RecordedEvent::Stopped { key, valid_until }] = stops[..] else { panic!("{all:?}") };
    assert!(key == "k" && *valid_until == guard.valid_until());
    let after = all.iter().skip_while(|event| !matches!(event, RecordedEvent::Stopped { .. }));
    assert_eq!(after.filter(|event| matches!(event, RecordedEvent::Renewed { .. })).count(), 0);
    assert_eq!(guard.ttl(), secs(2));
}

async fn next_waiter_acquires_after_max_hold(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(millis(500)).max_hold(secs(1)).auto_renew();
    let hung = request.await.unwrap();
    let next = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
    assert!(!hung.is_valid() && next.fencing_token() > hung.fencing_token());
}

async fn extend_is_not_limited_by_max_hold(fixture: Fixture) {
    let events = Events::default();
    let request = fixture.manager().lock("k").ttl(secs(10)).max_hold(secs(10));
    let request = request.auto_renew_every(millis(100)).on_renewal(events.callback());
    let guard = request.await.unwrap();
    guard.extend(secs(600)).await.unwrap();
    eventually("renewal stops", async || {
        events.all().iter().any(|event| matches!(event, RecordedEvent::Stopped { .. }))
    })
    .await;
    assert!(guard.remaining() > secs(300));
}

async fn release_keeps_key_for_min_hold(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(1)).min_hold(secs(600)).await.unwrap();
    guard.release().await.unwrap();
    assert_is_kept(&fixture).await;
}

async fn dropped_guard_keeps_key_for_min_hold(fixture: Fixture) {
    let manager = fixture.manager();
    drop(manager.lock("k").ttl(secs(1)).min_hold(secs(600)).await.unwrap());
    assert_eq!(manager.close().await, 0);
    assert_is_kept(&fixture).await;
}

async fn assert_is_kept(fixture: &Fixture) {
    let status = fixture.manager().inspect("k").await.unwrap();
    let left = status.expires_in().unwrap();
    assert!(left > secs(300) && left <= secs(600), "{left:?}");
    assert!(fixture.manager().lock("k").try_acquire().await.unwrap_err().is_contended());
}

async fn release_shortens_longer_ttl_to_min_hold(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(6_000)).min_hold(secs(600)).await.unwrap();
    guard.release().await.unwrap();
    assert_is_kept(&fixture).await;
}

async fn release_after_min_hold_deletes_key(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).min_hold(millis(20)).await.unwrap();
    sleep(millis(21)).await;
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn lost_lock_is_not_kept_for_min_hold(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(1)).min_hold(secs(600)).await.unwrap();
    with_timeout(guard.lost()).await;
    drop(guard.release().await);
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.expires_in().is_none_or(|left| left < secs(1)), "{status:?}");
}

async fn waiter_acquires_after_min_hold(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).min_hold(secs(1)).await.unwrap();
    let kept_until = Instant::now() + secs(1);
    let waiters = [manager.clone(), fixture.manager()].map(|manager| {
        tokio::spawn(async move {
            let guard = manager.lock("k").acquire().await.unwrap();
            let taken = Instant::now();
            guard.release().await.unwrap();
            taken
        })
    });
    guard.release().await.unwrap();
    for waiter in waiters {
        // The 100 ms allow for differences between the client's and the server's clocks.
        assert!(with_timeout(waiter).await.unwrap() + millis(100) > kept_until);
    }
}

async fn warn_before_fires_while_lock_is_valid(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(2)).await.unwrap();
    let first = guard.valid_until();
    let warning = guard.warn_before(secs(1));
    guard.extend(secs(600)).await.unwrap();
    // The warning follows the extended deadline, so it must not fire as the original deadline approaches.
    tokio::select! {
        () = warning => panic!("the warning fired for the original deadline"),
        () = tokio::time::sleep_until(first) => {}
    }
    let soon = guard.remaining().saturating_sub(millis(100));
    with_timeout(guard.warn_before(soon)).await;
    assert!(guard.is_valid());
    with_timeout(guard.warn_before(secs(6_000))).await;
}

async fn warn_before_fires_immediately_on_loss(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(secs(600));
    let guard = request.auto_renew_every(millis(50)).await.unwrap();
    let warning = guard.warn_before(secs(1));
    fixture.delete("k", guard.owner_token()).await;
    with_timeout(warning).await;
    assert!(!guard.is_valid());
}

async fn invalid_hold_limits_are_config_errors(fixture: Fixture) {
    let request = || fixture.manager().lock("k").ttl(secs(10));
    let too_short = request().auto_renew().max_hold(secs(9)).try_acquire().await.unwrap_err();
    assert!(too_short.is_config() && too_short.to_string().contains("max_hold"), "{too_short}");
    let too_long = request().min_hold(secs(86_401)).try_acquire().await.unwrap_err();
    assert!(too_long.is_config() && too_long.to_string().contains("min_hold"), "{too_long}");
    let manager = fixture.builder().ttl(secs(60)).restart_quarantine(secs(60)).build().unwrap();
    let too_long = manager.lock("k").min_hold(secs(61)).try_acquire().await.unwrap_err();
    assert!(too_long.is_config() && too_long.to_string().contains("min_hold"), "{too_long}");
    assert!(fixture.lock_keys().is_empty());
}

async fn max_hold_of_duration_max_does_not_limit_renewal(fixture: Fixture) {
    let (manager, events) = (fixture.manager(), Events::default());
    let request = manager.lock("k").ttl(secs(600)).max_hold(std::time::Duration::MAX);
    let request = request.auto_renew_every(millis(20)).on_renewal(events.callback());
    let guard = request.await.unwrap();
    events.wait_for_renewals(3).await;
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn kept_key_cannot_be_reacquired_by_last_owner(fixture: Fixture) {
    let us = OwnerToken::new("us").unwrap();
    let request = || fixture.manager().lock("k").owner(us.clone()).ttl(secs(30));
    request().min_hold(secs(600)).await.unwrap().release().await.unwrap();
    let joined = request().retry(Retry::never()).acquire_or_extend().await;
    assert!(joined.unwrap_err().is_contended());
    assert!(request().try_acquire().await.unwrap_err().is_contended());
    assert_kept_with_our_token(&fixture).await;
}

/// An owner token that resembles the stored value of a kept key must not match it.
async fn kept_key_cannot_be_taken_with_lookalike_owner_token(fixture: Fixture) {
    let us = OwnerToken::new("us").unwrap();
    let guard =
        fixture.manager().lock("k").owner(us).ttl(secs(30)).min_hold(secs(600)).await.unwrap();
    let (fencing, ttl) = (guard.fencing_token(), guard.ttl());
    guard.release().await.unwrap();
    assert!(OwnerToken::new("\u{1}us").unwrap_err().is_config());
    for text in ["us", "us:released", "u001us", "\\1us"] {
        let owner = OwnerToken::new(text).unwrap();
        let request = || fixture.manager().lock("k").owner(owner.clone()).retry(Retry::never());
        assert!(request().acquire_or_extend().await.unwrap_err().is_contended(), "{text}");
        assert!(request().try_acquire().await.unwrap_err().is_contended(), "{text}");
        let ticket = LockTicket::new("k", owner, fencing, ttl);
        assert!(fixture.manager().adopt(ticket).await.unwrap_err().is_not_held(), "{text}");
    }
    assert_kept_with_our_token(&fixture).await;
}

async fn release_with_min_hold_ends_lock_for_all_shared_guards(fixture: Fixture) {
    let (us, manager) = (OwnerToken::new("us").unwrap(), fixture.manager());
    let request = || manager.lock("k").owner(us.clone()).ttl(secs(600));
    let first = request().min_hold(secs(60)).acquire_or_extend().await.unwrap();
    let second = request().acquire_or_extend().await.unwrap();
    let third = request().acquire_or_extend().await.unwrap();
    assert_eq!(first.fencing_token(), second.fencing_token());
    first.release().await.unwrap();
    assert!(third.release().await.unwrap_err().is_not_held(), "the shared lock has already ended");
    assert!(second.extend(secs(600)).await.unwrap_err().is_not_held());
    drop(second);
    assert_eq!(manager.close().await, 0);
    assert_kept_with_our_token(&fixture).await;
}

async fn assert_kept_with_our_token(fixture: &Fixture) {
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_held() && status.is_kept(), "{status:?}");
    assert_eq!(status.owner_token().map(OwnerToken::as_str), Some("us"));
    let left =
        fixture.servers().iter().filter(|server| server.get("k").as_deref() == Some("\u{1}us"));
    assert!(fixture.is_memory() || left.count() > fixture.servers().len() / 2);
}

/// A release that keeps the key must not wake waiters, which would waste their only retry.
async fn release_with_min_hold_does_not_consume_waiter_retries(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).min_hold(secs(2)).await.unwrap();
    let retries = Arc::new(AtomicU32::new(0));
    let counter = retries.clone();
    let retry = Retry::from_fn(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        millis(3_000)
    });
    let waiting = [manager.clone(), fixture.manager()].map(|manager| {
        let retry = retry.clone().max_retries(1);
        tokio::spawn(manager.lock("k").retry(retry).acquire())
    });
    eventually("both waiters have made an attempt", async || retries.load(Ordering::SeqCst) >= 2)
        .await;
    guard.release().await.unwrap();
    let [one, other] = waiting;
    let (one, other) = (with_timeout(one).await.unwrap(), with_timeout(other).await.unwrap());
    assert!(one.is_ok() || other.is_ok(), "{one:?}, {other:?}");
}

/// A release that reaches a node late keeps the key for the rest of `min_hold`, instead of starting it again.
async fn delayed_release_keeps_key_only_for_remaining_min_hold(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(300)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).min_hold(secs(1)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    drop(guard);
    sleep(secs(1)).await;
    fixture.servers().iter().for_each(Server::resume);
    fixture.wait_until_empty("k").await;
}

#[tokio::test(start_paused = true)]
async fn warn_before_follows_renewals_and_fires_on_time() {
    let fixture = Fixture::in_memory(3);
    let request = fixture.manager().lock("k").ttl(secs(30)).max_hold(secs(100)).auto_renew();
    let guard = request.await.unwrap();
    let start = Instant::now();
    guard.warn_before(secs(5)).await;
    let left = guard.remaining();
    assert!(left <= secs(5) && left > millis(4_990), "{left:?}");
    let end = guard.valid_until() - start;
    assert!(end <= secs(100) && end > secs(99), "{end:?}");
}
