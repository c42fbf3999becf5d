//! Both TLS features together. redis-rs then uses rustls with an empty trust store.

use std::io;

use redlatch::deadpool_redis::Config;
use redlatch::{Credentials, Node};

use crate::cluster_fixture;
use crate::support::{secs, settle, while_waiting, with_timeout};
use crate::trust_store_fixture::{TrustStore, immediate_error, manager, sentinel_node, url};

#[tokio::test]
async fn lock_on_single_server_uses_system_trust_store_and_reaches_waiter() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let server = store.start_server();
    let [holding, waiting] = [(); 2].map(|()| manager(Node::open(url(&server)).unwrap()));
    let guard = with_timeout(holding.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    let mut waiter = Box::pin(waiting.lock("k").acquire());
    with_timeout(while_waiting(&mut waiter, settle(&waiting))).await;
    with_timeout(guard.release()).await.unwrap();
    let next = with_timeout(waiter).await.unwrap();
    assert_eq!(server.get("k").as_deref(), Some(next.owner_token().as_str()));
}

#[tokio::test]
async fn unknown_issuer_error_names_both_features() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let (server, cluster) = (store.start_server(), store.start_cluster(1));
    let (sentinel, seed) = (store.start_sentinel(&server), &cluster.servers[0]);
    let provider = async || Ok::<_, io::Error>(Credentials::new("ann", "right"));
    for (name, node) in [
        ("provider", Node::open(url(&server)).unwrap().with_credentials(provider)),
        ("pool", Config::from_url(url(&server)).create_pool(None).unwrap().into()),
        ("cluster", Node::cluster([url(seed)]).unwrap()),
        ("cluster pool", cluster_fixture::pool(vec![url(seed)]).into()),
        ("sentinel", sentinel_node(&sentinel)),
    ] {
        let error = immediate_error(node).await;
        assert_eq!(
            error.matches("`tls-rustls` and `tls-native-tls`").count(),
            1,
            "{name}: {error}"
        );
    }
}
