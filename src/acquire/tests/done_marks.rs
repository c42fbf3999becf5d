//! When a queued `run_once` uses the done mark that another attempt has found, and when it must not.

use std::{assert_matches, pin::pin};

use futures_util::{FutureExt, future::join_all};
use tokio::{
    runtime::Handle,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::*;
use crate::{Once, engine::tests::Fixture};

const KEEP: Duration = Duration::from_secs(600);
const ROUND_TRIP: Duration = Duration::from_millis(20);

async fn mark_done(manager: &LockManager) {
    manager.lock("k").await.unwrap().complete(KEEP).await.unwrap();
}

/// The key `k` has a done mark, and each reply takes [`ROUND_TRIP`].
async fn marked_fixture(node_count: usize) -> Fixture {
    let fixture = Fixture::new(node_count);
    mark_done(&fixture.manager).await;
    fixture.faults.iter().for_each(|node| node.delay(ROUND_TRIP));
    fixture
}

/// Calls `run_once` after `delay`, with work that succeeds.
async fn run_once_after(
    fixture: &Fixture,
    delay: Duration,
    wait_timeout: Duration,
) -> Once<(), ()> {
    if !delay.is_zero() {
        sleep(delay).await;
    }
    let request = fixture.manager.lock("k").wait_timeout(wait_timeout);
    request.run_once(KEEP, async |_| Ok(())).await.unwrap()
}

async fn run_once(fixture: &Fixture) -> Once<(), ()> {
    run_once_after(fixture, Duration::ZERO, 2 * KEEP).await
}

/// Calls `run_once` in its own task, which is polled only when that waiter is woken.
fn spawn_run_once(fixture: &Fixture) -> JoinHandle<Once<(), ()>> {
    let request = fixture.manager.lock("k").wait_timeout(2 * KEEP);
    Handle::current().spawn(async { request.run_once(KEEP, async |_| Ok(())).await.unwrap() })
}

/// Becomes the head of the queue. The returned future leaves it after a second, so that the requests that start meanwhile
/// precede all attempts.
fn block_queue(fixture: &Fixture) -> impl Future<Output = ()> {
    let head = fixture.enqueue();
    async move {
        sleep(SECOND).await;
        drop(head);
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_get_done_in_one_round_trip() {
    for node_count in [1, 3] {
        let fixture = marked_fixture(node_count).await;
        let started = Instant::now();
        let waiters = join_all((0..50).map(|_| run_once(&fixture)));
        let ((), outcomes) = tokio::join!(block_queue(&fixture), waiters);
        assert_eq!(started.elapsed(), SECOND + ROUND_TRIP);
        assert_eq!(outcomes, vec![Once::Done { retry_after: Some(599 * SECOND) }; 50]);
    }
}

/// On a busy runtime, each pass of the scheduler takes as long as all other tasks that are ready.
#[tokio::test(start_paused = true)]
async fn waiters_get_done_in_one_pass_of_scheduler() {
    let fixture = marked_fixture(1).await;
    let unblock = block_queue(&fixture);
    let head = spawn_run_once(&fixture);
    let waiters: Vec<_> = (0..1_000).map(|_| spawn_run_once(&fixture)).collect();
    unblock.await;
    assert_matches!(head.await, Ok(Once::Done { .. }));
    // The scheduler is FIFO, so this task runs after those that are ready now, and before any that they wake.
    Handle::current().spawn(async {}).await.unwrap();
    assert_eq!(waiters.iter().filter(|waiter| !waiter.is_finished()).count(), 0);
    for waiter in waiters {
        assert_matches!(waiter.await, Ok(Once::Done { .. }));
    }
}

#[tokio::test(start_paused = true)]
async fn unpolled_waiter_behind_head_does_not_delay_done() {
    let fixture = marked_fixture(1).await;
    let (started, unblock) = (Instant::now(), block_queue(&fixture));
    let (mut head, mut unpolled) = (pin!(run_once(&fixture)), pin!(run_once(&fixture)));
    assert!((&mut head).now_or_never().is_none() && (&mut unpolled).now_or_never().is_none());
    let last = spawn_run_once(&fixture);
    unblock.await;
    assert_matches!(head.await, Once::Done { .. });
    assert_eq!(last.await.unwrap(), Once::Done { retry_after: Some(599 * SECOND) });
    assert_eq!(started.elapsed(), SECOND + ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn retry_after_of_shared_mark_excludes_time_since_attempt() {
    for (delay, remaining) in [(SECOND, 598 * SECOND), (KEEP, Duration::ZERO)] {
        let fixture = marked_fixture(1).await;
        let unblock = block_queue(&fixture);
        let (mut first, mut second) = (pin!(run_once(&fixture)), pin!(run_once(&fixture)));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        unblock.await;
        assert_eq!(first.await, Once::Done { retry_after: Some(599 * SECOND) });
        sleep(delay).await;
        assert_eq!(second.await, Once::Done { retry_after: Some(remaining) });
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_polled_after_its_deadline_gets_done_without_attempt() {
    let fixture = marked_fixture(1).await;
    let unblock = block_queue(&fixture);
    let mut head = pin!(run_once(&fixture));
    let mut late = pin!(run_once_after(&fixture, Duration::ZERO, 2 * SECOND));
    assert!((&mut head).now_or_never().is_none() && (&mut late).now_or_never().is_none());
    unblock.await;
    assert_matches!(head.await, Once::Done { .. });
    sleep(2 * SECOND).await;
    assert_matches!(late.now_or_never(), Some(Once::Done { .. }));
}

/// Several waiters time out in each round trip, so the head keeps changing.
#[tokio::test(start_paused = true)]
async fn waiters_that_time_out_do_not_delay_done_for_later_waiters() {
    let fixture = Fixture::new(1);
    let guard = fixture.other_manager(&[0]).lock("k").await.unwrap();
    fixture.faults[0].delay(ROUND_TRIP);
    let waiters = (0..200).map(|index| run_once_after(&fixture, index * ROUND_TRIP / 4, SECOND));
    let (outcomes, completed_at) = tokio::join!(join_all(waiters), async {
        sleep(SECOND + 5 * ROUND_TRIP).await;
        guard.complete(KEEP).await.unwrap();
        Instant::now()
    });
    assert_matches!(outcomes[..], [Once::Running { .. }, .., Once::Done { .. }]);
    assert!(completed_at.elapsed() <= 2 * ROUND_TRIP, "{:?}", completed_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn request_ignores_mark_found_by_attempt_that_began_before_it() {
    // Without a delay, the attempt and the request begin at the same instant.
    for delay in [Duration::ZERO, ROUND_TRIP / 2] {
        let fixture = marked_fixture(1).await;
        let outcomes = tokio::join!(biased; run_once(&fixture), async {
            fixture.faults[0].lose("k");
            run_once_after(&fixture, delay, KEEP).await
        });
        assert_matches!(outcomes, (Once::Done { .. }, Once::Ran(())));
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_by_holder_is_not_shared_as_done() {
    let fixture = Fixture::new(1);
    let _held = fixture.other_manager(&[0]).lock("k").ttl(KEEP).await.unwrap();
    let outcomes = tokio::join!(
        biased;
        block_queue(&fixture),
        run_once_after(&fixture, Duration::ZERO, 10 * SECOND),
        run_once_after(&fixture, Duration::ZERO, 5 * SECOND),
    );
    assert_matches!(outcomes, ((), Once::Running { .. }, Once::Running { .. }));
}

#[tokio::test(start_paused = true)]
async fn request_ignores_minority_mark_found_by_lock_any() {
    for (marked, held) in [(0, [1, 2]), (1, [0, 2]), (2, [0, 1])] {
        let fixture = Fixture::new(3);
        mark_done(&fixture.other_manager(&[marked])).await;
        let _held = fixture.other_manager(&held).lock("k").ttl(2 * KEEP).await.unwrap();
        let search = fixture.manager.lock_any(["k"]).unfenced().acquire();
        let (searched, outcome) = tokio::join!(
            biased;
            timeout(5 * SECOND, search),
            run_once_after(&fixture, Duration::ZERO, 10 * SECOND),
        );
        assert!(searched.is_err());
        assert_matches!(outcome, Once::Running { .. });
    }
}

/// Queues a `run_once`, a plain request that is cancelled after 2 s, and another `run_once`. Removes the mark `removal_delay`
/// after the first attempt has begun. Returns whether the plain request has acquired, and the outcome of the last request.
async fn run_once_behind_plain_request(removal_delay: Duration) -> (bool, Once<(), ()>) {
    let fixture = marked_fixture(1).await;
    let unblock = block_queue(&fixture);
    let remove_mark = async {
        unblock.await;
        sleep(removal_delay).await;
        fixture.faults[0].lose("k");
    };
    // An unfenced request does not poll for the turn.
    let plain = timeout(2 * SECOND, fixture.manager.lock("k").unfenced().acquire());
    let (first, has_acquired, last, ()) = tokio::join!(
        biased;
        run_once(&fixture),
        plain.map(|result| result.is_ok_and(|guard| guard.is_ok())),
        run_once(&fixture),
        remove_mark,
    );
    assert_matches!(first, Once::Done { .. });
    (has_acquired, last)
}

#[tokio::test(start_paused = true)]
async fn failed_attempt_of_plain_request_clears_mark() {
    assert_eq!(run_once_behind_plain_request(SECOND / 2).await, (false, Once::Ran(())));
}

#[tokio::test(start_paused = true)]
async fn successful_attempt_of_plain_request_clears_mark() {
    assert_eq!(run_once_behind_plain_request(ROUND_TRIP / 2).await, (true, Once::Ran(())));
}

/// The plain request at the head makes no attempt in this time, so it would not clear a record.
#[tokio::test(start_paused = true)]
async fn request_ignores_mark_found_behind_head() {
    let fixture = marked_fixture(1).await;
    let remove_mark = async {
        sleep(3 * SECOND / 4).await;
        fixture.faults[0].lose("k");
    };
    let outcomes = tokio::join!(
        biased;
        timeout(3 * SECOND / 2, fixture.manager.lock("k").unfenced().acquire()),
        run_once_after(&fixture, Duration::ZERO, SECOND / 2),
        run_once_after(&fixture, Duration::ZERO, SECOND),
        remove_mark,
    );
    assert_matches!(outcomes, (Err(_), Once::Done { .. }, Once::Ran(()), ()));
}
