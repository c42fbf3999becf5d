//! Every stored form of format 1, as literal data: locks in it can be acquired, joined, inspected, listed and broken.

use std::time::UNIX_EPOCH;

use redlatch::{Error, LockStatus, Once, OwnerToken, Retry};

use crate::process::run_on;
use crate::support::{Fixture, Server, eventually, millis, on_servers, secs, with_timeout};

on_servers!(
    stored_lock_blocks_acquire_and_supports_inspect_list_and_break,
    stored_lock_cannot_be_joined_by_other_owners,
    run_once_respects_stored_done_and_held_keys,
    fencing_tokens_continue_from_stored_counter,
    stored_chosen_owner_lock_can_be_joined,
    stored_chosen_owner_lock_cannot_be_joined_until_held,
    semaphore_counts_stored_permits,
    election_recognizes_stored_leader,
    stored_readers_block_writer_and_admit_reader,
    stored_turn_of_writer_blocks_reader_but_that_of_reader_does_not,
    stored_turn_delays_acquire_of_free_lock_only_briefly,
);

/// A lock as it is stored on a server.
struct Stored {
    value: &'static str,
    fence: Option<&'static str>,
    holder: Option<&'static str>,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Held,
    Kept,
    Done,
}

const fn held(value: &'static str, fence: Option<&'static str>) -> Stored {
    Stored { value, fence, holder: None, kind: Kind::Held }
}

/// Larger than any clock-based proposal, so a higher token can only come from the stored counter.
const TOKEN: u64 = 4_000_000_000_000_000;

