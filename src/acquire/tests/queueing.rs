//! A request in the local queue: when it makes an attempt, and what ends its sleep.

use std::assert_matches;

use tokio::time::{sleep, timeout};

use super::*;
use crate::{OwnerToken, acquire::policy::SleepKind, engine::tests::Fixture};

#[tokio::test(start_paused = true)]
async fn next_waiter_skips_attempt_after_head_takes_lock() {
    let fixture = Fixture::new(1);
    let [mut head, mut next] = [(); 2].map(|()| acquire(&fixture.manager, limits(None)));
    fixture.faults[0].delay(SECOND / 100);
    next.subscribe();
    let (held, waited) = tokio::join!(biased; head.run(), timeout(SECOND / 2, next.run()));
    assert!(held.is_ok() && waited.is_err());
    assert_eq!(next.metrics.failed_attempts, 0);
}

#[tokio::test(start_paused = true)]
async fn winner_that_became_head_during_attempt_is_recorded_as_local_holder() {
    let fixture = Fixture::new(1);
    let head = fixture.enqueue();
    fixture.faults[0].delay(SECOND / 100);
    let (held, next) = tokio::join!(biased; fixture.manager.lock("k").acquire_or_extend(), async {
        drop(head);
        fixture.enqueue()
    });
    assert!(held.is_ok() && next.holder().is_some());
}

#[tokio::test(start_paused = true)]
async fn joined_lock_is_not_recorded_as_local_holder() {
    let fixture = Fixture::new(1);
    let request = || fixture.manager.lock("k").owner(OwnerToken::new("me").unwrap());
    let _held = request().await.unwrap();
    fixture.faults[0].delay(SECOND / 100);
    let (joined, next) =
        tokio::join!(biased; request().acquire_or_extend(), async { fixture.enqueue() });
    assert!(joined.is_ok() && next.holder().is_none());
}

#[tokio::test(start_paused = true)]
async fn queued_owner_tries_to_join_at_once_and_periodically() {
    let fixture = Fixture::new(1);
    let _head = fixture.enqueue();
    let retry = Retry::jittered(100 * SECOND, Duration::ZERO).max_retries(1);
    let request =
        || fixture.manager.lock("k").owner(OwnerToken::new("me").unwrap()).retry(retry.clone());
    let other_guard = fixture.manager.lock("k").try_acquire().await.unwrap();
    let (joined, _held) = tokio::join!(timeout(2 * SECOND, request().acquire_or_extend()), async {
        sleep(SECOND).await;
        drop(other_guard);
        request().try_acquire().await.unwrap()
    });
    assert_matches!(joined, Ok(Ok(_)));
    assert_matches!(timeout(SECOND, request().acquire_or_extend()).await, Ok(Ok(_)));
}

#[tokio::test(start_paused = true)]
async fn owner_delay_ends_at_head_of_queue_if_node_is_back_or_lock_is_joinable() {
    for is_down in [true, false] {
        let fixture = Fixture::new(1);
        let head = fixture.enqueue();
        let request = || fixture.manager.lock("k").owner(OwnerToken::new("me").unwrap());
        let join_request =
            request().retry(Retry::jittered(100 * SECOND, Duration::ZERO).max_retries(1));
        let _other_guard = fixture.manager.lock("k").try_acquire().await.unwrap();
        if is_down {
            fixture.faults[0].down();
        }
        let (joined, _held) =
            tokio::join!(timeout(SECOND, join_request.acquire_or_extend()), async {
                sleep(SECOND / 2).await;
                fixture.faults[0].lose("k");
                fixture.faults[0].up();
                drop(head);
                if is_down { None } else { Some(request().try_acquire().await.unwrap()) }
            });
        assert_matches!(joined, Ok(Ok(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn reconnect_during_attempt_does_not_end_next_sleep() {
    let fixture = Fixture::new(1);
    let queue_guard = fixture.enqueue();
    fixture.engine.queues.on_reconnected();
    let next_sleep = Sleep { until: Instant::now() + SECOND, kind: SleepKind::Outage };
    acquire(&fixture.manager, limits(None))
        .sleep(&queue_guard, queue_guard.initial_counts, next_sleep)
        .await
        .unwrap();
    assert_eq!(Instant::now(), next_sleep.until);
}

#[tokio::test(start_paused = true)]
async fn becoming_head_at_deadline_is_too_late() {
    let fixture = Fixture::new(1);
    let acquire = acquire(&fixture.manager, limits(Some(SECOND)));
    for is_in_time in [true, false] {
        assert_eq!(acquire.wait_for_event(&fixture.enqueue(), Event::Head, None).await, is_in_time);
        advance(SECOND).await;
    }
}

/// The first notice comes from the only node that the release has reached, so the holder still has a majority.
#[tokio::test(start_paused = true)]
async fn later_notice_of_same_release_wakes_head_again() {
    let fixture = Fixture::new(3);
    let _held = fixture.other_manager(&[0, 1, 2]).lock("k").await.unwrap();
    let mut waiter = acquire_without_turns(&fixture.manager);
    let (outcome, noticed_at) = tokio::join!(waiter.run(), async {
        sleep(SECOND / 2).await;
        fixture.engine.queues.on_released("k", 7);
        sleep(SECOND / 2).await;
        fixture.faults.iter().for_each(|node| node.lose("k"));
        fixture.engine.queues.on_released("k", 7);
        Instant::now()
    });
    assert!(outcome.is_ok());
    assert_eq!(noticed_at.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn only_waiter_gets_released_lock_in_one_round_trip() {
    let fixture = Fixture::new(3);
    let _held = fixture.other_manager(&[0, 1, 2]).lock("k").await.unwrap();
    let mut waiter = acquire_without_turns(&fixture.manager);
    let round_trip = SECOND / 100;
    let (outcome, released_at) = tokio::join!(waiter.run(), async {
        sleep(SECOND / 2).await;
        fixture.faults.iter().for_each(|node| node.lose("k"));
        fixture.faults.iter().for_each(|node| node.delay(round_trip));
        fixture.engine.queues.on_released("k", 7);
        Instant::now()
    });
    assert!(outcome.is_ok());
    assert_eq!(released_at.elapsed(), round_trip);
}
