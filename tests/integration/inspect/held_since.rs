//! Since when a lock is held, as others see it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlatch::OwnerToken;

use crate::support::{
    Proxy, Server, Site, eventually, everywhere, millis, on_servers, secs, within,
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
async fn since(site: &Site) -> Option<SystemTime> {
    site.fills("k").await;
    site.manager().inspect("k").await.unwrap().held_since()
}

async fn a_lock_tells_since_when_it_is_held(site: Site) {
    for holder in [None, Some("db1")] {
        let (manager, before) = (site.manager(), SystemTime::now() - millis(1));
        let request = manager.lock("k");
        let request = if let Some(holder) = holder { request.holder(holder) } else { request };
        let guard = request.await.unwrap();
        let after = SystemTime::now();
        let since = since(&site).await.unwrap();
        assert!(since >= before && since <= after, "{before:?} {since:?} {after:?}");
        guard.release().await.unwrap();
        site.empties("k").await;
    }
}

async fn an_extended_lock_is_held_since_the_same_time(site: Site) {
    let guard = site.manager().lock("k").await.unwrap();
    let before = since(&site).await;
    guard.extend(secs(600)).await.unwrap();
    assert!(before.is_some());
    assert_eq!(since(&site).await, before);
}

async fn an_unfenced_lock_does_not_tell_the_time_of_the_one_before(site: Site) {
    let manager = site.manager();
    manager.lock("k").await.unwrap().release().await.unwrap();
    site.empties("k").await;
    let _guard = manager.lock("k").unfenced().await.unwrap();
    assert_eq!(since(&site).await, None);
}

async fn what_is_kept_or_done_is_not_held_since_any_time(site: Site) {
    let manager = site.manager();
    manager.lock("kept").min_hold(secs(600)).await.unwrap().release().await.unwrap();
    manager.lock("done").await.unwrap().complete(secs(600)).await.unwrap();
    for key in ["kept", "done"] {
        let status = manager.inspect(key).await.unwrap();
        assert!(status.is_held());
        assert_eq!(status.held_since(), None, "{key}");
    }
}

async fn of_a_chosen_owner_it_cannot_be_told(site: Site) {
    let owner = OwnerToken::new("worker-7").unwrap();
    let _guard = site.manager().lock("k").owner(owner).await.unwrap();
    assert_eq!(since(&site).await, None);
}

async fn a_lock_of_another_library_does_not_tell_the_time_of_the_one_before(site: Site) {
    site.manager().lock("k").await.unwrap().release().await.unwrap();
    site.empties("k").await;
    for server in site.all() {
        assert!(server.foreign_lock("k", "0123456789abcdef0123456789abcdef", secs(600)));
    }
    assert_eq!(since(&site).await, None);
}

/// Sets the counter of each server so far ahead, as a process with a wrong clock does.
fn count_ahead(site: &Site, by: Duration) {
    let ahead = (SystemTime::now() + by).duration_since(UNIX_EPOCH).unwrap().as_micros();
    for server in site.all() {
        server.command(&["SET", "{k}:fence", &ahead.to_string()]);
    }
}

async fn a_counter_far_ahead_of_the_clock_tells_no_time(site: Site) {
    count_ahead(&site, secs(3_600));
    let _guard = site.manager().lock("k").await.unwrap();
    assert_eq!(since(&site).await, None);
}

async fn a_counter_a_little_ahead_of_the_clock_tells_the_time(site: Site) {
    count_ahead(&site, secs(20));
    let before = SystemTime::now() - secs(2);
    let _guard = site.manager().lock("k").await.unwrap();
    let since = since(&site).await.unwrap();
    assert!(since >= before && since <= SystemTime::now(), "{before:?} {since:?}");
}

/// The servers have counted differently, so that a majority must first be raised to the highest counter.
#[tokio::test]
async fn an_attempt_under_way_is_no_holder_to_its_own_manager() {
    let site = Site::servers(3);
    site.learns_the_scripts().await;
    let (proxies, builder) = site.proxied();
    let manager = builder.build().unwrap();
    manager.inspect("k").await.unwrap();
    for (server, counter) in site.all().iter().zip(["8000000000000000", "7000000000000000"]) {
        server.command(&["SET", "{k}:fence", counter]);
    }
    site.all().iter().for_each(Server::reset_calls);
    proxies.iter().for_each(Proxy::hold_replies);
    let mut acquire = tokio::spawn(manager.lock("k").acquire());
    site.fills("k").await;
    let observer = manager.clone();
    let look = tokio::spawn(async move { observer.inspect("k").await });
    eventually("every server has run both", async || {
        site.all().iter().all(|server| server.scripts() >= 2)
    })
    .await;
    // What follows from the answers stays on its way.
    proxies.iter().for_each(Proxy::hold_requests);
    proxies.iter().for_each(Proxy::pass_replies);
    let status = within(look).await.unwrap().unwrap();
    assert!(!acquire.is_finished(), "it is still being raised");
    assert!(status.votes().iter().all(|vote| vote.owner_token().is_some()), "{status:?}");
    assert!(!status.is_held(), "{status:?}");
    proxies.iter().for_each(Proxy::heal);
    let guard = within(&mut acquire).await.unwrap().unwrap();
    let status = within(manager.inspect("k")).await.unwrap();
    assert_eq!(status.owner_token(), Some(guard.owner_token()));
}
