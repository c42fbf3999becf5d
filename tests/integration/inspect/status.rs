//! The read-only queries: `inspect` for the state of a lock, and `ping` for the health of the nodes.

use std::assert_matches;

use redlatch::{Error, LockManager, LockStatus, Node, OwnerToken};

use crate::support::{
    Fixture, Server, error_messages, eventually, everywhere, millis, on_servers, secs,
    wait_until_all_reply, with_timeout,
};

everywhere!(
    inspect_of_free_lock_has_no_owner,
    inspect_of_held_lock_returns_owner,
    inspect_returns_remaining_ttl,
    inspect_returns_fencing_token,
    inspect_of_released_lock_shows_counter_in_votes,
    inspect_of_expired_lock_has_no_owner,
    inspect_reflects_extended_ttl,
    inspect_returns_votes_in_node_order,
    inspect_applies_key_prefix,
    inspect_rejects_empty_or_overlong_key,
    inspect_does_not_affect_holder,
    inspect_of_free_lock_does_not_acquire_it,
    status_debug_output_truncates_owner_token,
    ping_returns_nodes_in_order,
    inspect_returns_same_status_on_other_manager,
);

on_servers!(
    inspect_reports_foreign_lock,
    inspect_of_foreign_lock_without_expiry_has_no_ttl,
    inspect_sends_no_writes,
    inspect_sends_one_script_per_node,
    ping_sends_one_command_per_node,
    inspect_survives_script_flush,
    inspect_returns_unavailable_when_servers_are_down,
    inspect_times_out_when_servers_are_paused,
    ping_fails_when_servers_are_down,
    ping_times_out_when_servers_are_paused,
    ping_succeeds_after_servers_restart,
);

async fn inspect_of_free_lock_has_no_owner(fixture: Fixture) {
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_free(&status);
    assert!(status.votes().iter().all(|vote| vote.fencing_token().is_none()));
}

async fn inspect_of_held_lock_returns_owner(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_held());
    assert_eq!(status.owner_token(), Some(guard.owner_token()));
}

async fn inspect_returns_remaining_ttl(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    let left = status.expires_in().unwrap();
    assert!(left > secs(300) && left <= secs(600), "{left:?}");
    let votes = status.votes().iter().filter(|vote| vote.owner_token().is_some());
    assert!(votes.clone().count() > 0);
    assert!(votes.into_iter().all(|vote| vote.expires_in() > Some(secs(300))));
}

async fn inspect_returns_fencing_token(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.fencing_token(), Some(guard.fencing_token()));
}

async fn inspect_of_released_lock_shows_counter_in_votes(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").await.unwrap();
    let token = guard.fencing_token();
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
    let status = manager.inspect("k").await.unwrap();
    assert_free(&status);
    let known = status.votes().iter().filter(|vote| vote.fencing_token() == Some(token));
    assert!(known.count() > status.votes().len() / 2);
}

async fn inspect_of_expired_lock_has_no_owner(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("k").ttl(millis(300)).await.unwrap().forget();
    eventually("the lock expires", async || !manager.inspect("k").await.unwrap().is_held()).await;
    eventually("the key expires on every node", async || {
        let status = manager.inspect("k").await.unwrap();
        status.votes().iter().all(|vote| vote.owner_token().is_none())
    })
    .await;
}

async fn inspect_reflects_extended_ttl(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(60)).await.unwrap();
    guard.extend(secs(600)).await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.expires_in() > Some(secs(300)), "{status:?}");
}

async fn inspect_returns_votes_in_node_order(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let manager = fixture.manager();
    let names = names(&manager).await;
    let mut status = manager.inspect("k").await.unwrap();
    eventually("every node has the key", async || {
        status = manager.inspect("k").await.unwrap();
        status.votes().iter().all(|vote| vote.owner_token().is_some())
    })
    .await;
    let voted: Vec<_> = status.votes().iter().map(|vote| vote.node().to_owned()).collect();
    assert_eq!(voted, names);
    for vote in status.votes() {
        assert_eq!(vote.owner_token(), Some(guard.owner_token()));
        assert!(vote.error().is_none() && vote.fencing_token().is_some());
    }
}

async fn inspect_applies_key_prefix(fixture: Fixture) {
    let prefixed = fixture.builder().key_prefix("app:").build().unwrap();
    let guard = prefixed.lock("k").await.unwrap();
    let seen = |status: &LockStatus| status.owner_token() == Some(guard.owner_token());
    assert!(seen(&prefixed.inspect("k").await.unwrap()));
    assert!(seen(&fixture.manager().inspect("app:k").await.unwrap()));
    assert_free(&fixture.manager().inspect("k").await.unwrap());
}

async fn inspect_rejects_empty_or_overlong_key(fixture: Fixture) {
    for key in [String::new(), "x".repeat(513)] {
        let error = fixture.manager().inspect(key).await.unwrap_err();
        assert_matches!(error, Error::Config { .. });
    }
}

