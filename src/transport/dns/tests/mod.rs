//! Tests with a mock in place of the system's resolver. Each test has its own host name, because lookups are shared.

mod address_changes;
// Other systems may have only one loopback address.
#[cfg(target_os = "linux")]
mod two_servers;

use std::{
    assert_matches,
    net::Ipv4Addr,
    pin::pin,
    sync::{Arc, mpsc},
};

use futures_util::FutureExt;
use tokio::{
    net::TcpListener,
    task::spawn_blocking,
    time::{advance, timeout},
};

use super::*;
use crate::{LockManager, transport::Connector};

const MAX_WAIT: Duration = Duration::from_secs(30);
const NODE_TIMEOUT: Duration = Duration::from_millis(200);

const OLD: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const NEW: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
/// A lookup of this host takes real time, and its result is not mocked.
const DELAYED_HOST: &str = "127.0.0.78";

static HOSTS: Mutex<BTreeMap<&str, MockHost>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Default)]
struct MockHost {
    addresses: Vec<IpAddr>,
    /// The duration that a lookup reports, so that the machine's load cannot make it slow.
    lookup_time: Duration,
    lookup_count: usize,
    gate: Option<Arc<Mutex<mpsc::Receiver<()>>>>,
}

fn with_host<T>(host: &'static str, access: impl FnOnce(&mut MockHost) -> T) -> T {
    access(lock(&HOSTS).entry(host).or_default())
}

fn set_addresses(host: &'static str, addresses: &[IpAddr]) {
    with_host(host, |host| host.addresses = addresses.to_vec());
}

/// Makes each lookup of `host` wait for a message, or until the sender is dropped, and then yield 127.0.0.1.
fn delay_lookups(host: &'static str) -> mpsc::Sender<()> {
    let (sender, receiver) = mpsc::channel();
    set_addresses(host, &[OLD]);
    with_host(host, |host| host.gate = Some(Arc::new(Mutex::new(receiver))));
    sender
}

/// Returns the addresses that a mocked host had when the lookup began. The result does not expire during a test.
pub(super) fn mock_lookup(host: &str) -> Option<Result<Resolved, String>> {
    if host == DELAYED_HOST {
        thread::sleep(FAST_LOOKUP);
    }
    let host = lock(&HOSTS).get_mut(host).map(|host| {
        host.lookup_count += 1;
        host.clone()
    })?;
    if let Some(gate) = host.gate {
        let _opened = lock(&gate).recv();
    }
    if host.addresses.is_empty() {
        return Some(Err("no such host".into()));
    }
    let addresses = host.addresses.iter().map(|&address| (address, 0).into()).collect();
    let reusable_until = clock::now() + Duration::from_secs(3600);
    Some(Ok(Resolved { reusable_until, ..Resolved::new(addresses, host.lookup_time) }))
}

/// Awaits `future` for at most [`MAX_WAIT`] of real time. Meanwhile, a paused clock moves only by [`advance`], because
/// tokio does not auto-advance it while a blocking task runs.
async fn without_auto_advance<T>(future: impl Future<Output = T>) -> T {
    let (_running, ended) = mpsc::channel::<()>();
    tokio::select! {
        output = future => output,
        _ = spawn_blocking(move || ended.recv_timeout(MAX_WAIT)) => panic!("the test hangs"),
    }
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

#[tokio::test(start_paused = true)]
async fn timeout_names_only_lookup_that_has_run_for_half_of_it() {
    let _gate = delay_lookups("recent.test");
    let connector = Connector::from_url("redis://recent.test").unwrap();
    assert!(resolve("recent.test", 0).now_or_never().is_none());
    advance(NODE_TIMEOUT / 4).await;
    assert_matches!(connector.timeout_failure(NODE_TIMEOUT), Failure::TimedOut(_));
    advance(NODE_TIMEOUT / 4).await;
    assert_matches!(connector.timeout_failure(NODE_TIMEOUT), Failure::SlowLookup(..));
}

#[test]
fn delayed_lookup_is_measured_as_slow() {
    assert!(!resolve_blocking(DELAYED_HOST).unwrap().was_fast);
}

#[test]
fn reuse_time_grows_with_lookup_time_up_to_limit() {
    let seconds = [0, 5, 60].map(|time| reuse_time(Duration::from_secs(time)).as_secs());
    assert_eq!(seconds, [2, 17, 30]);
}
