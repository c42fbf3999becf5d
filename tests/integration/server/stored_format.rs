//! The keys and values stored in Redis, and mutual exclusion with the locks of other libraries.

use std::assert_matches;

use redlatch::{Error, OwnerToken};

use crate::support::{Fixture, eventually, everywhere, millis, on_servers, secs, with_timeout};

on_servers!(
    key_stores_owner_token_as_plain_string,
    key_expires_after_ttl,
    counter_key_uses_lock_key_as_hash_tag,
    counter_key_keeps_existing_hash_tag,
    unclosed_brace_is_not_treated_as_hash_tag,
    every_key_has_expiry,
    counter_outlives_lock_with_max_ttl,
    key_prefix_applies_to_key_and_counter,
    foreign_lock_blocks_acquire,
    held_lock_blocks_foreign_client,
    acquire_succeeds_after_foreign_lock_expires,
    key_with_special_characters_is_stored_verbatim,
    foreign_key_without_expiry_counts_as_held,
);

everywhere!(
    key_with_special_characters_can_be_locked,
    key_of_512_bytes_can_be_locked,
    empty_key_is_rejected,
    key_of_513_bytes_is_rejected,
    different_key_prefixes_do_not_conflict,
    owner_token_of_256_bytes_is_accepted,
    unusual_owner_tokens_are_accepted,
);

async fn key_stores_owner_token_as_plain_string(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    wait_until_exists(&fixture, "k").await;
    for server in fixture.servers() {
        assert_eq!(server.query::<String>(&["TYPE", "k"]), "string");
        assert_eq!(server.get("k").unwrap(), guard.owner_token().as_str());
    }
}

async fn key_expires_after_ttl(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(50)).await.unwrap();
    wait_until_exists(&fixture, "k").await;
    for server in fixture.servers() {
        let left = server.pttl("k").expect("the key has an expiry");
        assert!(left <= secs(50), "{left:?}");
    }
}

async fn counter_key_uses_lock_key_as_hash_tag(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    wait_until_exists(&fixture, "{k}:fence").await;
}

async fn counter_key_keeps_existing_hash_tag(fixture: Fixture) {
    let _guard = fixture.manager().lock("orders:{42}:x").await.unwrap();
    wait_until_exists(&fixture, "orders:{42}:x:fence").await;
}

async fn unclosed_brace_is_not_treated_as_hash_tag(fixture: Fixture) {
    let _guard = fixture.manager().lock("a{b").await.unwrap();
    wait_until_exists(&fixture, "{a{b}:fence").await;
}

async fn every_key_has_expiry(fixture: Fixture) {
    let manager = fixture.manager();
    let _guards = [
        manager.lock("k").auto_renew_every(millis(20)).await.unwrap(),
        manager.lock("tag{x}").await.unwrap(),
        manager.lock("brace}").await.unwrap(),
    ];
    manager.lock("gone").await.unwrap().release().await.unwrap();
    _guards[0].extend(secs(90)).await.unwrap();
    for server in fixture.servers() {
        for key in server.query::<Vec<String>>(&["KEYS", "*"]) {
            assert!(server.pttl(&key).is_some(), "{key} never expires");
        }
    }
}

async fn counter_outlives_lock_with_max_ttl(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(86_400)).await.unwrap();
    wait_until_exists(&fixture, "{k}:fence").await;
    for server in fixture.servers() {
        assert!(server.pttl("{k}:fence") > Some(secs(86_400)));
    }
}

async fn key_prefix_applies_to_key_and_counter(fixture: Fixture) {
    let manager = fixture.builder().key_prefix("app:").build().unwrap();
    let guard = manager.lock("k").await.unwrap();
    assert_eq!(guard.key(), "k");
    wait_until_exists(&fixture, "app:k").await;
    wait_until_exists(&fixture, "{app:k}:fence").await;
}

async fn foreign_lock_blocks_acquire(fixture: Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "foreign", secs(600)));
    }
    let error = fixture.manager().lock("k").try_acquire().await.unwrap_err();
    let Error::AlreadyHeld { retry_after, .. } = error else {
        panic!("{error:?}");
    };
    assert!(retry_after > Some(secs(300)) && retry_after <= Some(secs(600)));
    for server in fixture.servers() {
        assert_eq!(server.get("k").as_deref(), Some("foreign"));
    }
}

