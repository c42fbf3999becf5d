//! `redlatch break` deletes a value only if there is evidence of a lock, or with `--foreign`.

use crate::process::run_on;
use crate::support::Server;

const UUID: &str = "0f3c9a1e5b7d42688c1f2e3d4a5b6c7d";
/// 32 hex digits that are not a version 4 UUID.
const HASH: &str = "60b725f10c9c15c70d97880dfe8191b3";

pub(crate) const NOTHING: &[&[&str]] = &[];
pub(crate) const EXPIRY: &[&[&str]] = &[&["EXPIRE", "k", "600"]];
pub(crate) const COUNTER: &[&[&str]] = &[&["SET", "{k}:fence", "7"]];
const BOTH: &[&[&str]] = &[EXPIRY[0], COUNTER[0]];

/// Replaces the data of `servers` with `value` under `k`, and then runs `commands`.
pub(crate) fn store(servers: &[Server], value: &str, commands: &[&[&str]]) {
    let value = value.replace("UUID", UUID).replace("HASH", HASH);
    for server in servers {
        for command in [&[&["FLUSHALL"][..], &["SET", "k", &value]], commands].concat() {
            server.command(command);
        }
    }
}

fn count_keys(servers: &[Server]) -> usize {
    servers.iter().filter(|server| server.get("k").is_some()).count()
}

#[tokio::test]
async fn value_without_evidence_of_lock_is_deleted_only_with_foreign() {
    let servers = Server::start_many(3);
    for (value, setups) in [
        (r#"{"total":100}"#, &[NOTHING, EXPIRY, COUNTER][..]),
        ("HASH", &[NOTHING, EXPIRY]),
        ("UUID", &[NOTHING, COUNTER]),
        ("order-1042-UUID", &[NOTHING, COUNTER]),
        ("user-7-HASH", &[EXPIRY]),
        ("v2:released", &[NOTHING, EXPIRY]),
        ("readers \u{1}digest", &[EXPIRY]),
        // Bitmaps.
        ("\u{1}", &[NOTHING, EXPIRY, COUNTER]),
        ("\u{1}\u{1}\u{4}", &[NOTHING, EXPIRY, COUNTER]),
        ("\u{1}\0\u{8}", &[NOTHING, EXPIRY, COUNTER]),
    ] {
        for setup in setups {
            store(&servers, value, setup);
            if !setup.contains(&EXPIRY[0]) {
                let shown = run_on(&servers, &["inspect", "k"]).await;
                shown.assert_stdout("may be application data");
                assert!(
                    !["released)", "done"].iter().any(|it| shown.out.contains(it)),
                    "{shown:?}"
                );
            }
            // Without `--yes`, a prompt would fail with 64.
            let refused = run_on(&servers, &["break", "--json", "k"]).await;
            assert_eq!(refused.assert_code(75).json()[0]["outcome"], "foreign");
            let refused = run_on(&servers, &["break", "--yes", "k"]).await;
            refused.assert_code(75).assert_stdout("Check the key prefix first");
            run_on(&servers, &["break", "--foreign", "k"]).await.assert_code(64);
            assert_eq!(count_keys(&servers), 3, "{value:?} {setup:?}");
            run_on(&servers, &["break", "--yes", "--foreign", "k"]).await.assert_code(0);
            assert_eq!(count_keys(&servers), 0, "{value:?} {setup:?}");
        }
    }
}

#[tokio::test]
async fn value_with_evidence_of_lock_is_deleted() {
    let servers = Server::start_many(3);
    for (value, setup) in [
        ("UUID", EXPIRY),
        ("db1/\u{1}UUID", NOTHING),
        ("\u{1}UUID", NOTHING),
        ("\u{1}\u{1}db1/\u{1}UUID", NOTHING),
        ("db1-4711-UUID", EXPIRY),
        ("db1-4711-UUID:released", NOTHING),
        ("UUID:released", NOTHING),
        ("readers \u{1}7\nUUID\t600000", NOTHING),
        ("worker-7", BOTH),
        ("\u{1}\u{1}worker-7", COUNTER),
    ] {
        store(&servers, value, setup);
        let shown = run_on(&servers, &["inspect", "k"]).await;
        assert!(!shown.assert_code(0).out.contains("application data"), "{shown:?}");
        run_on(&servers, &["break", "--yes", "k"]).await.assert_code(0);
        assert_eq!(count_keys(&servers), 0, "{value:?}");
    }
}

#[tokio::test]
async fn bitmap_with_expiry_is_not_shown_as_mark() {
    let servers = [Server::start()];
    for value in ["\u{1}", "\u{1}\u{1}", "\u{1}\u{1}\u{1}", "\u{1}\0\u{8}", "\u{1}\u{1}\u{8}"] {
        store(&servers, value, EXPIRY);
        let shown = run_on(&servers, &["inspect", "k"]).await;
        shown.assert_stdout("k is held by \u{fffd}");
        assert!(!["released", "done"].iter().any(|it| shown.out.contains(it)), "{shown:?}");
    }
}

#[tokio::test]
async fn bitmap_on_minority_is_deleted_only_with_foreign_and_confirmation() {
    let servers = Server::start_many(3);
    for setup in [NOTHING, EXPIRY] {
        store(&servers[..1], "\u{1}", setup);
        let refused = run_on(&servers, &["break", "--yes", "--json", "k"]).await;
        assert_eq!(refused.assert_code(75).json()[0]["outcome"], "foreign");
        run_on(&servers, &["break", "--foreign", "k"]).await.assert_code(64);
        assert_eq!(count_keys(&servers), 1);
        run_on(&servers, &["break", "--yes", "--foreign", "k"]).await.assert_code(0);
        assert_eq!(count_keys(&servers), 0);
    }
}

#[tokio::test]
async fn real_mark_on_minority_is_removed_beside_bitmap() {
    let servers = Server::start_many(3);
    store(&servers[..1], "\u{1}", NOTHING);
    store(&servers[1..2], "\u{1}\u{1}UUID", NOTHING);
    run_on(&servers, &["break", "k"]).await.assert_code(0);
    assert_eq!([count_keys(&servers[..1]), count_keys(&servers[1..])], [1, 0]);
}

#[tokio::test]
async fn data_stays_while_one_server_is_down() {
    let servers = Server::start_many(3);
    store(&servers[..1], "session", EXPIRY);
    servers[2].kill();
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(75);
    store(&servers[..1], "\u{1}a", EXPIRY);
    store(&servers[1..2], "\u{1}b", EXPIRY);
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(75);
    assert_eq!(count_keys(&servers[..2]), 2);
}
