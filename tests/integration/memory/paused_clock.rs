//! In-memory nodes on tokio's paused clock, so that long durations pass instantly and are exact to the millisecond.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{assert_matches, sync::Arc};

use redlatch::{ClockDrift, Error, FencingToken, LockManager, LossReason, OwnerToken};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::support::{Events, Fixture, RecordedEvent, millis, secs, with_timeout};

/// Runs each test function on one node and on three, on a paused clock.
macro_rules! paused {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            use crate::support::Fixture;

            #[tokio::test(start_paused = true)]
            async fn on_one_node() {
                super::$test(Fixture::in_memory(1)).await;
            }

            #[tokio::test(start_paused = true)]
            async fn on_three_nodes() {
                super::$test(Fixture::in_memory(3)).await;
            }
        }
    )+};
}

paused!(
    acquiring_takes_no_time,
    lock_expires_exactly_after_ttl,
    extended_lock_expires_exactly_after_new_ttl,
    validity_is_ttl_minus_drift,
    extend_counts_ttl_from_now,
    remaining_runs_down_to_zero,
    lost_resolves_at_deadline,
    lost_follows_extended_deadline,
    refused_extend_wakes_loss_futures_immediately,
    while_held_drops_work_at_deadline,
    while_held_returns_work_finished_before_deadline,
    auto_renew_keeps_lock_for_one_day,
    auto_renew_runs_every_third_of_ttl,
    auto_renew_every_uses_given_interval,
    renewal_interval_is_kept_after_shorter_extend,
    renewed_lock_excludes_others_for_one_day,
    waiter_acquires_when_lock_expires,
    waiter_acquires_when_lock_is_released,
    waiters_are_served_in_fifo_order,
    wait_timeout_fires_on_time,
    wait_timeout_includes_time_in_queue,
    fencing_tokens_grow_over_months,
    run_renews_for_one_hour,
    run_drops_work_when_lock_is_taken,
    extend_of_expired_lock_returns_not_held,
    release_of_expired_lock_returns_not_held,
    ticket_can_be_adopted_until_key_expires,
    contenders_take_turns_for_hours,
    lost_callback_fires_no_later_than_deadline,
    dropped_guard_frees_lock_immediately,
    lock_all_extends_earlier_locks_after_long_wait,
    lock_all_does_not_extend_after_short_wait,
    lock_all_fails_after_repeated_losses,
);

async fn acquiring_takes_no_time(fixture: Fixture) {
    let (manager, start) = (fixture.manager(), Instant::now());
    let guard = manager.lock("k").acquire().await.unwrap();
    guard.extend(secs(60)).await.unwrap();
    guard.release().await.unwrap();
    manager.lock("k").run(async |_| ()).await.unwrap();
    assert_eq!(Instant::now(), start);
}

async fn lock_expires_exactly_after_ttl(fixture: Fixture) {
    let start = Instant::now();
    fixture.manager().lock("k").ttl(millis(12_345)).await.unwrap().forget();
    sleep_until(start + millis(12_344)).await;
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.expires_in(), Some(millis(1)));
    assert!(fixture.manager().lock("k").try_acquire().await.unwrap_err().is_contended());
    sleep_until(start + millis(12_345)).await;
    assert!(!fixture.manager().inspect("k").await.unwrap().is_held());
    fixture.manager().lock("k").try_acquire().await.unwrap().forget();
}

async fn extended_lock_expires_exactly_after_new_ttl(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(10)).await.unwrap();
    sleep(secs(7)).await;
    let extended = Instant::now();
    guard.extend(secs(20)).await.unwrap();
    guard.forget();
    sleep_until(extended + millis(19_999)).await;
    assert!(fixture.manager().inspect("k").await.unwrap().is_held());
    sleep_until(extended + secs(20)).await;
    assert!(!fixture.manager().inspect("k").await.unwrap().is_held());
}

