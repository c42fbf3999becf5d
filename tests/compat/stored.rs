//! What earlier versions have left in Redis is understood: it is taken, joined, refused, shown, listed and broken.

use redlatch::{Error, LockStatus, Once, OwnerToken, Retry};

use crate::process::run_on;
use crate::support::{Fixture, Server, eventually, on_servers, secs, with_timeout};

on_servers!(
    what_is_held_is_refused_shown_listed_and_broken,
    what_is_held_belongs_to_its_owner_only,
    what_is_done_is_not_run_again,
    a_counter_that_was_left_goes_on,
    a_chosen_owners_lock_is_joined,
    a_chosen_owners_lock_is_not_joined_before_it_is_held,
    permits_that_are_held_count,
    a_leader_is_recognised,
);

/// A lock as it lies on a server.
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

/// Beyond any clock, so that a higher token comes from the counter.
const TOKEN: u64 = 4_000_000_000_000_000;

const STORED: [Stored; 9] = [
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
    // A chosen owner's: being elected, and held.
    held("worker-7", Some("4000000000000000 9c1f2e3d4a5b6c7d")),
    held("worker-7", Some("4000000000000000 9c1f2e3d4a5b6c7dh")),
    // Unfenced, and of other libraries.
    held("0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", None),
    // Of 958c975: held by its command, and kept.
    held("db1-4711-0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("4000000000000000")),
    held("0f3c9a1e5b7d42688c1f2e3d4a5b6c7d:released", Some("4000000000000000")),
];

/// Puts a key on every server, and its counter.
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

async fn look(fixture: &Fixture) -> LockStatus {
    fixture.manager().inspect("k").await.unwrap()
}

async fn what_is_held_is_refused_shown_listed_and_broken(fixture: Fixture) {
    let manager = fixture.manager();
    for Stored { value, fence, holder, kind } in STORED {
        put(&fixture, "k", value, fence);
        let error = manager.lock("k").try_acquire().await.unwrap_err();
        let Error::AlreadyHeld { retry_after: Some(left), holder: named, is_done, .. } = &error
        else {
            panic!("{value:?}: {error:?}")
        };
        assert!(*left > secs(500) && *left <= secs(600), "{value:?}: {left:?}");
        assert_eq!((named.as_deref(), *is_done), (holder, kind == Kind::Done), "{value:?}");

        let status = look(&fixture).await;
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

async fn what_is_held_belongs_to_its_owner_only(fixture: Fixture) {
    for Stored { value, fence, kind, .. } in STORED {
        put(&fixture, "k", value, fence);
        let others = ["another", "0f3c9a1e5b7d42688c1f2e3d4a5b6c7e", "9c1f2e3d4a5b6c7d"];
        let owner = value.trim_start_matches('\u{1}');
        // What is left for nobody is not its former owner's either.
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

async fn what_is_done_is_not_run_again(fixture: Fixture) {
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

/// What is left of a key that nobody holds.
const LEFT: [&str; 8] = [
    "4000000000000000",
    // On a cluster, by b898d96 and by 958c975.
    "4000000000000000 x",
    "4000000000000000 ",
    // By a chosen owner whose lock has expired, or was released.
    "4000000000000000 9c1f2e3d4a5b6c7d",
    "4000000000000000 9c1f2e3d4a5b6c7dh",
    "4000000000000000 9c1f2e3d4a5b6c7dx",
    "4000000000000000 1h",
    "4000000000000000 1x",
];

async fn a_counter_that_was_left_goes_on(fixture: Fixture) {
    for left in LEFT {
        for owner in [None, Some("worker-7")] {
            fixture.servers().iter().for_each(|server| put_fence(server, "k", Some(left)));
            let request = fixture.manager().lock("k");
            let request = match owner {
                Some(owner) => request.owner(OwnerToken::new(owner).unwrap()),
                None => request,
            };
            let guard = with_timeout(request.acquire()).await.unwrap();
            assert!(guard.fencing_token().get() > TOKEN, "{left:?} for {owner:?}");
            guard.extend(secs(900)).await.unwrap();
            guard.release().await.unwrap();
            fixture.wait_until_empty("k").await;
        }
    }
}

async fn a_chosen_owners_lock_is_joined(fixture: Fixture) {
    put(&fixture, "k", "worker-7", Some("4000000000000000 9c1f2e3d4a5b6c7dh"));
    let owner = OwnerToken::new("worker-7").unwrap();
    let request = fixture.manager().lock("k").owner(owner).ttl(secs(1_200));
    let guard = with_timeout(request.acquire_or_extend()).await.unwrap();
    assert_eq!(guard.fencing_token().get(), TOKEN);
    eventually("it is extended everywhere", async || fixture.pttl_exceeds("k", secs(900))).await;
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn a_chosen_owners_lock_is_not_joined_before_it_is_held(fixture: Fixture) {
    put(&fixture, "k", "worker-7", Some("4000000000000000 9c1f2e3d4a5b6c7d"));
    let owner = OwnerToken::new("worker-7").unwrap();
    let request = fixture.manager().lock("k").owner(owner).retry(Retry::never());
    assert!(with_timeout(request.acquire_or_extend()).await.unwrap_err().is_contended());
    assert!(fixture.servers().iter().all(|server| server.get("k").as_deref() == Some("worker-7")));
}

async fn permits_that_are_held_count(fixture: Fixture) {
    for slot in ["reports#0", "reports#2"] {
        put(&fixture, slot, "0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", Some("4000000000000000"));
    }
    let permits = || with_timeout(fixture.manager().semaphore("reports", 3).try_acquire());
    let third = permits().await.unwrap();
    assert_eq!(third.key(), "reports#1");
    assert!(permits().await.unwrap_err().is_contended());
}

async fn a_leader_is_recognised(fixture: Fixture) {
    let value = "db1-4711/\u{1}0f3c9a1e5b7d42688c1f2e3d4a5b6c7d";
    put(&fixture, "k", value, Some("4000000000000000"));
    let election = fixture.manager().election("k");
    let leader = election.leader().await.unwrap().unwrap();
    assert_eq!((leader.name(), leader.term().get()), (Some("db1-4711"), TOKEN));
    run_on(fixture.servers(), &["break", "--yes", "k"]).await.assert_code(0);
    let next = with_timeout(election.campaign()).await.unwrap();
    assert!(next.fencing_token().get() > TOKEN);
}