async fn inspect_does_not_affect_holder(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let until = guard.valid_until();
    for _ in 0..10 {
        fixture.manager().inspect("k").await.unwrap();
    }
    assert_eq!(guard.valid_until(), until);
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn inspect_of_free_lock_does_not_acquire_it(fixture: Fixture) {
    let inspector = fixture.manager();
    for _ in 0..10 {
        inspector.inspect("k").await.unwrap();
    }
    let _guard = fixture.manager().lock("k").try_acquire().await.unwrap();
    assert_eq!(inspector.close().await, 0);
}

async fn status_debug_output_truncates_owner_token(fixture: Fixture) {
    let owner = OwnerToken::new("a-chosen-owner-token").unwrap();
    let _guard = fixture.manager().lock("k").owner(owner.clone()).await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    let shown = format!("{status:?}{status:#?}{:?}", status.votes());
    assert!(shown.contains("a-chosen") && !shown.contains("a-chosen-"), "{shown}");
    assert_eq!(status.owner_token(), Some(&owner));
}

async fn ping_returns_nodes_in_order(fixture: Fixture) {
    let manager = fixture.manager();
    let health = manager.ping().await;
    assert!(health.iter().all(|node| node.round_trip().is_ok()), "{health:?}");
    for (node, server) in health.iter().zip(fixture.servers()) {
        assert_eq!(node.name(), server.name());
    }
    assert_eq!(health.len(), manager.inspect("k").await.unwrap().votes().len());
}

async fn inspect_returns_same_status_on_other_manager(fixture: Fixture) {
    let manager = fixture.manager();
    let _guard = manager.lock("k").await.unwrap();
    let (own, other) =
        (manager.inspect("k").await.unwrap(), fixture.manager().inspect("k").await.unwrap());
    assert_eq!(own.owner_token(), other.owner_token());
    assert_eq!(own.fencing_token(), other.fencing_token());
}

async fn inspect_reports_foreign_lock(fixture: Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "foreign", secs(600)));
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.owner_token().unwrap().as_str(), "foreign");
    assert!(status.expires_in() > Some(secs(300)));
    assert_eq!(status.fencing_token(), None, "a foreign lock has no fencing token");
}

async fn inspect_of_foreign_lock_without_expiry_has_no_ttl(fixture: Fixture) {
    for server in fixture.servers() {
        server.command(&["SET", "k", "foreign"]);
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_held());
    assert_eq!(status.expires_in(), None);
}

async fn inspect_sends_no_writes(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    eventually("every server has the key", async || {
        fixture.lock_keys().len() == fixture.servers().len()
    })
    .await;
    let before: Vec<_> = fixture.servers().iter().map(Server::dump_all).collect();
    fixture.servers().iter().for_each(Server::reset_calls);
    for key in ["k", "free"] {
        fixture.manager().inspect(key).await.unwrap();
    }
    for server in fixture.servers() {
        let writes = ["set", "pexpire", "del", "publish"].map(|name| server.calls(name));
        assert_eq!(writes, [0; 4]);
    }
    assert_eq!(fixture.servers().iter().map(Server::dump_all).collect::<Vec<_>>(), before);
}

async fn inspect_sends_one_script_per_node(fixture: Fixture) {
    let manager = fixture.manager();
    manager.inspect("k").await.unwrap();
    fixture.servers().iter().for_each(Server::reset_calls);
    manager.inspect("k").await.unwrap();
    assert!(fixture.servers().iter().all(|server| server.script_calls() == 1));
}

async fn ping_sends_one_command_per_node(fixture: Fixture) {
    let manager = fixture.manager();
    manager.ping().await;
    fixture.servers().iter().for_each(Server::reset_calls);
    manager.ping().await;
    assert!(
        fixture
            .servers()
            .iter()
            .all(|server| server.calls("ping") == 1 && server.script_calls() == 0)
    );
}

async fn inspect_survives_script_flush(fixture: Fixture) {
    let manager = fixture.manager();
    manager.inspect("k").await.unwrap();
    for server in fixture.servers() {
        server.command(&["SCRIPT", "FLUSH"]);
    }
    assert_free(&manager.inspect("k").await.unwrap());
}

async fn inspect_returns_unavailable_when_servers_are_down(fixture: Fixture) {
    let manager = fixture.manager();
    manager.inspect("k").await.unwrap();
    fixture.servers().iter().for_each(Server::kill);
    let error = with_timeout(manager.inspect("k")).await.unwrap_err();
    let Error::Unavailable { key, reached: 0, nodes, .. } = &error else {
        panic!("{error:?}");
    };
    assert_eq!((key.as_str(), nodes.len()), ("k", fixture.servers().len()));
    for (node, server) in nodes.iter().zip(fixture.servers()) {
        assert_eq!(node.node(), server.name());
    }
}