async fn validity_is_ttl_minus_drift(fixture: Fixture) {
    for (ttl, drift, valid) in [
        (secs(10), ClockDrift::default(), millis(9_898)),
        (secs(10), ClockDrift::new(0.0, Duration::ZERO), secs(10)),
        (secs(10), ClockDrift::new(0.5, secs(1)), secs(4)),
        (millis(3), ClockDrift::default(), Duration::from_micros(970)),
    ] {
        let manager = fixture.builder().clock_drift(drift).build().unwrap();
        let start = Instant::now();
        let guard = manager.lock("k").ttl(ttl).await.unwrap();
        assert_eq!(guard.valid_until() - start, valid, "{ttl:?} {drift:?}");
        assert_eq!(guard.remaining(), valid);
        guard.release().await.unwrap();
    }
}

async fn extend_counts_ttl_from_now(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(10)).await.unwrap();
    for _ in 0..5 {
        sleep(secs(5)).await;
        guard.extend(secs(10)).await.unwrap();
        assert_eq!(guard.valid_until(), Instant::now() + millis(9_898));
        assert_eq!(guard.ttl(), secs(10));
    }
}

async fn remaining_runs_down_to_zero(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(10)).await.unwrap();
    sleep(millis(9_000)).await;
    assert_eq!(guard.remaining(), millis(898));
    sleep(millis(897)).await;
    assert!(guard.is_valid());
    sleep(millis(1)).await;
    assert!(!guard.is_valid());
    assert_eq!(guard.remaining(), Duration::ZERO);
}

async fn lost_resolves_at_deadline(fixture: Fixture) {
    for ttl in [millis(10), millis(999), secs(10), secs(3600), secs(86_400)] {
        let guard = fixture.manager().lock("k").ttl(ttl).await.unwrap();
        let deadline = guard.valid_until();
        assert_eq!(guard.lost().await, LossReason::Expired);
        assert_at(deadline);
        assert!(!guard.is_valid());
        drop(guard);
        sleep(secs(1)).await;
    }
}

async fn lost_follows_extended_deadline(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(10)).await.unwrap();
    let lost = async { (guard.lost().await, Instant::now()) };
    let extend = async {
        sleep(secs(9)).await;
        guard.extend(secs(100)).await.unwrap();
        guard.valid_until()
    };
    let ((reason, at), deadline) = tokio::join!(lost, extend);
    assert_eq!(reason, LossReason::Expired);
    assert!(at >= deadline && at - deadline <= SLACK, "{:?}", at - deadline);
}

async fn refused_extend_wakes_loss_futures_immediately(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let refuse = async {
        sleep(millis(1)).await;
        fixture.delete("k", guard.owner_token()).await;
        guard.extend(secs(600)).await.unwrap_err();
        Instant::now()
    };
    let lost = async { (guard.lost().await, Instant::now()) };
    let work = async { (guard.while_held(sleep(secs(600))).await, Instant::now()) };
    let warning = async {
        guard.warn_before(secs(1)).await;
        Instant::now()
    };
    let (refused, (reason, lost), (work, ended), warned) =
        tokio::join!(refuse, lost, work, warning);
    assert!(reason == LossReason::Taken && work.unwrap_err().is_lost());
    assert_eq!((lost, ended, warned), (refused, refused, refused));
}

async fn while_held_drops_work_at_deadline(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(10)).await.unwrap();
    let steps = AtomicU32::new(0);
    let work = async {
        loop {
            sleep(secs(1)).await;
            steps.fetch_add(1, Ordering::SeqCst);
        }
    };
    let error = guard.while_held(work).await.unwrap_err();
    assert_matches!(error, Error::Lost { reason: LossReason::Expired, .. });
    assert_at(guard.valid_until());
    assert_eq!(steps.load(Ordering::SeqCst), 9);
}

async fn while_held_returns_work_finished_before_deadline(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(10)).await.unwrap();
    let work = async {
        sleep(millis(9_890)).await;
        42
    };
    assert_eq!(guard.while_held(work).await.unwrap(), 42);
}

async fn auto_renew_keeps_lock_for_one_day(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(30)).auto_renew().await.unwrap();
    let token = guard.fencing_token();
    let day = sleep(secs(86_400));
    guard.while_held(day).await.unwrap();
    assert!(guard.is_valid() && guard.fencing_token() == token);
    guard.release().await.expect("the lock was held throughout");
}

