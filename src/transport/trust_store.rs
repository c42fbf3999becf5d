//! Makes redis-rs read the system's trust store again, so that a CA that is added while the process runs takes effect.
//!
//! With rustls, redis-rs caches the store for the whole process. Native connections have a cache of
//! their own, in `tls`.
//!
//! For clusters and Sentinel pools, redis-rs hides certificate errors, so each new connection clears the cache. The reconnects
//! within a cluster connection clear it at most once in 500 ms. A cluster pool has no hook for these reconnects, so a new CA is
//! only certain to apply once its whole connection is replaced.

use redis::RedisResult;

/// Starts the message of rustls for a server certificate that it rejects. An unknown issuer is not the only cause that
/// a new store can fix: a new CA with the name of an old one causes a signature error instead.
const REJECTED_CERTIFICATE: &str = "invalid peer certificate";

/// Calls `connect`. If that rejects the server's certificate, calls it once more with the current trust store. The
/// error is permanent, so it must not be reported on the basis of an outdated store.
pub(super) async fn connect_with_reload<T, F: Future<Output = RedisResult<T>> + Send>(
    connect: impl Fn() -> F + Send,
) -> RedisResult<T> {
    match connect().await {
        Err(error) if error.to_string().contains(REJECTED_CERTIFICATE) => invalidate(),
        result => return result,
    }
    connect().await
}

/// Makes the next TLS connection of redis-rs read the store. Call it before a connect whose certificate errors redis-rs
/// does not report.
pub(super) fn invalidate() {
    // redis-rs has this function only if it has the cache, which depends on its version and on features that any crate
    // in the program may enable. If it exists, the glob import shadows the fallback below.
    #[allow(unused_imports, reason = "unused unless redis-rs has the cache")]
    use redis::*;
    invalidate_cert_bundle();
}

#[allow(dead_code, reason = "shadowed by the redis-rs function, if it exists")]
const fn invalidate_cert_bundle() {}
