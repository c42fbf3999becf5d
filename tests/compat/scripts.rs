//! Runs the unmodified Lua scripts of earlier versions against data that the current version has stored.

use redlatch::deadpool_redis::redis::Value;
use redlatch::{LockGuard, LockManager, Node, OwnerToken};

use crate::support::{Server, eventually, millis, secs, with_timeout};

/// The scripts of one version.
struct Version {
    acquire: &'static str,
    touch: &'static str,
    release: &'static str,
    inspect: &'static str,
}

/// The scripts of a version that has request IDs, turns and readers.
struct VersionWithTurns {
    version: Version,
    shared: &'static str,
    leave: &'static str,
}

/// Joins these files of a commit to one script.
macro_rules! script {
    ($commit:literal, $($name:literal),+) => {
        concat!($(include_str!(concat!("scripts/", $commit, "-", $name, ".lua"))),+)
    };
}

/// The files after the commit are prepended to its acquire script.
macro_rules! version {
    ($commit:literal $(, $prelude:literal)*) => {
        Version {
            acquire: script!($commit, $($prelude,)* "acquire"),
            touch: script!($commit, "touch"),
            release: script!($commit, "release"),
            inspect: script!($commit, "inspect"),
        }
    };
}

const B898D96: Version = version!("b898d96");
/// This version predates attempt IDs, so it cannot share a key with chosen owners.
const EARLIEST: Version = version!("958c975");
const V31F0091: Version = version!("31f0091");
/// The first version with request IDs, turns and readers.
const V2D7E34E: Version = version!("2d7e34e", "turn", "holder");
/// The later baselines, up to f95a85cf, have the same scripts.
const E6CCB6A: Version = Version {
    touch: script!("e6ccb6a", "holder", "touch"),
    ..version!("e6ccb6a", "turn", "holder")
};
/// 13af71c6, 988d16f4, cd0f0c41, 994adc60, 19cb634b, 86bf310c, 1ddc219e, a3b45db7 and 929de4bf have the same scripts.
const D9736FED: Version = Version {
    touch: concat!(script!("e6ccb6a", "holder"), script!("d9736fed", "touch")),
    ..E6CCB6A
};
/// 8dbbd52f and c0e6b1c1 have the same scripts.
const B8F4A12B: Version = Version {
    acquire: concat!(script!("e6ccb6a", "turn", "holder"), script!("b8f4a12b", "acquire")),
    ..D9736FED
};
const VERSIONS: [Version; 7] = [B8F4A12B, D9736FED, E6CCB6A, V2D7E34E, V31F0091, B898D96, EARLIEST];
const VERSIONS_WITH_TURNS: [VersionWithTurns; 4] = [
    VersionWithTurns {
        version: B8F4A12B,
        shared: concat!(script!("e6ccb6a", "turn", "holder"), script!("b8f4a12b", "shared")),
        leave: script!("e6ccb6a", "leave"),
    },
    VersionWithTurns {
        version: D9736FED,
        shared: concat!(script!("e6ccb6a", "turn", "holder"), script!("d9736fed", "shared")),
        leave: script!("e6ccb6a", "leave"),
    },
    VersionWithTurns {
        version: E6CCB6A,
        shared: script!("e6ccb6a", "turn", "holder", "shared"),
        leave: script!("e6ccb6a", "leave"),
    },
    VersionWithTurns {
        version: V2D7E34E,
        shared: script!("2d7e34e", "turn", "holder", "shared"),
        leave: script!("2d7e34e", "leave"),
    },
];
const VERSIONS_WITHOUT_TURNS: [Version; 3] = [V31F0091, B898D96, EARLIEST];

/// The owner token of an old client, and the fencing token that it proposes, as if its clock were behind.
const OWNER: &str = "0f3c9a1e5b7d42688c1f2e3d4a5b6c7d";
const PROPOSAL: &str = "7";
/// The owner token of a second old client.
const OTHER_OWNER: &str = "7d6c5b4a3d2e41c8886246d7b5e1a9c3";
const REQUEST_ID: &str = "4711";
/// When an old client's request began, in microseconds. That is before any request of the current version.
const LONG_AGO: &str = "1000000000000000";

