//! What an acquire makes of what has happened: whom it asks next, for how long, and how it rests before.

#[cfg(feature = "test-util")]
mod attempts;
#[cfg(feature = "test-util")]
mod turns;

use std::io;

use tokio::time::advance;

use super::{
    policy::{
        Contention, DEFAULT_OUTAGE_TIMEOUT, FINAL_ATTEMPT_GRACE, FULL_ROUND_MAX_AGE,
        INITIAL_WINDOW, Sleep,
    },
    *,
};
use crate::{
    LockManager, Node,
    claim::tally::RoundSummary,
    engine::{outage::QuorumHealth, queue::Signal},
    error::NodeError,
    types::{key::Fencing, retry::Retry},
};

const SECOND: Duration = Duration::from_secs(1);

fn limits(wait_timeout: Option<Duration>) -> Limits {
    Limits { started: Instant::now(), wait_timeout, retry: Retry::default() }
}

/// A lock of a second without anything special.
pub(super) fn spec(key: &Arc<Key>) -> LockSpec {
    LockSpec {
        key: key.clone(),
        ttl: SECOND,
        owner: None,
        holder: None,
        join_existing: false,
        once: false,
        renewal: None,
        label: None,
        caller: Span::none(),
    }
}

fn acquire(manager: &LockManager, limits: Limits) -> Acquire {
    let engine = manager.engine();
    let key = Arc::new(engine.key("k".to_owned(), Fencing::default()).unwrap());
    Acquire::new(engine.clone(), spec(&key), None, limits)
}

/// Has the lock held by another, and returns what an attempt at it is refused with.
async fn failed_attempt(acquire: &mut Acquire) -> AttemptError {
    acquire.attempt(None).await.unwrap().unwrap_err()
}

/// The contention after so many looks in vain.
fn backoff(polls: u32) -> Contention {
    Contention::Backoff(Duration::from_millis(2 << polls))
}

/// Notes that no majority answers since then.
fn record_outage(acquire: &Acquire, started: Instant) {
    let errors = vec![NodeError::new(&"a:1".into(), io::Error::other("no route"))];
    let outage =
        QuorumHealth::Outage(Box::new(RoundSummary { needed: 1, reached: 0, errors, unheard: 0 }));
    acquire.engine.queues.record_health(&acquire.spec.key, started, &outage);
}

#[tokio::test(start_paused = true)]
async fn all_are_asked_unless_it_is_known_how_they_are() {
    let manager = LockManager::in_memory();
    let _held = manager.lock("k").await.unwrap();
    let mut acquire = acquire(&manager, limits(None));
    assert_eq!(acquire.fanout(), Fanout::AllWithHealth);
    failed_attempt(&mut acquire).await;
    assert_eq!(acquire.fanout(), Fanout::ProbeFirst);
    advance(FULL_ROUND_MAX_AGE / 2).await;
    // What one node says is no news of the others.
    failed_attempt(&mut acquire).await;
    advance(FULL_ROUND_MAX_AGE / 2).await;
    assert_eq!(acquire.fanout(), Fanout::AllWithHealth);
}

#[tokio::test(start_paused = true)]
async fn among_contenders_all_are_asked_now_and_then() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    acquire.policy.contention = INITIAL_WINDOW;
    assert_eq!(acquire.fanout(), Fanout::ProbeFirst, "a lock was just released");
    acquire.policy.contention = backoff(1);
    assert_eq!(acquire.fanout(), Fanout::AllWithHealth);
    acquire.policy.last_full_round = Some(Instant::now());
    assert_eq!(acquire.fanout(), Fanout::ProbeFirst);
    advance(FULL_ROUND_MAX_AGE).await;
    assert_eq!(acquire.fanout(), Fanout::AllWithHealth);
}

