//! The wait queue: waiters are served in order, send few commands, and never miss a release.

use std::sync::{Arc, Mutex};

use futures_util::future::join;
use redlatch::{LockManager, Node, OwnerToken, Retry};
use tokio::task::{JoinHandle, JoinSet};

use crate::support::{
    Fixture, MAX_WAIT, Proxy, Server, eventually, everywhere, millis, on_servers, poll_times,
    pool_node, release_on_all_nodes, secs, settle, while_waiting, with_timeout, without_timers,
    woken_by_release,
};

everywhere!(
    waiters_of_one_manager_are_served_in_fifo_order,
    timed_out_head_wakes_next_waiter,
    cancelled_head_wakes_next_waiter,
    cancelled_waiter_in_middle_does_not_block_queue,
    waiters_acquire_after_forgotten_lock_expires,
    acquire_or_extend_by_holder_bypasses_queue,
    request_without_retries_does_not_queue,
    time_in_queue_does_not_consume_retries,
    many_waiters_are_each_served_once,
    every_unfenced_release_wakes_next_waiter,
);

on_servers!(
    release_by_other_manager_wakes_waiter_before_retry_delay,
    acquire_or_extend_notices_release_during_first_attempt,
    hundred_idle_waiters_send_few_commands,
    waiter_wakes_when_release_notice_is_lost,
    waiter_detects_foreign_release_without_notice,
    waiter_without_subscribe_permission_acquires,
    waiter_without_channel_permission_acquires,
    waiter_on_pool_without_notices_acquires,
    waiter_on_pool_with_notices_subscribes_and_acquires,
    waiters_use_one_extra_connection_per_node,
    unused_channel_is_unsubscribed_while_other_keys_have_waiters,
    waiter_survives_server_restart,
    wait_timeout_ends_hung_retry,
);

/// Returns a request whose retry delay outlasts any test, so that a release notice or the fallback poll has to wake it.
fn slow_retry_request(manager: &LockManager) -> redlatch::LockRequest {
    manager.lock("k").ttl(secs(600)).retry(Retry::jittered(secs(500), millis(0)))
}

async fn acquire_or_extend_notices_release_during_first_attempt(fixture: Fixture) {
    fixture.preload_scripts().await;
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let guard = holder.lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    // An observer keeps the channel subscribed. Otherwise the new subscription would itself wake the waiter.
    let mut watch = manager.election("k").observe();
    with_timeout(watch.changed()).await.unwrap();
    fixture.wait_for_subscriber("k").await;
    without_timers(async {
        settle(&manager).await;
        let request = manager.lock("k").owner(OwnerToken::new("me").unwrap());
        let mut acquire = Box::pin(request.acquire_or_extend());
        // The first poll checks for an existing lock of this owner, and the second sends the acquire. Replies arrive in
        // order, so once the ping returns, the reply to that step has been received.
        for _ in 0..2 {
            assert!(poll_times(1, &mut acquire).await.is_none());
            drop(manager.ping().await);
        }
        release_on_all_nodes(&holder, guard).await;
        drop(manager.ping().await);
        drop(acquire.await.unwrap());
    })
    .await;
}

/// Spawns `n` waiters, letting each join the queue before the next starts.
async fn spawn_waiters(manager: &LockManager, n: usize, served: &Served) -> Vec<JoinHandle<()>> {
    let mut tasks = Vec::new();
    for position in 0..n {
        let (request, served) = (slow_retry_request(manager), Arc::clone(served));
        tasks.push(tokio::spawn(async move {
            let guard = request.acquire().await.unwrap();
            served.lock().unwrap().push(position);
            guard.release().await.unwrap();
        }));
        tokio::task::yield_now().await;
    }
    tasks
}

type Served = Arc<Mutex<Vec<usize>>>;

async fn waiters_of_one_manager_are_served_in_fifo_order(fixture: Fixture) {
    let (manager, served) = (fixture.manager(), Served::default());
    let guard = slow_retry_request(&manager).await.unwrap();
    let tasks = spawn_waiters(&manager, 30, &served).await;
    guard.release().await.unwrap();
    for task in tasks {
        with_timeout(task).await.unwrap();
    }
    assert_eq!(*served.lock().unwrap(), (0..30).collect::<Vec<_>>());
}

async fn timed_out_head_wakes_next_waiter(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let guard = slow_retry_request(&holder).await.unwrap();
    let head = tokio::spawn(slow_retry_request(&manager).wait_timeout(millis(100)).acquire());
    tokio::task::yield_now().await;
    let next = tokio::spawn(slow_retry_request(&manager).acquire());
    assert!(with_timeout(head).await.unwrap().unwrap_err().is_timeout());
    guard.release().await.unwrap();
    with_timeout(next).await.unwrap().unwrap().release().await.unwrap();
}

