//! Counts the commands that each operation sends to the servers.

use std::assert_matches;

use redlatch::{Error, LockGuard, LockManager, OwnerToken};
use tokio::time::{Instant, sleep};

use crate::support::{
    Events, Fixture, Monitor, Server, eventually, millis, on_servers, poll_times, secs, uses_pools,
    with_timeout,
};

on_servers!(
    acquire_and_release_send_two_scripts_per_node,
    refused_attempt_sends_at_most_acquire_and_release,
    extend_sends_one_script_per_node,
    try_extend_sends_one_script_per_node,
    renewal_sends_one_script_per_node,
    adopt_sends_one_script_per_node,
    extend_by_key_sends_two_scripts_per_node,
    unfenced_extend_by_key_sends_one_script_per_node,
    script_flush_costs_one_extra_eval,
    release_publishes_once_per_node,
    drop_publishes_once_per_node,
    release_of_missing_key_does_not_publish,
    forget_does_not_publish,
    refused_attempt_does_not_publish,
    idle_manager_sends_nothing,
    held_lock_without_renewal_sends_nothing,
    unfenced_acquire_sends_one_set_per_node,
    unfenced_release_sends_one_script_per_node,
    refused_unfenced_attempt_sends_one_set_and_one_script,
);

#[tokio::test]
async fn acquire_and_release_send_two_scripts_to_each_of_five_nodes() {
    assert_two_scripts_on_five_nodes(async |manager| {
        manager.lock("k").await.unwrap().release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn acquire_and_drop_send_two_scripts_to_each_of_five_nodes() {
    assert_two_scripts_on_five_nodes(async |manager| drop(manager.lock("k").await.unwrap())).await;
}

#[tokio::test]
async fn try_acquire_and_release_send_two_scripts_to_each_of_five_nodes() {
    assert_two_scripts_on_five_nodes(async |manager| {
        manager.lock("k").try_acquire().await.unwrap().release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn run_sends_two_scripts_to_each_of_five_nodes() {
    assert_two_scripts_on_five_nodes(async |manager| {
        manager.lock("k").run(async |_| ()).await.unwrap();
    })
    .await;
}

/// After a release notice, a waiter probes one node first, however long ago its last round to all nodes was. Otherwise
/// the waiters woken by one release would split the votes. The waiter learns of its rivals from the first notice after
/// which it is refused, so the test publishes notices until it observes a probe.
#[tokio::test]
async fn waiter_probes_one_node_first_after_release_notice() {
    let fixture = Fixture::with_servers(3);
    let (holder, waiter) = (warm(&fixture).await, warm(&fixture).await);
    let guard = holder.lock("k").await.unwrap();
    // An older waiter has the turn. A waiter that has it does not probe, because it has no rival.
    for server in fixture.servers() {
        server.command(&["SET", "{k}:{next}:fence", "1w", "PX", "600000"]);
    }
    let waiting = tokio::spawn(waiter.lock("k").acquire());
    fixture.wait_for_subscriber("k").await;
    let scripts = || fixture.servers().iter().map(Server::script_calls).sum::<u64>();
    // Waits until the waiter has been idle for much longer than `PROBE_WINDOW`, within which it would probe one node
    // even without a notice.
    let scripts_when_idle = async || {
        let (mut last_count, mut since) = (scripts(), Instant::now());
        with_timeout(async {
            while since.elapsed() < millis(1_200) {
                sleep(millis(20)).await;
                if scripts() != last_count {
                    (last_count, since) = (scripts(), Instant::now());
                }
            }
        })
        .await;
        last_count
    };
    let mut token = guard.fencing_token().get();
    let (mut before, mut saw_probe) = (scripts_when_idle().await, false);
    for _ in 0..12 {
        token += 1;
        fixture.servers()[0].command(&["PUBLISH", "{k}:released", &format!("{token} 0")]);
        let after = scripts_when_idle().await;
        // A round to all nodes is three scripts, and a probe is one.
        (saw_probe, before) = ((after - before) % 3 == 1, after);
        if saw_probe {
            break;
        }
    }
    assert!(saw_probe, "every attempt went to all nodes");
    guard.release().await.unwrap();
    with_timeout(waiting).await.unwrap().unwrap().release().await.unwrap();
}

/// Asserts that `lifecycle` sends each of five servers one acquire and then one release, both with `EVALSHA`, and
/// nothing else.
async fn assert_two_scripts_on_five_nodes(lifecycle: impl AsyncFn(&LockManager)) {
    let fixture = Fixture::with_servers(5);
    let manager = warm(&fixture).await;
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    lifecycle(&manager).await;
    let commands = close_and_collect_commands(&fixture, &manager, &monitors).await;
    let scripts: Vec<_> = commands[0].iter().map(|line| hash(line)).collect();
    let [acquire, release] = scripts.as_slice() else {
        panic!("{commands:?}");
    };
    assert_ne!(acquire, release);
    for lines in &commands {
        assert_eq!(lines.iter().map(|line| hash(line)).collect::<Vec<_>>(), scripts, "{lines:?}");
        assert!(lines.iter().all(|line| line.contains("\"k\"")), "{lines:?}");
    }
}

/// Closes the manager, and returns the commands that each server received.
async fn close_and_collect_commands(
    fixture: &Fixture,
    manager: &LockManager,
    monitors: &[Monitor<'_>],
) -> Vec<Vec<String>> {
    assert_eq!(manager.close().await, 0);
    let mut commands = vec![Vec::new(); monitors.len()];
    eventually("every server has received the release", async || {
        for (lines, monitor) in commands.iter_mut().zip(monitors) {
            lines.extend(monitor.commands());
        }
        commands.iter().all(|lines| lines.len() >= 2)
    })
    .await;
    assert!(fixture.lock_keys().is_empty());
    commands
}

/// The command in a line such as `1700000000.1 [0 127.0.0.1:4711] "SET" "k" ..`.
fn command(line: &str) -> &str {
    line.split('"').nth(1).expect("a command")
}

/// The hash in a line such as `1700000000.1 [0 127.0.0.1:4711] "EVALSHA" "e0e1.." "2" "k" ..`.
fn hash(line: &str) -> &str {
    let mut parts = line.split('"');
    let command = parts.nth(1).expect("a command");
    assert!(command.eq_ignore_ascii_case("evalsha"), "{line}");
    parts.nth(1).expect("a hash")
}

async fn acquire_and_release_send_two_scripts_per_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    manager.lock("k").await.unwrap().release().await.unwrap();
    assert_scripts(&fixture, 2).await;
}

async fn refused_attempt_sends_at_most_acquire_and_release(fixture: Fixture) {
    let manager = warm(&fixture).await;
    set_foreign_lock(&fixture);
    manager.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(manager.close().await, 0);
    // A server that replies after the outcome is decided may be sent a release although it refused the lock.
    let scripts: Vec<_> = fixture.servers().iter().map(Server::script_calls).collect();
    assert!(scripts.iter().all(|scripts| *scripts <= 2), "{scripts:?}");
    assert!(scripts.iter().filter(|scripts| **scripts == 1).count() > fixture.servers().len() / 2);
}

async fn extend_sends_one_script_per_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    guard.extend(secs(900)).await.unwrap();
    assert_scripts(&fixture, 1).await;
}

async fn try_extend_sends_one_script_per_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    guard.try_extend(secs(900)).await.unwrap();
    assert_scripts(&fixture, 1).await;
}

async fn renewal_sends_one_script_per_node(fixture: Fixture) {
    let (manager, events) = (warm(&fixture).await, Events::default());
    let request = manager.lock("k").ttl(secs(600)).on_renewal(events.callback());
    let guard = request.auto_renew_every(millis(20)).await.unwrap();
    events.wait_for_renewals(10).await;
    guard.release().await.unwrap();
    fixture.wait_until_deleted("k").await;
    let renewals = u64::try_from(events.renewals()).unwrap();
    // Allows for the acquire, the release, and possibly one renewal that the release interrupted.
    for server in fixture.servers() {
        let scripts = server.script_calls();
        assert!((renewals + 2..=renewals + 3).contains(&scripts), "{scripts} for {renewals}");
    }
}

async fn adopt_sends_one_script_per_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    let guard = manager.adopt(guard.into_ticket()).await.unwrap();
    assert_scripts(&fixture, 1).await;
    drop(guard);
}

async fn extend_by_key_sends_two_scripts_per_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let ticket = held_everywhere(&fixture, &manager, "k").await.into_ticket();
    manager.try_extend("k", ticket.owner_token(), secs(900)).await.unwrap();
    assert_scripts(&fixture, 2).await;
}

async fn unfenced_extend_by_key_sends_one_script_per_node(fixture: Fixture) {
    let manager = warm_unfenced(&fixture).await;
    let ticket = held_everywhere(&fixture, &manager, "k").await.into_ticket();
    manager.try_extend("k", ticket.owner_token(), secs(900)).await.unwrap();
    assert_scripts(&fixture, 1).await;
}

async fn script_flush_costs_one_extra_eval(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    for server in fixture.servers() {
        server.command(&["SCRIPT", "FLUSH"]);
    }
    fixture.servers().iter().for_each(Server::reset_calls);
    guard.extend(secs(900)).await.unwrap();
    eventually("every server has received the script text", async || {
        fixture
            .servers()
            .iter()
            .all(|server| (server.calls("evalsha"), server.calls("eval")) == (1, 1))
    })
    .await;
    guard.extend(secs(900)).await.unwrap();
    eventually("every server runs the cached script", async || {
        fixture
            .servers()
            .iter()
            .all(|server| (server.calls("evalsha"), server.calls("eval")) == (2, 1))
    })
    .await;
}

async fn release_publishes_once_per_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    guard.release().await.unwrap();
    assert_published(&fixture, 1).await;
}

async fn drop_publishes_once_per_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    drop(held_everywhere(&fixture, &manager, "k").await);
    assert_published(&fixture, 1).await;
}

