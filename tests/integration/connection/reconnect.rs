//! What an outage costs in connections: pauses follow the work that was done, and not that somebody was let in.

use redlatch::LockManager;
use tokio::time::{Instant, sleep};

use crate::support::{Proxy, Server, Stub, StubReply, eventually, millis, secs, with_timeout};

/// The connections that one waiter may open in a second.
const MOST: f64 = 5.0;

/// Has somebody wait for a server for a while, and asserts how many connections that has opened.
async fn assert_rests(url: String, accepted: impl Fn() -> usize) {
    let manager = LockManager::single(url).outage_patience(secs(600)).build().unwrap();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    assert_few_come(accepted).await;
    waiter.abort();
}

async fn assert_few_come(accepted: impl Fn() -> usize) {
    eventually("it connects", async || accepted() > 0).await;
    let (before, began) = (accepted() - 1, Instant::now());
    sleep(secs(4)).await;
    let (came, took) = (accepted() - before, began.elapsed());
    assert!(came as f64 <= MOST * took.as_secs_f64(), "{came} connections in {took:?}");
}

async fn assert_rests_at(answer: fn(usize, &str) -> StubReply) {
    let stub = Stub::start(answer);
    assert_rests(stub.url(), || stub.accepted()).await;
}

/// Whoever logs in says twice who it is.
const LOGIN: usize = 2;
const OK: &str = "+OK\r\n";

#[tokio::test]
async fn a_server_that_is_silent_is_left_in_peace() {
    assert_rests_at(|_, _| StubReply::Ignore).await;
}

#[tokio::test]
async fn a_server_that_is_silent_after_the_login_is_left_in_peace() {
    assert_rests_at(
        |number, _| if number <= LOGIN { StubReply::Send(OK) } else { StubReply::Ignore },
    )
    .await;
}

#[tokio::test]
async fn a_server_that_hangs_up_at_once_is_left_in_peace() {
    assert_rests_at(|_, _| StubReply::SendAndClose("")).await;
}

#[tokio::test]
async fn a_server_that_hangs_up_after_the_login_is_left_in_peace() {
    assert_rests_at(
        |number, _| if number < LOGIN { StubReply::Send(OK) } else { StubReply::SendAndClose(OK) },
    )
    .await;
}

#[tokio::test]
async fn a_server_that_hangs_up_at_the_first_command_is_left_in_peace() {
    assert_rests_at(|number, _| {
        if number <= LOGIN { StubReply::Send(OK) } else { StubReply::SendAndClose("") }
    })
    .await;
}

#[tokio::test]
async fn a_server_that_is_loading_is_left_in_peace() {
    const LOADING: &str = "-LOADING Redis is loading the dataset in memory\r\n";
    assert_rests_at(|_, command| StubReply::Send(if command == "CLIENT" { OK } else { LOADING }))
        .await;
}

#[tokio::test]
async fn a_server_without_the_database_is_left_in_peace() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = LockManager::single(format!("{}/99", proxy.url()));
    let manager = manager.outage_patience(secs(600)).build().unwrap();
    let waiter = tokio::spawn(async move {
        // It is told that waiting is of no use, and tries all the same.
        loop {
            drop(manager.lock("k").acquire().await);
            sleep(millis(1)).await;
        }
    });
    assert_few_come(|| proxy.accepted()).await;
    waiter.abort();
}

/// Beside the connection for locks there is one on which releases are heard.
#[tokio::test]
async fn a_server_that_dies_under_a_waiter_is_left_in_peace_and_found_again() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = LockManager::single(proxy.url()).outage_patience(secs(600)).build().unwrap();
    assert!(server.foreign_lock("k", "another", secs(600)));
    let waiter = tokio::spawn(manager.lock("k").acquire());
    eventually("it listens", async || server.calls("subscribe") > 0).await;
    server.kill();
    let before = proxy.accepted();
    assert_few_come(|| proxy.accepted() - before).await;
    server.restart();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}