async fn auto_renew_runs_every_third_of_ttl(fixture: Fixture) {
    let events = Events::default();
    let request = fixture.manager().lock("k").ttl(secs(30)).auto_renew();
    let _guard = request.on_renewal(events.callback()).await.unwrap();
    // Without any jitter, the last renewal comes at the very end of the hour.
    sleep(secs(3600) + millis(1)).await;
    // Every 10 s, up to a tenth earlier.
    let renewals = events.renewals();
    assert!((360..=401).contains(&renewals), "{renewals}");
    assert!(events.losses().is_empty() && events.failures() == 0);
}

async fn auto_renew_every_uses_given_interval(fixture: Fixture) {
    let events = Events::default();
    let request = fixture.manager().lock("k").ttl(secs(30)).auto_renew_every(secs(24));
    let _guard = request.on_renewal(events.callback()).await.unwrap();
    sleep(secs(3600)).await;
    let renewals = events.renewals();
    assert!((149..=167).contains(&renewals), "{renewals}");
}

async fn renewal_interval_is_kept_after_shorter_extend(fixture: Fixture) {
    let events = Events::default();
    let request = fixture.manager().lock("k").ttl(secs(30)).auto_renew_every(secs(20));
    let guard = request.on_renewal(events.callback()).await.unwrap();
    guard.extend(secs(21)).await.unwrap();
    sleep(secs(3600)).await;
    assert!(guard.is_valid());
    // Every 18 to 20 s, because renewals still use the TTL of 30 s.
    let renewals = events.renewals();
    assert!((179..=200).contains(&renewals), "{renewals}");
}

async fn renewed_lock_excludes_others_for_one_day(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(30)).auto_renew().await.unwrap();
    let other = fixture.manager();
    for _ in 0..24 * 6 {
        sleep(secs(600)).await;
        assert!(guard.is_valid());
        assert!(other.lock("k").try_acquire().await.unwrap_err().is_contended());
    }
}

async fn waiter_acquires_when_lock_expires(fixture: Fixture) {
    let start = Instant::now();
    fixture.manager().lock("k").ttl(secs(100)).await.unwrap().forget();
    let _guard = fixture.manager().lock("k").acquire().await.unwrap();
    let waited = start.elapsed();
    assert!(waited >= secs(100) && waited < secs(101), "{waited:?}");
}

async fn waiter_acquires_when_lock_is_released(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let release = async {
        sleep(secs(100)).await;
        guard.release().await.unwrap();
        Instant::now()
    };
    let waiter = fixture.manager();
    let wait = async {
        let guard = waiter.lock("k").acquire().await.unwrap();
        (guard, Instant::now())
    };
    let (released, (_guard, taken)) = tokio::join!(release, wait);
    // The bound allows for the fallback poll, so the test does not depend on a release notice.
    assert!(taken - released <= secs(3), "{:?}", taken - released);
}

async fn waiters_are_served_in_fifo_order(fixture: Fixture) {
    let manager = fixture.manager();
    let order = Arc::new(std::sync::Mutex::new(Vec::new()));
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    let mut waiters = tokio::task::JoinSet::new();
    for n in 0..20 {
        let (request, order) = (manager.lock("k"), Arc::clone(&order));
        waiters.spawn(async move {
            let guard = request.acquire().await.unwrap();
            order.lock().unwrap().push(n);
            guard.release().await.unwrap();
        });
        sleep(millis(10)).await;
    }
    guard.release().await.unwrap();
    with_timeout(waiters.join_all()).await;
    assert_eq!(*order.lock().unwrap(), (0..20).collect::<Vec<_>>());
}

async fn wait_timeout_fires_on_time(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(3600)).await.unwrap();
    for timeout in [millis(1), millis(777), secs(5), secs(600)] {
        let start = Instant::now();
        let request = fixture.manager().lock("k").wait_timeout(timeout);
        let error = request.acquire().await.unwrap_err();
        let Error::WaitTimeout { waited, .. } = error else {
            panic!("{error:?}");
        };
        assert!(start.elapsed() >= timeout && start.elapsed() <= timeout + SLACK);
        assert!(waited >= timeout && waited <= timeout + SLACK, "{waited:?}");
    }
}

