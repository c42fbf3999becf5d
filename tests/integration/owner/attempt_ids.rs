//! Attempt IDs: when several processes use the same chosen owner, a delayed command from one attempt must not affect
//! the lock of another.

use redlatch::deadpool_redis::redis::{FromRedisValue, Value};
use redlatch::{LockGuard, LockManager, LockRequest, LossReason, OwnerToken, Result, Retry};
use tokio::{task::JoinHandle, time::Instant};

use crate::support::{
    Fixture, MAX_WAIT, Monitor, Proxy, Server, eventually, everywhere, millis, on_servers,
    poll_times, secs, with_timeout,
};

everywhere!(
    release_of_earlier_lock_returns_not_held_when_later_lock_is_kept,
    cancelled_join_keeps_lock,
);

on_servers!(
    late_acquire_and_undo_keep_lock_of_other_process,
    late_release_by_random_owner_keeps_lock_that_reuses_its_token,
    join_fails_when_fencing_counter_is_missing,
);

fn owner_token() -> OwnerToken {
    OwnerToken::new("us").unwrap()
}

fn request_as_owner(manager: &LockManager) -> LockRequest {
    manager.lock("k").owner(owner_token()).ttl(secs(600))
}

/// The first process's acquire is still in flight when the second process gets the lock, and its undo follows. If only
/// the owner were compared, the acquire would count as granted and the undo would delete the second process's keys.
async fn late_acquire_and_undo_keep_lock_of_other_process(fixture: Fixture) {
    let (proxies, builder) = fixture.proxied();
    let first = builder.build().unwrap();
    fixture.preload_scripts().await;
    drop(first.ping().await);
    proxies.iter().for_each(Proxy::hold_requests);
    let late = tokio::spawn(request_as_owner(&first).try_acquire());
    eventually("the proxies are holding the command", async || {
        proxies.iter().all(is_holding_request)
    })
    .await;
    let second = with_timeout(request_as_owner(&fixture.manager()).try_acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    proxies.iter().for_each(Proxy::heal);
    let refused = with_timeout(late).await.unwrap().expect_err("the second process holds the lock");
    assert!(refused.is_contended(), "{refused:?}");
    assert_eq!(with_timeout(first.close()).await, 0);
    assert_eq!(fixture.lock_keys().len(), fixture.servers().len(), "no vote is deleted");
    with_timeout(second.extend(secs(600))).await.expect("the lock is still held");
    with_timeout(second.release()).await.unwrap();
}

/// The key that a later lock of the same owner leaves for `min_hold` must not count as a successful release of the
/// earlier lock.
async fn release_of_earlier_lock_returns_not_held_when_later_lock_is_kept(fixture: Fixture) {
    let (manager, other) = (fixture.manager(), fixture.manager());
    let earlier = with_timeout(request_as_owner(&manager).try_acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    fixture.delete("k", &owner_token()).await;
    let later =
        with_timeout(request_as_owner(&other).min_hold(secs(600)).try_acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    with_timeout(later.release()).await.unwrap();
    let error =
        with_timeout(earlier.release()).await.expect_err("the earlier lock has already ended");
    assert!(error.is_not_held(), "{error}");
}

/// Cancels the join at every await point. A joined lock must not be released before its guard has been returned.
async fn cancelled_join_keeps_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = with_timeout(request_as_owner(&manager).try_acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    for polls in 0..100 {
        let join = request_as_owner(&manager).auto_renew().acquire_or_extend();
        if let Some(joined) = poll_times(polls, join).await {
            joined.unwrap().forget();
            break;
        }
    }
    with_timeout(guard.extend(secs(600)))
        .await
        .expect("the cancelled joins did not release the lock");
}

/// The attempt ID is lost with the counter, and a fencing token from a new counter would be lower than all earlier
/// ones.
async fn join_fails_when_fencing_counter_is_missing(fixture: Fixture) {
    let guard = with_timeout(request_as_owner(&fixture.manager()).try_acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    fixture.servers().iter().for_each(|server| server.del("{k}:fence"));
    let join = request_as_owner(&fixture.manager()).retry(Retry::never()).acquire_or_extend();
    with_timeout(join).await.expect_err("the lock's attempt ID is unknown");
    assert!(fixture.servers().iter().all(|server| server.get("{k}:fence").is_none()));
    drop(guard);
}

fn is_holding_request(proxy: &Proxy) -> bool {
    proxy.held_requests() > 0
}

/// After a lock with a random owner has ended, another caller reuses its token as a chosen owner.
async fn late_release_by_random_owner_keeps_lock_that_reuses_its_token(fixture: Fixture) {
    let (proxies, builder) = fixture.proxied();
    let first = builder.build().unwrap();
    fixture.preload_scripts().await;
    let random = with_timeout(first.lock("k").ttl(secs(600)).try_acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    let owner = random.owner_token().clone();
    proxies.iter().for_each(Proxy::hold_requests);
    let late = tokio::spawn(random.release());
    eventually("the proxies are holding the command", async || {
        proxies.iter().all(is_holding_request)
    })
    .await;
    fixture.servers().iter().for_each(|server| server.del("k"));
    let manager = fixture.manager();
    let next =
        with_timeout(manager.lock("k").owner(owner).ttl(secs(600)).try_acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    proxies.iter().for_each(Proxy::heal);
    assert!(with_timeout(late).await.unwrap().unwrap_err().is_not_held());
    assert_eq!(with_timeout(first.close()).await, 0);
    assert_eq!(fixture.lock_keys().len(), fixture.servers().len(), "no vote is deleted");
    with_timeout(next.extend(secs(600))).await.expect("the lock is still held");
}

/// Three servers with preset fencing counters, and a first process that connects to them through proxies.
struct Scenario {
    fixture: Fixture,
    proxies: Vec<Proxy>,
    first: LockManager,
}

impl Scenario {
    async fn new(counters: [u64; 3]) -> Self {
        let fixture = Fixture::with_servers(3);
        let (proxies, builder) = fixture.proxied();
        let first = builder.build().unwrap();
        fixture.preload_scripts().await;
        drop(first.ping().await);
        for (server, counter) in fixture.servers().iter().zip(counters) {
            server.command(&["SET", "{k}:fence", &(AHEAD + counter).to_string()]);
        }
        Self { fixture, proxies, first }
    }

    /// Starts the first process's acquire. On return, every server that it can reach has granted the lock, and the
    /// proxy is holding back its raise to the first server.
    async fn acquire_until_raise(&self) -> JoinHandle<Result<LockGuard>> {
        self.proxies[2].hold_replies();
        let acquire = tokio::spawn(request_as_owner(&self.first).try_acquire());
        eventually("two servers have granted the lock", async || {
            [0, 2].iter().all(|&node| self.fixture.servers()[node].get("k").is_some())
        })
        .await;
        self.proxies[0].hold_requests();
        self.proxies[2].heal();
        eventually("the proxy is holding the raise", async || is_holding_request(&self.proxies[0]))
            .await;
        acquire
    }
}

/// Another attempt holds the key on the first server when the raise arrives. If only the owner were compared, the raise
/// would count, and both attempts would hold the lock with the same fencing token.
#[tokio::test]
async fn late_raise_does_not_create_second_guard_with_same_token() {
    let scenario = Scenario::new([1, 8, 8]).await;
    scenario.proxies[1].drop_requests();
    let first = scenario.acquire_until_raise().await;
    scenario.fixture.servers()[0].del("k");
    let second =
        with_timeout(request_as_owner(&scenario.fixture.manager()).try_acquire()).await.unwrap();
    assert_eq!(second.fencing_token().get(), AHEAD + 9);
    scenario.proxies[0].heal();
    scenario.proxies[1].heal();
    scenario.proxies[1].disconnect_all();
    let first = with_timeout(first).await.unwrap();
    assert!(first.is_err(), "{first:?} beside {second:?}");
    with_timeout(second.extend(secs(600))).await.expect("the lock is still held");
}

/// Two servers report the same counter for an attempt that has yet to raise it. Joining at that point would share the
/// lock with a different fencing token.
#[tokio::test]
async fn join_during_raise_gets_final_fencing_token() {
    let scenario = Scenario::new([1, 1, 2]).await;
    scenario.proxies[1].hold_replies();
    let first = scenario.acquire_until_raise().await;
    let manager = scenario.fixture.manager();
    let server = &scenario.fixture.servers()[1];
    let baseline = server.script_calls() + 3;
    let joiner = tokio::spawn(request_as_owner(&manager).acquire_or_extend());
    let has_polled = || server.script_calls() > baseline || joiner.is_finished();
    eventually("the joiner has polled several times", async || has_polled()).await;
    assert!(!joiner.is_finished(), "the first acquire has not completed yet");
    scenario.proxies[0].heal();
    scenario.proxies[1].heal();
    let first = with_timeout(first).await.unwrap().unwrap();
    let joiner = with_timeout(joiner).await.unwrap().unwrap();
    assert_eq!(joiner.fencing_token(), first.fencing_token());
    with_timeout(joiner.extend(secs(600))).await.unwrap();
}

/// The release has reached one server while the other guard keeps renewing. If the renewal restored the key there, the
/// lock would survive a release that reported success.
#[tokio::test]
async fn shared_lock_is_not_extended_after_release() {
    let scenario = Scenario::new([1, 1, 1]).await;
    let manager = scenario.fixture.manager();
    let request = request_as_owner(&manager).auto_renew_every(millis(20));
    let renewed = with_timeout(request.acquire()).await.unwrap();
    scenario.fixture.wait_until_set("k").await;
    let joined = with_timeout(request_as_owner(&scenario.first).acquire_or_extend()).await.unwrap();
    scenario.proxies[1..].iter().for_each(Proxy::hold_requests);
    let release = tokio::spawn(joined.release());
    eventually("the other proxies are holding the release", async || {
        scenario.proxies[1..].iter().all(is_holding_request)
    })
    .await;
    let server = &scenario.fixture.servers()[0];
    let baseline = server.script_calls() + 3;
    let is_renewed = || server.script_calls() > baseline || !renewed.is_valid();
    eventually("the guard renews again or is lost", async || is_renewed()).await;
    scenario.proxies[1].heal();
    with_timeout(release).await.unwrap().expect("the release succeeds");
    let extended = with_timeout(renewed.extend(secs(600))).await;
    assert!(extended.unwrap_err().is_not_held());
    assert_eq!(with_timeout(renewed.lost()).await, LossReason::Taken);
    scenario.proxies[2].heal();
}

/// A release in progress: it has reached the first server, and the proxies hold it back from the other two.
struct PartialRelease<'a> {
    scenario: &'a Scenario,
    release: JoinHandle<Result<()>>,
    token: u64,
}

impl<'a> PartialRelease<'a> {
    async fn begin(scenario: &'a Scenario, released: LockGuard) -> Self {
        let token = released.fencing_token().get();
        scenario.proxies[1..].iter().for_each(Proxy::hold_requests);
        let release = tokio::spawn(released.release());
        let [first, others @ ..] = scenario.fixture.servers() else {
            unreachable!("there are three servers")
        };
        eventually("the release reaches the first server", async || first.get("k").is_none()).await;
        assert!(others.iter().all(|server| server.get("k").is_some()));
        Self { scenario, release, token }
    }

    async fn finish(self) {
        self.scenario.proxies.iter().for_each(Proxy::heal);
        with_timeout(self.release).await.unwrap().expect("the release succeeds");
    }
}

/// A majority still has the key, but one server reports that the lock has ended.
#[tokio::test]
async fn adopt_fails_once_release_has_reached_one_server() {
    let scenario = Scenario::new([1, 1, 1]).await;
    let (proxies, builder) = scenario.fixture.proxied();
    let adopter = builder.build().unwrap();
    drop(adopter.ping().await);
    let released = with_timeout(request_as_owner(&scenario.first).try_acquire()).await.unwrap();
    scenario.fixture.wait_until_set("k").await;
    let ticket =
        with_timeout(request_as_owner(&adopter).acquire_or_extend()).await.unwrap().into_ticket();
    let partial_release = PartialRelease::begin(&scenario, released).await;
    proxies[1..].iter().for_each(Proxy::hold_replies);
    let error = with_timeout(adopter.adopt(ticket)).await.expect_err("the lock has ended");
    assert!(error.is_not_held(), "{error}");
    partial_release.finish().await;
}

/// The joiner sees its owner's lock on a majority, but one server then reports that the lock has ended. The joiner must
/// fall back to a new acquire.
#[tokio::test]
async fn join_during_release_acquires_new_lock() {
    let scenario = Scenario::new([1, 1, 1]).await;
    let (proxies, builder) = scenario.fixture.proxied();
    let joiner = builder.build().unwrap();
    drop(joiner.ping().await);
    let released = with_timeout(request_as_owner(&scenario.first).try_acquire()).await.unwrap();
    wait_until_marked_held(&scenario.fixture).await;
    let partial_release = PartialRelease::begin(&scenario, released).await;
    let servers = scenario.fixture.servers();
    let baseline: Vec<_> = servers.iter().map(Server::script_calls).collect();
    proxies[1..].iter().for_each(Proxy::hold_replies);
    let joined = tokio::spawn(request_as_owner(&joiner).acquire_or_extend());
    eventually("the joiner has inspected every server", async || {
        servers.iter().zip(&baseline).all(|(server, baseline)| server.script_calls() > *baseline)
    })
    .await;
    proxies[1..].iter().for_each(Proxy::hold_requests);
    proxies[1..].iter().for_each(Proxy::resume_replies);
    // Three scripts: the inspect, the touch, and the start of the next attempt.
    eventually("the joiner starts another attempt", async || {
        servers[0].script_calls() > baseline[0] + 2
    })
    .await;
    assert!(servers[0].get("k").is_some(), "the joiner attempts a new acquire");
    proxies.iter().for_each(Proxy::heal);
    let token = partial_release.token;
    partial_release.finish().await;
    let joined = with_timeout(joined).await.unwrap().unwrap();
    assert!(joined.fencing_token().get() > token);
    with_timeout(joined.extend(secs(600))).await.expect("the lock is still held");
}

async fn wait_until_marked_held(fixture: &Fixture) {
    let is_marked =
        |server: &Server| server.get("{k}:fence").is_some_and(|fence| fence.ends_with('h'));
    eventually("the lock is marked as held", async || fixture.servers().iter().all(is_marked))
        .await;
}

/// Two requests of one owner start together. The loser must retry the join soon, instead of sleeping until the fallback
/// poll after about two seconds. A busy machine may need several rounds to show this.
#[tokio::test]
async fn loser_of_race_with_same_owner_joins_promptly() {
    let scenario = Scenario::new([1, 1, 1]).await;
    let manager = scenario.fixture.manager();
    let mut fastest = MAX_WAIT;
    for _ in 0..5 {
        scenario.proxies.iter().for_each(Proxy::hold_replies);
        let first = tokio::spawn(request_as_owner(&scenario.first).try_acquire());
        scenario.fixture.wait_until_set("k").await;
        let joiner = tokio::spawn(request_as_owner(&manager).acquire_or_extend());
        eventually("the joiner has subscribed", async || {
            scenario.fixture.servers().iter().all(has_subscriber)
        })
        .await;
        tokio::time::sleep(millis(100)).await;
        assert!(!joiner.is_finished(), "the first acquire has not completed yet");
        scenario.proxies.iter().for_each(Proxy::heal);
        let start = Instant::now();
        let first = with_timeout(first).await.unwrap().unwrap();
        let joiner = with_timeout(joiner).await.unwrap().unwrap();
        fastest = fastest.min(start.elapsed());
        assert_eq!(joiner.fencing_token(), first.fencing_token());
        joiner.release().await.unwrap();
        drop(first);
        scenario.fixture.wait_until_deleted("k").await;
        if fastest < secs(1) {
            return;
        }
    }
    panic!("the fastest join took {fastest:?}");
}

fn has_subscriber(server: &Server) -> bool {
    !server.query::<Vec<String>>(&["PUBSUB", "CHANNELS"]).is_empty()
}

/// Cluster connections may resend a command. A resent acquire is normally granted again, but without the counter its
/// fencing token is unknown.
#[tokio::test]
async fn resent_acquire_is_refused_when_fencing_counter_is_missing() {
    let fixture = Fixture::with_servers(1);
    let (server, manager) = (&fixture.servers()[0], fixture.manager());
    fixture.preload_scripts().await;
    let monitor = Monitor::start(server);
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).try_acquire()).await.unwrap();
    let acquire = scripts_sent(&monitor).remove(0);
    let again: Vec<u64> = resend(server, &acquire);
    assert_eq!(again, [1, guard.fencing_token().get()]);
    server.del("{k}:fence");
    let refused: Vec<Value> = resend(server, &acquire);
    assert!(refused[0] != Value::Int(1), "{refused:?}");
    assert_eq!(server.get("{k}:fence"), None);
}

/// A key set by this acquire would never be released.
#[tokio::test]
async fn acquire_arriving_after_its_release_is_refused() {
    let fixture = Fixture::with_servers(1);
    let server = &fixture.servers()[0];
    fixture.preload_scripts().await;
    let monitor = Monitor::start(server);
    let guard = with_timeout(request_as_owner(&fixture.manager()).try_acquire()).await.unwrap();
    let acquire = scripts_sent(&monitor).remove(0);
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(resend::<Vec<i64>>(server, &acquire), [-2]);
    assert_eq!(server.get("k"), None);
}

/// The acquire is refused even though the undo found no key to delete.
#[tokio::test]
async fn acquire_arriving_after_its_undo_is_refused() {
    let fixture = Fixture::with_servers(1);
    let server = &fixture.servers()[0];
    fixture.preload_scripts().await;
    let manager = fixture.manager();
    // The first release on a connection is sent with `EVAL`, and `scripts_sent` only captures `EVALSHA`.
    with_timeout(manager.lock("warm").try_acquire()).await.unwrap().release().await.unwrap();
    let monitor = Monitor::start(server);
    let guard = with_timeout(request_as_owner(&manager).try_acquire()).await.unwrap();
    let acquire = scripts_sent(&monitor).remove(0);
    with_timeout(guard.release()).await.unwrap();
    let release = scripts_sent(&monitor).pop().unwrap();
    // Reset the fence to the state that an earlier lock would have left.
    server.command(&["SET", "{k}:fence", "7", "EX", "600"]);
    assert_eq!(resend::<Vec<i64>>(server, &release), [-1, 7]);
    assert_eq!(resend::<Vec<i64>>(server, &acquire), [-2]);
    assert_eq!(server.get("k"), None);
}

/// The `EVALSHA` commands that clients have sent, each as a list of arguments.
fn scripts_sent(monitor: &Monitor<'_>) -> Vec<Vec<String>> {
    let args = |line: &String| line.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    let is_script = |args: &Vec<String>| args[0] == "EVALSHA";
    monitor.commands().iter().map(args).filter(is_script).collect()
}

/// Resends a captured script call, and returns its reply without the echoed request ID.
fn resend<T: FromRedisValue>(server: &Server, args: &[String]) -> T {
    let mut fields: Vec<Value> = server.query(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let request_id = args.last().unwrap().clone();
    assert_eq!(fields.remove(0), Value::BulkString(request_id.into()));
    T::from_redis_value(Value::Array(fields)).unwrap()
}

/// A counter value above any token that a client derives from its clock.
const AHEAD: u64 = 4_000_000_000_000_000;
