//! Servers and proxies that reject a script because it declares the turn key.

use redlatch::{LockManager, Severity};

use crate::support::{LONG_TTL, Proxy, Server, Trace, eventually, secs, with_timeout};

const CROSSSLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
const OTHER_SLOT_ERRORS: [&str; 5] = [
    CROSSSLOT,
    "ERR CROSSSLOT Keys in request don't hash to the same slot",
    "ERR 'EVAL' command keys must in same slot",
    "ERR Cross-slot queries are not supported for this command",
    "ERR keys must route to same node",
];
const MIGRATION_ERRORS: [&str; 2] =
    ["TRYAGAIN Multiple keys request during rehashing of slot", "ASK 7629 127.0.0.1:1"];
const WARNING: &str = "the turn key is in another hash slot";

fn manager(url: String) -> LockManager {
    LockManager::single(url)
        .node_timeout(secs(10))
        .outage_patience(secs(0))
        .ttl(LONG_TTL)
        .build()
        .unwrap()
}

fn rejecting_proxy(server: &Server, error: &'static str) -> (Proxy, LockManager) {
    let proxy = Proxy::start_framed(server);
    proxy.reject_turn_key(error);
    let manager = manager(proxy.url());
    (proxy, manager)
}

/// Takes and releases the free lock as a writer and as a reader. The fence is flagged, so each needs the turn key.
async fn lock_behind_turn_flag(server: &Server, manager: &LockManager) {
    for request in [manager.lock("k"), manager.lock("k").shared()] {
        server.command(&["SET", "{k}:fence", "07", "PX", "600000"]);
        let guard = with_timeout(request.acquire()).await.unwrap();
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn waiter_acquires_although_turn_key_is_rejected() {
    let server = Server::start();
    let holder = manager(server.url());
    for error in OTHER_SLOT_ERRORS.into_iter().chain(MIGRATION_ERRORS) {
        for is_reader in [false, true] {
            let (proxy, manager) = rejecting_proxy(&server, error);
            let guard = with_timeout(holder.lock("k").acquire()).await.unwrap();
            let request = manager.lock("k");
            let waiter = tokio::spawn(if is_reader { request.shared() } else { request }.acquire());
            eventually("the waiter requests the turn", async || proxy.turn_key_rejections() > 0)
                .await;
            guard.release().await.unwrap();
            with_timeout(waiter).await.unwrap().expect(error).release().await.unwrap();
        }
    }
}

#[tokio::test]
async fn turn_key_in_other_slot_is_remembered_and_logged_once() {
    let server = Server::start();
    for error in OTHER_SLOT_ERRORS {
        let trace = Trace::start();
        let (proxy, manager) = rejecting_proxy(&server, error);
        lock_behind_turn_flag(&server, &manager).await;
        assert_eq!(proxy.turn_key_rejections(), 1, "{error}");
        assert_eq!(trace.text().matches(WARNING).count(), 1, "{error}");
    }
}

#[tokio::test]
async fn turn_key_is_declared_again_after_migration_error() {
    let server = Server::start();
    for error in MIGRATION_ERRORS {
        let trace = Trace::start();
        let (proxy, manager) = rejecting_proxy(&server, error);
        lock_behind_turn_flag(&server, &manager).await;
        assert!(proxy.turn_key_rejections() >= 2, "{error}");
        assert!(!trace.text().contains("waiters on this node have no order"), "{error}");
    }
}

#[tokio::test]
async fn preflight_reports_turn_key_in_other_slot() {
    let server = Server::start();
    let permanent = OTHER_SLOT_ERRORS.map(|error| (error, Some(Severity::Advice)));
    for (error, severity) in
        permanent.into_iter().chain(MIGRATION_ERRORS.map(|error| (error, None)))
    {
        let (_proxy, manager) = rejecting_proxy(&server, error);
        let preflight = manager.preflight().await;
        let finding = preflight.findings().iter().find(|finding| finding.check() == "turn-slot");
        assert_eq!(finding.map(redlatch::Finding::severity), severity, "{error}: {preflight}");
        assert!(preflight.worst() < Some(Severity::Warning), "{error}: {preflight}");
    }
}
