//! The TCP settings of every connection that is opened here.

use std::time::Duration;

#[cfg(feature = "deadpool")]
use redis::ConnectionInfo;
use redis::io::tcp::{TcpSettings, socket2::TcpKeepalive};

/// `TCP_NODELAY` is on: a lock's commands are small and their latency is all. A peer that is gone without a word is
/// found within a minute, also by a connection on which nothing is sent.
pub(crate) fn tcp_settings() -> TcpSettings {
    let keepalive = TcpKeepalive::new().with_time(FIRST_PROBE);
    // Other systems cannot be told, and probe in their own time.
    #[cfg(any(
        target_os = "android",
        target_os = "dragonfly",
        target_os = "freebsd",
        target_os = "fuchsia",
        target_os = "illumos",
        target_os = "ios",
        target_os = "linux",
        target_os = "macos",
        target_os = "netbsd",
    ))]
    let keepalive = keepalive.with_interval(FIRST_PROBE / 3).with_retries(3);
    let settings = TcpSettings::default().set_nodelay(true).set_keepalive(keepalive);
    #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
    let settings = settings.set_user_timeout(LONGEST_UNACKNOWLEDGED);
    settings
}

/// Adds what a caller's own settings leave out.
#[cfg(feature = "deadpool")]
pub(super) fn completed(info: ConnectionInfo) -> ConnectionInfo {
    let settings = info.tcp_settings().clone();
    let settings = match settings.keepalive() {
        Some(_) => settings.set_nodelay(true),
        None => tcp_settings(),
    };
    info.set_tcp_settings(settings)
}

/// How long a connection is idle before its peer is asked for a sign, and a third of it where that does not come.
const FIRST_PROBE: Duration = Duration::from_secs(30);
/// How long what was sent may go without a sign that it has arrived.
#[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
const LONGEST_UNACKNOWLEDGED: Duration = Duration::from_secs(30);