async fn cancelled_head_wakes_next_waiter(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let guard = slow_retry_request(&holder).await.unwrap();
    let head = tokio::spawn(slow_retry_request(&manager).acquire());
    tokio::time::sleep(millis(50)).await;
    let next = tokio::spawn(slow_retry_request(&manager).acquire());
    tokio::time::sleep(millis(10)).await;
    head.abort();
    guard.release().await.unwrap();
    with_timeout(next).await.unwrap().unwrap().release().await.unwrap();
}

async fn cancelled_waiter_in_middle_does_not_block_queue(fixture: Fixture) {
    let (manager, served) = (fixture.manager(), Served::default());
    let guard = slow_retry_request(&manager).await.unwrap();
    let tasks = spawn_waiters(&manager, 9, &served).await;
    tasks.iter().skip(1).step_by(2).for_each(JoinHandle::abort);
    tokio::task::yield_now().await;
    guard.release().await.unwrap();
    for (position, task) in tasks.into_iter().enumerate() {
        assert_eq!(with_timeout(task).await.is_ok(), position % 2 == 0);
    }
    assert_eq!(*served.lock().unwrap(), [0, 2, 4, 6, 8]);
}

async fn waiters_acquire_after_forgotten_lock_expires(fixture: Fixture) {
    let (manager, served) = (fixture.manager(), Served::default());
    // Uses a short retry delay: on a loaded machine the grant may arrive after this TTL, and the acquire is retried.
    let request = manager.lock("k").ttl(millis(300)).retry(Retry::jittered(millis(1), millis(1)));
    with_timeout(request.acquire()).await.unwrap().forget();
    for task in spawn_waiters(&manager, 5, &served).await {
        with_timeout(task).await.unwrap();
    }
    assert_eq!(*served.lock().unwrap(), [0, 1, 2, 3, 4]);
}

async fn acquire_or_extend_by_holder_bypasses_queue(fixture: Fixture) {
    let manager = fixture.manager();
    let owner = OwnerToken::new("worker-7").unwrap();
    let guard = slow_retry_request(&manager).owner(owner.clone()).await.unwrap();
    let waiter = tokio::spawn(slow_retry_request(&manager).acquire());
    tokio::time::sleep(millis(20)).await;
    let again =
        with_timeout(slow_retry_request(&manager).owner(owner).acquire_or_extend()).await.unwrap();
    assert_eq!(again.fencing_token(), guard.fencing_token());
    waiter.abort();
}

async fn request_without_retries_does_not_queue(fixture: Fixture) {
    let manager = fixture.manager();
    let _guard = slow_retry_request(&manager).await.unwrap();
    let waiter = tokio::spawn(slow_retry_request(&manager).acquire());
    tokio::time::sleep(millis(20)).await;
    let error = with_timeout(slow_retry_request(&manager).retry(Retry::never()).acquire())
        .await
        .unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    waiter.abort();
}

async fn time_in_queue_does_not_consume_retries(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let guard = slow_retry_request(&holder).await.unwrap();
    let head = tokio::spawn(slow_retry_request(&manager).acquire());
    tokio::time::sleep(millis(20)).await;
    let once = Retry::jittered(millis(1), millis(0)).max_retries(1);
    let queued = tokio::spawn(slow_retry_request(&manager).retry(once).acquire());
    tokio::time::sleep(millis(50)).await;
    assert!(!queued.is_finished(), "the second waiter is still queued");
    guard.release().await.unwrap();
    with_timeout(head).await.unwrap().unwrap().release().await.unwrap();
    let _guard = with_timeout(queued).await.unwrap().unwrap();
}

async fn many_waiters_are_each_served_once(fixture: Fixture) {
    let (manager, served) = (fixture.manager(), Served::default());
    let guard = slow_retry_request(&manager).await.unwrap();
    let tasks = spawn_waiters(&manager, 300, &served).await;
    drop(guard);
    for task in tasks {
        with_timeout(task).await.unwrap();
    }
    assert_eq!(served.lock().unwrap().len(), 300);
}

