//! Opens connections through the manager of a caller's deadpool pool. No connection is borrowed from the pool itself.
//!
//! A borrower may have changed the database of a pooled connection, so only a new one is certain to have the right
//! database.

use std::time::Duration;

use deadpool::managed::Manager;
use deadpool_redis::Pool;
use redis::{RedisError, aio::MultiplexedConnection};

use super::{trust_store, url};
use crate::protocol::error::Failure;

/// Stands in for an infinite response timeout. It is so long that our own timeout always expires first.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Opens a connection to one server. Disables the 500 ms default response timeout of redis-rs, so that only our own
/// limit for a request, the node timeout, applies.
pub(super) async fn open_connection<M>(manager: &M) -> Result<MultiplexedConnection, Failure>
where
    M: Manager<Type = MultiplexedConnection, Error = RedisError>,
{
    let mut connection = trust_store::connect_with_reload(|| manager.create()).await?;
    connection.set_response_timeout(NO_TIMEOUT);
    Ok(connection)
}

/// The address that a pool connects to. The pool's manager keeps its client private, so the address is parsed from the
/// manager's `Debug` output. That output also contains the credentials, and must not leave this function.
pub(super) fn address_of(pool: &Pool) -> Option<String> {
    let debug = format!("{:?}", pool.manager());
    let (_, address) = debug.split_once("addr: ")?;
    if let Some(tcp) = address.strip_prefix("Tcp(\"") {
        let (host, rest) = tcp.split_once("\", ")?;
        return Some(url::host_and_port(host, rest.split_once(')')?.0.parse().ok()?));
    }
    if let Some(tls) = address.strip_prefix("TcpTls { host: \"") {
        let (host, rest) = tls.split_once("\", port: ")?;
        return Some(url::host_and_port(host, rest.split_once(',')?.0.parse().ok()?));
    }
    let (path, _) = address.strip_prefix("Unix(\"")?.split_once("\")")?;
    Some(path.to_owned())
}

/// Whether the pool uses TLS, according to its manager's `Debug` output.
pub(super) fn is_tls(pool: &Pool) -> bool {
    format!("{:?}", pool.manager()).contains("addr: TcpTls {")
}

#[cfg(test)]
mod tests {
    use deadpool_redis::{Config, ConnectionAddr, ConnectionInfo};

    use super::*;

    fn pool(url: &str) -> Pool {
        Config::from_url(url).create_pool(None).unwrap()
    }

    #[test]
    fn address_of_extracts_tcp_and_unix_addresses() {
        assert_eq!(
            address_of(&pool("redis://user:secret@localhost:7001/2")).unwrap(),
            "localhost:7001"
        );
        assert_eq!(address_of(&pool("redis://127.0.0.1")).unwrap(), "127.0.0.1:6379");
        assert_eq!(address_of(&pool("redis+unix:///tmp/r.sock")).unwrap(), "/tmp/r.sock");
    }

    #[test]
    fn tls_pool_has_address_and_is_tls() {
        // Not a URL, because redis-rs refuses `rediss://` without a TLS feature.
        let addr =
            ConnectionAddr::TcpTls { host: "localhost".to_owned(), port: 7001, insecure: false };
        let config =
            Config::from_connection_info(ConnectionInfo { addr, ..ConnectionInfo::default() });
        let tls = config.create_pool(None).unwrap();
        assert_eq!(address_of(&tls).unwrap(), "localhost:7001");
        assert!(is_tls(&tls));
        assert!(!is_tls(&pool("redis://localhost:7001")));
    }
}