const STORED: [Stored; 10] = [
    held("0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("4000000000000000")),
    Stored {
        holder: Some("db1-4711"),
        ..held("db1-4711/\u{1}0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("4000000000000000"))
    },
    Stored {
        kind: Kind::Kept,
        ..held("\u{1}0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("4000000000000000"))
    },
    Stored {
        kind: Kind::Done,
        holder: Some("db1-4711"),
        ..held("\u{1}\u{1}db1-4711/\u{1}0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("4000000000000000"))
    },
    // A waiter may have the turn.
    held("0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("04000000000000000")),
    // A chosen owner's lock: while it is being acquired, and once it is held.
    held("worker-7", Some("4000000000000000 9c1f2e3d4a5b6c7d")),
    held("worker-7", Some("4000000000000000 9c1f2e3d4a5b6c7dh")),
    // An unfenced lock, which is also the format of other Redlock clients.
    held("0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", None),
    // Only read: `<host>-<pid>-<random>` of the command, and the kept key `<owner token>:released`.
    held("db1-4711-0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("4000000000000000")),
    held("0f3c9a1e5b7d42688c1f2e3d4a5b6c7d:released", Some("4000000000000000")),
];

/// Stores a key and its fencing counter on every server.
fn put(fixture: &Fixture, key: &str, value: &str, fence: Option<&str>) {
    for server in fixture.servers() {
        server.command(&["SET", key, value, "PX", "600000"]);
        put_fence(server, key, fence);
    }
}

fn put_fence(server: &Server, key: &str, fence: Option<&str>) {
    let name = format!("{{{key}}}:fence");
    match fence {
        Some(fence) => server.command(&["SET", &name, fence, "PX", "86400000"]),
        None => server.command(&["DEL", &name]),
    };
}

async fn inspect_key(fixture: &Fixture) -> LockStatus {
    fixture.manager().inspect("k").await.unwrap()
}

async fn stored_lock_blocks_acquire_and_supports_inspect_list_and_break(fixture: Fixture) {
    let manager = fixture.manager();
    for Stored { value, fence, holder, kind } in STORED {
        put(&fixture, "k", value, fence);
        let error = manager.lock("k").try_acquire().await.unwrap_err();
        let Error::AlreadyHeld {
            retry_after: Some(remaining), holder: holder_name, is_done, ..
        } = &error
        else {
            panic!("{value:?}: {error:?}")
        };
        assert!(*remaining > secs(500) && *remaining <= secs(600), "{value:?}: {remaining:?}");
        assert_eq!((holder_name.as_deref(), *is_done), (holder, kind == Kind::Done), "{value:?}");

        let status = inspect_key(&fixture).await;
        let seen = (status.is_held(), status.is_kept(), status.is_done(), status.holder());
        assert_eq!(seen, (true, kind == Kind::Kept, kind == Kind::Done, holder), "{value:?}");
        let owner = status.owner_token().map(OwnerToken::as_str);
        assert_eq!(owner, Some(value.trim_start_matches('\u{1}')));
        let token = status.fencing_token().map(u64::from);
        assert_eq!(token, fence.map(|_| TOKEN), "{value:?}");

        let listed = manager.list("*", 10).await.unwrap();
        assert_eq!(listed.into_keys().collect::<Vec<_>>(), ["k"], "{value:?}");
        run_on(fixture.servers(), &["break", "--yes", "k"]).await.assert_code(0);
        let next = with_timeout(manager.lock("k").acquire()).await.unwrap();
        assert!(fence.is_none() || next.fencing_token().get() > TOKEN, "{value:?}");
        next.release().await.unwrap();
        fixture.wait_until_empty("k").await;
    }
}

async fn stored_lock_cannot_be_joined_by_other_owners(fixture: Fixture) {
    for Stored { value, fence, kind, .. } in STORED {
        put(&fixture, "k", value, fence);
        let others = ["another", "0f3c9a1e5b7d42688c1f2e3d4a5b6c7e", "9c1f2e3d4a5b6c7d"];
        let owner = value.trim_start_matches('\u{1}');
        // A kept or done key has no owner, so even its former owner is refused.
        let former = (kind != Kind::Held).then_some(owner);
        for other in others.into_iter().chain(former) {
            let owner = OwnerToken::new(other).unwrap();
            let request = fixture.manager().lock("k").owner(owner).retry(Retry::never());
            let error = with_timeout(request.acquire_or_extend()).await.unwrap_err();
            assert!(error.is_contended(), "{value:?} for {other:?}: {error:?}");
        }
        assert!(fixture.servers().iter().all(|server| server.get("k").as_deref() == Some(value)));
    }
}

async fn run_once_respects_stored_done_and_held_keys(fixture: Fixture) {
    let run = async || {
        let work = async |_: &_| Ok::<_, Error>(());
        with_timeout(fixture.manager().lock("k").run_once(secs(60), work)).await.unwrap()
    };
    for Stored { value, fence, kind, .. } in STORED {
        put(&fixture, "k", value, fence);
        match (run().await, kind) {
            (Once::Done { retry_after: Some(_) }, Kind::Done) => {}
            (Once::Running { retry_after: Some(_), .. }, Kind::Held | Kind::Kept) => {}
            (other, _) => panic!("{value:?}: {other:?}"),
        }
    }
}

/// Values that the fencing counter can have after its lock has ended.
const LEFTOVER_COUNTERS: [&str; 11] = [
    "4000000000000000",
    // After a release on a cluster. The first form is only read.
    "4000000000000000 x",
    "4000000000000000 ",
    // By a chosen owner whose lock has expired, or was released.
    "4000000000000000 9c1f2e3d4a5b6c7d",
    "4000000000000000 9c1f2e3d4a5b6c7dh",
    "4000000000000000 9c1f2e3d4a5b6c7dx",
    "4000000000000000 1h",
    "4000000000000000 1x",
    // With the leading zero of a turn that has expired.
    "04000000000000000",
    "04000000000000000 ",
    "04000000000000000 9c1f2e3d4a5b6c7dx",
];

async fn fencing_tokens_continue_from_stored_counter(fixture: Fixture) {
    for counter in LEFTOVER_COUNTERS {
        for owner in [None, Some("worker-7")] {
            fixture.servers().iter().for_each(|server| put_fence(server, "k", Some(counter)));
            let request = fixture.manager().lock("k");
            let request = match owner {
                Some(owner) => request.owner(OwnerToken::new(owner).unwrap()),
                None => request,
            };
            let guard = with_timeout(request.acquire()).await.unwrap();
            assert!(guard.fencing_token().get() > TOKEN, "{counter:?} for {owner:?}");
            guard.extend(secs(900)).await.unwrap();
            guard.release().await.unwrap();
            fixture.wait_until_empty("k").await;
        }
    }
}

async fn stored_chosen_owner_lock_can_be_joined(fixture: Fixture) {
    put(&fixture, "k", "worker-7", Some("4000000000000000 9c1f2e3d4a5b6c7dh"));
    let owner = OwnerToken::new("worker-7").unwrap();
    let request = fixture.manager().lock("k").owner(owner).ttl(secs(1_200));
    let guard = with_timeout(request.acquire_or_extend()).await.unwrap();
    assert_eq!(guard.fencing_token().get(), TOKEN);
    eventually("the lock is extended on all nodes", async || fixture.pttl_exceeds("k", secs(900)))
        .await;
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn stored_chosen_owner_lock_cannot_be_joined_until_held(fixture: Fixture) {
    put(&fixture, "k", "worker-7", Some("4000000000000000 9c1f2e3d4a5b6c7d"));
    let owner = OwnerToken::new("worker-7").unwrap();
    let request = fixture.manager().lock("k").owner(owner).retry(Retry::never());
    assert!(with_timeout(request.acquire_or_extend()).await.unwrap_err().is_contended());
    assert!(fixture.servers().iter().all(|server| server.get("k").as_deref() == Some("worker-7")));
}

async fn semaphore_counts_stored_permits(fixture: Fixture) {
    for slot in ["reports#0", "reports#2"] {
        put(&fixture, slot, "0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("4000000000000000"));
    }
    let permits = || with_timeout(fixture.manager().semaphore("reports", 3).try_acquire());
    let third = permits().await.unwrap();
    assert_eq!(third.key(), "reports#1");
    assert!(permits().await.unwrap_err().is_contended());
}

async fn election_recognizes_stored_leader(fixture: Fixture) {
    let value = "db1-4711/\u{1}0f3c9a1e5b7d42688c1f2e3d4a5b6c7d";
    put(&fixture, "k", value, Some("4000000000000000"));
    let election = fixture.manager().election("k");
    let leader = election.leader().await.unwrap().unwrap();
    assert_eq!((leader.name(), leader.term().get()), (Some("db1-4711"), TOKEN));
    run_on(fixture.servers(), &["break", "--yes", "k"]).await.assert_code(0);
    let next = with_timeout(election.campaign()).await.unwrap();
    assert!(next.fencing_token().get() > TOKEN);
}

/// Two readers with the fencing token [`TOKEN`]. With a TTL of 600 s, their leases end in 300 s and in 600 s.
const READERS: &str = "readers \u{1}3999999999999999\n\
                       db1-4711/\u{1}0f3c9a1e5b7d42688c1f2e3d4a5b6c7d\t300000\n\
                       7d6c5b4a3d2e41c8886246d7b5e1a9c3\t600000";
const TURN_KEY: &str = "{k}:{next}:fence";

/// Stores the turn of `k` on every server, with the counter's leading zero.
fn put_turn(fixture: &Fixture, turn: &str) {
    for server in fixture.servers() {
        server.command(&["SET", TURN_KEY, turn, "PX", "600000"]);
        put_fence(server, "k", Some("04000000000000000"));
    }
}

async fn stored_readers_block_writer_and_admit_reader(fixture: Fixture) {
    put(&fixture, "k", READERS, Some("4000000000000000"));
    let manager = fixture.manager();
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());
    let reader = with_timeout(manager.lock("k").shared().acquire()).await.unwrap();
    assert_eq!(reader.fencing_token().get(), TOKEN);
    fixture.wait_for_all_votes(&manager, &reader).await;
    reader.release().await.unwrap();

    let status = manager.inspect("k").await.unwrap();
    let lease_of = |holder| {
        let reader = status.readers().iter().find(|reader| reader.holder() == holder);
        reader.and_then(LockStatus::expires_in).unwrap()
    };
    assert_eq!(status.readers().len(), 2);
    assert!((secs(200)..secs(301)).contains(&lease_of(Some("db1-4711"))));
    assert!((secs(500)..secs(601)).contains(&lease_of(None)));
    assert_eq!(manager.list("*", 10).await.unwrap().into_keys().collect::<Vec<_>>(), ["k"]);
    run_on(fixture.servers(), &["break", "--yes", "k"]).await.assert_code(0);
    assert!(with_timeout(manager.lock("k").acquire()).await.unwrap().fencing_token().get() > TOKEN);
}

async fn stored_turn_of_writer_blocks_reader_but_that_of_reader_does_not(fixture: Fixture) {
    put(&fixture, "k", READERS, None);
    let read = || fixture.manager().lock("k").shared();
    put_turn(&fixture, "1000000000000000w");
    let since = inspect_key(&fixture).await.writer_waiting_since();
    assert_eq!(since, Some(UNIX_EPOCH + secs(1_000_000_000)));
    assert!(
        with_timeout(read().wait_timeout(millis(300)).acquire()).await.unwrap_err().is_timeout()
    );
    put_turn(&fixture, "1000000000000000r");
    let _reader = with_timeout(read().acquire()).await.unwrap();
}

async fn stored_turn_delays_acquire_of_free_lock_only_briefly(fixture: Fixture) {
    put_turn(&fixture, "1000000000000000w");
    let guard = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
    assert!(guard.fencing_token().get() > TOKEN);
    // The turn was not ignored: a refusal has cut its expiry, and the grant came after its end.
    let has_ended = |server: &Server| server.get(TURN_KEY).as_deref() != Some("1000000000000000w");
    assert!(fixture.servers().iter().any(has_ended));
}
