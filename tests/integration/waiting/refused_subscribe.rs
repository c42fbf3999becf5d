//! A server replies to a `SUBSCRIBE` with an error.

use redlatch::LockManager;

use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Record, Trace, eventually, release_on_all_nodes, test_node,
    woken_by_release,
};

#[tokio::test]
async fn release_wakes_waiter_after_subscribe_was_refused_with_busy() {
    let fixture = Fixture::with_servers(1);
    let (server, holder) = (&fixture.servers()[0], fixture.manager());
    let guard = holder.lock("k").await.unwrap();
    let (proxies, builder) = fixture.proxied();
    // A reconnect would subscribe again too, so neither a timeout nor a move may cause one.
    let manager = builder.node_timeout(2 * MAX_WAIT).without_stall_check().build().unwrap();
    let trace = Trace::start();
    let is_busy_refusal = |event: &Record| {
        event.fields["message"] == "no release notices"
            && event.fields.get("error").is_some_and(|error| error.contains("BUSY"))
    };
    let subscribed_again = async {
        fixture.wait_for_subscriber("k").await;
        let script = server.start_endless_script();
        proxies[0].disconnect_all();
        eventually("the SUBSCRIBE is refused", async || trace.events().iter().any(is_busy_refusal))
            .await;
        server.command(&["SCRIPT", "KILL"]);
        eventually("the script ends", async || script.is_finished()).await;
        fixture.wait_for_subscriber("k").await;
    };
    let waiter = manager.lock("k").wait_timeout(LONG_TTL).acquire();
    let release = release_on_all_nodes(&holder, guard);
    let _next = woken_by_release(&manager, waiter, subscribed_again, release).await.unwrap();
}

#[tokio::test]
async fn channel_that_acl_denies_is_not_requested_again() {
    let fixture = Fixture::with_servers(1);
    let server = &fixture.servers()[0];
    assert!(["k", "other"].iter().all(|key| server.foreign_lock(key, "theirs", LONG_TTL)));
    let url = server.create_user("u", "pw", &["~*", "+@all", "resetchannels", "&{other}:released"]);
    let builder = LockManager::single(test_node(url));
    let manager = builder.node_timeout(2 * MAX_WAIT).without_stall_check().build().unwrap();
    let spawn_waiter = |key| tokio::spawn(manager.lock(key).wait_timeout(LONG_TTL).acquire());
    let denied = spawn_waiter("k");
    eventually("the SUBSCRIBE is denied", async || server.error_count("NOPERM") == 1).await;

    // The `UNSUBSCRIBE` of the allowed channel shows that a prune has run.
    let allowed = spawn_waiter("other");
    fixture.wait_for_subscriber("other").await;
    allowed.abort();
    eventually("a prune runs", async || server.calls("unsubscribe") == 1).await;
    // Channels are requested in alphabetical order, so a retry for `k` would precede this `SUBSCRIBE`.
    let _allowed = spawn_waiter("other");
    fixture.wait_for_subscriber("other").await;

    assert!(!denied.is_finished(), "the denied channel still has a listener");
    assert_eq!(server.error_count("NOPERM"), 1);
}
