//! `NOAUTH` on a connection that has worked before, as from a proxy whose session has expired.

use crate::support::{Fixture, MAX_WAIT, eventually, with_timeout};

const NOAUTH: &str = "NOAUTH Authentication required.";

#[tokio::test]
async fn noauth_on_established_connection_causes_one_reconnect() {
    let fixture = Fixture::with_servers(1);
    let (proxies, builder) = fixture.proxied();
    let (manager, proxy) = (builder.build().unwrap(), &proxies[0]);
    manager.lock("k").await.unwrap().release().await.unwrap();
    let accepted = proxy.accepted();
    proxy.reject_scripts(NOAUTH);
    proxy.delay_handshakes(MAX_WAIT);
    let heal = async {
        eventually("the manager reconnects", async || proxy.accepted() > accepted).await;
        proxy.heal();
    };
    let acquire = async { manager.lock("k").wait_timeout(MAX_WAIT).acquire().await.unwrap() };
    let (guard, ()) = tokio::join!(acquire, heal);
    guard.release().await.unwrap();
    assert_eq!(proxy.accepted(), accepted + 1);
}

#[tokio::test]
async fn noauth_after_reconnect_ends_acquire() {
    let fixture = Fixture::with_servers(1);
    let (proxies, builder) = fixture.proxied();
    let (manager, proxy) = (builder.build().unwrap(), &proxies[0]);
    manager.lock("k").await.unwrap().release().await.unwrap();
    let accepted = proxy.accepted();
    proxy.reject_scripts(NOAUTH);
    let error = with_timeout(manager.lock("k").wait_timeout(2 * MAX_WAIT).acquire()).await;
    let error = error.unwrap_err();
    assert!(error.to_string().contains(NOAUTH.trim_start_matches("NOAUTH ")), "{error}");
    assert!(proxy.accepted() > accepted);
}
