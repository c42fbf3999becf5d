//! Since when a lock is held, as others see it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlatch::OwnerToken;

use crate::support::{
    Fixture, Proxy, Server, eventually, everywhere, millis, on_servers, secs, with_timeout,
};

everywhere!(
    a_lock_tells_since_when_it_is_held,
    an_extended_lock_is_held_since_the_same_time,
    an_unfenced_lock_does_not_tell_the_time_of_the_one_before,
    what_is_kept_or_done_is_not_held_since_any_time,
    of_a_chosen_owner_it_cannot_be_told,
);

on_servers!(
    a_lock_of_another_library_does_not_tell_the_time_of_the_one_before,
    a_counter_far_ahead_of_the_clock_tells_no_time,
    a_counter_a_little_ahead_of_the_clock_tells_the_time,
);

/// The status as another process sees it, once every node has the key.
async fn since(fixture: &Fixture) -> Option<SystemTime> {
    fixture.wait_until_set("k").await;
    fixture.manager().inspect("k").await.unwrap().held_since()
}

async fn a_lock_tells_since_when_it_is_held(fixture: Fixture) {
    for holder in [None, Some("db1")] {
        let (manager, before) = (fixture.manager(), SystemTime::now() - millis(1));
        let request = manager.lock("k");
        let request = if let Some(holder) = holder { request.holder(holder) } else { request };
        let guard = request.await.unwrap();
        let after = SystemTime::now();
        let since = since(&fixture).await.unwrap();
        assert!(since >= before && since <= after, "{before:?} {since:?} {after:?}");
        guard.release().await.unwrap();
        fixture.wait_until_empty("k").await;
    }
}

async fn an_extended_lock_is_held_since_the_same_time(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let before = since(&fixture).await;
    guard.extend(secs(600)).await.unwrap();
    assert!(before.is_some());
    assert_eq!(since(&fixture).await, before);
}

async fn an_unfenced_lock_does_not_tell_the_time_of_the_one_before(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("k").await.unwrap().release().await.unwrap();
    fixture.wait_until_empty("k").await;
    let _guard = manager.lock("k").unfenced().await.unwrap();
    assert_eq!(since(&fixture).await, None);
}

async fn what_is_kept_or_done_is_not_held_since_any_time(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("kept").min_hold(secs(600)).await.unwrap().release().await.unwrap();
    manager.lock("done").await.unwrap().complete(secs(600)).await.unwrap();
    for key in ["kept", "done"] {
        let status = manager.inspect(key).await.unwrap();
        assert!(status.is_held());
        assert_eq!(status.held_since(), None, "{key}");
    }
}

async fn of_a_chosen_owner_it_cannot_be_told(fixture: Fixture) {
    let owner = OwnerToken::new("worker-7").unwrap();
    let _guard = fixture.manager().lock("k").owner(owner).await.unwrap();
    assert_eq!(since(&fixture).await, None);
}

async fn a_lock_of_another_library_does_not_tell_the_time_of_the_one_before(fixture: Fixture) {
    fixture.manager().lock("k").await.unwrap().release().await.unwrap();
    fixture.wait_until_empty("k").await;
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "0123456789abcdef0123456789abcdef", secs(600)));
    }
    assert_eq!(since(&fixture).await, None);
}

/// Sets the counter of each server so far ahead, as a process with a wrong clock does.
fn count_ahead(fixture: &Fixture, by: Duration) {
    let ahead = (SystemTime::now() + by).duration_since(UNIX_EPOCH).unwrap().as_micros();
    for server in fixture.servers() {
        server.command(&["SET", "{k}:fence", &ahead.to_string()]);
    }
}

async fn a_counter_far_ahead_of_the_clock_tells_no_time(fixture: Fixture) {
    count_ahead(&fixture, secs(3_600));
    let _guard = fixture.manager().lock("k").await.unwrap();
    assert_eq!(since(&fixture).await, None);
}

async fn a_counter_a_little_ahead_of_the_clock_tells_the_time(fixture: Fixture) {
    count_ahead(&fixture, secs(20));
    let before = SystemTime::now() - secs(2);
    let _guard = fixture.manager().lock("k").await.unwrap();
    let since = since(&fixture).await.unwrap();
    assert!(since >= before && since <= SystemTime::now(), "{before:?} {since:?}");
}

/// The servers have counted differently, so that a majority must first be raised to the highest counter.
#[tokio::test]
async fn an_attempt_under_way_is_no_holder_to_its_own_manager() {
    let fixture = Fixture::with_servers(3);
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let manager = builder.build().unwrap();
    manager.inspect("k").await.unwrap();
    for (server, counter) in fixture.servers().iter().zip(["8000000000000000", "7000000000000000"])
    {
        server.command(&["SET", "{k}:fence", counter]);
    }
    fixture.servers().iter().for_each(Server::reset_calls);
    proxies.iter().for_each(Proxy::hold_replies);
    let mut acquire = tokio::spawn(manager.lock("k").acquire());
    fixture.wait_until_set("k").await;
    let observer = manager.clone();
    let look = tokio::spawn(async move { observer.inspect("k").await });
    eventually("every server has run both", async || {
        fixture.servers().iter().all(|server| server.script_calls() >= 2)
    })
    .await;
    // What follows from the answers stays on its way.
    proxies.iter().for_each(Proxy::hold_requests);
    proxies.iter().for_each(Proxy::resume_replies);
    let status = with_timeout(look).await.unwrap().unwrap();
    assert!(!acquire.is_finished(), "it is still being raised");
    assert!(status.votes().iter().all(|vote| vote.owner_token().is_some()), "{status:?}");
    assert!(!status.is_held(), "{status:?}");
    proxies.iter().for_each(Proxy::heal);
    let guard = with_timeout(&mut acquire).await.unwrap().unwrap();
    let status = with_timeout(manager.inspect("k")).await.unwrap();
    assert_eq!(status.owner_token(), Some(guard.owner_token()));
}