async fn wait_timeout_includes_time_in_queue(fixture: Fixture) {
    let manager = fixture.manager();
    let _guard = manager.lock("k").ttl(secs(3600)).await.unwrap();
    let first = manager.lock("k").wait_timeout(secs(60)).acquire();
    let second = async {
        sleep(secs(1)).await;
        let start = Instant::now();
        let error = manager.lock("k").wait_timeout(secs(10)).acquire().await.unwrap_err();
        (error, start.elapsed())
    };
    let (first, (second, elapsed)) = tokio::join!(first, second);
    assert!(first.unwrap_err().is_timeout() && second.is_timeout());
    assert!(elapsed >= secs(10) && elapsed <= secs(10) + SLACK, "{elapsed:?}");
}

async fn fencing_tokens_grow_over_months(fixture: Fixture) {
    let manager = fixture.manager();
    let mut last = FencingToken::new(0);
    for days in [0, 1, 29, 31, 365] {
        sleep(secs(days * 86_400)).await;
        let guard = manager.lock("k").await.unwrap();
        assert!(guard.fencing_token() > last);
        last = guard.fencing_token();
        guard.release().await.unwrap();
    }
}

async fn run_renews_for_one_hour(fixture: Fixture) {
    let start = Instant::now();
    let work = async |guard: &redlatch::LockGuard| {
        sleep(secs(3600)).await;
        guard.is_valid()
    };
    assert!(fixture.manager().lock("k").ttl(secs(1)).run(work).await.unwrap());
    assert_eq!(start.elapsed(), secs(3600));
    assert!(!fixture.manager().inspect("k").await.unwrap().is_held());
}

async fn run_drops_work_when_lock_is_taken(fixture: Fixture) {
    let owner = OwnerToken::random();
    let request = fixture.manager().lock("k").ttl(secs(30)).owner(owner.clone());
    let work = async |_: &redlatch::LockGuard| {
        sleep(secs(60)).await;
        fixture.steal("k", &owner).await;
        sleep(secs(86_400)).await;
    };
    let start = Instant::now();
    let error = request.run(work).await.unwrap_err();
    assert_matches!(error, Error::Lost { reason: LossReason::Taken, .. });
    assert!(start.elapsed() < secs(60 + 11), "the next renewal detects the loss");
}

async fn extend_of_expired_lock_returns_not_held(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(10)).await.unwrap();
    sleep(secs(10)).await;
    assert!(guard.extend(secs(10)).await.unwrap_err().is_not_held());
    assert!(!fixture.manager().inspect("k").await.unwrap().is_held());
}

async fn release_of_expired_lock_returns_not_held(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(10)).await.unwrap();
    sleep(secs(10)).await;
    let other = fixture.manager().lock("k").ttl(secs(10)).try_acquire().await.unwrap();
    assert!(guard.release().await.unwrap_err().is_not_held());
    assert!(other.is_valid());
    other.release().await.unwrap();
}

async fn ticket_can_be_adopted_until_key_expires(fixture: Fixture) {
    let ticket =
        || async { fixture.manager().lock("k").ttl(secs(10)).await.unwrap().into_ticket() };
    let early = ticket().await;
    sleep(millis(9_999)).await;
    let guard = fixture.manager().adopt(early).await.unwrap();
    assert_eq!(guard.valid_until(), Instant::now() + millis(9_898));
    guard.release().await.unwrap();
    let late = ticket().await;
    sleep(secs(10)).await;
    assert!(fixture.manager().adopt(late).await.unwrap_err().is_not_held());
}

async fn contenders_take_turns_for_hours(fixture: Fixture) {
    let inside = Arc::new(AtomicU32::new(0));
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..5 {
        tasks.spawn(work_for_hours(fixture.manager(), Arc::clone(&inside), secs(60 + n)));
    }
    let turns: u32 = timeout(secs(4 * 3600), tasks.join_all()).await.unwrap().iter().sum();
    assert!(turns > 150, "{turns} turns of about a minute in three hours");
}

/// Repeatedly holds the lock for `length`, for three hours. Returns the number of turns.
async fn work_for_hours(manager: LockManager, inside: Arc<AtomicU32>, length: Duration) -> u32 {
    let (end, mut turns) = (Instant::now() + secs(3 * 3600), 0);
    while Instant::now() < end {
        let guard = manager.lock("k").ttl(secs(10)).auto_renew().acquire().await.unwrap();
        assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two holders at once");
        sleep(length).await;
        assert!(guard.is_valid());
        assert_eq!(inside.fetch_sub(1, Ordering::SeqCst), 1, "two holders at once");
        guard.release().await.unwrap();
        turns += 1;
    }
    turns
}

