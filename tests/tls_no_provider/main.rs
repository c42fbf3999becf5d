//! TLS in a program that has not installed a rustls crypto provider. This is a separate test binary, because the
//! provider is global to the process.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

#[cfg(not(feature = "cli"))]
use redlatch::Error;
use redlatch::deadpool_redis::Config;
use redlatch::{LockManager, LockManagerBuilder, Node};

fn over_tls() -> [LockManagerBuilder; 4] {
    let url = "rediss://ann:hunter2@a:7001";
    let pool = Config::from_url(url).create_pool(None).unwrap();
    let tls_notices = Node::open("redis://a:7001").unwrap().with_notices(url).unwrap();
    [
        LockManager::single(url),
        LockManager::quorum(["redis://b:7001", url, "redis://c:7001"]),
        LockManager::single(pool),
        LockManager::single(tls_notices),
    ]
}

#[cfg(not(feature = "cli"))]
#[test]
fn build_rejects_tls_without_crypto_provider() {
    for builder in over_tls() {
        let Err(Error::Config { message, .. }) = builder.build() else {
            panic!("expected a configuration error")
        };
        assert!(message.starts_with("node a:7001: "), "{message}");
        assert!(message.contains("install_default") && !message.contains("hunter2"), "{message}");
    }
    LockManager::single("redis://a:7001").build().unwrap();
}

/// The `cli` feature enables exactly one provider, which rustls selects automatically.
#[cfg(feature = "cli")]
#[test]
fn build_accepts_tls_with_single_provider_feature() {
    for builder in over_tls() {
        builder.build().unwrap();
    }
}
