//! Looking without touching: who holds a lock, and how the nodes are.

use redlatch::{Error, LockManager, LockStatus, Node, OwnerToken};

use crate::support::{
    Fixture, Server, error_messages, eventually, everywhere, millis, on_servers, secs, with_timeout,
};

everywhere!(
    a_free_lock_is_nobodys,
    a_held_lock_is_its_owners,
    a_held_locks_remaining_life_is_told,
    a_held_locks_fencing_token_is_told,
    a_released_lock_leaves_its_counter,
    an_expired_lock_is_nobodys,
    an_extended_lock_lives_longer,
    every_node_votes_in_order,
    a_prefix_belongs_to_the_managers_keys,
    keys_out_of_range_cannot_be_inspected,
    a_look_leaves_the_lock_to_its_holder,
    a_look_at_a_free_lock_takes_nothing,
    a_look_shows_no_owner_token_in_full,
    every_node_is_pinged_in_order,
    a_look_by_a_stranger_is_the_same,
);

on_servers!(
    a_foreign_lock_is_seen,
    a_foreign_lock_without_expiry_has_no_end,
    a_look_sends_nothing_that_writes,
    a_look_costs_one_script_a_node,
    a_ping_costs_one_ping_a_node,
    a_look_survives_flushed_scripts,
    dead_servers_cannot_be_inspected,
    silent_servers_cannot_be_inspected_in_bounded_time,
    dead_servers_fail_their_ping,
    silent_servers_fail_their_ping_in_bounded_time,
    servers_that_are_back_are_pinged_again,
);

async fn a_free_lock_is_nobodys(fixture: Fixture) {
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_free(&status);
    assert!(status.votes().iter().all(|vote| vote.fencing_token().is_none()));
}

async fn a_held_lock_is_its_owners(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_held());
    assert_eq!(status.owner_token(), Some(guard.owner_token()));
}

async fn a_held_locks_remaining_life_is_told(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    let left = status.expires_in().unwrap();
    assert!(left > secs(300) && left <= secs(600), "{left:?}");
    let votes = status.votes().iter().filter(|vote| vote.owner_token().is_some());
    assert!(votes.clone().count() > 0);
    assert!(votes.into_iter().all(|vote| vote.expires_in() > Some(secs(300))));
}

async fn a_held_locks_fencing_token_is_told(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.fencing_token(), Some(guard.fencing_token()));
}

async fn a_released_lock_leaves_its_counter(fixture: Fixture) {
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

async fn an_expired_lock_is_nobodys(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("k").ttl(millis(300)).await.unwrap().forget();
    eventually("it expires", async || !manager.inspect("k").await.unwrap().is_held()).await;
    eventually("it expires on every node", async || {
        let status = manager.inspect("k").await.unwrap();
        status.votes().iter().all(|vote| vote.owner_token().is_none())
    })
    .await;
}

async fn an_extended_lock_lives_longer(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(60)).await.unwrap();
    guard.extend(secs(600)).await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.expires_in() > Some(secs(300)), "{status:?}");
}

