//! Runs the unmodified Lua scripts of the last release (the *old* scripts) beside the current ones.

use redlatch::deadpool_redis::redis::Value;
use redlatch::{LockGuard, LockManager, Node, OwnerToken};

use crate::support::{Server, eventually, millis, secs, with_timeout};

/// Joins these files to one script.
macro_rules! script {
    ($($name:literal),+) => {
        concat!($(include_str!(concat!("scripts/", $name, ".lua"))),+)
    };
}

const ACQUIRE: &str = script!("turn", "holder", "acquire");
const TOUCH: &str = script!("holder", "touch");
const RELEASE: &str = script!("release");
const INSPECT: &str = script!("inspect");
const SHARED: &str = script!("turn", "holder", "shared");
const LEAVE: &str = script!("leave");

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
// The reply codes that concern turns.
const HAS_TURN: i64 = 8;
const NEEDS_TURN_KEY: i64 = 10;
const YIELDED: i64 = 11;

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

/// Runs the acquire of an old reader, which yields to any turn.
fn acquire_as_old_reader(server: &Server, keys: &[&str], owner: &str) -> Vec<i64> {
    run_with_id(server, SHARED, keys, &["acquire", owner, "600000", PROPOSAL, "86400000"])
}

fn release_as_old_reader(server: &Server, owner: &str) -> Vec<i64> {
    run_with_id(server, SHARED, KEYS, &["release", owner, "{k}:released", "1 0"])
}

fn leading_numbers(fields: Vec<Value>) -> Vec<i64> {
    let number = |field| if let Value::Int(number) = field { Some(number) } else { None };
    fields.into_iter().map_while(number).collect()
}

/// Runs the old acquire script. The reply is `[1, token]` if the lock is granted.
fn run_acquire(server: &Server) -> Vec<i64> {
    let reply = run_with_id(server, ACQUIRE, KEYS, &[OWNER, "600000", PROPOSAL, "86400000", ""]);
    if reply.is_empty() { vec![1, PROPOSAL.parse().unwrap()] } else { reply }
}

/// Runs the old release script, and returns whether it has deleted the key.
fn run_release(server: &Server, owner: &str) -> bool {
    run_with_id(server, RELEASE, KEYS, &[owner, "", ""]).is_empty()
}

fn run_extend(server: &Server, owner: &str, token: i64) -> Vec<i64> {
    run_with_id(
        server,
        TOUCH,
        KEYS,
        &[owner, "900000", &token.to_string(), "86400000", "", "adopt"],
    )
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
    for holder in [None, Some("db1")] {
        let request = manager(&server).lock("k");
        let request = if let Some(name) = holder { request.holder(name) } else { request };
        let guard = with_timeout(request.acquire()).await.unwrap();
        let refused = run_acquire(&server);
        assert_eq!((refused[0], refused[1] > 500_000), (0, true), "{refused:?}");
        let token = token(&guard);
        with_timeout(guard.release()).await.unwrap();
        let granted = run_acquire(&server);
        assert_eq!(granted, [1, token + 1]);
        assert!(run_release(&server, OWNER));
    }
}

#[tokio::test]
async fn old_scripts_adopt_extend_and_release_current_lock() {
    let server = Server::start();
    let ticket = with_timeout(manager(&server).lock("k").acquire()).await.unwrap().into_ticket();
    let (owner, token) = (ticket.owner_token().as_str(), ticket.fencing_token().get());
    let token = token.try_into().unwrap();
    assert_eq!(run_extend(&server, owner, token), [2, token, 900_000]);
    assert!(run_release(&server, owner));
    assert_eq!(server.get("k"), None);
}

#[tokio::test]
async fn old_acquire_is_refused_by_kept_done_and_unfenced_keys() {
    let server = Server::start();
    let manager = manager(&server);
    let kept = manager.lock("k").min_hold(secs(900));
    with_timeout(with_timeout(kept.acquire()).await.unwrap().release()).await.unwrap();
    assert_eq!(run_acquire(&server)[0], 0);
    server.del("k");
    let done = with_timeout(manager.lock("k").acquire()).await.unwrap();
    with_timeout(done.complete(secs(900))).await.unwrap();
    let refused = run_acquire(&server)[0];
    assert_eq!(refused, 7);
    server.del("k");
    let _unfenced = with_timeout(manager.lock("k").unfenced().acquire()).await.unwrap();
    assert_eq!(run_acquire(&server)[0], 0);
}

#[tokio::test]
async fn old_scripts_and_readers_exclude_each_other() {
    let server = Server::start();
    let manager = manager(&server);
    let reader = with_timeout(manager.lock("k").shared().acquire()).await.unwrap();
    let (list, token) = (server.get("k").unwrap(), token(&reader));
    assert!(list.starts_with("readers \u{1}"), "{list:?}");
    assert_eq!(run_acquire(&server)[0], 0);
    // An old version cannot act on a reader's owner token.
    let owner = reader.owner_token().as_str();
    assert_eq!(run_extend(&server, owner, token)[0], 0);
    assert!(!run_release(&server, owner));
    assert_eq!(server.get("k"), Some(list));
    reader.release().await.unwrap();

    assert_eq!(run_acquire(&server), [1, token + 1]);
    assert!(manager.lock("k").shared().try_acquire().await.unwrap_err().is_contended());
    assert!(run_release(&server, OWNER));
}