#[tokio::test(start_paused = true)]
async fn split_votes_are_looked_at_again_sooner_than_a_race_that_is_lost() {
    for (nodes, retry_soon, millis) in [(3, true, 2..3), (3, false, 5..9), (1, false, 65..129)] {
        let manager = LockManager::quorum((0..nodes).map(|_| Node::in_memory())).build().unwrap();
        let _held = manager.lock("k").await.unwrap();
        let mut max = Duration::ZERO;
        for _ in 0..100 {
            let mut acquire = acquire(&manager, limits(None));
            let queue_guard = acquire.engine.queues.enqueue(&acquire.queue, acquire.keys());
            acquire.engine.queues.on_released("k", 7, || false);
            let sleep = Sleep { until: Instant::now() + SECOND, wake_on: &[Signal::MaybeFree] };
            acquire.sleep(&queue_guard, queue_guard.initial_counts, sleep).await.unwrap();
            let failure = AttemptError { retry_soon, ..failed_attempt(&mut acquire).await };
            max = max.max(acquire.next_sleep(failure).unwrap().until - Instant::now());
        }
        let millis = Duration::from_millis(millis.start)..=Duration::from_millis(millis.end);
        assert!(millis.contains(&max), "{max:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leftover_on_the_first_node_blocks_few_attempts_however_fast_releases_come() {
    for (contention, blocked) in [(Contention::Idle, 2), (INITIAL_WINDOW, 3)] {
        let nodes = [(); 3].map(|()| Node::in_memory());
        let manager = LockManager::quorum(nodes.clone()).build().unwrap();
        let mut acquire = acquire(&manager, limits(None));
        let first = acquire.engine.quorum.probe_order(&acquire.spec.key)[0];
        let other_manager = LockManager::single(nodes[first].clone()).build().unwrap();
        acquire.policy.last_full_round = Some(Instant::now());
        acquire.policy.contention = contention;
        // Locks that come and go are no reason to ask the others.
        for _ in 0..5 {
            let _transient = other_manager.lock("k").await.unwrap();
            failed_attempt(&mut acquire).await;
        }
        other_manager.lock("k").await.unwrap().forget();
        for _ in 0..blocked {
            failed_attempt(&mut acquire).await;
        }
        assert!(acquire.attempt(None).await.unwrap().is_ok(), "{contention:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_request_gives_up_on_the_word_of_one_node() {
    let retry = Retry::default().max_retries(2);
    let mut acquire = acquire(&LockManager::in_memory(), Limits { retry, ..limits(None) });
    acquire.policy.contention = INITIAL_WINDOW;
    for (attempts, fanout) in [(1, Fanout::ProbeFirst), (2, Fanout::AllWithHealth)] {
        acquire.metrics.attempts = attempts;
        assert_eq!(acquire.fanout(), fanout);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_out_of_turn_is_followed_by_the_policys_delay() {
    let manager = LockManager::in_memory();
    let _held = manager.lock("k").await.unwrap();
    let retry = Retry::jittered(3 * SECOND, Duration::ZERO).max_retries(1);
    let mut acquire = acquire(&manager, Limits { retry, ..limits(None) });
    acquire.spec.join_existing = true;
    let head = acquire.engine.queues.enqueue(&acquire.queue, acquire.keys());
    let (outcome, ()) = tokio::join!(acquire.run(), async {
        tokio::time::sleep(SECOND).await;
        drop(head);
    });
    assert!(matches!(outcome, Err(Error::RetriesExhausted { attempts: 2, .. })));
    assert_eq!(acquire.limits.started.elapsed(), 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn in_an_outage_all_are_asked() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    acquire.policy.contention = INITIAL_WINDOW;
    let queue_guard = acquire.engine.queues.enqueue(&acquire.queue, acquire.keys());
    assert_eq!(acquire.fanout(), Fanout::ProbeFirst);
    record_outage(&acquire, Instant::now());
    assert_eq!(acquire.fanout(), Fanout::AllWithHealth);
    drop(queue_guard);

    // Nobody has connected to these.
    let manager = LockManager::quorum(["redis://127.0.0.1:1"; 1]).build().unwrap();
    let mut acquire = self::acquire(&manager, limits(None));
    acquire.policy.contention = INITIAL_WINDOW;
    assert_eq!(acquire.fanout(), Fanout::AllWithHealth);
}

#[tokio::test(start_paused = true)]
async fn an_attempt_ends_with_the_wait_but_a_first_one_has_a_moment() {
    let manager = LockManager::in_memory();
    let started = Instant::now();
    let attempt_deadline = |wait_timeout, attempts| {
        let mut acquire = acquire(&manager, Limits { started, ..limits(wait_timeout) });
        acquire.metrics.attempts = attempts;
        acquire.attempt_deadline()
    };
    for attempts in [0, 1] {
        assert_eq!(attempt_deadline(None, attempts), None);
        assert_eq!(attempt_deadline(Some(SECOND), attempts), Some(started + SECOND));
    }
    // Who does not wait at all sees the one attempt through.
    assert_eq!(attempt_deadline(Some(Duration::ZERO), 0), None);
    advance(2 * SECOND).await;
    assert_eq!(attempt_deadline(Some(SECOND), 0), Some(Instant::now() + FINAL_ATTEMPT_GRACE));
    assert_eq!(
        attempt_deadline(Some(FINAL_ATTEMPT_GRACE / 2), 0),
        Some(Instant::now() + FINAL_ATTEMPT_GRACE / 2)
    );
    assert_eq!(attempt_deadline(Some(SECOND), 1), Some(started + SECOND));
}

#[tokio::test(start_paused = true)]
async fn patience_with_an_outage_ends_all_attempts_but_a_first_that_nobody_went_before() {
    let manager = LockManager::in_memory();
    let started = Instant::now();
    let mut acquire = acquire(&manager, limits(None));
    let _queue_guard = acquire.engine.queues.enqueue(&acquire.queue, acquire.keys());
    record_outage(&acquire, started);
    assert_eq!(acquire.attempt_deadline(), None);
    acquire.history.was_queued = true;
    assert_eq!(acquire.attempt_deadline(), Some(started + DEFAULT_OUTAGE_TIMEOUT));
    (acquire.history.was_queued, acquire.metrics.attempts) = (false, 1);
    assert_eq!(acquire.attempt_deadline(), Some(started + DEFAULT_OUTAGE_TIMEOUT));
    assert!(acquire.check_outage_deadline().is_ok());
    advance(DEFAULT_OUTAGE_TIMEOUT).await;
    assert!(acquire.check_outage_deadline().unwrap_err().is_unavailable());
}

/// How long an acquire rests after it found the lock held, at the least and at the most of many times.
fn delay_range(acquire: &mut Acquire, expires_in: Option<Duration>) -> (Duration, Duration) {
    let contention = acquire.policy.contention;
    let delays: Vec<_> = (0..1_000)
        .map(|_| {
            acquire.policy.contention = contention;
            acquire.next_delay(expires_in, true)
        })
        .collect();
    (*delays.iter().min().unwrap(), *delays.iter().max().unwrap())
}

#[tokio::test(start_paused = true)]
async fn who_hears_of_releases_looks_seldom() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let (min, max) = delay_range(&mut acquire, None);
    assert!(min < SECOND / 100 && max > SECOND / 4 && max < SECOND / 3);
    acquire.subscribe();
    let (min, max) = delay_range(&mut acquire, None);
    assert!(min >= FALLBACK_POLL_INTERVAL && max > FALLBACK_POLL_INTERVAL + SECOND / 4);
    // Redis tells nobody of a key that expires.
    let (min, max) = delay_range(&mut acquire, Some(SECOND));
    assert!(min > SECOND && max > min && max < SECOND + SECOND / 100);
    // A policy with a limit is followed by the letter.
    acquire.limits.retry = Retry::jittered(SECOND / 2, Duration::ZERO).max_retries(3);
    assert_eq!(delay_range(&mut acquire, None), (SECOND / 2, SECOND / 2));
}

#[tokio::test(start_paused = true)]
async fn contenders_rest_longer_each_time_until_it_is_quiet() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    acquire.subscribe();
    let mut previous_max = Duration::ZERO;
    for polls in 0..10 {
        acquire.policy.contention = backoff(polls);
        let (min, max) = delay_range(&mut acquire, None);
        assert!(min >= SECOND / 1_000 && max > previous_max, "{polls}");
        let is_next = acquire.policy.contention == backoff(polls + 1);
        assert!(max < FALLBACK_POLL_INTERVAL && is_next, "{polls}");
        previous_max = max;
    }
    acquire.policy.contention = backoff(10);
    acquire.next_delay(None, true);
    assert_eq!(acquire.policy.contention, Contention::Exhausted);
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn contenders_that_are_far_from_the_nodes_rest_for_two_round_trips() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).build().unwrap();
    let _held = manager.lock("k").await.unwrap();
    for (round_trip, millis) in [(50, 90..=101), (400, 230..=251)] {
        faults.delay(Duration::from_millis(round_trip));
        let mut acquire = acquire(&manager, limits(None));
        failed_attempt(&mut acquire).await;
        acquire.policy.contention = INITIAL_WINDOW;
        let (_, max) = delay_range(&mut acquire, None);
        assert!(millis.contains(&max.as_millis()), "{max:?}");
    }
}

/// One node may be without a lock that the others hold for hours.
#[tokio::test(start_paused = true)]
async fn votes_that_contenders_take_from_one_another_are_no_news_for_ever() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let mut poll = || {
        let split = AttemptError {
            retry_soon: true,
            ..attempt_error(held(100 * SECOND), QuorumHealth::Available)
        };
        let delay = acquire.next_sleep(split).unwrap().until - Instant::now();
        delay >= FALLBACK_POLL_INTERVAL
    };
    let soon = (0..100).position(|_| poll()).unwrap();
    assert!(soon >= 10, "{soon} looks");
    assert!((0..100).all(|_| poll()));
}

#[tokio::test(start_paused = true)]
async fn contenders_are_expected_anew_when_a_lock_ends_but_not_when_a_vote_does() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    acquire.policy.contention = Contention::Exhausted;
    for (polls, contention) in
        [(1, Contention::Exhausted), (1, Contention::Exhausted), (2, Contention::Idle)]
    {
        let _short = manager.lock("k").ttl(SECOND).await.unwrap();
        for _ in 0..polls {
            let failure = failed_attempt(&mut acquire).await;
            acquire.next_sleep(failure).unwrap();
        }
        assert_eq!(acquire.policy.contention, contention);
    }
}

fn attempt_error(error: Error, health: QuorumHealth) -> AttemptError {
    AttemptError { error, retry_soon: false, is_split: false, blocker: None, health }
}

fn held(expires_in: Duration) -> Error {
    Error::AlreadyHeld {
        key: "k".into(),
        retry_after: Some(expires_in),
        holder: None,
        is_done: false,
    }
}

#[tokio::test(start_paused = true)]
async fn who_waits_looks_when_the_lock_ends() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let delay = acquire.next_sleep(attempt_error(held(SECOND), QuorumHealth::Available)).unwrap();
    let delay = delay.until - Instant::now();
    assert!(delay > SECOND && delay < SECOND + SECOND / 100, "{delay:?}");
}

#[tokio::test(start_paused = true)]
async fn a_ttl_that_was_too_short_three_times_in_a_row_is_given_up() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let retries = |is_late| {
        let late = Error::ValidityExpired { key: "k".into(), elapsed: SECOND, ttl: SECOND };
        let error = if is_late { late } else { held(SECOND) };
        acquire.next_sleep(attempt_error(error, QuorumHealth::Available)).is_ok()
    };
    let outcomes = [true, true, false, true, true, true].map(retries);
    assert_eq!(outcomes, [true, true, true, true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn who_cannot_be_served_does_not_wait() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let error =
        acquire.next_sleep(attempt_error(held(SECOND), QuorumHealth::PermanentFailure)).err();
    assert!(error.is_some_and(|error| error.is_contended()));
}

/// That one node has the lock held by another does not hide that the others do not answer.
#[tokio::test(start_paused = true)]
async fn an_outage_is_told_before_a_lock_that_is_held() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let errors = vec![NodeError::new(&"a:1".into(), io::Error::other("no route"))];
    let outage =
        QuorumHealth::Outage(Box::new(RoundSummary { needed: 2, reached: 1, errors, unheard: 0 }));
    acquire.next_sleep(attempt_error(held(SECOND), outage)).unwrap();
    assert!(acquire.history.last_error.is_some_and(|last| last.is_unavailable()));
}

/// Of several keys, the last attempt may have been cut short at another than the one that ends first.
#[tokio::test(start_paused = true)]
async fn whoever_waited_in_vain_is_told_of_one_key() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(Some(SECOND)));
    drop(acquire.next_sleep(attempt_error(held(SECOND), QuorumHealth::Available)));
    advance(SECOND).await;
    acquire.spec.key = Arc::new(manager.engine().key("l".into(), Fencing::default()).unwrap());
    let cut_short = Error::ValidityExpired { key: "l".into(), elapsed: SECOND, ttl: SECOND };
    let error = acquire.next_sleep(attempt_error(cut_short, QuorumHealth::Unknown)).err().unwrap();
    assert!(error.is_timeout() && error.is_contended() && error.key() == Some("k"), "{error:?}");
}
