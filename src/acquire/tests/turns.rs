//! A request in its queue: when it asks, and what ends its rest.

use tokio::time::{sleep, timeout};

use super::*;
use crate::{OwnerToken, engine::tests::Fixture};

#[tokio::test(start_paused = true)]
async fn the_next_does_not_ask_for_a_lock_that_the_head_has_just_taken() {
    let fixture = Fixture::new(1);
    let [mut head, mut next] = [(); 2].map(|()| acquire(&fixture.manager, limits(None)));
    fixture.faults[0].delay(SECOND / 100);
    next.subscribe();
    let (held, waited) = tokio::join!(biased; head.run(), timeout(SECOND / 2, next.run()));
    assert!(held.is_ok() && waited.is_err());
    assert_eq!(next.metrics.attempts, 0);
}

#[tokio::test(start_paused = true)]
async fn an_owner_whose_turn_comes_during_its_attempt_tells_the_next_of_its_lock() {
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
async fn an_owner_behind_others_looks_for_its_lock_at_once_and_then_now_and_then() {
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
    assert!(matches!(joined, Ok(Ok(_))));
    assert!(matches!(timeout(SECOND, request().acquire_or_extend()).await, Ok(Ok(_))));
}

#[tokio::test(start_paused = true)]
async fn an_owners_delay_ends_with_its_turn_if_the_node_is_back_or_the_lock_is_its_own() {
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
        assert!(matches!(joined, Ok(Ok(_))), "{joined:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_came_back_during_an_attempt_does_not_end_the_pause_after_it() {
    let fixture = Fixture::new(1);
    let queue_guard = fixture.enqueue();
    fixture.engine.queues.on_reconnected();
    let next_sleep = Sleep { until: Instant::now() + SECOND, wake_on: &[Signal::Reconnected] };
    acquire(&fixture.manager, limits(None))
        .sleep(&queue_guard, queue_guard.initial_counts, next_sleep)
        .await
        .unwrap();
    assert_eq!(Instant::now(), next_sleep.until);
}

#[tokio::test(start_paused = true)]
async fn a_turn_at_the_deadline_is_too_late() {
    let fixture = Fixture::new(1);
    let acquire = acquire(&fixture.manager, limits(Some(SECOND)));
    for is_in_time in [true, false] {
        assert_eq!(acquire.wait_for_event(&fixture.enqueue(), Event::Turn, None).await, is_in_time);
        advance(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_delay_of_months_is_taken_as_it_is() {
    let months = 10_000_000 * SECOND;
    let retry = Retry::jittered(months, Duration::ZERO);
    let mut acquire = acquire(&LockManager::in_memory(), Limits { retry, ..limits(None) });
    assert_eq!(acquire.next_delay(None, false), months);
}
