use std::{
    pin::pin,
    sync::{Arc, mpsc},
};

use futures_util::FutureExt;
use tokio::{net::TcpListener, time::timeout};

use super::*;
use crate::{LockManager, transport::Connector};

const MAX_WAIT: Duration = Duration::from_secs(30);
const NODE_TIMEOUT: Duration = Duration::from_millis(200);

type Gate = Arc<Mutex<mpsc::Receiver<()>>>;
static GATES: Mutex<BTreeMap<&str, Gate>> = Mutex::new(BTreeMap::new());

/// Makes each lookup of `host` wait for a message, or until the sender is dropped, and then yield 127.0.0.1.
fn delay_lookups(host: &'static str) -> mpsc::Sender<()> {
    let (sender, receiver) = mpsc::channel();
    lock(&GATES).insert(host, Arc::new(Mutex::new(receiver)));
    sender
}

pub(super) fn mock_lookup(host: &str) -> &str {
    let Some(gate) = lock(&GATES).get(host).cloned() else { return host };
    let _opened = lock(&gate).recv();
    "127.0.0.1"
}

/// After the request has failed, nothing starts another connect, so the first one must still be waiting.
async fn assert_connect_outlives_request(scheme: &str, host: &'static str, path: &str) {
    let gate = delay_lookups(host);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("{scheme}://{host}:{}/{path}", listener.local_addr().unwrap().port());
    let manager = LockManager::single(url).node_timeout(NODE_TIMEOUT).build().unwrap();
    let expected = format!("the DNS lookup of {host} took longer than");
    let fail_thrice = async {
        let mut count = 0;
        while count < 3 {
            let error = manager.lock("k").try_acquire().await.unwrap_err();
            count += usize::from(error.to_string().contains(&expected));
        }
    };
    timeout(MAX_WAIT, fail_thrice).await.expect("the errors name the lookup");
    drop(gate);
    timeout(MAX_WAIT, listener.accept()).await.expect("the connect continues").unwrap();
}

#[tokio::test]
async fn slow_lookup_of_server_is_named_and_outlives_request() {
    assert_connect_outlives_request("redis", "server.test", "").await;
}

#[cfg(feature = "cluster")]
#[tokio::test]
async fn slow_lookup_of_seed_server_is_named_and_outlives_request() {
    assert_connect_outlives_request("redis-cluster", "seed.test", "").await;
}

#[cfg(feature = "sentinel")]
#[tokio::test]
async fn slow_lookup_of_sentinel_is_named_and_outlives_request() {
    assert_connect_outlives_request("redis-sentinel", "sentinel.test", "locks").await;
}

#[tokio::test]
async fn cancelled_calls_share_one_lookup() {
    let gate = delay_lookups("shared.test");
    for _ in 0..100 {
        assert!(resolve("shared.test", 1).now_or_never().is_none());
    }
    let mut last = pin!(resolve("shared.test", 2));
    assert!(last.as_mut().now_or_never().is_none());
    gate.send(()).unwrap();
    assert_eq!(last.await.unwrap(), [SocketAddr::from(([127, 0, 0, 1], 2))]);
}

#[tokio::test(start_paused = true)]
async fn hung_lookup_fails_transiently_after_lookup_timeout() {
    // The word "certificate" makes other errors permanent.
    let _gate = delay_lookups("certificates.test");
    let connector = Connector::from_url("redis://certificates.test").unwrap();
    let diagnoser = crate::transport::ConnectDiagnoser::default();
    let started_at = tokio::time::Instant::now();
    let connect = Box::pin(connector.connect(&diagnoser, NODE_TIMEOUT));
    let failure = connector.with_connect_timeout(NODE_TIMEOUT, connect).await.err().unwrap();
    assert!(failure.to_string().contains("DNS lookup of certificates.test"), "{failure}");
    assert!(!failure.is_permanent());
    assert_eq!(started_at.elapsed().as_secs(), LOOKUP_TIMEOUT.as_secs());
}

#[test]
fn reuse_time_grows_with_lookup_time_up_to_limit() {
    let seconds = [0, 5, 60].map(|time| reuse_time(Duration::from_secs(time)).as_secs());
    assert_eq!(seconds, [2, 17, 30]);
}