async fn foreign_key_without_expiry_counts_as_held(fixture: Fixture) {
    for server in fixture.servers() {
        server.command(&["SET", "k", "foreign"]);
    }
    let error = fixture.manager().lock("k").try_acquire().await.unwrap_err();
    assert_matches!(error, Error::AlreadyHeld { .. });
    let request = fixture.manager().lock("k").wait_timeout(secs(1));
    assert!(with_timeout(request.acquire()).await.unwrap_err().is_contended());
}

async fn held_lock_blocks_foreign_client(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    wait_until_exists(&fixture, "k").await;
    for server in fixture.servers() {
        assert!(!server.foreign_lock("k", "foreign", secs(600)));
    }
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn acquire_succeeds_after_foreign_lock_expires(fixture: Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "foreign", millis(300)));
    }
    let _guard = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
}

async fn key_with_special_characters_is_stored_verbatim(fixture: Fixture) {
    let manager = fixture.manager();
    for key in SPECIAL_KEYS {
        let guard = manager.lock(*key).await.unwrap();
        wait_until_exists(&fixture, key).await;
        guard.release().await.unwrap();
    }
    fixture.wait_until_empty("k").await;
}

async fn key_with_special_characters_can_be_locked(fixture: Fixture) {
    let (one, other) = (fixture.manager(), fixture.manager());
    for key in SPECIAL_KEYS {
        let guard = one.lock(*key).try_acquire().await.unwrap();
        assert_eq!(guard.key(), *key);
        assert!(other.lock(*key).try_acquire().await.is_err(), "{key:?}");
        guard.extend(secs(60)).await.unwrap();
        guard.release().await.unwrap();
        other.lock(*key).try_acquire().await.unwrap().release().await.unwrap();
    }
}

async fn key_of_512_bytes_can_be_locked(fixture: Fixture) {
    for key in ["x".repeat(512), "é".repeat(256)] {
        let guard = fixture.manager().lock(&key).await.unwrap();
        guard.release().await.unwrap();
    }
}

async fn empty_key_is_rejected(fixture: Fixture) {
    let error = fixture.manager().lock("").acquire().await.unwrap_err();
    assert!(matches!(error, Error::Config { .. }) && error.is_config(), "{error:?}");
}

async fn key_of_513_bytes_is_rejected(fixture: Fixture) {
    for key in ["x".repeat(513), "é".repeat(257)] {
        let error = fixture.manager().lock(key).try_acquire().await.unwrap_err();
        assert_matches!(error, Error::Config { .. });
    }
}

async fn different_key_prefixes_do_not_conflict(fixture: Fixture) {
    let a = fixture.builder().key_prefix("a:").build().unwrap();
    let b = fixture.builder().key_prefix("b:").build().unwrap();
    let _a = a.lock("k").try_acquire().await.unwrap();
    let _b = b.lock("k").try_acquire().await.unwrap();
    let same = fixture.manager().lock("a:k").try_acquire().await.unwrap_err();
    assert_matches!(same, Error::AlreadyHeld { .. });
}

async fn owner_token_of_256_bytes_is_accepted(fixture: Fixture) {
    let owner = OwnerToken::new("o".repeat(256)).unwrap();
    let guard = fixture.manager().lock("k").owner(owner).await.unwrap();
    guard.extend(secs(60)).await.unwrap();
    guard.release().await.unwrap();
}

async fn unusual_owner_tokens_are_accepted(fixture: Fixture) {
    for owner in ["1", "0", "-1", "nil", " ", "ключ", "a\r\nb", "\0"] {
        let owner = OwnerToken::new(owner).unwrap();
        let guard = fixture.manager().lock("k").owner(owner).await.unwrap();
        assert!(fixture.manager().lock("k").try_acquire().await.is_err());
        guard.extend(secs(60)).await.unwrap();
        guard.release().await.unwrap();
    }
}

/// Waits until `key` exists on every server. An acquire returns once a majority has replied, possibly before the rest.
async fn wait_until_exists(fixture: &Fixture, key: &str) {
    eventually("the key is on every server", async || {
        fixture.servers().iter().all(|server| server.query(&["EXISTS", key]))
    })
    .await;
}

const SPECIAL_KEYS: &[&str] = &[
    "with space",
    "new\nline\r\n",
    "naïve-ключ-锁-🔒",
    "{tag}x",
    "{}",
    "{}{a}",
    "}{",
    "a}b",
    "{",
    "*",
    "k:fence",
    "{k}",
    "\0",
    "\"quoted\"",
    "%s",
];
