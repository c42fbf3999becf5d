//! Connects that take longer than the node timeout, because the server is distant or drops packets.

use std::time::Duration;

use redlatch::Node;

use crate::support::{Fixture, LONG_TTL, Proxy, eventually, millis, with_timeout, without_timers};

const NODE_TIMEOUT: Duration = millis(500);

/// These tests never use pools, which give up a connect after a second.
fn native_node(url: String) -> Node {
    Node::open(url).unwrap()
}

#[tokio::test]
async fn waiter_subscribes_and_acquires_despite_handshake_longer_than_node_timeout() {
    for node_count in [1, 3] {
        let fixture = Fixture::with_servers(node_count);
        let (proxies, builder) = fixture.proxied_with(native_node);
        proxies.iter().for_each(|proxy| proxy.delay_handshakes(2 * NODE_TIMEOUT));
        let manager = builder.node_timeout(NODE_TIMEOUT).outage_patience(LONG_TTL).build().unwrap();
        let holder = fixture.manager().lock("k").await.unwrap();
        let waiter = tokio::spawn(manager.lock("k").acquire());
        fixture.wait_for_subscriber("k").await;
        holder.release().await.unwrap();
        drop(with_timeout(waiter).await.unwrap().unwrap());
    }
}

/// The clock stands still, so nothing that waits for the silent node can end.
#[tokio::test]
async fn connect_to_silent_node_delays_no_quorum() {
    let fixture = Fixture::with_servers(3);
    let (proxies, builder) = fixture.proxied_with(native_node);
    proxies[2].drop_requests();
    let manager = builder.node_timeout(NODE_TIMEOUT).build().unwrap();
    eventually("only the silent node fails, and is connected to again", async || {
        let is_up = manager.ping().await.into_iter().map(|node| node.round_trip().is_ok());
        is_up.eq([true, true, false]) && proxies[2].accepted() > 1
    })
    .await;
    assert!(fixture.servers()[0].foreign_lock("held", "another", LONG_TTL));
    assert!(fixture.servers()[1].foreign_lock("held", "another", LONG_TTL));
    let requests = async {
        let guard = manager.lock("k").try_acquire().await.unwrap();
        guard.try_extend(LONG_TTL).await.unwrap();
        guard.release().await.unwrap();
        assert!(manager.lock("held").try_acquire().await.unwrap_err().is_contended());
        // A ping needs every node.
        assert!(manager.ping().await[2].round_trip().is_err());
    };
    without_timers(requests).await;
}

/// No request follows the first, so only its connect can open the second connection.
#[tokio::test]
async fn connect_whose_handshake_was_lost_tries_another_connection() {
    let fixture = Fixture::with_servers(1);
    let (proxies, builder) = fixture.proxied_with(native_node);
    let (manager, proxy) = (builder.node_timeout(NODE_TIMEOUT).build().unwrap(), &proxies[0]);
    proxy.drop_requests();
    assert!(manager.ping().await[0].round_trip().is_err());
    proxy.heal();
    eventually("another connection is opened", async || proxy.accepted() > 1).await;
    drop(with_timeout(manager.lock("k").acquire()).await.unwrap());
}

#[tokio::test]
async fn request_waits_for_overdue_first_connects_of_quorum() {
    let fixture = Fixture::with_servers(3);
    let (proxies, builder) = fixture.proxied_with(native_node);
    proxies.iter().for_each(Proxy::hold_replies);
    let manager = builder.node_timeout(NODE_TIMEOUT).build().unwrap();
    for _ in 0..2 {
        assert!(manager.ping().await.iter().all(|node| node.round_trip().is_err()));
    }
    let resume = async { proxies.iter().for_each(Proxy::resume_replies) };
    let request = async { tokio::join!(biased; manager.lock("k").try_acquire(), resume).0 };
    drop(without_timers(request).await.unwrap());
}
