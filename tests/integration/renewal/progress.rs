//! `progress_timeout` and `report_progress`, with in-memory nodes on a paused clock.

use std::assert_matches;
use std::future::pending;
use std::ops::ControlFlow;
use std::time::Duration;

use redlatch::{Error, LockGuard, LockManager, LockRequest, LockSet, LossReason};
use tokio::time::{Instant, advance, sleep, timeout};

use super::implied::manager;
use super::start_stop::{expiry, warnings};
use crate::support::{Events, Trace, millis, secs};

const TTL: Duration = secs(30);
const TIMEOUT: Duration = secs(60);
const PAUSE_WARNING: &str =
    "no progress within `progress_timeout`; renewal pauses until the next `report_progress`: None";
const CAUSE: &str = r#"Some("no progress was reported within its `progress_timeout`")"#;

/// Takes a renewed lock of each kind, with a TTL of [`TTL`].
async fn lock_each_kind(manager: &LockManager, limit: Duration) -> Vec<LockGuard> {
    let request = |key| manager.lock(key).progress_timeout(limit);
    let started = request("started").ttl(TTL).await.unwrap();
    started.stop_renewal();
    started.start_renewal().unwrap();
    let mut guards = vec![
        started,
        request("default").await.unwrap(),
        request("explicit").ttl(TTL).auto_renew().try_acquire().await.unwrap(),
        request("reader").shared().await.unwrap(),
        manager.lock_any(["any"]).progress_timeout(limit).await.unwrap(),
        manager.semaphore("permit", 1).progress_timeout(limit).await.unwrap(),
        manager.election("leader").ttl(TTL).progress_timeout(limit).campaign().await.unwrap(),
    ];
    guards
        .extend(manager.lock_all(["a", "b"]).progress_timeout(limit).await.unwrap().into_guards());
    guards
}

/// Reports once a second.
async fn report_for(duration: Duration, guard: &LockGuard) {
    for _ in 0..duration.as_secs() {
        sleep(secs(1)).await;
        guard.report_progress();
    }
}

