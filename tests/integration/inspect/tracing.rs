//! The spans and events that the crate emits, and the secrets that they must never contain.

use std::time::Duration;

use redlatch::deadpool_redis::{Config, Runtime};
use redlatch::{LockGuard, LockManager, LockRequest, LossReason, OwnerToken, Retry};
use tokio::time::sleep;

use crate::support::{
    Events, Fixture, Proxy, Record, Server, Trace, eventually, everywhere, millis, on_servers,
    secs, uses_pools, wait_until_all_reply, with_timeout,
};

everywhere!(
    acquire_span_has_key_and_attempt,
    try_acquire_span_has_key_and_attempt,
    hold_span_has_key_and_fencing_token,
    release_span_has_key_and_fencing_token,
    renew_span_has_key,
    acquire_spans_number_each_retry,
    label_is_set_on_every_lock_span,
    span_key_excludes_key_prefix,
    owner_token_is_never_logged_in_full,
    deleted_lock_logs_loss_warning,
    expired_lock_logs_loss_warning_with_cause,
    normal_lock_lifecycle_logs_no_warnings,
    returned_errors_are_not_also_logged,
    close_logs_no_loss_warning,
    panic_in_renewal_callback_is_logged_as_error,
);

on_servers!(
    passwords_are_never_logged,
    rejected_passwords_are_never_logged,
    failed_release_on_drop_logs_warning,
    failed_release_after_run_logs_warning,
    server_crash_and_recovery_are_each_logged_once,
    server_down_from_start_is_logged_once,
    paused_server_is_logged_once,
    read_only_server_is_logged_once,
    successful_reconnect_logs_no_warning,
    loss_warning_includes_last_renewal_error,
    every_event_has_key_or_node_field,
);

async fn acquire_span_has_key_and_attempt(fixture: Fixture) {
    let trace = Trace::start();
    let _guard = fixture.manager().lock("orders:42").await.unwrap();
    assert_fields(&trace, "acquire", &[("key", "orders:42"), ("attempt", "1")]);
}

async fn try_acquire_span_has_key_and_attempt(fixture: Fixture) {
    let trace = Trace::start();
    let _guard = fixture.manager().lock("orders:42").try_acquire().await.unwrap();
    assert_fields(&trace, "acquire", &[("key", "orders:42"), ("attempt", "1")]);
}

async fn hold_span_has_key_and_fencing_token(fixture: Fixture) {
    let trace = Trace::start();
    let guard = fixture.manager().lock("orders:42").await.unwrap();
    let token = guard.fencing_token().to_string();
    assert_fields(&trace, "hold", &[("key", "orders:42"), ("fencing_token", &token)]);
}

/// tracing-opentelemetry limits the events of a span only once it has been entered.
#[tokio::test]
async fn hold_span_of_new_guard_has_been_entered_and_left_in_memory() {
    let (trace, manager) = (Trace::start(), LockManager::in_memory());
    let _plain = manager.lock("plain").await.unwrap();
    let _leader = manager.election("leader").campaign().await.unwrap();
    let _set = manager.lock_all(["a", "b"]).await.unwrap();
    let entered: Vec<_> = trace.spans_named("hold").iter().map(|span| span.was_entered).collect();
    assert_eq!(entered, [true; 4]);
    assert!(tracing::Span::current().is_none());
}

async fn release_span_has_key_and_fencing_token(fixture: Fixture) {
    let trace = Trace::start();
    let guard = fixture.manager().lock("orders:42").await.unwrap();
    let token = guard.fencing_token().to_string();
    assert!(trace.spans_named("release").is_empty());
    guard.release().await.unwrap();
    assert_fields(&trace, "release", &[("key", "orders:42"), ("fencing_token", &token)]);
}