async fn inspect_times_out_when_servers_are_paused(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    fixture.servers().iter().for_each(Server::pause);
    let error = with_timeout(manager.inspect("k")).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

async fn ping_fails_when_servers_are_down(fixture: Fixture) {
    let manager = fixture.manager();
    manager.ping().await;
    fixture.servers().iter().for_each(Server::kill);
    let health = with_timeout(manager.ping()).await;
    for (node, server) in health.iter().zip(fixture.servers()) {
        let error = node.round_trip().unwrap_err();
        assert_eq!((node.name(), error.node()), (&*server.name(), &*server.name()));
        assert!(error_messages(error).len() > 1, "the error has a cause: {error:?}");
    }
}

async fn ping_times_out_when_servers_are_paused(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    fixture.servers().iter().for_each(Server::pause);
    let health = with_timeout(manager.ping()).await;
    assert!(health.iter().all(|node| node.round_trip().is_err()), "{health:?}");
    assert_eq!(health.len(), fixture.servers().len());
}

async fn ping_succeeds_after_servers_restart(fixture: Fixture) {
    let manager = fixture.manager();
    fixture.servers().iter().for_each(Server::kill);
    with_timeout(manager.ping()).await;
    fixture.servers().iter().for_each(Server::restart);
    wait_until_all_reply(&manager).await;
}

#[tokio::test]
async fn inspect_reports_split_vote_as_free() {
    let fixture = Fixture::with_servers(3);
    for (server, owner) in fixture.servers().iter().zip(["a", "b", "c"]) {
        assert!(server.foreign_lock("k", owner, secs(600)));
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_free(&status);
    let owners: Vec<_> = status.votes().iter().map(|vote| vote.owner_token().unwrap()).collect();
    assert_eq!(owners.iter().map(|owner| owner.as_str()).collect::<Vec<_>>(), ["a", "b", "c"]);
}

#[tokio::test]
async fn inspect_reports_minority_owner_as_free() {
    let fixture = Fixture::with_servers(3);
    assert!(fixture.servers()[1].foreign_lock("k", "foreign", secs(600)));
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_free(&status);
    assert_eq!(status.votes()[1].owner_token().unwrap().as_str(), "foreign");
}

#[tokio::test]
async fn inspect_reports_majority_owner_as_holder() {
    let fixture = Fixture::with_servers(3);
    for (server, ttl) in fixture.servers()[..2].iter().zip([100, 600]) {
        assert!(server.foreign_lock("k", "foreign", secs(ttl)));
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.owner_token().unwrap().as_str(), "foreign");
    assert!(status.expires_in() <= Some(secs(100)), "the first expiry ends the majority");
}

#[tokio::test]
async fn expires_in_is_time_until_majority_is_lost() {
    let fixture = Fixture::with_servers(3);
    for (server, ttl) in fixture.servers().iter().zip([100, 600, 300]) {
        assert!(server.foreign_lock("k", "foreign", secs(ttl)));
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    let left = status.expires_in().unwrap();
    assert!(left > secs(100) && left <= secs(300), "{left:?}");
}

#[tokio::test]
async fn inspect_reports_holder_despite_one_dead_node() {
    for dead in 0..3 {
        let fixture = Fixture::with_servers(3);
        let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
        eventually("every server has the key", async || fixture.lock_keys().len() == 3).await;
        fixture.servers()[dead].kill();
        let status = with_timeout(fixture.manager().inspect("k")).await.unwrap();
        assert_eq!(status.owner_token(), Some(guard.owner_token()));
        assert_eq!(status.fencing_token(), Some(guard.fencing_token()));
        let error = status.votes()[dead].error().expect("the node is down");
        assert_eq!(error.node(), fixture.servers()[dead].name());
        assert_eq!(status.votes()[dead].owner_token(), None);
    }
}

#[tokio::test]
async fn inspect_returns_unavailable_when_majority_is_down() {
    let fixture = Fixture::with_servers(3);
    fixture.servers()[..2].iter().for_each(Server::kill);
    let error = with_timeout(fixture.manager().inspect("k")).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { needed: 2, reached: 1, .. });
    assert_eq!(error.node_errors().len(), 2);
}

#[tokio::test]
async fn ping_fails_only_for_dead_node() {
    let fixture = Fixture::with_servers(3);
    fixture.servers()[1].kill();
    let health = with_timeout(fixture.manager().ping()).await;
    let fine: Vec<_> = health.iter().map(|node| node.round_trip().is_ok()).collect();
    assert_eq!(fine, [true, false, true]);
}

#[tokio::test]
async fn ping_reports_names_of_in_memory_nodes() {
    let nodes = [Node::in_memory(), Node::in_memory()];
    let health = LockManager::quorum(nodes.to_vec()).build().unwrap().ping().await;
    for (health, node) in health.iter().zip(&nodes) {
        assert_eq!(health.name(), node.name());
    }
}

fn assert_free(status: &LockStatus) {
    assert!(!status.is_held(), "{status:?}");
    assert_eq!((status.owner_token(), status.expires_in()), (None, None));
    assert_eq!(status.fencing_token(), None);
}

async fn names(manager: &LockManager) -> Vec<String> {
    manager.ping().await.iter().map(|node| node.name().to_owned()).collect()
}
