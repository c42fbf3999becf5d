//! How errors and `inspect` report the waiter that has the turn.

use std::{
    assert_matches,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use redlatch::{Error, LockManager, Waiter};

use crate::support::{
    Fixture, Monitor, eventually, everywhere, millis, on_servers, secs, with_timeout,
};

const TURN: &str = "{k}:{next}:fence";

everywhere!(reader_that_yields_reports_waiting_writer, inspect_shows_writer_while_it_waits);

on_servers!(writer_that_yields_reports_older_request, inspect_shows_only_valid_turn_of_writer);

/// Stores a turn with a long lease, and flags the fence.
fn store_turn(fixture: &Fixture, turn: &str) {
    for server in fixture.servers() {
        server.command(&["SET", TURN, turn, "PX", "600000"]);
        server.command(&["SET", "{k}:fence", "07", "PX", "600000"]);
    }
}

async fn reader_that_yields_reports_waiting_writer(fixture: Fixture) {
    let manager = fixture.manager();
    let _reader = manager.lock("k").shared().await.unwrap();
    let _writer = tokio::spawn(fixture.manager().lock("k").acquire());
    let mut refusal = None;
    eventually("a new reader is refused", async || {
        refusal = manager.lock("k").shared().try_acquire().await.err();
        refusal.is_some()
    })
    .await;
    let error = refusal.unwrap();
    assert_eq!(error.to_string(), "lock \"k\" is reserved because a writer is waiting");
    assert!(error.is_contended());
    assert_matches!(
        error,
        Error::AlreadyHeld {
            yielded_to: Some(Waiter::Writer),
            holder: None,
            retry_after: Some(_),
            ..
        }
    );
}

async fn writer_that_yields_reports_older_request(fixture: Fixture) {
    let manager = fixture.manager();
    // The first refusal cuts the turn to 300 ms, so a slow run can get the lock, or time out without any reply.
    eventually("a writer times out behind the turn", async || {
        store_turn(&fixture, "1r");
        let result = with_timeout(manager.lock("k").wait_timeout(millis(100)).acquire()).await;
        result.is_err_and(|error| {
            error.to_string().ends_with("(reserved because an older request is waiting)")
        })
    })
    .await;
}

async fn writer_since(manager: &LockManager) -> Option<SystemTime> {
    with_timeout(manager.inspect("k")).await.unwrap().writer_waiting_since()
}

async fn inspect_shows_writer_while_it_waits(fixture: Fixture) {
    let manager = fixture.manager();
    let _reader = manager.lock("k").shared().await.unwrap();
    assert_eq!(writer_since(&manager).await, None);
    let writer = tokio::spawn(fixture.manager().lock("k").acquire());
    eventually("the writer is shown", async || writer_since(&manager).await.is_some()).await;
    writer.abort();
    eventually("the writer is gone", async || writer_since(&manager).await.is_none()).await;
}

async fn inspect_shows_only_valid_turn_of_writer(fixture: Fixture) {
    let manager = fixture.manager();
    store_turn(&fixture, "5w");
    assert_eq!(writer_since(&manager).await, Some(UNIX_EPOCH + Duration::from_micros(5)));
    store_turn(&fixture, &format!("{}w", u64::MAX));
    assert!(writer_since(&manager).await.unwrap() < SystemTime::now() + secs(60));
    for turn in ["5r", "w", "+5w", "junk"] {
        store_turn(&fixture, turn);
        assert_eq!(writer_since(&manager).await, None, "{turn}");
    }
    for server in fixture.servers() {
        server.del(TURN);
        server.command(&["RPUSH", TURN, "5w"]);
    }
    assert_eq!(writer_since(&manager).await, None);
}

#[tokio::test]
async fn inspect_succeeds_if_acl_denies_turn_key() {
    let fixture = Fixture::with_servers(1);
    let rules = ["+@all", "&*", "~k", "~{k}:fence"];
    let url = fixture.servers()[0].create_user("narrow", "secret", &rules);
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    store_turn(&fixture, "5w");
    assert_eq!(writer_since(&manager).await, None);
}

#[tokio::test]
async fn inspect_of_uncontended_lock_sends_one_command_without_turn_key() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.manager();
    let _guard = manager.lock("k").await.unwrap();
    writer_since(&manager).await;
    let monitor = Monitor::start(&fixture.servers()[0]);
    writer_since(&manager).await;
    let mut commands = monitor.commands();
    commands.retain(|command| !command.contains("PING"));
    assert_matches!(&commands[..], [command] if !command.contains(TURN), "{commands:?}");
}