async fn release_of_missing_key_does_not_publish(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    fixture.servers().iter().for_each(|server| server.del("k"));
    guard.release().await.unwrap_err();
    manager.close().await;
    assert_published(&fixture, 0).await;
}

async fn forget_does_not_publish(fixture: Fixture) {
    let manager = warm(&fixture).await;
    held_everywhere(&fixture, &manager, "k").await.forget();
    manager.close().await;
    assert_published(&fixture, 0).await;
}

async fn refused_attempt_does_not_publish(fixture: Fixture) {
    let manager = warm(&fixture).await;
    set_foreign_lock(&fixture);
    manager.lock("k").try_acquire().await.unwrap_err();
    manager.lock("k").wait_timeout(millis(50)).acquire().await.unwrap_err();
    manager.close().await;
    assert_published(&fixture, 0).await;
}

async fn idle_manager_sends_nothing(fixture: Fixture) {
    let (idle, busy) = (warm(&fixture).await, warm(&fixture).await);
    fixture.servers().iter().for_each(Server::reset_calls);
    let guard = held_everywhere(&fixture, &busy, "k").await;
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    for _ in 0..20 {
        guard.try_extend(secs(900)).await.unwrap();
    }
    for monitor in &monitors {
        let unrelated = monitor.commands().into_iter().filter(|line| !line.contains("\"k\""));
        assert_eq!(unrelated.collect::<Vec<_>>(), Vec::<String>::new());
    }
    drop(idle);
}

