//! Reconnect rate during an outage. A connection resets the back-off only by working, not by being accepted.

use redlatch::LockManager;
use tokio::time::{Instant, sleep};

use crate::support::{Proxy, Server, Stub, StubReply, eventually, millis, secs, with_timeout};

/// Maximum number of connections per second that one waiter may cause.
const MAX_CONNECTS_PER_SECOND: f64 = 5.0;

/// Runs a waiter against `url` for a while, and asserts that it opens few connections.
async fn assert_backs_off(url: String, accepted: impl Fn() -> usize) {
    let manager = LockManager::single(url).outage_patience(secs(600)).build().unwrap();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    assert_few_connects(accepted).await;
    waiter.abort();
}

async fn assert_few_connects(accepted: impl Fn() -> usize) {
    eventually("the client connects", async || accepted() > 0).await;
    let (before, started) = (accepted() - 1, Instant::now());
    sleep(secs(4)).await;
    let (connects, elapsed) = (accepted() - before, started.elapsed());
    assert!(
        connects as f64 <= MAX_CONNECTS_PER_SECOND * elapsed.as_secs_f64(),
        "{connects} connections in {elapsed:?}"
    );
}

async fn assert_backs_off_from_stub(reply: fn(usize, &str) -> StubReply) {
    let stub = Stub::start(reply);
    assert_backs_off(stub.url(), || stub.accepted()).await;
}

/// Number of commands in the handshake: two `CLIENT SETINFO`.
const HANDSHAKE_COMMANDS: usize = 2;
const OK: &str = "+OK\r\n";

#[tokio::test]
async fn reconnect_backs_off_when_server_never_replies() {
    assert_backs_off_from_stub(|_, _| StubReply::Ignore).await;
}

#[tokio::test]
async fn reconnect_backs_off_when_server_stops_replying_after_handshake() {
    assert_backs_off_from_stub(|number, _| {
        if number <= HANDSHAKE_COMMANDS { StubReply::Send(OK) } else { StubReply::Ignore }
    })
    .await;
}

#[tokio::test]
async fn reconnect_backs_off_when_server_disconnects_immediately() {
    assert_backs_off_from_stub(|_, _| StubReply::SendAndClose("")).await;
}

#[tokio::test]
async fn reconnect_backs_off_when_server_disconnects_after_handshake() {
    assert_backs_off_from_stub(|number, _| {
        if number < HANDSHAKE_COMMANDS { StubReply::Send(OK) } else { StubReply::SendAndClose(OK) }
    })
    .await;
}

#[tokio::test]
async fn reconnect_backs_off_when_server_disconnects_on_first_command() {
    assert_backs_off_from_stub(|number, _| {
        if number <= HANDSHAKE_COMMANDS { StubReply::Send(OK) } else { StubReply::SendAndClose("") }
    })
    .await;
}

#[tokio::test]
async fn reconnect_backs_off_when_server_is_loading() {
    const LOADING: &str = "-LOADING Redis is loading the dataset in memory\r\n";
    assert_backs_off_from_stub(|_, command| {
        StubReply::Send(if command == "CLIENT" { OK } else { LOADING })
    })
    .await;
}

#[tokio::test]
async fn reconnect_backs_off_when_database_does_not_exist() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = LockManager::single(format!("{}/99", proxy.url()));
    let manager = manager.outage_patience(secs(600)).build().unwrap();
    let waiter = tokio::spawn(async move {
        // The error is permanent, so `acquire` fails at once. Keep retrying anyway.
        loop {
            drop(manager.lock("k").acquire().await);
            sleep(millis(1)).await;
        }
    });
    assert_few_connects(|| proxy.accepted()).await;
    waiter.abort();
}

/// The count includes the subscriber's connection as well as the command connection.
#[tokio::test]
async fn waiter_backs_off_when_server_dies_and_acquires_after_restart() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = LockManager::single(proxy.url()).outage_patience(secs(600)).build().unwrap();
    assert!(server.foreign_lock("k", "another", secs(600)));
    let waiter = tokio::spawn(manager.lock("k").acquire());
    eventually("the waiter subscribes", async || server.calls("subscribe") > 0).await;
    server.kill();
    let before = proxy.accepted();
    assert_few_connects(|| proxy.accepted() - before).await;
    server.restart();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}