async fn lost_callback_fires_no_later_than_deadline(fixture: Fixture) {
    let reported = Arc::new(std::sync::Mutex::new(None));
    let sink = Arc::clone(&reported);
    let owner = OwnerToken::random();
    let request = fixture.manager().lock("k").ttl(secs(10)).owner(owner.clone());
    let request = request.auto_renew_every(secs(8)).on_renewal(move |event| {
        if let redlatch::RenewalEvent::Lost { reason, .. } = event {
            *sink.lock().unwrap() = Some((*reason, Instant::now()));
        }
    });
    let guard = request.await.unwrap();
    fixture.delete("k", &owner).await;
    let reason = guard.lost().await;
    sleep(secs(10)).await;
    let (reported_reason, at) = reported.lock().unwrap().expect("the callback reported the loss");
    assert_eq!(reported_reason, reason);
    assert!(at <= guard.valid_until() + SLACK, "the loss was reported late");
}

async fn dropped_guard_frees_lock_immediately(fixture: Fixture) {
    let manager = fixture.manager();
    let start = Instant::now();
    drop(manager.lock("k").ttl(secs(600)).await.unwrap());
    assert_eq!(manager.close().await, 0);
    fixture.manager().lock("k").try_acquire().await.unwrap().forget();
    assert_eq!(Instant::now(), start);
}

async fn lock_all_extends_earlier_locks_after_long_wait(fixture: Fixture) {
    fixture.manager().lock("b").ttl(secs(10)).await.unwrap().forget();
    let set = fixture.manager().lock_all(["a", "b"]).ttl(secs(60)).await.unwrap();
    assert!(set.remaining() > secs(59), "{:?}", set.remaining());
}

/// The first lock has aged by less than a twentieth of the TTL, so it keeps its deadline.
async fn lock_all_does_not_extend_after_short_wait(fixture: Fixture) {
    fixture.manager().lock("b").ttl(secs(2)).await.unwrap().forget();
    let set = fixture.manager().lock_all(["a", "b"]).ttl(secs(60)).await.unwrap();
    assert!(set.remaining() < secs(58), "{:?}", set.remaining());
}

/// The request starts over three times, and fails at the fourth loss.
async fn lock_all_fails_after_repeated_losses(fixture: Fixture) {
    let owner = OwnerToken::random();
    let _other = fixture.manager().lock("b").ttl(secs(80_000)).await.unwrap();
    let request = fixture.manager().lock_all(["a", "b"]).owner(owner.clone()).ttl(secs(30));
    let (waiting, mut losses) = (tokio::spawn(request.acquire()), 0);
    let start = Instant::now();
    while !waiting.is_finished() {
        assert!(start.elapsed() < secs(3600), "the request does not end");
        sleep(secs(1)).await;
        if fixture.holder("a").await.is_some() {
            fixture.delete("a", &owner).await;
            losses += 1;
            assert!(losses < 10, "the request restarts without limit");
        }
    }
    let error = waiting.await.unwrap().unwrap_err();
    assert!(error.is_not_held() && error.key() == Some("a"), "{error:?}");
    assert_eq!(losses, 4);
}

#[tokio::test(start_paused = true)]
async fn renewed_event_reports_exact_deadline() {
    let (fixture, events) = (Fixture::in_memory(3), Events::default());
    let request = fixture.manager().lock("k").ttl(secs(10)).on_renewal(events.callback());
    let guard = request.auto_renew_every(secs(5)).await.unwrap();
    sleep(millis(5_001)).await;
    let [RecordedEvent::Renewed { valid_until, .. }] = events.all()[..] else {
        panic!("{:?}", events.all());
    };
    assert_eq!(valid_until, guard.valid_until());
}

/// Asserts that the current time is `time`, within the resolution of tokio's timers.
fn assert_at(time: Instant) {
    let now = Instant::now();
    assert!(now >= time && now - time <= SLACK, "{:?} late", now - time);
}

/// Tokio's timers have a resolution of one millisecond, and round up.
const SLACK: Duration = millis(2);