const TURN_KEY: &str = "{k}:{next}:fence";
const KEYS: &[&str] = &["k", "{k}:fence"];
const KEYS_WITH_TURN: &[&str] = &["k", "{k}:fence", TURN_KEY];
// The reply codes that concern turns, from 2d7e34e on.
const HAS_TURN: i64 = 8;
const NEEDS_TURN_KEY: i64 = 10;
const YIELDED: i64 = 11;

fn run(server: &Server, script: &str, args: &[&str]) -> Vec<i64> {
    let command = [&["EVAL", script, "2", "k", "{k}:fence"], args].concat();
    let reply: Value = server.query(&command);
    let fields = match reply {
        Value::Array(fields) => fields,
        // 31f0091 confirms a release with -5, where the others return `{3}`.
        Value::Int(-5) => vec![Value::Int(3)],
        // b898d96 and 31f0091 grant a lock by returning only the token.
        token => vec![Value::Int(1), token],
    };
    leading_numbers(fields)
}

/// Runs a script that echoes a request ID, and returns the numbers after the ID. There are none if the script has
/// simply succeeded.
fn run_with_id(server: &Server, script: &str, keys: &[&str], args: &[&str]) -> Vec<i64> {
    let key_count = keys.len().to_string();
    let command = [&["EVAL", script, &key_count], keys, args, &[REQUEST_ID]].concat();
    let mut fields = match server.query(&command) {
        Value::Array(fields) => fields,
        echo => vec![echo],
    };
    assert_eq!(fields.remove(0), Value::BulkString(REQUEST_ID.into()));
    leading_numbers(fields)
}

/// Runs the acquire of a reader of an old version, which yields to any turn.
fn acquire_as_old_reader(server: &Server, shared: &str, keys: &[&str], owner: &str) -> Vec<i64> {
    run_with_id(server, shared, keys, &["acquire", owner, "600000", PROPOSAL, "86400000"])
}

fn release_as_old_reader(server: &Server, shared: &str, owner: &str) -> Vec<i64> {
    run_with_id(server, shared, KEYS, &["release", owner, "{k}:released", "1 0"])
}

fn leading_numbers(fields: Vec<Value>) -> Vec<i64> {
    let number = |field| if let Value::Int(number) = field { Some(number) } else { None };
    fields.into_iter().map_while(number).collect()
}

impl Version {
    fn has_request_ids(&self) -> bool {
        VERSIONS_WITH_TURNS.iter().any(|old| old.version.acquire == self.acquire)
    }

    /// Runs this version's acquire script. The reply is `[1, token]` if the lock is granted.
    fn run_acquire(&self, server: &Server) -> Vec<i64> {
        let args = [OWNER, "600000", PROPOSAL, "86400000", ""];
        if !self.has_request_ids() {
            return run(server, self.acquire, &args);
        }
        let reply = run_with_id(server, self.acquire, KEYS, &args);
        if reply.is_empty() { vec![1, PROPOSAL.parse().unwrap()] } else { reply }
    }

    fn run_release(&self, server: &Server, owner: &str, token: i64) -> Vec<i64> {
        let token = token.to_string();
        if self.has_request_ids() {
            let reply = run_with_id(server, self.release, KEYS, &[owner, "", ""]);
            return if reply.is_empty() { vec![3] } else { reply };
        }
        if self.release == V31F0091.release {
            return run(server, self.release, &[owner, "", ""]);
        }
        match self.release == B898D96.release {
            true => run(server, self.release, &[owner, "", "", &token, "0", "", "", ""]),
            false => run(server, self.release, &[owner, "", &token, "0"]),
        }
    }

    fn run_extend(&self, server: &Server, owner: &str, token: i64) -> Vec<i64> {
        let token = token.to_string();
        let mode: &[&str] = if self.touch != EARLIEST.touch { &["", "adopt"] } else { &["adopt"] };
        let args = [&[owner, "900000", &token, "86400000"], mode].concat();
        if self.has_request_ids() {
            return run_with_id(server, self.touch, KEYS, &args);
        }
        run(server, self.touch, &args)
    }
}

fn manager(server: &Server) -> LockManager {
    LockManager::single(server.url()).ttl(secs(600)).node_timeout(secs(10)).build().unwrap()
}

fn token(guard: &LockGuard) -> i64 {
    guard.fencing_token().get().try_into().unwrap()
}