async fn renew_span_has_key(fixture: Fixture) {
    let (trace, events) = (Trace::start(), Events::default());
    let request = fixture.manager().lock("orders:42").on_renewal(events.callback());
    let _guard = request.auto_renew_every(millis(5)).await.unwrap();
    events.wait_for_renewals(1).await;
    assert_fields(&trace, "renew", &[("key", "orders:42")]);
}

async fn acquire_spans_number_each_retry(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let trace = Trace::start();
    let retry = Retry::jittered(millis(1), millis(1)).max_retries(3);
    with_timeout(fixture.manager().lock("k").retry(retry).acquire()).await.unwrap_err();
    let mut attempts: Vec<_> = trace.spans_named("acquire").iter().map(attempt).collect();
    attempts.dedup();
    assert_eq!(attempts, ["1", "2", "3", "4"]);
}

async fn label_is_set_on_every_lock_span(fixture: Fixture) {
    for label in [Some("nightly"), None] {
        let (trace, events) = (Trace::start(), Events::default());
        let request = fixture.manager().lock("k").on_renewal(events.callback());
        let request = label.into_iter().fold(request, |request, label| request.label(label));
        let guard = request.auto_renew_every(millis(5)).await.unwrap();
        events.wait_for_renewals(1).await;
        guard.release().await.unwrap();
        for name in ["acquire", "hold", "renew", "release"] {
            let spans = trace.spans_named(name);
            let shown = |span: &Record| span.fields.get("label").map(|text| text.replace('"', ""));
            assert!(!spans.is_empty(), "{name}");
            assert!(spans.iter().all(|span| shown(span).as_deref() == label), "{spans:?}");
        }
    }
}

async fn span_key_excludes_key_prefix(fixture: Fixture) {
    let trace = Trace::start();
    let manager = fixture.builder().key_prefix("app:").build().unwrap();
    manager.lock("k").await.unwrap().release().await.unwrap();
    for name in ["acquire", "hold", "release"] {
        assert_fields(&trace, name, &[("key", "k")]);
    }
}

async fn owner_token_is_never_logged_in_full(fixture: Fixture) {
    let trace = Trace::start();
    let mut tokens = Vec::new();
    for owner in [OwnerToken::random(), OwnerToken::new("a-chosen-owner-token").unwrap()] {
        tokens.push(owner.as_str().to_owned());
        tokens.extend(run_all_operations(&fixture, owner).await);
    }
    let text = trace.text();
    assert!(text.len() > 1000, "too little was traced: {text}");
    for token in tokens {
        assert!(!text.contains(&token[..9]), "{token} in {text}");
    }
}

/// Runs every kind of operation on a lock of `owner`, and returns any other owner tokens that were generated.
async fn run_all_operations(fixture: &Fixture, owner: OwnerToken) -> Vec<String> {
    let (manager, other, events) = (fixture.manager(), fixture.manager(), Events::default());
    let request = || manager.lock("k").ttl(secs(600)).owner(owner.clone());
    let guard = request().await.unwrap();
    other.lock("k").wait_timeout(millis(20)).acquire().await.unwrap_err();
    guard.extend(secs(600)).await.unwrap();
    let again = request().acquire_or_extend().await.unwrap();
    again.forget();
    let ticket = guard.into_ticket();
    manager.adopt(ticket).await.unwrap().release().await.unwrap();
    let renewed = request().auto_renew_every(millis(5)).on_renewal(events.callback());
    let renewed = renewed.await.unwrap();
    events.wait_for_renewals(1).await;
    fixture.steal("k", &owner).await;
    eventually("the loss is reported", async || !events.losses().is_empty()).await;
    drop(renewed);
    manager.inspect("k").await.unwrap();
    fixture.delete("k", &OwnerToken::new("another-owner").unwrap()).await;
    let fresh = other.lock("k").await.unwrap();
    let token = fresh.owner_token().as_str().to_owned();
    drop(fresh);
    manager.close().await;
    other.close().await;
    vec![token]
}

