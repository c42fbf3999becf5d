//! What a lock costs its servers: commands are counted.

use redlatch::{Error, LockGuard, LockManager, OwnerToken};
use tokio::time::{Instant, sleep};

use crate::support::{
    Events, Fixture, Monitor, Server, eventually, millis, on_servers, poll_times, secs,
    with_timeout,
};

on_servers!(
    a_life_costs_two_scripts_a_node,
    a_refused_attempt_costs_no_more_than_a_script_and_its_undo,
    an_extend_costs_one_script_a_node,
    a_try_extend_costs_one_script_a_node,
    a_renewal_costs_one_script_a_node,
    a_takeover_costs_one_script_a_node,
    flushed_scripts_cost_one_more_command_once,
    a_release_is_announced_once_a_node,
    a_dropped_lock_is_announced_once_a_node,
    a_release_of_nothing_is_not_announced,
    a_forgotten_lock_is_not_announced,
    a_refused_attempt_is_not_announced,
    an_idle_manager_sends_nothing,
    a_held_lock_sends_nothing,
    an_unfenced_lock_costs_one_set_a_node,
    a_release_of_an_unfenced_lock_costs_one_script_a_node,
    a_refused_attempt_at_an_unfenced_lock_costs_one_set_and_one_script,
);

#[tokio::test]
async fn on_a_quorum_of_five_a_life_costs_five_acquires_and_five_releases() {
    assert_five_and_five(async |manager| {
        manager.lock("k").await.unwrap().release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn on_a_quorum_of_five_a_dropped_life_costs_five_acquires_and_five_releases() {
    assert_five_and_five(async |manager| drop(manager.lock("k").await.unwrap())).await;
}

#[tokio::test]
async fn on_a_quorum_of_five_a_tried_life_costs_five_acquires_and_five_releases() {
    assert_five_and_five(async |manager| {
        manager.lock("k").try_acquire().await.unwrap().release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn on_a_quorum_of_five_a_run_costs_five_acquires_and_five_releases() {
    assert_five_and_five(async |manager| manager.lock("k").run(async |_| ()).await.unwrap()).await;
}

/// However long all nodes were not asked: those whom one release wakes would take the votes from one another. Each third
/// look goes to all nodes, and so may this one: then another release is heard of.
#[tokio::test]
async fn after_a_release_one_node_is_asked_first() {
    let fixture = Fixture::with_servers(3);
    let (holder, waiter) = (warm(&fixture).await, warm(&fixture).await);
    let guard = holder.lock("k").await.unwrap();
    let waits = tokio::spawn(waiter.lock("k").acquire());
    fixture.wait_for_subscriber("k").await;
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    let scripts = || fixture.servers().iter().map(Server::script_calls).sum::<u64>();
    let mut token = guard.fencing_token().get();
    let mut is_shown = false;
    for _ in 0..12 {
        // What one node says is taken for all for a second after all were asked.
        let (mut asked, mut since) = (scripts(), Instant::now());
        while since.elapsed() < millis(1_200) {
            sleep(millis(20)).await;
            if scripts() != asked {
                (asked, since) = (scripts(), Instant::now());
            }
        }
        monitors.iter().for_each(|monitor| drop(monitor.commands()));
        token += 1;
        for server in fixture.servers() {
            let _heard: u64 = server.query(&["PUBLISH", "{k}:released", &format!("{token} 0")]);
        }
        sleep(millis(100)).await;
        let mut looks: Vec<(String, usize)> = Vec::new();
        for (node, monitor) in monitors.iter().enumerate() {
            let commands = monitor.commands();
            let looked = commands.into_iter().filter(|line| line.contains("EVALSHA"));
            looks.extend(looked.map(|line| (line, node)));
        }
        // Each line begins with the time. Of looks at all nodes, the first asks none twice, and where two meet, only two
        // lines may be of one node.
        looks.sort();
        let nodes: Vec<usize> = looks.into_iter().map(|(_, node)| node).collect();
        is_shown = matches!(nodes[..], [one, other, ..] if one == other)
            || nodes.windows(3).any(|three| three.iter().all(|node| *node == three[0]));
        if is_shown {
            break;
        }
    }
    assert!(is_shown, "each look was one at all nodes");
    guard.release().await.unwrap();
    with_timeout(waits).await.unwrap().unwrap().release().await.unwrap();
}

/// Every one of five servers is sent one acquire and then one release, both by hash, and nothing else.
async fn assert_five_and_five(life: impl AsyncFn(&LockManager)) {
    let fixture = Fixture::with_servers(5);
    let manager = warm(&fixture).await;
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    life(&manager).await;
    let commands = settled(&fixture, &manager, &monitors).await;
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

/// What each server was sent until the manager had nothing more to do.
async fn settled(
    fixture: &Fixture,
    manager: &LockManager,
    monitors: &[Monitor<'_>],
) -> Vec<Vec<String>> {
    assert_eq!(manager.close().await, 0);
    let mut commands = vec![Vec::new(); monitors.len()];
    eventually("every server has heard of the release", async || {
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
    let mut words = line.split('"');
    let command = words.nth(1).expect("a command");
    assert!(command.eq_ignore_ascii_case("evalsha"), "{line}");
    words.nth(1).expect("a hash")
}

async fn a_life_costs_two_scripts_a_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    manager.lock("k").await.unwrap().release().await.unwrap();
    assert_scripts(&fixture, 2).await;
}

async fn a_refused_attempt_costs_no_more_than_a_script_and_its_undo(fixture: Fixture) {
    let manager = warm(&fixture).await;
    hold(&fixture);
    manager.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(manager.close().await, 0);
    // A server that answers after the others have decided may be asked to undo what it refused.
    let scripts: Vec<_> = fixture.servers().iter().map(Server::script_calls).collect();
    assert!(scripts.iter().all(|scripts| *scripts <= 2), "{scripts:?}");
    assert!(scripts.iter().filter(|scripts| **scripts == 1).count() > fixture.servers().len() / 2);
}

async fn an_extend_costs_one_script_a_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    guard.extend(secs(900)).await.unwrap();
    assert_scripts(&fixture, 1).await;
}

async fn a_try_extend_costs_one_script_a_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    guard.try_extend(secs(900)).await.unwrap();
    assert_scripts(&fixture, 1).await;
}

async fn a_renewal_costs_one_script_a_node(fixture: Fixture) {
    let (manager, events) = (warm(&fixture).await, Events::default());
    let request = manager.lock("k").ttl(secs(600)).on_renewal(events.callback());
    let guard = request.auto_renew_every(millis(20)).await.unwrap();
    events.wait_for_renewals(10).await;
    guard.release().await.unwrap();
    fixture.wait_until_deleted("k").await;
    let renewals = u64::try_from(events.renewals()).unwrap();
    // One acquire, one release, and one renewal may have been cut short by the release.
    for server in fixture.servers() {
        let scripts = server.script_calls();
        assert!((renewals + 2..=renewals + 3).contains(&scripts), "{scripts} for {renewals}");
    }
}

async fn a_takeover_costs_one_script_a_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    let guard = manager.adopt(guard.into_ticket()).await.unwrap();
    assert_scripts(&fixture, 1).await;
    drop(guard);
}

async fn flushed_scripts_cost_one_more_command_once(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    for server in fixture.servers() {
        server.command(&["SCRIPT", "FLUSH"]);
    }
    fixture.servers().iter().for_each(Server::reset_calls);
    guard.extend(secs(900)).await.unwrap();
    eventually("every server has it", async || {
        fixture
            .servers()
            .iter()
            .all(|server| (server.calls("evalsha"), server.calls("eval")) == (1, 1))
    })
    .await;
    guard.extend(secs(900)).await.unwrap();
    eventually("every server knows it again", async || {
        fixture
            .servers()
            .iter()
            .all(|server| (server.calls("evalsha"), server.calls("eval")) == (2, 1))
    })
    .await;
}

async fn a_release_is_announced_once_a_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    guard.release().await.unwrap();
    assert_announced(&fixture, 1).await;
}

async fn a_dropped_lock_is_announced_once_a_node(fixture: Fixture) {
    let manager = warm(&fixture).await;
    drop(held_everywhere(&fixture, &manager, "k").await);
    assert_announced(&fixture, 1).await;
}

async fn a_release_of_nothing_is_not_announced(fixture: Fixture) {
    let manager = warm(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    fixture.servers().iter().for_each(|server| server.del("k"));
    guard.release().await.unwrap_err();
    manager.close().await;
    assert_announced(&fixture, 0).await;
}

async fn a_forgotten_lock_is_not_announced(fixture: Fixture) {
    let manager = warm(&fixture).await;
    held_everywhere(&fixture, &manager, "k").await.forget();
    manager.close().await;
    assert_announced(&fixture, 0).await;
}

async fn a_refused_attempt_is_not_announced(fixture: Fixture) {
    let manager = warm(&fixture).await;
    hold(&fixture);
    manager.lock("k").try_acquire().await.unwrap_err();
    manager.lock("k").wait_timeout(millis(50)).acquire().await.unwrap_err();
    manager.close().await;
    assert_announced(&fixture, 0).await;
}

async fn an_idle_manager_sends_nothing(fixture: Fixture) {
    let (idle, busy) = (warm(&fixture).await, warm(&fixture).await);
    fixture.servers().iter().for_each(Server::reset_calls);
    let guard = held_everywhere(&fixture, &busy, "k").await;
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    for _ in 0..20 {
        guard.try_extend(secs(900)).await.unwrap();
    }
    for monitor in &monitors {
        let strange = monitor.commands().into_iter().filter(|line| !line.contains("\"k\""));
        assert_eq!(strange.collect::<Vec<_>>(), Vec::<String>::new());
    }
    drop(idle);
}

async fn a_held_lock_sends_nothing(fixture: Fixture) {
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

async fn an_unfenced_lock_costs_one_set_a_node(fixture: Fixture) {
    let manager = warm_unfenced(&fixture).await;
    let _guard = manager.lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    for server in fixture.servers() {
        assert_eq!((server.calls("set"), server.script_calls()), (1, 0));
    }
}

async fn a_release_of_an_unfenced_lock_costs_one_script_a_node(fixture: Fixture) {
    let manager = warm_unfenced(&fixture).await;
    let guard = held_everywhere(&fixture, &manager, "k").await;
    guard.release().await.unwrap();
    assert_scripts(&fixture, 1).await;
    assert_announced(&fixture, 1).await;
    assert!(fixture.servers().iter().all(|server| server.calls("set") == 0));
}

/// The `SET` does not tell for how long the lock is another's. The script does.
async fn a_refused_attempt_at_an_unfenced_lock_costs_one_set_and_one_script(fixture: Fixture) {
    let manager = warm_unfenced(&fixture).await;
    hold(&fixture);
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    let error = manager.lock("k").try_acquire().await.unwrap_err();
    assert!(
        matches!(error, Error::AlreadyHeld { retry_after: Some(left), .. } if left > secs(300)),
        "{error:?}"
    );
    assert_eq!(manager.close().await, 0);
    let sent = monitors.iter().map(|monitor| {
        let commands = monitor.commands();
        commands.iter().map(|line| command(line).to_uppercase()).collect::<Vec<_>>()
    });
    // A server that answers after the others have decided may be asked to undo what it refused.
    let exact = sent.filter(|sent| *sent == ["SET", "EVALSHA"]).count();
    assert!(exact > fixture.servers().len() / 2, "on {exact} servers");
}

#[tokio::test]
async fn on_one_server_a_refused_attempt_costs_one_script() {
    let fixture = Fixture::with_servers(1);
    let manager = warm(&fixture).await;
    hold(&fixture);
    manager.lock("k").try_acquire().await.unwrap_err();
    assert_eq!(manager.close().await, 0);
    assert_scripts(&fixture, 1).await;
}

#[tokio::test]
async fn the_clean_up_of_a_split_vote_is_not_announced() {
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
    assert_eq!(announced(&fixture), [0; 3]);
}

/// It may have passed for a lock, whose end somebody waits for.
#[tokio::test]
async fn the_clean_up_of_a_dropped_attempt_that_nobody_refused_is_announced() {
    let fixture = Fixture::with_servers(3);
    let manager = warm(&fixture).await;
    for n in 0..20 {
        let request = manager.lock(format!("k{n}")).ttl(secs(600));
        assert!(poll_times(1, request.try_acquire()).await.is_none(), "no server is so fast");
    }
    assert_eq!(with_timeout(manager.close()).await, 0);
    eventually("nothing is left", async || fixture.lock_keys().is_empty()).await;
    assert_eq!(announced(&fixture), [20; 3]);
}

#[tokio::test]
async fn a_lock_shared_by_its_owner_is_announced_once() {
    let fixture = Fixture::with_servers(1);
    let manager = warm(&fixture).await;
    let owner = OwnerToken::new("worker-7").unwrap();
    let request = || manager.lock("k").owner(owner.clone());
    let (one, other) = (request().await.unwrap(), request().acquire_or_extend().await.unwrap());
    one.release().await.unwrap();
    other.release().await.unwrap_err();
    manager.close().await;
    assert_eq!(announced(&fixture), [1]);
}

/// A manager whose connections stand, and whose servers know all scripts; nothing is counted yet.
async fn warm(fixture: &Fixture) -> LockManager {
    warmed(fixture, fixture.manager()).await
}

/// The same, whose locks are unfenced.
async fn warm_unfenced(fixture: &Fixture) -> LockManager {
    fixture.preload_scripts().await;
    warmed(fixture, fixture.builder().unfenced().build().unwrap()).await
}

async fn warmed(fixture: &Fixture, manager: LockManager) -> LockManager {
    let guard = manager.lock("warm").ttl(secs(60)).await.unwrap();
    eventually("every server has it", async || {
        fixture.lock_keys().len() == fixture.servers().len()
    })
    .await;
    guard.extend(secs(600)).await.unwrap();
    eventually("every server has extended it", async || {
        fixture.servers().iter().all(|server| server.pttl("warm") > Some(secs(300)))
    })
    .await;
    guard.release().await.unwrap();
    fixture.wait_until_empty("warm").await;
    manager.inspect("warm").await.unwrap();
    fixture.servers().iter().for_each(Server::reset_calls);
    manager
}

/// A lock that every server has; nothing is counted yet.
async fn held_everywhere(fixture: &Fixture, manager: &LockManager, key: &str) -> LockGuard {
    let guard = manager.lock(key).ttl(secs(600)).await.unwrap();
    eventually("every server has it", async || {
        fixture.servers().iter().all(|server| server.get(key).is_some())
    })
    .await;
    fixture.servers().iter().for_each(Server::reset_calls);
    guard
}

/// Makes the key another owner's; nothing is counted yet.
fn hold(fixture: &Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "foreign", secs(600)));
        server.reset_calls();
    }
}

/// Waits until every server has run so many scripts, by their hashes, and checks that it stays at that.
async fn assert_scripts(fixture: &Fixture, scripts: u64) {
    let all =
        || -> Vec<_> { fixture.servers().iter().map(|server| server.calls("evalsha")).collect() };
    eventually("the scripts have run", async || all().iter().all(|calls| *calls >= scripts)).await;
    assert_eq!(all(), vec![scripts; fixture.servers().len()]);
    assert!(fixture.servers().iter().all(|server| server.calls("eval") == 0));
}

/// Waits until every server has published so often.
async fn assert_announced(fixture: &Fixture, times: u64) {
    eventually("it is announced", async || announced(fixture).iter().all(|n| *n >= times)).await;
    assert_eq!(announced(fixture), vec![times; fixture.servers().len()]);
}

fn announced(fixture: &Fixture) -> Vec<u64> {
    fixture.servers().iter().map(|server| server.calls("publish")).collect()
}