#[tokio::test]
async fn chosen_owner_lock_is_shared_with_old_scripts() {
    let server = Server::start();
    let owner = OwnerToken::new("worker-7").unwrap();
    let guard = with_timeout(manager(&server).lock("k").owner(owner).acquire()).await.unwrap();
    let token = token(&guard).to_string();
    let command = ["EVAL", INSPECT, "2", "k", "{k}:fence", REQUEST_ID];
    let inspect = || server.query::<(String, i64, String, i64, i64, String, String, i64)>(&command);
    eventually("the lock is marked as held", async || inspect().6 == "h").await;
    let (_, _, value, _, counter, id, ..) = inspect();
    assert_eq!((&*value, counter.to_string()), ("worker-7", token.clone()));
    let join_args = ["worker-7", "900000", &token, "86400000", &id, "adopt"];
    assert_eq!(run_with_id(&server, TOUCH, KEYS, &join_args), [2, counter, 900_000]);
    with_timeout(guard.extend(secs(1_200))).await.unwrap();
    let release_args = ["worker-7", "", "", &id, &token, "0", "", ""];
    assert_eq!(run_with_id(&server, RELEASE, KEYS, &release_args), [0; 0]);
    assert!(with_timeout(guard.extend(secs(1_200))).await.unwrap_err().is_not_held());
    assert_eq!(run_acquire(&server), [1, counter + 1]);
}

#[tokio::test]
async fn list_of_readers_is_shared_with_old_scripts() {
    let server = Server::start();
    let manager = manager(&server);
    // The old version creates the list, the current one adds a line, and the old one adds another.
    assert_eq!(acquire_as_old_reader(&server, KEYS, OWNER), [1, 7]);
    let reader = with_timeout(manager.lock("k").shared().acquire()).await.unwrap();
    assert_eq!(acquire_as_old_reader(&server, KEYS, OTHER_OWNER), [1, 7]);

    // Each version rewrites the list, and keeps the lines of the other.
    let extend_args = ["extend", OWNER, "900000", PROPOSAL, "86400000"];
    assert_eq!(run_with_id(&server, SHARED, KEYS, &extend_args), [2, 7, 900_000]);
    with_timeout(reader.extend(secs(1_200))).await.unwrap();
    assert_eq!(release_as_old_reader(&server, OTHER_OWNER), [0; 0]);
    let reader_token = token(&reader);
    with_timeout(reader.release()).await.unwrap();
    assert!(server.pttl("k").is_some_and(|ttl| secs(600) < ttl && ttl < secs(901)));
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());

    assert_eq!(release_as_old_reader(&server, OWNER), [0; 0]);
    let writer = with_timeout(manager.lock("k").acquire()).await.unwrap();
    assert!(token(&writer) > reader_token);
    assert_eq!(acquire_as_old_reader(&server, KEYS, OWNER)[0], 0);
}

#[tokio::test]
async fn old_reader_yields_to_turn_of_current_writer() {
    let server = Server::start();
    assert_eq!(acquire_as_old_reader(&server, KEYS, OWNER), [1, 7]);
    let mut writer = Box::pin(manager(&server).lock("k").acquire());
    // The longer expiry keeps the turn in place while the writer is not polled.
    let has_turn = async || server.query::<bool>(&["PEXPIRE", TURN_KEY, "600000"]);
    tokio::select! {
        _ = &mut writer => panic!("the lock is held"),
        () = eventually("the writer has the turn", has_turn) => {}
    }
    assert_eq!(acquire_as_old_reader(&server, KEYS, OTHER_OWNER), [NEEDS_TURN_KEY]);
    assert_eq!(acquire_as_old_reader(&server, KEYS_WITH_TURN, OTHER_OWNER)[0], YIELDED);
    assert_eq!(release_as_old_reader(&server, OWNER), [0; 0]);
    assert_eq!(run_acquire(&server), [NEEDS_TURN_KEY]);
    let _writer = with_timeout(writer).await.unwrap();
    assert_eq!(server.get(TURN_KEY), None);
}

#[tokio::test]
async fn current_reader_yields_to_turn_of_old_writer_until_it_is_given_up() {
    let server = Server::start();
    let _reader = with_timeout(manager(&server).lock("k").shared().acquire()).await.unwrap();
    let wait_args = [OWNER, "600000", PROPOSAL, "86400000", "", LONG_AGO];
    assert_eq!(run_with_id(&server, ACQUIRE, KEYS_WITH_TURN, &wait_args)[0], HAS_TURN);
    // The old writer would keep its turn by polling.
    assert!(server.query::<bool>(&["PEXPIRE", TURN_KEY, "600000"]));
    let request = || manager(&server).lock("k").shared();
    let error = with_timeout(request().wait_timeout(millis(300)).acquire()).await.unwrap_err();
    assert!(error.is_timeout(), "{error:?}");
    assert_eq!(server.get(TURN_KEY), Some(format!("{LONG_AGO}w")));

    run_with_id(&server, LEAVE, KEYS_WITH_TURN, &[LONG_AGO, "", ""]);
    let _second_reader = with_timeout(request().acquire()).await.unwrap();
}

/// A cluster client may send a release twice, so the release leaves a marker (a trailing space) in the counter.
#[tokio::test]
async fn old_acquire_succeeds_after_release_on_cluster() {
    let server = cluster().await;
    let manager = LockManager::single(Node::cluster([server.url()]).unwrap());
    let manager = manager.node_timeout(secs(10)).build().unwrap();
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    let token = token(&guard);
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(server.get("{k}:fence"), Some(format!("{token} ")));
    assert_eq!(run_acquire(&server), [1, token + 1]);
    assert!(run_release(&server, OWNER));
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