async fn deleted_lock_logs_loss_warning(fixture: Fixture) {
    let (trace, events) = (Trace::start(), Events::default());
    let guard = acquire_renewed(&fixture, &events, millis(200)).await;
    fixture.delete("k", guard.owner_token()).await;
    eventually("the loss is reported", async || !events.losses().is_empty()).await;
    assert_loss_warning(&trace, &guard);
}

async fn expired_lock_logs_loss_warning_with_cause(fixture: Fixture) {
    let (trace, events) = (Trace::start(), Events::default());
    let request = renewed(fixture.manager_without_stall_check().lock("k"), &events, millis(800));
    let guard = request.ttl(secs(1)).await.unwrap();
    // Blocking the runtime's only thread prevents renewal.
    std::thread::sleep(secs(1));
    eventually("the loss is reported", async || !events.losses().is_empty()).await;
    assert_loss_warning(&trace, &guard);
    let cause = &losses(&trace)[0].fields["cause"];
    assert!(cause.contains("the background task did not run"), "{cause}");
}

/// Reaching `max_hold` is not a failure, so the warning has no `cause` field.
#[tokio::test(start_paused = true)]
async fn loss_at_max_hold_logs_no_cause_in_memory() {
    let (trace, events) = (Trace::start(), Events::default());
    let request = renewed(Fixture::in_memory(3).manager().lock("k"), &events, secs(20));
    let guard = request.ttl(secs(60)).max_hold(secs(60)).await.unwrap();
    guard.lost().await;
    eventually("the loss is reported", async || !events.losses().is_empty()).await;
    assert_loss_warning(&trace, &guard);
    assert_eq!(losses(&trace)[0].fields.get("cause"), None);
}

/// Returns the only warning, and asserts that it is about a guard of `key` that was dropped after an unreported loss.
#[track_caller]
fn drop_warning(trace: &Trace, key: &str) -> Record {
    let warnings = warnings(trace);
    let [warning] = warnings.as_slice() else { panic!("one warning: {warnings:?}") };
    assert!(has_key(warning, key), "{warning:?}");
    assert!(warning.fields["message"].starts_with("lock lost before its guard was dropped"));
    warning.clone()
}