/// Every lock is released by a manager other than the waiters', so a notice has to wake them. Twenty fallback polls
/// would exceed the test timeout.
async fn every_unfenced_release_wakes_next_waiter(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let guard = slow_retry_request(&holder).unfenced().await.unwrap();
    let (served, mut tickets) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..20 {
        let (request, served) = (slow_retry_request(&manager).unfenced(), served.clone());
        tokio::spawn(async move {
            let guard = request.acquire().await.unwrap();
            served.send(guard.into_ticket()).unwrap();
        });
    }
    drop(served);
    let hand_over = async {
        let (mut guard, mut times) = (guard, 0);
        loop {
            guard.release().await.unwrap();
            let Some(ticket) = tickets.recv().await else { break times };
            guard = holder.adopt(ticket).await.unwrap();
            times += 1;
        }
    };
    assert_eq!(with_timeout(hand_over).await, 20);
}

async fn release_by_other_manager_wakes_waiter_before_retry_delay(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    for _ in 0..20 {
        assert_notice_hands_over(&fixture, &holder, &manager).await;
    }
}

async fn assert_notice_hands_over(fixture: &Fixture, holder: &LockManager, manager: &LockManager) {
    let guard = slow_retry_request(holder).await.unwrap();
    fixture.wait_until_set("k").await;
    let (waiter, subscribed) =
        (slow_retry_request(manager).acquire(), fixture.wait_for_subscriber("k"));
    let next =
        woken_by_release(manager, waiter, subscribed, release_on_all_nodes(holder, guard)).await;
    release_on_all_nodes(manager, next.unwrap()).await;
}

async fn hundred_idle_waiters_send_few_commands(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let guard = slow_retry_request(&holder).await.unwrap();
    fixture.wait_until_set("k").await;
    let mut waiters = JoinSet::new();
    for _ in 0..100 {
        waiters.spawn(manager.lock("k").acquire());
    }
    eventually("the waiters subscribe", async || {
        subscribed_channels(&fixture) >= fixture.servers().len()
    })
    .await;
    let count_script_calls = async |duration| {
        fixture.servers().iter().for_each(Server::reset_calls);
        tokio::time::sleep(duration).await;
        fixture.servers().iter().map(Server::script_calls).sum::<u64>()
    };
    // Each new subscription causes an attempt, and so does the request for the turn.
    eventually("the waiters are idle", async || count_script_calls(millis(300)).await == 0).await;
    let script_calls = count_script_calls(secs(2)).await;
    assert!(
        script_calls <= 4 * fixture.servers().len() as u64,
        "{script_calls} script calls in two seconds"
    );
    waiters.shutdown().await;
    guard.release().await.unwrap();
}

/// Counts the channels that have a subscriber, summed over all servers.
fn subscribed_channels(fixture: &Fixture) -> usize {
    let channels = |server: &Server| server.query::<Vec<String>>(&["PUBSUB", "CHANNELS"]).len();
    fixture.servers().iter().map(channels).sum()
}

async fn waiter_wakes_when_release_notice_is_lost(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    for _ in 0..3 {
        let guard = slow_retry_request(&holder).await.unwrap();
        let waiter = tokio::spawn(slow_retry_request(&manager).acquire());
        eventually("the waiter subscribes", async || {
            subscribed_channels(&fixture) == fixture.servers().len()
        })
        .await;
        for server in fixture.servers() {
            server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        }
        guard.release().await.unwrap();
        with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn unused_channel_is_unsubscribed_while_new_subscriptions_outpace_replies() {
    let server = Server::start();
    let hold_all = "for n = 0, 9999 do redis.call('SET', 'k' .. n, 'foreign', 'EX', 600) end";
    server.command(&["EVAL", hold_all, "0"]);
    let proxy = Proxy::start(&server);
    proxy.delay_replies(millis(100));
    let manager = LockManager::single(proxy.url()).node_timeout(secs(20)).build().unwrap();
    let first = tokio::spawn(manager.lock("k0").acquire());
    let _others = tokio::spawn(async move {
        for n in 1..10_000 {
            tokio::spawn(manager.lock(format!("k{n}")).wait_timeout(secs(1)).acquire());
            tokio::time::sleep(millis(10)).await;
        }
    });
    let subscriber_count = || server.subscriber_count("{k0}:released");
    eventually("the first waiter subscribes", async || subscriber_count() == 1).await;
    first.abort();
    eventually("the first waiter's channel is unsubscribed", async || subscriber_count() == 0)
        .await;
}

async fn waiter_detects_foreign_release_without_notice(fixture: Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "foreign", secs(600)));
    }
    let waiter = tokio::spawn(slow_retry_request(&fixture.manager()).acquire());
    eventually("the waiter subscribes", async || {
        subscribed_channels(&fixture) == fixture.servers().len()
    })
    .await;
    fixture.servers().iter().for_each(|server| server.del("k"));
    let _guard = with_timeout(waiter).await.unwrap().unwrap();
}