/// The last renewal is sent within the last interval of the timeout.
async fn assert_expire_after_timeout(guards: &[LockGuard], limit: Duration) {
    sleep((limit + TTL * 2 / 3).saturating_sub(secs(1))).await;
    assert!(guards.iter().all(LockGuard::is_valid), "{guards:?}");
    sleep(TTL / 3 + secs(1)).await;
    for guard in guards {
        assert_eq!(guard.loss().reason(), Some(LossReason::Expired), "{guard:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_lock_is_kept_while_reporting_and_expires_afterwards() {
    for limit in [secs(2), secs(20), TIMEOUT] {
        let (manager, faults) = manager();
        let guards = lock_each_kind(&manager, limit).await;
        for _ in 0..50 {
            sleep(limit).await;
            guards.iter().for_each(LockGuard::report_progress);
        }
        assert_expire_after_timeout(&guards, limit).await;
        let rival = LockManager::single(faults.add_client().0).build().unwrap();
        for guard in guards {
            drop(rival.lock(guard.key()).try_acquire().await.unwrap());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn acquisition_counts_as_report() {
    let guards = lock_each_kind(&manager().0, TIMEOUT).await;
    assert_expire_after_timeout(&guards, TIMEOUT).await;
}

#[tokio::test(start_paused = true)]
async fn start_renewal_counts_as_report_whether_or_not_renewal_is_on() {
    let (manager, _) = manager();
    let request = |key| manager.lock(key).progress_timeout(secs(5));
    let guards = [request("stopped").await.unwrap(), request("paused").await.unwrap()];
    guards[0].stop_renewal();
    sleep(secs(25)).await;
    guards.iter().for_each(|guard| guard.start_renewal().unwrap());
    assert_expire_after_timeout(&guards, secs(5)).await;
}

#[tokio::test(start_paused = true)]
async fn timeout_of_set_starts_with_its_last_lock() {
    let (manager, _) = manager();
    manager.lock("b").ttl(secs(200)).await.unwrap().forget();
    let set = manager.lock_all(["a", "b"]).progress_timeout(TIMEOUT).await.unwrap();
    assert_expire_after_timeout(&set.into_guards(), TIMEOUT).await;
}

#[tokio::test(start_paused = true)]
async fn report_of_set_keeps_all_its_locks() {
    let set: LockSet = manager().0.lock_all(["a", "b"]).progress_timeout(TIMEOUT).await.unwrap();
    for _ in 0..10 {
        sleep(TIMEOUT).await;
        set.report_progress();
    }
    assert_expire_after_timeout(&set.into_guards(), TIMEOUT).await;
}

#[tokio::test(start_paused = true)]
async fn report_resumes_paused_renewal_at_once() {
    let guards = lock_each_kind(&manager().0, secs(1)).await;
    for gap in [secs(11), secs(20), secs(29)] {
        sleep(gap).await;
        assert!(
            guards.iter().all(|guard| guard.remaining() < TTL.saturating_sub(gap)),
            "{guards:?}"
        );
        guards.iter().for_each(LockGuard::report_progress);
        sleep(millis(1)).await;
        assert!(guards.iter().all(|guard| guard.remaining() > secs(29)), "{guards:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reports_cause_no_additional_renewals() {
    let ((manager, _), events) = (manager(), Events::default());
    let request = manager.lock("k").progress_timeout(millis(900)).on_renewal(events.callback());
    let guard = request.await.unwrap();
    report_for(secs(101), &guard).await;
    assert_matches!(events.renewals(), 10 | 11);
}

#[tokio::test(start_paused = true)]
async fn each_pause_logs_one_warning_and_loss_names_option() {
    let ((manager, _), events, trace) = (manager(), Events::default(), Trace::start());
    let request = manager.lock("k").progress_timeout(secs(1)).on_renewal(events.callback());
    let guard = request.await.unwrap();
    sleep(secs(25)).await;
    guard.report_progress();
    expiry(&guard).await;
    assert_eq!(warnings(&trace), [PAUSE_WARNING, PAUSE_WARNING, &format!("lock lost: {CAUSE}")]);
    assert_eq!(events.losses(), [LossReason::Expired]);
}

/// The background task does not run between the acquire and the drop.
#[tokio::test]
async fn drop_after_unnoticed_loss_advises_on_option() {
    let (manager, trace) = (LockManager::in_memory(), Trace::start());
    let request = manager.lock("k").ttl(secs(1)).progress_timeout(millis(1));
    let guard = request.await.unwrap();
    std::thread::sleep(guard.remaining() + millis(1));
    drop(guard);
    let advice =
        "look for work that hangs, call `report_progress` more often, or raise `progress_timeout`";
    let expected = format!("lock lost before its guard was dropped; {advice}: {CAUSE}");
    assert_eq!(warnings(&trace), [expected]);
}

/// The loss is logged long after the last report that counts.
#[tokio::test(start_paused = true)]
async fn loss_despite_reports_is_not_blamed_on_progress() {
    let ((manager, faults), trace) = (manager(), Trace::start());
    let guard = manager.lock("k").progress_timeout(secs(2)).await.unwrap();
    faults.down();
    report_for(secs(29), &guard).await;
    advance(TTL).await;
    expiry(&guard).await;
    let warnings = warnings(&trace);
    assert!(warnings.iter().any(|warning| warning.starts_with("lock lost")), "{warnings:?}");
    assert!(!warnings.concat().contains("progress"), "{warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn pause_during_outage_is_logged_with_error_of_last_renewal() {
    let ((manager, faults), trace) = (manager(), Trace::start());
    let guard = manager.lock("k").progress_timeout(secs(25)).await.unwrap();
    faults.down();
    expiry(&guard).await;
    let mut pauses = trace.events();
    pauses.retain(|event| event.fields["message"].contains("renewal pauses"));
    assert_matches!(&pauses[..], [pause] if pause.fields["error"].contains("unavailable"));
}

#[tokio::test(start_paused = true)]
async fn report_undoes_neither_stop_nor_max_hold() {
    let (manager, _) = manager();
    // Each report ends a pause.
    let request = |key| manager.lock(key).progress_timeout(millis(900));
    let stopped = request("stopped").await.unwrap();
    stopped.stop_renewal();
    report_for(TTL, &stopped).await;
    assert!(!stopped.is_valid());

    let limited = request("limited").max_hold(secs(100)).await.unwrap();
    report_for(secs(98), &limited).await;
    assert!(limited.is_valid());
    report_for(secs(2), &limited).await;
    assert!(!limited.is_valid());
}

#[tokio::test(start_paused = true)]
async fn reports_keep_lock_with_ttl_or_after_extend_only_with_option() {
    let (manager, _) = manager();
    for has_option in [true, false] {
        let request = |key| {
            let timeout = has_option.then_some(TIMEOUT);
            timeout.into_iter().fold(manager.lock(key), LockRequest::progress_timeout)
        };
        let with_ttl = request("ttl").ttl(TTL).await.unwrap();
        let extended = request("extended").await.unwrap();
        extended.extend(TTL).await.unwrap();
        tokio::join!(report_for(10 * TTL, &with_ttl), report_for(10 * TTL, &extended));
        assert_eq!([with_ttl.is_valid(), extended.is_valid()], [has_option; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn report_has_no_effect_without_option_or_on_lost_lock() {
    let (manager, _) = manager();
    let plain = manager.lock("plain").await.unwrap();
    plain.report_progress();
    let lost = manager.lock("lost").progress_timeout(TIMEOUT).await.unwrap();
    expiry(&lost).await;
    report_for(10 * TTL, &lost).await;
    assert!(plain.is_valid() && !lost.is_valid());
    assert!(!manager.inspect("lost").await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn longest_timeout_never_pauses_renewal() {
    let guards = lock_each_kind(&manager().0, Duration::MAX).await;
    guards[0].report_progress();
    sleep(10 * TTL).await;
    assert!(guards.iter().all(LockGuard::is_valid), "{guards:?}");
}

#[tokio::test(start_paused = true)]
async fn zero_timeout_is_refused_by_every_kind_of_request() {
    let ((manager, _), zero) = (manager(), Duration::ZERO);
    let election = manager.election("k").progress_timeout(zero);
    for error in [
        manager.lock("k").progress_timeout(zero).await.unwrap_err(),
        manager.lock_all(["k"]).progress_timeout(zero).await.unwrap_err(),
        manager.lock_any(["k"]).progress_timeout(zero).try_acquire().await.unwrap_err(),
        election.lead(async |_| ControlFlow::Break(())).await.unwrap_err(),
    ] {
        assert_matches!(error, Error::Config { .. });
        assert!(error.to_string().contains("`progress_timeout` must be more than zero"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn loss_ends_run_and_while_held() {
    let request = manager().0.lock("k").progress_timeout(TIMEOUT);
    let run = request.clone().run(async |_| pending::<()>().await);
    let outcome = timeout(TIMEOUT + TTL, run).await.unwrap();
    assert_matches!(outcome, Err(Error::Lost { reason: LossReason::Expired, .. }));

    let guard = request.await.unwrap();
    let outcome = timeout(TIMEOUT + TTL, guard.while_held(pending::<()>())).await.unwrap();
    assert_matches!(outcome, Err(Error::Lost { reason: LossReason::Expired, .. }));
}

#[tokio::test(start_paused = true)]
async fn leader_works_through_outage_and_campaigns_again_after_hang() {
    let ((manager, faults), started) = (manager(), Instant::now());
    let election = manager.election("e").ttl(2 * TTL).progress_timeout(secs(10));
    let mut terms = 0;
    let leading = election.lead(async |guard| {
        terms += 1;
        if terms == 2 {
            return ControlFlow::Break(started.elapsed());
        }
        report_for(secs(70), guard).await;
        faults.down();
        report_for(secs(31), guard).await;
        faults.up();
        report_for(secs(99), guard).await;
        pending().await
    });
    let second_term = timeout(secs(1_000), leading).await.unwrap().unwrap();
    assert!((secs(249)..secs(271)).contains(&second_term), "{second_term:?}");
}