async fn every_node_votes_in_order(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let manager = fixture.manager();
    let names = names(&manager).await;
    let mut status = manager.inspect("k").await.unwrap();
    eventually("every node has it", async || {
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

async fn a_prefix_belongs_to_the_managers_keys(fixture: Fixture) {
    let prefixed = fixture.builder().key_prefix("app:").build().unwrap();
    let guard = prefixed.lock("k").await.unwrap();
    let seen = |status: &LockStatus| status.owner_token() == Some(guard.owner_token());
    assert!(seen(&prefixed.inspect("k").await.unwrap()));
    assert!(seen(&fixture.manager().inspect("app:k").await.unwrap()));
    assert_free(&fixture.manager().inspect("k").await.unwrap());
}

async fn keys_out_of_range_cannot_be_inspected(fixture: Fixture) {
    for key in [String::new(), "x".repeat(513)] {
        let error = fixture.manager().inspect(key).await.unwrap_err();
        assert!(matches!(error, Error::Config { .. }), "{error:?}");
    }
}

async fn a_look_leaves_the_lock_to_its_holder(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let until = guard.valid_until();
    for _ in 0..10 {
        fixture.manager().inspect("k").await.unwrap();
    }
    assert_eq!(guard.valid_until(), until);
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn a_look_at_a_free_lock_takes_nothing(fixture: Fixture) {
    let looker = fixture.manager();
    for _ in 0..10 {
        looker.inspect("k").await.unwrap();
    }
    let _guard = fixture.manager().lock("k").try_acquire().await.unwrap();
    assert_eq!(looker.close().await, 0);
}

async fn a_look_shows_no_owner_token_in_full(fixture: Fixture) {
    let owner = OwnerToken::new("a-chosen-owner-token").unwrap();
    let _guard = fixture.manager().lock("k").owner(owner.clone()).await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    let shown = format!("{status:?}{status:#?}{:?}", status.votes());
    assert!(shown.contains("a-chosen") && !shown.contains("a-chosen-"), "{shown}");
    assert_eq!(status.owner_token(), Some(&owner));
}

async fn every_node_is_pinged_in_order(fixture: Fixture) {
    let manager = fixture.manager();
    let health = manager.ping().await;
    assert!(health.iter().all(|node| node.round_trip().is_ok()), "{health:?}");
    for (node, server) in health.iter().zip(fixture.servers()) {
        assert_eq!(node.name(), server.name());
    }
    assert_eq!(health.len(), manager.inspect("k").await.unwrap().votes().len());
}

async fn a_look_by_a_stranger_is_the_same(fixture: Fixture) {
    let manager = fixture.manager();
    let _guard = manager.lock("k").await.unwrap();
    let (own, strange) =
        (manager.inspect("k").await.unwrap(), fixture.manager().inspect("k").await.unwrap());
    assert_eq!(own.owner_token(), strange.owner_token());
    assert_eq!(own.fencing_token(), strange.fencing_token());
}

async fn a_foreign_lock_is_seen(fixture: Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "foreign", secs(600)));
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.owner_token().unwrap().as_str(), "foreign");
    assert!(status.expires_in() > Some(secs(300)));
    assert_eq!(status.fencing_token(), None, "it counts no tokens");
}

async fn a_foreign_lock_without_expiry_has_no_end(fixture: Fixture) {
    for server in fixture.servers() {
        server.command(&["SET", "k", "foreign"]);
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_held());
    assert_eq!(status.expires_in(), None);
}

async fn a_look_sends_nothing_that_writes(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    eventually("all have it", async || fixture.lock_keys().len() == fixture.servers().len()).await;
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

async fn a_look_costs_one_script_a_node(fixture: Fixture) {
    let manager = fixture.manager();
    manager.inspect("k").await.unwrap();
    fixture.servers().iter().for_each(Server::reset_calls);
    manager.inspect("k").await.unwrap();
    assert!(fixture.servers().iter().all(|server| server.script_calls() == 1));
}

async fn a_ping_costs_one_ping_a_node(fixture: Fixture) {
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

async fn a_look_survives_flushed_scripts(fixture: Fixture) {
    let manager = fixture.manager();
    manager.inspect("k").await.unwrap();
    for server in fixture.servers() {
        server.command(&["SCRIPT", "FLUSH"]);
    }
    assert_free(&manager.inspect("k").await.unwrap());
}

async fn dead_servers_cannot_be_inspected(fixture: Fixture) {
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

async fn silent_servers_cannot_be_inspected_in_bounded_time(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    fixture.servers().iter().for_each(Server::pause);
    let error = with_timeout(manager.inspect("k")).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

async fn dead_servers_fail_their_ping(fixture: Fixture) {
    let manager = fixture.manager();
    manager.ping().await;
    fixture.servers().iter().for_each(Server::kill);
    let health = with_timeout(manager.ping()).await;
    for (node, server) in health.iter().zip(fixture.servers()) {
        let error = node.round_trip().unwrap_err();
        assert_eq!((node.name(), error.node()), (&*server.name(), &*server.name()));
        assert!(error_messages(error).len() > 1, "it has a cause: {error:?}");
    }
}

async fn silent_servers_fail_their_ping_in_bounded_time(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    fixture.servers().iter().for_each(Server::pause);
    let health = with_timeout(manager.ping()).await;
    assert!(health.iter().all(|node| node.round_trip().is_err()), "{health:?}");
    assert_eq!(health.len(), fixture.servers().len());
}

async fn servers_that_are_back_are_pinged_again(fixture: Fixture) {
    let manager = fixture.manager();
    fixture.servers().iter().for_each(Server::kill);
    with_timeout(manager.ping()).await;
    fixture.servers().iter().for_each(Server::restart);
    eventually("all answer", async || {
        manager.ping().await.iter().all(|node| node.round_trip().is_ok())
    })
    .await;
}

#[tokio::test]
async fn split_owners_hold_nothing() {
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
async fn an_owner_on_a_minority_holds_nothing() {
    let fixture = Fixture::with_servers(3);
    assert!(fixture.servers()[1].foreign_lock("k", "foreign", secs(600)));
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_free(&status);
    assert_eq!(status.votes()[1].owner_token().unwrap().as_str(), "foreign");
}

#[tokio::test]
async fn an_owner_on_a_majority_holds_the_lock() {
    let fixture = Fixture::with_servers(3);
    for (server, life) in fixture.servers()[..2].iter().zip([100, 600]) {
        assert!(server.foreign_lock("k", "foreign", secs(life)));
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.owner_token().unwrap().as_str(), "foreign");
    assert!(status.expires_in() <= Some(secs(100)), "the majority ends with the first key");
}

#[tokio::test]
async fn a_majority_ends_when_too_few_keys_are_left() {
    let fixture = Fixture::with_servers(3);
    for (server, life) in fixture.servers().iter().zip([100, 600, 300]) {
        assert!(server.foreign_lock("k", "foreign", secs(life)));
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    let left = status.expires_in().unwrap();
    assert!(left > secs(100) && left <= secs(300), "{left:?}");
}

#[tokio::test]
async fn a_majority_shows_beside_a_dead_node() {
    for dead in 0..3 {
        let fixture = Fixture::with_servers(3);
        let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
        eventually("all have it", async || fixture.lock_keys().len() == 3).await;
        fixture.servers()[dead].kill();
        let status = with_timeout(fixture.manager().inspect("k")).await.unwrap();
        assert_eq!(status.owner_token(), Some(guard.owner_token()));
        assert_eq!(status.fencing_token(), Some(guard.fencing_token()));
        let error = status.votes()[dead].error().expect("it is dead");
        assert_eq!(error.node(), fixture.servers()[dead].name());
        assert_eq!(status.votes()[dead].owner_token(), None);
    }
}

#[tokio::test]
async fn a_dead_majority_cannot_be_inspected() {
    let fixture = Fixture::with_servers(3);
    fixture.servers()[..2].iter().for_each(Server::kill);
    let error = with_timeout(fixture.manager().inspect("k")).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { needed: 2, reached: 1, .. }), "{error:?}");
    assert_eq!(error.node_errors().len(), 2);
}

#[tokio::test]
async fn a_dead_node_fails_its_ping_beside_the_others() {
    let fixture = Fixture::with_servers(3);
    fixture.servers()[1].kill();
    let health = with_timeout(fixture.manager().ping()).await;
    let fine: Vec<_> = health.iter().map(|node| node.round_trip().is_ok()).collect();
    assert_eq!(fine, [true, false, true]);
}

#[tokio::test]
async fn nodes_in_memory_are_pinged_by_name() {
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