#[tokio::test]
async fn old_acquire_is_refused_while_held_then_gets_higher_token() {
    let server = Server::start();
    for version in VERSIONS {
        for holder in [None, Some("db1")] {
            let request = manager(&server).lock("k");
            let request = if let Some(name) = holder { request.holder(name) } else { request };
            let guard = with_timeout(request.acquire()).await.unwrap();
            let refused = version.run_acquire(&server);
            assert_eq!((refused[0], refused[1] > 500_000), (0, true), "{refused:?}");
            let token = token(&guard);
            with_timeout(guard.release()).await.unwrap();
            let granted = version.run_acquire(&server);
            assert_eq!(granted, [1, token + 1]);
            assert_eq!(version.run_release(&server, OWNER, token + 1), [3]);
        }
    }
}

#[tokio::test]
async fn old_scripts_adopt_extend_and_release_current_lock() {
    let server = Server::start();
    for version in VERSIONS {
        let ticket =
            with_timeout(manager(&server).lock("k").acquire()).await.unwrap().into_ticket();
        let (owner, token) = (ticket.owner_token().as_str(), ticket.fencing_token().get());
        let token = token.try_into().unwrap();
        assert_eq!(version.run_extend(&server, owner, token), [2, token, 900_000]);
        assert_eq!(version.run_release(&server, owner, token), [3]);
        assert_eq!(server.get("k"), None);
    }
}

#[tokio::test]
async fn old_acquire_is_refused_by_kept_done_and_unfenced_keys() {
    let server = Server::start();
    let manager = manager(&server);
    for version in VERSIONS {
        let kept = manager.lock("k").min_hold(secs(900));
        with_timeout(with_timeout(kept.acquire()).await.unwrap().release()).await.unwrap();
        assert_eq!(version.run_acquire(&server)[0], 0);
        server.del("k");
        let done = with_timeout(manager.lock("k").acquire()).await.unwrap();
        with_timeout(done.complete(secs(900))).await.unwrap();
        let refused = version.run_acquire(&server)[0];
        assert_eq!(refused, if version.acquire != EARLIEST.acquire { 7 } else { 0 });
        server.del("k");
        let _unfenced = with_timeout(manager.lock("k").unfenced().acquire()).await.unwrap();
        assert_eq!(version.run_acquire(&server)[0], 0);
        server.del("k");
    }
}

#[tokio::test]
async fn chosen_owner_lock_is_shared_with_b898d96() {
    let server = Server::start();
    let owner = OwnerToken::new("worker-7").unwrap();
    let guard = with_timeout(manager(&server).lock("k").owner(owner).acquire()).await.unwrap();
    let token = token(&guard).to_string();
    // After the reply code come the value, PTTL, counter, attempt ID and state. State `h` allows joining.
    let inspect =
        || server.query::<(i64, String, i64, i64, String, String)>(&inspect_command(&B898D96));
    eventually("the lock is marked as held", async || inspect().5 == "h").await;
    let (_, value, _, counter, id, _) = inspect();
    assert_eq!((&*value, counter.to_string()), ("worker-7", token.clone()));
    let join_args = ["worker-7", "900000", &token, "86400000", &id, "extend"];
    assert_eq!(run(&server, B898D96.touch, &join_args), [2, counter, 900_000]);
    with_timeout(guard.extend(secs(1_200))).await.unwrap();
    let release_args = ["worker-7", &id, "", &token, "0", "", "", ""];
    assert_eq!(run(&server, B898D96.release, &release_args), [3]);
    assert!(with_timeout(guard.release()).await.unwrap_err().is_not_held());
    assert_eq!(B898D96.run_acquire(&server), [1, counter + 1]);
}

