//! Standalone servers that use a Unix socket or lack RESP3.

use redlatch::{LockManager, deadpool_redis};

use crate::support::{Server, eventually, secs, with_timeout};

/// Acquires, extends and releases a lock, and asserts that a waiter on `other` then gets it.
async fn assert_locks(builder: redlatch::LockManagerBuilder, other: LockManager, server: &Server) {
    let manager = builder.node_timeout(secs(10)).build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    assert_eq!(server.get("k").as_deref(), Some(guard.owner_token().as_str()));
    with_timeout(guard.extend(secs(600))).await.unwrap();
    let waiter = tokio::spawn(other.lock("k").ttl(secs(600)).acquire());
    with_timeout(other.inspect("k")).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
    drop(with_timeout(waiter).await.unwrap().unwrap());
    eventually("the lock is released", async || server.lock_keys().is_empty()).await;
}

#[tokio::test]
async fn locks_work_over_unix_socket() {
    let server = Server::start_with(&["--unixsocket", "{dir}/s"]);
    let url = format!("redis+unix://{}", server.path("s"));
    let by_port = LockManager::single(server.url()).build().unwrap();
    assert_locks(LockManager::single(&url), by_port, &server).await;
    let by_socket = LockManager::single(&url).build().unwrap();
    assert_eq!(with_timeout(by_socket.ping()).await[0].name(), server.path("s"));
    let pool = deadpool_redis::Config::from_url(url).create_pool(None).unwrap();
    assert_locks(LockManager::single(pool), by_socket, &server).await;
}

#[tokio::test]
async fn locks_work_without_resp3() {
    let server = Server::start_with(&["--rename-command", "HELLO", ""]);
    let other = LockManager::single(server.url()).build().unwrap();
    assert_locks(LockManager::single(server.url()), other, &server).await;
}