/// An in-memory manager whose locks expire after ten seconds.
fn short_lived() -> LockManager {
    Fixture::in_memory(1).builder().ttl(secs(10)).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn dropping_expired_guard_warns_with_key_ttl_and_time_held() {
    for key in ["lock", "any", "permit#0", "adopted", "member"] {
        let (trace, manager) = (Trace::start(), short_lived());
        let guard = match key {
            "lock" => manager.lock(key).await,
            "any" => manager.lock_any([key]).try_acquire().await,
            "permit#0" => manager.semaphore("permit", 1).await,
            "adopted" => manager.adopt(manager.lock(key).await.unwrap().into_ticket()).await,
            _ => manager.lock_all([key]).await.map(|set| set.into_guards().remove(0)),
        };
        let guard = guard.unwrap();
        // Neither a check before the loss nor `Debug` reports it.
        assert!(guard.is_valid());
        sleep(secs(15)).await;
        assert!(format!("{guard:?} {:?}", guard.loss()).contains(key));
        drop(guard);
        manager.close().await;
        let fields = drop_warning(&trace, key).fields;
        assert_eq!(fields["ttl"], "10s");
        assert!(fields["held_for"].starts_with("15"), "{fields:?}");
        assert!(fields["message"].contains("auto_renew"), "{fields:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_expired_set_warns_once() {
    let trace = Trace::start();
    let set = short_lived().lock_all(["a", "b"]).await.unwrap();
    sleep(secs(15)).await;
    drop(set);
    drop_warning(&trace, "a");
}

#[test]
fn dropping_expired_blocking_guard_warns() {
    let trace = Trace::start();
    let manager = Fixture::in_memory(1).builder().dedicated_runtime().build().unwrap();
    let guard = manager.lock("k").ttl(secs(1)).blocking_acquire().unwrap();
    std::thread::sleep(guard.ttl());
    drop(guard);
    drop_warning(&trace, "k");
}

#[tokio::test]
async fn dropping_expired_renewed_guard_on_blocked_runtime_warns_once() {
    let (trace, manager) = (Trace::start(), Fixture::in_memory(1).manager_without_stall_check());
    let guard = manager.lock("k").ttl(secs(1)).auto_renew().await.unwrap();
    std::thread::sleep(guard.ttl());
    drop(guard);
    manager.close().await;
    assert!(drop_warning(&trace, "k").fields["message"].contains("renewal did not keep it"));
}

#[tokio::test(start_paused = true)]
async fn dropping_does_not_warn_about_loss_already_returned() {
    macro_rules! check {
        ($request:expr) => {
            for method in 0..9 {
                let (trace, held) = (Trace::start(), $request.await.unwrap());
                sleep(secs(15)).await;
                assert!(match method {
                    0 => !held.is_valid(),
                    1 => held.remaining().is_zero(),
                    2 => held.extend(secs(10)).await.is_err(),
                    3 => held.try_extend(secs(10)).await.is_err(),
                    4 => held.lost().await == LossReason::Expired,
                    5 => held.loss().await == LossReason::Expired,
                    6 => held.loss().reason().is_some(),
                    7 => held.while_held(async {}).await.is_err(),
                    _ => true,
                });
                if method == 8 {
                    held.release().await.unwrap_err();
                } else {
                    drop(held);
                }
                assert_eq!(warnings_and_errors(&trace), Vec::<String>::new(), "{method}");
            }
        };
    }
    check!(short_lived().lock("k"));
    check!(short_lived().lock_all(["a", "b"]));
}

#[tokio::test]
async fn loss_returned_by_run_once_is_logged_once_with_cause() {
    let trace = Trace::start();
    let work = async |guard: &LockGuard| {
        std::thread::sleep(guard.ttl());
        Ok::<(), ()>(())
    };
    let manager = Fixture::in_memory(1).manager_without_stall_check();
    let result = manager.lock("k").ttl(secs(1)).run_once(secs(60), work).await;
    assert!(result.unwrap_err().is_lost());
    let warnings = warnings(&trace);
    let [warning] = warnings.as_slice() else { panic!("one warning: {warnings:?}") };
    assert_eq!(warning.fields["message"], "lock lost");
    assert!(warning.fields["cause"].contains("the background task did not run"), "{warning:?}");
}

#[tokio::test(start_paused = true)]
async fn dropping_does_not_warn_about_loss_already_logged() {
    let trace = Trace::start();
    let guard = short_lived().lock("k").auto_renew().max_hold(secs(10)).await.unwrap();
    eventually("the loss is logged", async || !losses(&trace).is_empty()).await;
    drop(guard);
    assert_eq!(warnings_and_errors(&trace).len(), 1, "{:?}", warnings_and_errors(&trace));
}

#[tokio::test(start_paused = true)]
async fn dropping_does_not_warn_about_partly_acquired_set() {
    let (trace, manager) = (Trace::start(), short_lived());
    let _held = manager.lock("b").ttl(secs(600)).await.unwrap();
    let mut acquire = Box::pin(manager.lock_all(["a", "b"]).acquire());
    tokio::time::timeout(secs(1), &mut acquire).await.unwrap_err();
    sleep(secs(15)).await;
    drop(acquire);
    assert_eq!(warnings_and_errors(&trace), Vec::<String>::new());
}

async fn normal_lock_lifecycle_logs_no_warnings(fixture: Fixture) {
    let (trace, events) = (Trace::start(), Events::default());
    let guard = acquire_renewed(&fixture, &events, millis(5)).await;
    events.wait_for_renewals(2).await;
    guard.extend(secs(900)).await.unwrap();
    guard.release().await.unwrap();
    let manager = fixture.manager();
    drop(manager.lock("k").await.unwrap());
    assert_eq!(manager.close().await, 0);
    assert_eq!(warnings_and_errors(&trace), Vec::<String>::new());
}

async fn returned_errors_are_not_also_logged(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let trace = Trace::start();
    fixture.manager().lock("k").try_acquire().await.unwrap_err();
    fixture.manager().lock("").acquire().await.unwrap_err();
    guard.extend(millis(0)).await.unwrap_err();
    fixture.delete("k", guard.owner_token()).await;
    guard.extend(secs(60)).await.unwrap_err();
    guard.release().await.unwrap_err();
    assert_eq!(warnings_and_errors(&trace), Vec::<String>::new());
}

async fn close_logs_no_loss_warning(fixture: Fixture) {
    let (trace, events) = (Trace::start(), Events::default());
    let manager = fixture.builder().release_timeout(millis(50)).build().unwrap();
    let guard = renewed(manager.lock("k"), &events, secs(1)).await.unwrap();
    manager.close().await;
    eventually("the loss is reported", async || !events.losses().is_empty()).await;
    assert_eq!(warnings_and_errors(&trace), Vec::<String>::new());
    drop(guard);
}

async fn panic_in_renewal_callback_is_logged_as_error(fixture: Fixture) {
    let trace = Trace::start();
    let request = fixture.manager().lock("k").on_renewal(|_| panic!("the callback fails"));
    let _guard = request.auto_renew_every(millis(5)).await.unwrap();
    eventually("the panic is logged", async || {
        trace.events().iter().any(|event| event.level == "ERROR" && has_key(event, "k"))
    })
    .await;
}

async fn passwords_are_never_logged(fixture: Fixture) {
    let trace = Trace::start();
    let urls: Vec<_> =
        fixture.servers().iter().map(|server| secret_url(server, "hunter2")).collect();
    let pools = urls.iter().map(|url| {
        Config::from_url(url).create_pool(Some(Runtime::Tokio1)).expect("the URL is valid")
    });
    for manager in [LockManager::quorum(&urls), LockManager::quorum(pools)] {
        let manager = manager.node_timeout(secs(10)).build().unwrap();
        let guard = manager.lock("k").auto_renew_every(millis(5)).await.unwrap();
        guard.extend(secs(60)).await.unwrap();
        break_connections(&fixture);
        with_timeout(guard.release()).await.unwrap();
        manager.ping().await;
        manager.close().await;
    }
    assert!(!trace.text().contains("hunter2"), "{}", trace.text());
}

async fn rejected_passwords_are_never_logged(fixture: Fixture) {
    let trace = Trace::start();
    let wrong = |server| secret_url(server, "right").replace("right", "hunter2");
    let manager = LockManager::quorum(fixture.servers().iter().map(wrong)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    manager.ping().await;
    assert!(!trace.text().contains("hunter2"), "{}", trace.text());
}

async fn failed_release_on_drop_logs_warning(fixture: Fixture) {
    let trace = Trace::start();
    let manager = short_timeout_manager(&fixture);
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    drop(guard);
    eventually("the warning is logged", async || warnings(&trace).iter().any(|w| has_key(w, "k")))
        .await;
    fixture.servers().iter().for_each(Server::resume);
    fixture.wait_until_empty("k").await;
}

#[tokio::test]
async fn drop_confirmed_by_majority_logs_no_warning() {
    let (trace, fixture) = (Trace::start(), Fixture::with_servers(3));
    let guard = short_timeout_manager(&fixture).lock("k").ttl(secs(600)).await.unwrap();
    fixture.servers()[2].pause();
    drop(guard);
    // Leaves time for several release attempts on the paused server, each of which outlasts `release_timeout`.
    sleep(millis(1_500)).await;
    assert!(!warnings(&trace).iter().any(|warning| has_key(warning, "k")), "{}", trace.text());
    fixture.servers()[2].resume();
}

async fn failed_release_after_run_logs_warning(fixture: Fixture) {
    let trace = Trace::start();
    let request = short_timeout_manager(&fixture).lock("k").ttl(secs(600));
    let work = async |_: &_| fixture.servers().iter().for_each(Server::pause);
    with_timeout(request.run(work)).await.unwrap();
    assert!(warnings(&trace).iter().any(|warning| has_key(warning, "k")));
    fixture.servers().iter().for_each(Server::resume);
}

async fn server_crash_and_recovery_are_each_logged_once(fixture: Fixture) {
    let (trace, manager) = (Trace::start(), fixture.manager());
    fixture.servers().iter().for_each(Server::kill);
    assert_all_fail(&manager).await;
    assert_logged_once(&fixture, &trace, "WARN", "node unreachable", "cause");
    fixture.servers().iter().for_each(Server::restart);
    wait_until_all_reply(&manager).await;
    assert_logged_once(&fixture, &trace, "INFO", "node reachable again", "away");
    assert_eq!(warnings_and_errors(&trace).len(), fixture.servers().len());
}

async fn server_down_from_start_is_logged_once(fixture: Fixture) {
    let trace = Trace::start();
    fixture.servers().iter().for_each(Server::kill);
    let manager = fixture.manager();
    assert_all_fail(&manager).await;
    manager.close().await;
    assert_logged_once(&fixture, &trace, "WARN", "node unreachable", "cause");
    assert_eq!(warnings_and_errors(&trace).len(), fixture.servers().len());
}

async fn paused_server_is_logged_once(fixture: Fixture) {
    let manager = short_timeout_manager(&fixture);
    wait_until_all_reply(&manager).await;
    let trace = Trace::start();
    fixture.servers().iter().for_each(Server::pause);
    eventually("every node is logged as unreachable", async || {
        manager.ping().await;
        events_matching(&trace, "WARN", "node unreachable").len() == fixture.servers().len()
    })
    .await;
    assert_all_fail(&manager).await;
    assert_logged_once(&fixture, &trace, "WARN", "node unreachable", "cause");
    fixture.servers().iter().for_each(Server::resume);
    wait_until_all_reply(&manager).await;
    assert_logged_once(&fixture, &trace, "INFO", "node reachable again", "away");
}

async fn read_only_server_is_logged_once(fixture: Fixture) {
    let (trace, manager) = (Trace::start(), fixture.manager());
    fixture
        .servers()
        .iter()
        .for_each(|server| drop(server.command(&["REPLICAOF", "127.0.0.1", "1"])));
    for _ in 0..3 {
        with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
        // The server replies to PING but still rejects writes, which must not count as a recovery.
        wait_until_all_reply(&manager).await;
    }
    // An attempt returns as soon as its outcome is certain, so it may not have reached every node.
    eventually("every node is logged as unreachable", async || {
        manager.lock("k").try_acquire().await.unwrap_err();
        events_matching(&trace, "WARN", "node unreachable").len() == fixture.servers().len()
    })
    .await;
    assert!(events_matching(&trace, "INFO", "node reachable again").is_empty());
    fixture.servers().iter().for_each(|server| drop(server.command(&["REPLICAOF", "NO", "ONE"])));
    eventually("every node is logged as reachable again", async || {
        let _taken = manager.lock("k").try_acquire().await;
        events_matching(&trace, "INFO", "node reachable again").len() == fixture.servers().len()
    })
    .await;
    assert_logged_once(&fixture, &trace, "WARN", "node unreachable", "cause");
    assert_logged_once(&fixture, &trace, "INFO", "node reachable again", "away");
}

/// Covers each transient error in [`TRANSIENT_ERRORS`].
#[tokio::test]
async fn server_with_transient_error_is_logged_as_unreachable_until_it_recovers() {
    let server = Server::start();
    for error in TRANSIENT_ERRORS {
        let (trace, proxy) = (Trace::start(), Proxy::start(&server));
        let manager = LockManager::single(proxy.url()).node_timeout(secs(10)).build().unwrap();
        wait_until_all_reply(&manager).await;
        proxy.reject_scripts(error);
        for _ in 0..2 {
            with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
            // The server replies to PING but still rejects scripts, which must not count as a recovery.
            wait_until_all_reply(&manager).await;
        }
        let gone = events_matching(&trace, "WARN", "node unreachable");
        let [gone] = gone.as_slice() else { panic!("{error}: {gone:?}") };
        let (_, description) = error.split_once(' ').unwrap();
        assert!(gone.fields["cause"].contains(description), "{gone:?}");
        assert!(events_matching(&trace, "INFO", "node reachable again").is_empty(), "{error}");
        proxy.heal();
        with_timeout(manager.lock("k").try_acquire()).await.unwrap().release().await.unwrap();
        assert_eq!(events_matching(&trace, "INFO", "node reachable again").len(), 1, "{error}");
    }
}

/// Error replies of a server that is temporarily unable to run scripts.
const TRANSIENT_ERRORS: [&str; 5] = [
    "LOADING Redis is loading the dataset in memory",
    "BUSY Redis is busy running a script",
    "CLUSTERDOWN The cluster is down",
    "MISCONF Redis is configured to save RDB snapshots",
    "OOM command not allowed when used memory > 'maxmemory'",
];

async fn successful_reconnect_logs_no_warning(fixture: Fixture) {
    let (trace, manager) = (Trace::start(), fixture.manager());
    for _ in 0..3 {
        with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
        // Waits for every connection to open, because one that breaks while connecting counts as an outage.
        wait_until_all_reply(&manager).await;
        break_connections(&fixture);
    }
    manager.close().await;
    assert_eq!(warnings_and_errors(&trace), Vec::<String>::new());
}

/// Sends several requests to all nodes, and asserts that each fails.
async fn assert_all_fail(manager: &LockManager) {
    for _ in 0..3 {
        assert!(manager.ping().await.iter().all(|node| node.round_trip().is_err()));
        with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    }
}

/// Returns the events with this level and message.
fn events_matching(trace: &Trace, level: &str, message: &str) -> Vec<Record> {
    let events = trace.events().into_iter();
    let has_message =
        |event: &Record| event.fields.get("message").is_some_and(|text| text == message);
    events.filter(|event| event.level == level && has_message(event)).collect()
}

/// Asserts that exactly one event with this level and message was logged per node, and that it has `field`.
fn assert_logged_once(fixture: &Fixture, trace: &Trace, level: &str, message: &str, field: &str) {
    let logged = events_matching(trace, level, message);
    for server in fixture.servers() {
        let for_node: Vec<_> =
            logged.iter().filter(|event| event.fields["node"] == server.name()).collect();
        assert_eq!(for_node.len(), 1, "{logged:?}");
        assert!(for_node[0].fields.contains_key(field), "{for_node:?}");
    }
}

async fn loss_warning_includes_last_renewal_error(fixture: Fixture) {
    let (trace, events) = (Trace::start(), Events::default());
    let manager =
        fixture.builder().node_timeout(millis(100)).without_stall_check().build().unwrap();
    let request = renewed(manager.lock("k"), &events, millis(100));
    let guard = request.ttl(secs(2)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    with_timeout(guard.lost()).await;
    eventually("the loss is reported", async || !events.losses().is_empty()).await;
    fixture.servers().iter().for_each(Server::resume);
    let warnings = losses(&trace);
    let [warning] = warnings.as_slice() else { panic!("one warning: {warnings:?}") };
    let cause = &warning.fields["cause"];
    assert!(fixture.servers().iter().any(|server| cause.contains(&server.name())), "{cause}");
    // The last error may also be that of the pool's own connect timeout.
    let is_pool_timeout = uses_pools() && cause.contains("timed out");
    assert!(cause.contains("no answer within 100ms") || is_pool_timeout, "{cause}");
}

async fn every_event_has_key_or_node_field(fixture: Fixture) {
    let (trace, events) = (Trace::start(), Events::default());
    let guard = acquire_renewed(&fixture, &events, millis(5)).await;
    events.wait_for_renewals(1).await;
    break_connections(&fixture);
    fixture.manager().lock("k").wait_timeout(millis(20)).acquire().await.unwrap_err();
    drop(guard);
    fixture.wait_until_empty("k").await;
    let own = trace.events().into_iter().filter(|event| event.name.starts_with("redlatch"));
    for event in own {
        let named = ["key", "node"].iter().any(|field| event.fields.contains_key(*field));
        assert!(named, "{event:?}");
        let message = &event.fields["message"];
        assert!(message.starts_with(char::is_lowercase) && !message.ends_with('.'), "{message}");
    }
}

/// Asserts that at least one span is called `name`, and that every such span has these fields.
fn assert_fields(trace: &Trace, name: &str, fields: &[(&str, &str)]) {
    let spans: Vec<_> = trace.spans().into_iter().filter(|span| span.name == name).collect();
    assert!(!spans.is_empty(), "no span {name}: {}", trace.text());
    for span in spans {
        for (field, value) in fields {
            assert_eq!(span.fields.get(*field).map(String::as_str), Some(*value), "{span:?}");
        }
    }
}

fn attempt(span: &Record) -> String {
    span.fields["attempt"].clone()
}

/// Acquires an auto-renewed lock that reports its renewals to `events`.
async fn acquire_renewed(fixture: &Fixture, events: &Events, every: Duration) -> LockGuard {
    renewed(fixture.manager().lock("k"), events, every).await.unwrap()
}

fn renewed(request: LockRequest, events: &Events, every: Duration) -> LockRequest {
    request.ttl(secs(600)).auto_renew_every(every).on_renewal(events.callback())
}

fn assert_loss_warning(trace: &Trace, guard: &LockGuard) {
    let warnings = warnings(trace);
    let [warning] = warnings.as_slice() else {
        panic!("one warning: {warnings:?}");
    };
    assert!(has_key(warning, "k"), "{warning:?}");
    let token = guard.fencing_token().to_string();
    assert_eq!(warning.fields.get("fencing_token"), Some(&token), "{warning:?}");
    assert!(warning.fields["message"].contains("lost"), "{warning:?}");
}

fn warnings(trace: &Trace) -> Vec<Record> {
    trace.events().into_iter().filter(|event| event.level == "WARN").collect()
}

/// Returns the warnings about lost locks.
fn losses(trace: &Trace) -> Vec<Record> {
    let is_loss = |warning: &Record| warning.fields["message"].contains("lost");
    warnings(trace).into_iter().filter(is_loss).collect()
}

/// Returns all `WARN` and `ERROR` events, formatted.
fn warnings_and_errors(trace: &Trace) -> Vec<String> {
    let events = trace.events().into_iter();
    let severe = events.filter(|event| event.level == "WARN" || event.level == "ERROR");
    severe.map(|event| format!("{event:?}")).collect()
}

fn has_key(event: &Record, key: &str) -> bool {
    event.fields.get("key").is_some_and(|shown| shown.trim_matches('"') == key)
}

/// Returns a manager with short node and release timeouts.
fn short_timeout_manager(fixture: &Fixture) -> LockManager {
    let builder = fixture.builder().node_timeout(millis(500)).release_timeout(millis(500));
    builder.build().unwrap()
}

fn secret_url(server: &Server, password: &str) -> String {
    server.create_user("ann", password, &["~*", "&*", "+@all"])
}

fn break_connections(fixture: &Fixture) {
    for server in fixture.servers() {
        server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    }
}