async fn held_lock_without_renewal_sends_nothing(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    let other = held_everywhere(&fixture, &manager, "other").await;
    for _ in 0..20 {
        other.try_extend(secs(900)).await.unwrap();
    }
    for monitor in &monitors {
        let about = monitor.commands().into_iter().filter(|line| line.contains("\"k\""));
        assert_eq!(about.collect::<Vec<_>>(), Vec::<String>::new());
    }
    drop(guard);
}

async fn unfenced_acquire_sends_one_set_per_node(fixture: Fixture) {
    let manager = warm_unfenced(&fixture).await;
    let _guard = manager.lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    for server in fixture.servers() {
        assert_eq!((server.calls("set"), server.script_calls()), (1, 0));
    }
}

async fn unfenced_release_sends_one_script_per_node(fixture: Fixture) {
    let manager = warm_unfenced(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    guard.release().await.unwrap();
    assert_scripts(&fixture, 1).await;
    assert_published(&fixture, 1).await;
    assert!(fixture.servers().iter().all(|server| server.calls("set") == 0));
}

/// A refused `SET NX` does not return the remaining TTL of the existing lock, so a script follows to read it.
async fn refused_unfenced_attempt_sends_one_set_and_one_script(fixture: Fixture) {
    let manager = warm_unfenced(&fixture).await;
    set_foreign_lock(&fixture);
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    let error = manager.lock("k").try_acquire().await.unwrap_err();
    assert_matches!(error, Error::AlreadyHeld { retry_after: Some(left), .. } if left > secs(300));
    assert_eq!(manager.close().await, 0);
    let sent = monitors.iter().map(|monitor| {
        let commands = monitor.commands();
        commands.iter().map(|line| command(line).to_uppercase()).collect::<Vec<_>>()
    });
    // A server that replies after the outcome is decided may be sent a release although it refused the lock.
    let exact = sent.filter(|sent| *sent == ["SET", "EVALSHA"]).count();
    assert!(exact > fixture.servers().len() / 2, "on {exact} servers");
}

#[tokio::test]
async fn refused_attempt_on_single_server_sends_one_script() {
    let fixture = Fixture::with_servers(1);
    let manager = warm(&fixture).await;
    set_foreign_lock(&fixture);
    manager.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(manager.close().await, 0);
    assert_scripts(&fixture, 1).await;
}

#[tokio::test]
async fn cleanup_of_split_vote_does_not_publish() {
    let fixture = Fixture::with_servers(3);
    let manager = warm(&fixture).await;
    for server in &fixture.servers()[..2] {
        assert!(server.foreign_lock("k", "foreign", secs(600)));
    }
    for _ in 0..5 {
        manager.lock("k").ttl(secs(600)).try_acquire().await.unwrap_err();
    }
    assert_eq!(manager.close().await, 0);
    eventually("the third server is free again", async || fixture.servers()[2].get("k").is_none())
        .await;
    assert_eq!(publish_counts(&fixture), [0; 3]);
}

/// Other clients may have mistaken the attempt for a held lock, and be waiting for its release.
#[tokio::test]
async fn cleanup_of_cancelled_unrefused_attempt_publishes() {
    let fixture = Fixture::with_servers(3);
    let manager = warm(&fixture).await;
    for n in 0..20 {
        let key = format!("k{n}");
        let mut attempt = Box::pin(manager.lock(&key).ttl(secs(600)).try_acquire());
        assert!(poll_times(1, &mut attempt).await.is_none(), "one poll is too few");
        if uses_pools() {
            // A pool's acquire is not sent at all if it is cancelled before the driver runs.
            fixture.wait_until_set(&key).await;
        }
    }
    assert_eq!(with_timeout(manager.close()).await, 0);
    eventually("nothing is left", async || fixture.lock_keys().is_empty()).await;
    assert_eq!(publish_counts(&fixture), [20; 3]);
}

#[tokio::test]
async fn release_of_shared_owner_lock_publishes_once() {
    let fixture = Fixture::with_servers(1);
    let manager = warm(&fixture).await;
    let owner = OwnerToken::new("worker-7").unwrap();
    let request = || manager.lock("k").owner(owner.clone());
    let (one, other) = (request().await.unwrap(), request().acquire_or_extend().await.unwrap());
    one.release().await.unwrap();
    other.release().await.unwrap_err();
    manager.close().await;
    assert_eq!(publish_counts(&fixture), [1]);
}

/// Returns a connected manager, with every script cached on the servers and their command statistics reset.
async fn warm(fixture: &Fixture) -> LockManager {
    warmed(fixture, fixture.manager()).await
}

/// Like [`warm`], but the manager's locks are unfenced.
async fn warm_unfenced(fixture: &Fixture) -> LockManager {
    fixture.preload_scripts().await;
    warmed(fixture, fixture.builder().unfenced().build().unwrap()).await
}

async fn warmed(fixture: &Fixture, manager: LockManager) -> LockManager {
    let guard = manager.lock("warm").ttl(secs(60)).await.unwrap();
    eventually("every server has the key", async || {
        fixture.lock_keys().len() == fixture.servers().len()
    })
    .await;
    guard.extend(secs(600)).await.unwrap();
    eventually("every server has extended the lock", async || {
        fixture.servers().iter().all(|server| server.pttl("warm") > Some(secs(300)))
    })
    .await;
    guard.release().await.unwrap();
    fixture.wait_until_empty("warm").await;
    manager.inspect("warm").await.unwrap();
    fixture.servers().iter().for_each(Server::reset_calls);
    manager
}

/// Acquires `key`, waits until every server has it, and resets the command statistics.
async fn held_everywhere(fixture: &Fixture, manager: &LockManager, key: &str) -> LockGuard {
    let guard = manager.lock(key).ttl(secs(600)).await.unwrap();
    eventually("every server has the key", async || {
        fixture.servers().iter().all(|server| server.get(key).is_some())
    })
    .await;
    fixture.servers().iter().for_each(Server::reset_calls);
    guard
}

/// Sets a foreign lock on `k`, and resets the command statistics.
fn set_foreign_lock(fixture: &Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "foreign", secs(600)));
        server.reset_calls();
    }
}

/// Waits until every server has received `scripts` `EVALSHA` calls, then asserts that it got no more, and no `EVAL`.
async fn assert_scripts(fixture: &Fixture, scripts: u64) {
    let all =
        || -> Vec<_> { fixture.servers().iter().map(|server| server.calls("evalsha")).collect() };
    eventually("the scripts have run", async || all().iter().all(|calls| *calls >= scripts)).await;
    assert_eq!(all(), vec![scripts; fixture.servers().len()]);
    assert!(fixture.servers().iter().all(|server| server.calls("eval") == 0));
}

/// Waits until every server has run `PUBLISH` `times` times, then asserts that it ran no more.
async fn assert_published(fixture: &Fixture, times: u64) {
    eventually("the release is published", async || {
        publish_counts(fixture).iter().all(|n| *n >= times)
    })
    .await;
    assert_eq!(publish_counts(fixture), vec![times; fixture.servers().len()]);
}

fn publish_counts(fixture: &Fixture) -> Vec<u64> {
    fixture.servers().iter().map(|server| server.calls("publish")).collect()
}
