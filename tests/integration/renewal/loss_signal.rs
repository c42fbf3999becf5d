//! `Loss`: a cloneable signal that can be moved to other tasks and outlives its guard.

use std::time::Duration;

use futures_util::FutureExt;
use redlatch::{LockGuard, LockManager, Loss, LossReason};
use tokio::time::Instant;

use crate::support::{Fixture, everywhere, millis, poll_times, secs, with_timeout};

everywhere!(
    giving_up_valid_guard_signals_released,
    dropped_guard_wakes_all_loss_clones,
    deleted_key_wakes_all_loss_clones,
    loss_keeps_first_reason,
    closing_manager_signals_closed,
    loss_reason_is_available_without_polling,
    adopted_lock_has_separate_loss_signal,
    awaiting_loss_spawns_no_task,
    set_loss_fires_on_first_lost_lock,
    dropping_set_after_loss_keeps_taken_reason,
);

async fn giving_up_valid_guard_signals_released(fixture: Fixture) {
    let manager = fixture.manager();
    let ends: [fn(LockGuard); 3] = [drop, LockGuard::forget, |guard| drop(guard.into_ticket())];
    for (n, end) in ends.into_iter().enumerate() {
        let guard = manager.lock(n.to_string()).await.unwrap();
        let loss = guard.loss();
        assert_eq!((loss.reason(), loss.clone().now_or_never()), (None, None));
        end(guard);
        assert_eq!(loss.reason(), Some(LossReason::Released), "{n}");
        assert_eq!(loss.now_or_never(), Some(LossReason::Released), "{n}");
    }
    let guard = manager.lock("k").await.unwrap();
    let loss = guard.loss();
    guard.release().await.unwrap();
    assert_eq!(with_timeout(loss).await, LossReason::Released);
}

async fn dropped_guard_wakes_all_loss_clones(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let waiting = spawn_waiters(&guard.loss()).await;
    drop(guard);
    assert_all_return(waiting, LossReason::Released).await;
}

async fn deleted_key_wakes_all_loss_clones(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let waiting = spawn_waiters(&guard.loss()).await;
    fixture.delete("k", guard.owner_token()).await;
    guard.extend(secs(600)).await.unwrap_err();
    assert_all_return(waiting, LossReason::Taken).await;
}

async fn loss_keeps_first_reason(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("a").ttl(millis(300)).await.unwrap();
    let loss = guard.loss();
    assert_eq!(with_timeout(loss.clone()).await, LossReason::Expired);
    assert!(!guard.is_valid());
    drop(guard);
    assert_eq!(loss.reason(), Some(LossReason::Expired));
    let guard = manager.lock("b").ttl(millis(300)).await.unwrap();
    let (loss, deadline) = (guard.loss(), guard.valid_until());
    drop(guard);
    tokio::time::sleep_until(deadline + millis(5)).await;
    assert_eq!(loss.reason(), Some(LossReason::Released), "not expired");
    manager.close().await;
    assert_eq!(loss.now_or_never(), Some(LossReason::Released));
}

async fn closing_manager_signals_closed(fixture: Fixture) {
    let manager = fixture.builder().release_timeout(millis(50)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    let waiting = spawn_waiters(&guard.loss()).await;
    let loss = guard.loss();
    with_timeout(manager.close()).await;
    assert_all_return(waiting, LossReason::Closed).await;
    drop(guard);
    assert_eq!(loss.reason(), Some(LossReason::Closed));
}

async fn loss_reason_is_available_without_polling(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(1)).await.unwrap();
    let loss = guard.loss();
    tokio::time::sleep_until(guard.valid_until()).await;
    assert_eq!(loss.reason(), Some(LossReason::Expired));
}

async fn adopted_lock_has_separate_loss_signal(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let before = guard.loss();
    let adopted = fixture.manager().adopt(guard.into_ticket()).await.unwrap();
    assert_eq!(before.reason(), Some(LossReason::Released));
    assert_eq!(adopted.loss().reason(), None);
}