async fn waiter_without_subscribe_permission_acquires(fixture: Fixture) {
    assert_waiter_acquires_as_user(&fixture, &["~*", "+@all", "-hello", "-subscribe"]).await;
}

async fn waiter_without_channel_permission_acquires(fixture: Fixture) {
    assert_waiter_acquires_as_user(&fixture, &["~*", "+@all", "resetchannels"]).await;
}

/// Checks that a waiter acquires a released lock when both it and the holder authenticate with these ACL rules.
async fn assert_waiter_acquires_as_user(fixture: &Fixture, rules: &[&str]) {
    let urls: Vec<_> =
        fixture.servers().iter().map(|server| server.create_user("u", "pw", rules)).collect();
    let manager = || LockManager::quorum(&urls).build().unwrap();
    let guard = manager().lock("k").ttl(secs(600)).await.unwrap();
    let waiter = tokio::spawn(manager().lock("k").acquire());
    tokio::time::sleep(millis(50)).await;
    guard.release().await.unwrap();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

async fn waiter_on_pool_without_notices_acquires(fixture: Fixture) {
    let manager = || LockManager::quorum(fixture.servers().iter().map(pooled)).build().unwrap();
    let guard = manager().lock("k").ttl(secs(600)).await.unwrap();
    let waiter = tokio::spawn(manager().lock("k").acquire());
    tokio::time::sleep(millis(50)).await;
    guard.release().await.unwrap();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
    assert_eq!(subscribed_channels(&fixture), 0);
}

async fn waiter_on_pool_with_notices_subscribes_and_acquires(fixture: Fixture) {
    let with_notices = |server: &Server| pooled(server).with_notices(server.url()).unwrap();
    let manager =
        || LockManager::quorum(fixture.servers().iter().map(with_notices)).build().unwrap();
    assert_notice_hands_over(&fixture, &manager(), &manager()).await;
}

#[tokio::test]
async fn waiter_ignores_release_in_other_database() {
    let server = Server::start();
    let node_for = |database: u8| Node::open(format!("{}/{database}", server.url())).unwrap();
    assert_databases_are_isolated(&server, node_for).await;
}

/// Notices are matched against the pool's database, not against the database in the `with_notices` URL.
#[tokio::test]
async fn waiter_on_pool_ignores_release_in_other_database() {
    let server = Server::start();
    let node_for = |database: u8| {
        let pool = pool_node(&format!("{}/{database}", server.url()));
        pool.with_notices(format!("{}/5", server.url())).unwrap()
    };
    assert_databases_are_isolated(&server, node_for).await;
}

/// Checks that a release in database 0 does not wake a waiter in database 1, and that a release in database 1 does.
async fn assert_databases_are_isolated(server: &Server, node_for: impl Fn(u8) -> Node) {
    let manager = |database| LockManager::single(node_for(database)).build().unwrap();
    let rename = |from, to| {
        let script = "redis.call('SELECT', 1) redis.call('RENAME', KEYS[1], KEYS[2])";
        server.command(&["EVAL", script, "2", from, to]);
    };
    let guard = slow_retry_request(&manager(1)).await.unwrap();
    let (waiting, other) = (manager(1), manager(0));
    let mut waiter = Box::pin(slow_retry_request(&waiting).acquire());
    let subscribed = eventually("the waiter subscribes", async || {
        !server.query::<Vec<String>>(&["PUBSUB", "CHANNELS"]).is_empty()
    });
    while_waiting(&mut waiter, subscribed).await;
    without_timers(async {
        while_waiting(&mut waiter, settle(&waiting)).await;
        // While the key is away, any attempt would succeed.
        rename("k", "away");
        slow_retry_request(&other).await.unwrap().release().await.unwrap();
        while_waiting(&mut waiter, settle(&waiting)).await;
        rename("away", "k");
        guard.release().await.unwrap();
        waiter.await.unwrap().release().await.unwrap();
    })
    .await;
}

pub(super) fn pooled(server: &Server) -> Node {
    pool_node(&server.url())
}

async fn waiters_use_one_extra_connection_per_node(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let guard = slow_retry_request(&holder).await.unwrap();
    manager.lock("other").await.unwrap().release().await.unwrap();
    let clients = |server: &Server| server.query::<String>(&["CLIENT", "LIST"]).lines().count();
    let all = || fixture.servers().iter().map(clients).sum::<usize>();
    let before = all();
    let waiter = tokio::spawn(slow_retry_request(&manager).acquire());
    eventually("the waiter subscribes", async || {
        subscribed_channels(&fixture) == fixture.servers().len()
    })
    .await;
    eventually("each node has at most one more connection", async || {
        all() <= before + fixture.servers().len()
    })
    .await;
    guard.release().await.unwrap();
    let guard = with_timeout(waiter).await.unwrap().unwrap();
    eventually("the channel is unsubscribed", async || subscribed_channels(&fixture) == 0).await;
    guard.release().await.unwrap();
}

/// The subscriber reconnects repeatedly through a proxy that disconnects on `command`. That must not make any lock
/// command fail.
async fn assert_locks_work_when_proxy_disconnects_on(command: &'static str) {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    proxy.disconnect_on(command);
    let holder = LockManager::single(server.url()).build().unwrap();
    let guard = slow_retry_request(&holder).await.unwrap();
    let manager = LockManager::single(proxy.url()).build().unwrap();
    let waiter = tokio::spawn(manager.lock("k").ttl(secs(600)).acquire());
    let mut failures = 0;
    with_timeout(async {
        while proxy.accepted() < 8 {
            let other = manager.lock("other").try_acquire().await;
            // A request that fails at once does not yield, and the timeout could not elapse.
            tokio::task::yield_now().await;
            failures += usize::from(other.is_err_and(|error| error.is_unavailable()));
        }
    })
    .await;
    assert_eq!(failures, 0);
    guard.release().await.unwrap();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn proxy_disconnect_on_hello_fails_no_lock_command() {
    assert_locks_work_when_proxy_disconnects_on("HELLO").await;
}

#[tokio::test]
async fn proxy_disconnect_on_subscribe_fails_no_lock_command() {
    assert_locks_work_when_proxy_disconnects_on("SUBSCRIBE").await;
}

async fn unused_channel_is_unsubscribed_while_other_keys_have_waiters(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let _held = holder.lock("first").ttl(secs(600)).await.unwrap();
    let first = tokio::spawn(manager.lock("first").acquire());
    let is_subscribed = |server: &Server| {
        !server.query::<Vec<String>>(&["PUBSUB", "CHANNELS", "{first}:released"]).is_empty()
    };
    eventually("the waiter subscribes", async || fixture.servers().iter().all(is_subscribed)).await;
    first.abort();
    let mut busy = JoinSet::new();
    busy.spawn(async move {
        for n in 0.. {
            let guard = holder.lock(format!("k{n}")).await.unwrap();
            let waiter = manager.lock(format!("k{n}")).wait_timeout(millis(50));
            assert!(waiter.acquire().await.is_err());
            drop(guard);
        }
    });
    eventually("the channel is unsubscribed", async || {
        !fixture.servers().iter().any(is_subscribed)
    })
    .await;
    assert!(busy.try_join_next().is_none(), "other keys still have waiters");
}

async fn waiter_survives_server_restart(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let _guard = slow_retry_request(&holder).await.unwrap();
    let waiter = tokio::spawn(manager.lock("k").ttl(secs(600)).acquire());
    eventually("the waiter subscribes", async || {
        subscribed_channels(&fixture) == fixture.servers().len()
    })
    .await;
    fixture.servers().iter().for_each(Server::restart);
    let _guard = with_timeout(waiter).await.unwrap().unwrap();
}

async fn wait_timeout_ends_hung_retry(fixture: Fixture) {
    let _held = fixture.manager().lock("k").await.unwrap();
    let (proxies, builder) = fixture.proxied();
    let manager = builder.node_timeout(MAX_WAIT * 2).build().unwrap();
    let often = Retry::jittered(millis(5), millis(5)).max_retries(u32::MAX);
    fixture.servers().iter().for_each(Server::reset_calls);
    let request = manager.lock("k").retry(often).wait_timeout(secs(3));
    let hang = async {
        eventually("the waiter has retried", async || {
            fixture.servers().iter().map(Server::script_calls).sum::<u64>()
                > 2 * fixture.servers().len() as u64
        })
        .await;
        proxies.iter().for_each(Proxy::drop_requests);
    };
    let (acquired, ()) = with_timeout(join(request.acquire(), hang)).await;
    assert!(acquired.unwrap_err().is_timeout());
}

#[tokio::test]
async fn thousand_waiters_with_hung_node_are_each_served_once() {
    let (fixture, served) = (Fixture::with_servers(5), Served::default());
    let manager = fixture.builder().node_timeout(secs(1)).build().unwrap();
    let guard = slow_retry_request(&manager).await.unwrap();
    let tasks = spawn_waiters(&manager, 1000, &served).await;
    fixture.servers()[2].pause();
    guard.release().await.unwrap();
    for task in tasks {
        with_timeout(task).await.unwrap();
    }
    assert_eq!(*served.lock().unwrap(), (0..1000).collect::<Vec<_>>());
    fixture.servers()[2].resume();
}