/// A waiter of the current version puts a zero before the counter. Old versions read it as part of the number.
#[tokio::test]
async fn old_scripts_work_beside_waiter_with_turn() {
    let server = Server::start();
    for version in VERSIONS_WITHOUT_TURNS {
        let [_, token] = version.run_acquire(&server)[..] else { panic!("the lock is free") };
        let mut waiter = Box::pin(manager(&server).lock("k").acquire());
        let is_flagged =
            async || server.get("{k}:fence").unwrap().trim_end() == format!("0{token}");
        tokio::select! {
            _ = &mut waiter => panic!("the lock is held"),
            () = eventually("the waiter has the turn", is_flagged) => {}
        }
        assert!(server.get(TURN_KEY).is_some_and(|turn| turn.ends_with('w')));
        assert_eq!(version.run_release(&server, OWNER, token), [3]);
        // An old version ignores the turn.
        assert_eq!(version.run_acquire(&server), [1, token + 1]);
        server.command(&["SET", "{k}:fence", &format!("0{}", token + 1)]);
        assert_eq!(version.run_extend(&server, OWNER, token + 1), [2, token + 1, 900_000]);
        assert_eq!(version.run_release(&server, OWNER, token + 1), [3]);
        let guard = with_timeout(waiter).await.unwrap();
        assert!(self::token(&guard) > token + 1);
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn old_scripts_and_readers_exclude_each_other() {
    let server = Server::start();
    let manager = manager(&server);
    for version in VERSIONS {
        let reader = with_timeout(manager.lock("k").shared().acquire()).await.unwrap();
        let (list, token) = (server.get("k").unwrap(), token(&reader));
        assert!(list.starts_with("readers \u{1}"), "{list:?}");
        assert_eq!(version.run_acquire(&server)[0], 0);
        // An old version cannot act on a reader's owner token.
        let owner = reader.owner_token().as_str();
        assert_eq!(version.run_extend(&server, owner, token)[0], 0);
        assert_ne!(version.run_release(&server, owner, token), [3]);
        assert_eq!(server.get("k"), Some(list));
        reader.release().await.unwrap();

        assert_eq!(version.run_acquire(&server), [1, token + 1]);
        assert!(manager.lock("k").shared().try_acquire().await.unwrap_err().is_contended());
        assert_eq!(version.run_release(&server, OWNER, token + 1), [3]);
    }
}

#[tokio::test]
async fn chosen_owner_lock_is_shared_with_versions_from_2d7e34e() {
    for VersionWithTurns { version, .. } in VERSIONS_WITH_TURNS {
        let server = Server::start();
        let owner = OwnerToken::new("worker-7").unwrap();
        let guard = with_timeout(manager(&server).lock("k").owner(owner).acquire()).await.unwrap();
        let token = token(&guard).to_string();
        let command = [&inspect_command(&version)[..], &[REQUEST_ID]].concat();
        let inspect = || server.query::<(String, i64, String, i64, i64, String, String)>(&command);
        eventually("the lock is marked as held", async || inspect().6 == "h").await;
        let (_, _, value, _, counter, id, _) = inspect();
        assert_eq!((&*value, counter.to_string()), ("worker-7", token.clone()));
        let join_args = ["worker-7", "900000", &token, "86400000", &id, "adopt"];
        assert_eq!(run_with_id(&server, version.touch, KEYS, &join_args), [2, counter, 900_000]);
        with_timeout(guard.extend(secs(1_200))).await.unwrap();
        let release_args = ["worker-7", "", "", &id, &token, "0", "", ""];
        assert_eq!(run_with_id(&server, version.release, KEYS, &release_args), [0; 0]);
        assert!(with_timeout(guard.extend(secs(1_200))).await.unwrap_err().is_not_held());
        assert_eq!(version.run_acquire(&server), [1, counter + 1]);
    }
}

#[tokio::test]
async fn list_of_readers_is_shared_with_old_versions() {
    for VersionWithTurns { shared, .. } in VERSIONS_WITH_TURNS {
        let server = Server::start();
        let manager = manager(&server);
        // The old version creates the list, the current one adds a line, and the old one adds another.
        assert_eq!(acquire_as_old_reader(&server, shared, KEYS, OWNER), [1, 7]);
        let reader = with_timeout(manager.lock("k").shared().acquire()).await.unwrap();
        assert_eq!(acquire_as_old_reader(&server, shared, KEYS, OTHER_OWNER), [1, 7]);

        // Each version rewrites the list, and keeps the lines of the other.
        let extend_args = ["extend", OWNER, "900000", PROPOSAL, "86400000"];
        assert_eq!(run_with_id(&server, shared, KEYS, &extend_args), [2, 7, 900_000]);
        with_timeout(reader.extend(secs(1_200))).await.unwrap();
        assert_eq!(release_as_old_reader(&server, shared, OTHER_OWNER), [0; 0]);
        let reader_token = token(&reader);
        with_timeout(reader.release()).await.unwrap();
        assert!(server.pttl("k").is_some_and(|ttl| secs(600) < ttl && ttl < secs(901)));
        assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());

        assert_eq!(release_as_old_reader(&server, shared, OWNER), [0; 0]);
        let writer = with_timeout(manager.lock("k").acquire()).await.unwrap();
        assert!(token(&writer) > reader_token);
        assert_eq!(acquire_as_old_reader(&server, shared, KEYS, OWNER)[0], 0);
    }
}

#[tokio::test]
async fn old_reader_yields_to_turn_of_current_writer() {
    for VersionWithTurns { version, shared, .. } in VERSIONS_WITH_TURNS {
        let server = Server::start();
        assert_eq!(acquire_as_old_reader(&server, shared, KEYS, OWNER), [1, 7]);
        let mut writer = Box::pin(manager(&server).lock("k").acquire());
        // The longer expiry keeps the turn in place while the writer is not polled.
        let has_turn = async || server.query::<bool>(&["PEXPIRE", TURN_KEY, "600000"]);
        tokio::select! {
            _ = &mut writer => panic!("the lock is held"),
            () = eventually("the writer has the turn", has_turn) => {}
        }
        assert_eq!(acquire_as_old_reader(&server, shared, KEYS, OTHER_OWNER), [NEEDS_TURN_KEY]);
        assert_eq!(acquire_as_old_reader(&server, shared, KEYS_WITH_TURN, OTHER_OWNER)[0], YIELDED);
        assert_eq!(release_as_old_reader(&server, shared, OWNER), [0; 0]);
        assert_eq!(version.run_acquire(&server), [NEEDS_TURN_KEY]);
        let _writer = with_timeout(writer).await.unwrap();
        assert_eq!(server.get(TURN_KEY), None);
    }
}

#[tokio::test]
async fn current_reader_yields_to_turn_of_old_writer_until_it_is_given_up() {
    for VersionWithTurns { version, leave, .. } in VERSIONS_WITH_TURNS {
        let server = Server::start();
        let _reader = with_timeout(manager(&server).lock("k").shared().acquire()).await.unwrap();
        let wait_args = [OWNER, "600000", PROPOSAL, "86400000", "", LONG_AGO];
        assert_eq!(run_with_id(&server, version.acquire, KEYS_WITH_TURN, &wait_args)[0], HAS_TURN);
        // The old writer would keep its turn by polling.
        assert!(server.query::<bool>(&["PEXPIRE", TURN_KEY, "600000"]));
        let request = || manager(&server).lock("k").shared();
        let error = with_timeout(request().wait_timeout(millis(300)).acquire()).await.unwrap_err();
        assert!(error.is_timeout(), "{error:?}");
        assert_eq!(server.get(TURN_KEY), Some(format!("{LONG_AGO}w")));

        run_with_id(&server, leave, KEYS_WITH_TURN, &[LONG_AGO, "", ""]);
        let _second_reader = with_timeout(request().acquire()).await.unwrap();
    }
}

fn inspect_command(version: &Version) -> [&'static str; 5] {
    ["EVAL", version.inspect, "2", "k", "{k}:fence"]
}

/// A cluster client may send a release twice, so the release leaves a marker (a trailing space) in the counter.
#[tokio::test]
async fn old_acquire_succeeds_after_release_on_cluster() {
    let server = cluster().await;
    let manager = LockManager::single(Node::cluster([server.url()]).unwrap());
    let manager = manager.node_timeout(secs(10)).build().unwrap();
    for version in VERSIONS {
        let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
        let token = token(&guard);
        with_timeout(guard.release()).await.unwrap();
        assert_eq!(server.get("{k}:fence"), Some(format!("{token} ")));
        assert_eq!(version.run_acquire(&server), [1, token + 1]);
        assert_eq!(version.run_release(&server, OWNER, token + 1), [3]);
    }
}

/// Starts a cluster that consists of one server.
async fn cluster() -> Server {
    let server =
        Server::start_with(&["--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1"]);
    let slots: Vec<_> = (0..16_384).map(|slot: u32| slot.to_string()).collect();
    let slots = slots.iter().map(String::as_str);
    server.command(&["CLUSTER", "ADDSLOTS"].into_iter().chain(slots).collect::<Vec<_>>());
    let is_up = || server.query::<String>(&["CLUSTER", "INFO"]).contains("cluster_state:ok");
    eventually("the cluster is up", async || is_up()).await;
    server
}
