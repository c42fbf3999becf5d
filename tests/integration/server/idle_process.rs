//! `restart_quarantine` in a process that has not used the node for a whole quarantine, and in one that has.

use std::pin::pin;
use std::time::Duration;

use redlatch::{LockManager, LockManagerBuilder};
use uuid::Uuid;

use super::quarantine::assert_quarantined;
use crate::support::{
    LONG_TTL, Proxy, Server, advance_clock, eventually, secs, test_node, while_waiting,
    with_timeout,
};

const QUARANTINE: Duration = secs(60);
/// An uptime with which a server votes at once, if it is trusted.
const UPTIME: Duration = secs(70);
/// An idle time after which [`UPTIME`] is plausible.
const IDLE_TIME: Duration = secs(80);

#[tokio::test]
async fn idle_manager_locks_at_once_after_restart() {
    let node = ProxiedServer::start();
    let manager = node.connected_manager().await;
    node.restart_with_uptime(UPTIME);
    advance_clock(IDLE_TIME).await;
    let _guard = with_timeout(manager.lock("k").try_acquire()).await.unwrap();
}

#[tokio::test]
async fn idle_process_with_manager_for_each_job_locks_at_once_after_restart() {
    let node = ProxiedServer::start();
    drop(node.connected_manager().await);
    node.restart_with_uptime(UPTIME);
    advance_clock(IDLE_TIME).await;
    let manager = node.builder().build().unwrap();
    let _guard = with_timeout(manager.lock("k").try_acquire()).await.unwrap();
}

#[tokio::test]
async fn idle_manager_ignores_uptime_above_idle_time() {
    let node = ProxiedServer::start();
    let manager = node.connected_manager().await;
    node.restart_with_uptime(100 * IDLE_TIME);
    advance_clock(IDLE_TIME).await;
    assert_quarantined(&manager).await;
}

#[tokio::test]
async fn idle_manager_ignores_uptime_beside_busy_manager() {
    // After the shorter interval, a request is sent at once. After the longer one, it waits for a health check.
    for interval in [secs(2), secs(20)] {
        let node = ProxiedServer::start();
        let (idle, busy) = (node.connected_manager().await, node.connected_manager().await);
        for _ in 0..IDLE_TIME.as_secs() / interval.as_secs() {
            advance_clock(interval).await;
            with_timeout(busy.inspect("k")).await.unwrap();
        }
        node.restart_with_uptime(UPTIME);
        // The idle manager connects first, and what it records about the new run holds for both.
        assert_quarantined(&idle).await;
        assert_quarantined(&busy).await;
    }
}

#[tokio::test]
async fn idle_manager_ignores_uptime_beside_manager_whose_connect_hangs() {
    let node = ProxiedServer::start();
    let idle = node.connected_manager().await;
    node.proxy.drop_requests();
    // The request is rejected after a node timeout, while its connect goes on.
    let busy = node.builder().node_timeout(IDLE_TIME).build().unwrap();
    let mut request = pin!(busy.inspect("k"));
    let is_connecting = async || node.proxy.dropped_requests() > 0;
    while_waiting(&mut request, eventually("the connect hangs", is_connecting)).await;
    advance_clock(IDLE_TIME).await;
    assert!(with_timeout(request).await.is_err());
    // A real restart would end that connect, and the busy manager could then be the first to record the new run.
    node.proxy.blackhole();
    node.proxy.heal();
    node.report_new_run(UPTIME);
    assert_quarantined(&idle).await;
}

#[tokio::test]
async fn slow_connect_does_not_count_as_idle_time() {
    let node = ProxiedServer::start();
    drop(node.connected_manager().await);
    node.restart_with_uptime(UPTIME);
    node.proxy.hold_requests();
    let manager = node.builder().node_timeout(LONG_TTL).build().unwrap();
    let mut request = pin!(manager.lock("k").try_acquire());
    let is_connecting = async || node.proxy.held_requests() > 0;
    while_waiting(&mut request, eventually("the connect hangs", is_connecting)).await;
    advance_clock(IDLE_TIME).await;
    node.proxy.heal();
    with_timeout(request).await.expect_err("the server has voted");
    assert_quarantined(&manager).await;
}

/// A server behind a proxy that can report any uptime for it.
struct ProxiedServer {
    server: Server,
    proxy: Proxy,
}

impl ProxiedServer {
    fn start() -> Self {
        let server = Server::start();
        Self { proxy: Proxy::start(&server), server }
    }

    fn builder(&self) -> LockManagerBuilder {
        // The process remembers runs by node name. With `127.0.0.1`, a later test on the same port would see a restart.
        let url = format!("redis://localhost:{}", self.proxy.address().port());
        LockManager::single(test_node(url)).node_timeout(secs(10)).restart_quarantine(QUARANTINE)
    }

    /// Returns a manager that has connected to the current run.
    async fn connected_manager(&self) -> LockManager {
        let manager = self.builder().build().unwrap();
        with_timeout(manager.inspect("k")).await.unwrap();
        manager
    }

    fn restart_with_uptime(&self, uptime: Duration) {
        self.server.restart();
        self.report_new_run(uptime);
    }

    /// Reports this uptime and a random run ID on new connections.
    fn report_new_run(&self, uptime: Duration) {
        self.proxy.fake_info(&Uuid::new_v4().to_string(), uptime.as_secs().try_into().unwrap());
    }
}