async fn awaiting_loss_spawns_no_task(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    let mut waiting: Vec<_> = (0..100).map(|_| guard.loss()).collect();
    for loss in &mut waiting {
        assert!(poll_times(1, loss).await.is_none());
    }
    assert!(tasks() <= before, "{} tasks, {before} before", tasks());
    drop(guard);
    for loss in waiting {
        assert_eq!(with_timeout(loss).await, LossReason::Released);
    }
}

/// On a paused clock, the signal fires neither early nor late, without needing a reply from any node.
#[tokio::test(start_paused = true)]
async fn loss_fires_within_one_millisecond_of_deadline() {
    let guard = LockManager::in_memory().lock("k").ttl(secs(10)).await.unwrap();
    let (deadline, loss) = (guard.valid_until(), guard.loss());
    let worker = tokio::spawn(async move { (loss.await, Instant::now()) });
    tokio::time::sleep(secs(5)).await;
    guard.extend(secs(20)).await.unwrap();
    let moved = guard.valid_until();
    assert!(moved > deadline && guard.loss().reason().is_none());
    let (reason, at) = with_timeout(worker).await.unwrap();
    assert_eq!(reason, LossReason::Expired);
    assert!(at >= moved && at <= moved + Duration::from_millis(1), "{at:?}, not {moved:?}");
}

/// The clock is paused, so time would only pass if the signal waited for its periodic timer instead of being woken.
#[tokio::test(start_paused = true)]
async fn giving_up_guard_wakes_loss_immediately() {
    let manager = LockManager::in_memory();
    let ends: [fn(LockGuard); 3] = [drop, LockGuard::forget, |guard| drop(guard.into_ticket())];
    for (n, end) in ends.into_iter().enumerate() {
        let guard = manager.lock(n.to_string()).ttl(secs(600)).await.unwrap();
        let (waiting, start) = (spawn_waiters(&guard.loss()).await, Instant::now());
        end(guard);
        assert_all_return(waiting, LossReason::Released).await;
        assert_eq!(start.elapsed(), Duration::ZERO, "{n}");
    }
}

/// Spawns tasks that each await a clone of `loss`, and yields so that all of them are polled.
async fn spawn_waiters(loss: &Loss) -> Vec<tokio::task::JoinHandle<LossReason>> {
    let tasks = (0..20).map(|_| tokio::spawn(loss.clone())).collect();
    tokio::task::yield_now().await;
    tasks
}

async fn assert_all_return(tasks: Vec<tokio::task::JoinHandle<LossReason>>, reason: LossReason) {
    for task in tasks {
        assert_eq!(with_timeout(task).await.unwrap(), reason);
    }
}

async fn dropping_set_after_loss_keeps_taken_reason(fixture: Fixture) {
    let set = fixture.manager().lock_all(["a", "b"]).ttl(secs(600)).acquire().await.unwrap();
    let loss = set.loss();
    let b = fixture.manager().inspect("b").await.unwrap();
    fixture.delete("b", b.owner_token().unwrap()).await;
    set.extend(secs(600)).await.unwrap_err();
    drop(set);
    assert_eq!(loss.reason(), Some(LossReason::Taken));
}

async fn set_loss_fires_on_first_lost_lock(fixture: Fixture) {
    let set = fixture.manager().lock_all(["a", "b"]).ttl(secs(600)).acquire().await.unwrap();
    let waiting = spawn_waiters(&set.loss()).await;
    let loss = set.loss();
    assert_eq!(loss.reason(), None);
    let mut guards = set.into_guards();
    let (b, a) = (guards.pop().unwrap(), guards.pop().unwrap());
    fixture.delete("b", b.owner_token()).await;
    b.extend(secs(600)).await.unwrap_err();
    assert_all_return(waiting, LossReason::Taken).await;
    assert_eq!(loss.reason(), Some(LossReason::Taken));
    drop(a);
    assert_eq!(loss.reason(), Some(LossReason::Taken), "the first reason is kept");
}
