//! When [`open_at_current_address`] repeats a lookup or a connect. No socket is opened.

use redis::{ErrorKind, IntoConnectionInfo};
use tokio::task::yield_now;

use super::*;

fn lookup_count(host: &'static str) -> usize {
    with_host(host, |host| host.lookup_count)
}

/// Simulates connects to the first address of `host`, each of which takes `duration` and then awaits `finish`. Returns
/// the address of the connection that is kept.
async fn connect<F: Future<Output = RedisResult<()>> + Send>(
    host: &str,
    duration: Duration,
    finish: impl Fn(IpAddr) -> F + Send + Sync,
) -> RedisResult<IpAddr> {
    let open = || async {
        let address = resolve(host, 0).await?[0].ip();
        advance(duration).await;
        finish(address).await.map(|()| address)
    };
    let server = (host, 6379).into_connection_info().unwrap();
    without_auto_advance(open_at_current_address(&server, open)).await
}

/// The name changes from [`OLD`] to `addresses` during a slow connect.
async fn connect_during_change(host: &'static str, addresses: &[IpAddr]) -> RedisResult<IpAddr> {
    set_addresses(host, &[OLD]);
    let change = async |_| {
        set_addresses(host, addresses);
        Ok(())
    };
    connect(host, SLOW_CONNECT, change).await
}

#[tokio::test(start_paused = true)]
async fn each_fast_connect_causes_one_lookup() {
    let host = "fast.test";
    set_addresses(host, &[OLD]);
    for count in 1..=3 {
        assert_eq!(connect(host, SLOW_CONNECT / 2, async |_| Ok(())).await, Ok(OLD));
        assert_eq!(lookup_count(host), count);
    }
}

#[tokio::test(start_paused = true)]
async fn ip_address_causes_no_lookup() {
    for host in ["127.0.0.77", "::ffff:127.0.0.77"] {
        set_addresses(host, &[OLD]);
        assert_eq!(connect(host, SLOW_CONNECT, async |_| Ok(())).await, Ok(host.parse().unwrap()));
        assert_eq!(lookup_count(host), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_lookup_is_reused_by_later_connects() {
    let host = "slow.test";
    set_addresses(host, &[OLD]);
    with_host(host, |host| host.lookup_time = FAST_LOOKUP);
    for duration in [Duration::ZERO, SLOW_CONNECT] {
        assert_eq!(connect(host, duration, async |_| Ok(())).await, Ok(OLD));
    }
    assert_eq!(lookup_count(host), 1);
}

#[tokio::test(start_paused = true)]
async fn slow_lookup_that_expires_during_connect_is_not_repeated() {
    let host = "expired.test";
    set_addresses(host, &[OLD]);
    with_host(host, |host| host.lookup_time = FAST_LOOKUP);
    let expire = async |_| {
        lock(&LOOKUPS).remove(host);
        Ok(())
    };
    assert_eq!(connect(host, SLOW_CONNECT, expire).await, Ok(OLD));
    assert_eq!(lookup_count(host), 1);
}

#[tokio::test(start_paused = true)]
async fn slow_connect_is_kept_when_name_gains_address() {
    assert_eq!(connect_during_change("gained.test", &[NEW, OLD]).await, Ok(OLD));
}

#[tokio::test(start_paused = true)]
async fn slow_connect_fails_transiently_when_name_disappears() {
    let failure = Failure::from(connect_during_change("gone.test", &[]).await.unwrap_err());
    assert!(failure.to_string().contains("the DNS lookup of gone.test failed"), "{failure}");
    assert!(!failure.is_permanent());
}

#[tokio::test(start_paused = true)]
async fn rotating_name_is_reached_by_second_connect() {
    let host = "rotating.test";
    set_addresses(host, &[OLD]);
    let rotate = async |address| {
        set_addresses(host, &[if address == OLD { NEW } else { OLD }]);
        Ok(())
    };
    assert_eq!(connect(host, SLOW_CONNECT, rotate).await, Ok(NEW));
    assert_eq!(lookup_count(host), 2);
}

#[tokio::test(start_paused = true)]
async fn rejected_login_at_lost_address_is_repeated_at_remaining_one() {
    let host = "rejected.test";
    set_addresses(host, &[OLD, NEW]);
    let log_in = async |address| {
        set_addresses(host, &[NEW]);
        if address == NEW { Ok(()) } else { Err((ErrorKind::AuthenticationFailed, "no").into()) }
    };
    assert_eq!(connect(host, SLOW_CONNECT, log_in).await, Ok(NEW));
}

#[tokio::test(start_paused = true)]
async fn refused_connect_causes_no_second_lookup() {
    let host = "refused.test";
    set_addresses(host, &[OLD]);
    let refuse = async |_| Err(io::Error::from(io::ErrorKind::ConnectionRefused).into());
    assert!(connect(host, SLOW_CONNECT, refuse).await.unwrap_err().is_connection_refusal());
    assert_eq!(lookup_count(host), 1);
}

/// During a slow connect, another connect starts a lookup. That lookup reads [`OLD`] just before the name changes, and
/// ends after the slow connect.
async fn connect_beside_outdated_lookup(host: &'static str, lookup_time: Duration) -> IpAddr {
    let gate = delay_lookups(host);
    gate.send(()).unwrap();
    let has_connected = tokio::sync::Notify::new();
    let start_lookup = async |address| {
        if address == OLD {
            with_host(host, |host| host.lookup_time = lookup_time);
            assert!(refresh(host).now_or_never().is_none());
            while lookup_count(host) < 2 {
                yield_now().await;
            }
            set_addresses(host, &[NEW]);
            has_connected.notify_one();
        }
        Ok(())
    };
    let end_lookup = async {
        has_connected.notified().await;
        drop(gate);
        Ok(())
    };
    tokio::try_join!(connect(host, SLOW_CONNECT, start_lookup), end_lookup).unwrap().0
}

#[tokio::test(start_paused = true)]
async fn fast_lookup_that_began_during_connect_does_not_confirm_address() {
    assert_eq!(connect_beside_outdated_lookup("joined-fast.test", Duration::ZERO).await, NEW);
}

#[tokio::test(start_paused = true)]
async fn slow_lookup_that_began_during_connect_is_not_repeated() {
    assert_eq!(connect_beside_outdated_lookup("joined-slow.test", FAST_LOOKUP).await, OLD);
    assert_eq!(lookup_count("joined-slow.test"), 2);
}
