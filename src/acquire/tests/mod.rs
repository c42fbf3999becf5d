//! What an acquire makes of what has happened: whom it asks next, for how long, and how it rests before.

#[cfg(feature = "test-util")]
mod attempts;
#[cfg(feature = "test-util")]
mod turns;

use std::io;

use tokio::time::advance;

use super::{
    policy::{Contention, HEARSAY, LAST_LOOK, OUTAGE_PATIENCE, Pause, RACE},
    *,
};
use crate::{
    LockManager, Node,
    claim::tally::RoundSummary,
    engine::{outage::Health, queue::Signal},
    error::NodeError,
    types::{key::Fencing, retry::Retry},
};

const SECOND: Duration = Duration::from_secs(1);

fn limits(wait_timeout: Option<Duration>) -> Limits {
    Limits { began: Instant::now(), wait_timeout, retry: Retry::default() }
}

/// A lock of a second without anything special.
pub(super) fn spec(key: &Arc<Key>) -> LockSpec {
    LockSpec {
        key: key.clone(),
        ttl: SECOND,
        owner: None,
        holder: None,
        joins: false,
        once: false,
        renewal: None,
        label: None,
        caller: Span::none(),
    }
}

fn acquire(manager: &LockManager, limits: Limits) -> Acquire {
    let keeper = manager.keeper();
    let key = Arc::new(keeper.key("k".to_owned(), Fencing::default()).unwrap());
    Acquire::new(keeper.clone(), spec(&key), None, limits)
}

/// Has the lock held by another, and returns what an attempt at it is refused with.
async fn refusal(acquire: &mut Acquire) -> Refusal {
    acquire.attempt(None).await.unwrap().unwrap_err()
}

/// The contention after so many looks in vain.
fn lively(looks: u32) -> Contention {
    Contention::Lively(Duration::from_millis(2 << looks))
}

/// Notes that no majority answers since then.
fn note_outage(acquire: &Acquire, began: Instant) {
    let errors = vec![NodeError::new(&"a:1".into(), io::Error::other("no route"))];
    let out = Health::Out(Box::new(RoundSummary { needed: 1, reached: 0, errors, unheard: 0 }));
    acquire.keeper.queues.note(&acquire.spec.key, began, &out);
}

#[tokio::test(start_paused = true)]
async fn all_are_asked_unless_it_is_known_how_they_are() {
    let manager = LockManager::in_memory();
    let _held = manager.lock("k").await.unwrap();
    let mut acquire = acquire(&manager, limits(None));
    assert_eq!(acquire.ask_order(), AskOrder::Census);
    refusal(&mut acquire).await;
    assert_eq!(acquire.ask_order(), AskOrder::OneFirst);
    advance(HEARSAY / 2).await;
    // What one node says is no news of the others.
    refusal(&mut acquire).await;
    advance(HEARSAY / 2).await;
    assert_eq!(acquire.ask_order(), AskOrder::Census);
}

#[tokio::test(start_paused = true)]
async fn among_contenders_all_are_asked_now_and_then() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    acquire.rivals.contention = RACE;
    assert_eq!(acquire.ask_order(), AskOrder::OneFirst, "a lock was just released");
    acquire.rivals.contention = lively(1);
    assert_eq!(acquire.ask_order(), AskOrder::Census);
    acquire.rivals.asked_all = Some(Instant::now());
    assert_eq!(acquire.ask_order(), AskOrder::OneFirst);
    advance(HEARSAY).await;
    assert_eq!(acquire.ask_order(), AskOrder::Census);
}

#[tokio::test(start_paused = true)]
async fn split_votes_are_looked_at_again_sooner_than_a_race_that_is_lost() {
    for (nodes, is_brief, millis) in [(3, true, 2..3), (3, false, 5..9), (1, false, 65..129)] {
        let manager = LockManager::quorum((0..nodes).map(|_| Node::in_memory())).build().unwrap();
        let _held = manager.lock("k").await.unwrap();
        let mut longest = Duration::ZERO;
        for _ in 0..100 {
            let mut acquire = acquire(&manager, limits(None));
            let place = acquire.keeper.queues.stand(&acquire.queue, acquire.keys());
            acquire.keeper.queues.released("k", 7, || false);
            let pause = Pause { until: Instant::now() + SECOND, wake_on: &[Signal::Notice] };
            acquire.sleep(&place, place.arrival, pause).await.unwrap();
            let refusal = Refusal { is_brief, ..refusal(&mut acquire).await };
            longest = longest.max(acquire.pause_after(refusal).unwrap().until - Instant::now());
        }
        let millis = Duration::from_millis(millis.start)..=Duration::from_millis(millis.end);
        assert!(millis.contains(&longest), "{longest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leftover_on_the_first_node_blocks_few_attempts_however_fast_releases_come() {
    for (contention, blocked) in [(Contention::Quiet, 2), (RACE, 3)] {
        let nodes = [(); 3].map(|()| Node::in_memory());
        let manager = LockManager::quorum(nodes.clone()).build().unwrap();
        let mut acquire = acquire(&manager, limits(None));
        let first = acquire.keeper.quorum.order_of(&acquire.spec.key)[0];
        let stranger = LockManager::single(nodes[first].clone()).build().unwrap();
        acquire.rivals.asked_all = Some(Instant::now());
        acquire.rivals.contention = contention;
        // Locks that come and go are no reason to ask the others.
        for _ in 0..5 {
            let _passing = stranger.lock("k").await.unwrap();
            refusal(&mut acquire).await;
        }
        stranger.lock("k").await.unwrap().forget();
        for _ in 0..blocked {
            refusal(&mut acquire).await;
        }
        assert!(acquire.attempt(None).await.unwrap().is_ok(), "{contention:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_request_gives_up_on_the_word_of_one_node() {
    let retry = Retry::default().max_retries(2);
    let mut acquire = acquire(&LockManager::in_memory(), Limits { retry, ..limits(None) });
    acquire.rivals.contention = RACE;
    for (attempts, ask_order) in [(1, AskOrder::OneFirst), (2, AskOrder::Census)] {
        acquire.record.attempts = attempts;
        assert_eq!(acquire.ask_order(), ask_order);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_out_of_turn_is_followed_by_the_policys_delay() {
    let manager = LockManager::in_memory();
    let _held = manager.lock("k").await.unwrap();
    let retry = Retry::jittered(3 * SECOND, Duration::ZERO).max_retries(1);
    let mut acquire = acquire(&manager, Limits { retry, ..limits(None) });
    acquire.spec.joins = true;
    let head = acquire.keeper.queues.stand(&acquire.queue, acquire.keys());
    let (outcome, ()) = tokio::join!(acquire.run(), async {
        tokio::time::sleep(SECOND).await;
        drop(head);
    });
    assert!(matches!(outcome, Err(Error::RetriesExhausted { attempts: 2, .. })));
    assert_eq!(acquire.limits.began.elapsed(), 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn in_an_outage_all_are_asked() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    acquire.rivals.contention = RACE;
    let place = acquire.keeper.queues.stand(&acquire.queue, acquire.keys());
    assert_eq!(acquire.ask_order(), AskOrder::OneFirst);
    note_outage(&acquire, Instant::now());
    assert_eq!(acquire.ask_order(), AskOrder::Census);
    drop(place);

    // Nobody has connected to these.
    let manager = LockManager::quorum(["redis://127.0.0.1:1"; 1]).build().unwrap();
    let mut acquire = self::acquire(&manager, limits(None));
    acquire.rivals.contention = RACE;
    assert_eq!(acquire.ask_order(), AskOrder::Census);
}

#[tokio::test(start_paused = true)]
async fn an_attempt_ends_with_the_wait_but_a_first_one_has_a_moment() {
    let manager = LockManager::in_memory();
    let began = Instant::now();
    let ends = |wait_timeout, attempts| {
        let mut acquire = acquire(&manager, Limits { began, ..limits(wait_timeout) });
        acquire.record.attempts = attempts;
        acquire.attempt_ends()
    };
    for attempts in [0, 1] {
        assert_eq!(ends(None, attempts), None);
        assert_eq!(ends(Some(SECOND), attempts), Some(began + SECOND));
    }
    // Who does not wait at all sees the one attempt through.
    assert_eq!(ends(Some(Duration::ZERO), 0), None);
    advance(2 * SECOND).await;
    assert_eq!(ends(Some(SECOND), 0), Some(Instant::now() + LAST_LOOK));
    assert_eq!(ends(Some(LAST_LOOK / 2), 0), Some(Instant::now() + LAST_LOOK / 2));
    assert_eq!(ends(Some(SECOND), 1), Some(began + SECOND));
}

#[tokio::test(start_paused = true)]
async fn patience_with_an_outage_ends_all_attempts_but_a_first_that_nobody_went_before() {
    let manager = LockManager::in_memory();
    let began = Instant::now();
    let mut acquire = acquire(&manager, limits(None));
    let _place = acquire.keeper.queues.stand(&acquire.queue, acquire.keys());
    note_outage(&acquire, began);
    assert_eq!(acquire.attempt_ends(), None);
    acquire.tries.has_stood = true;
    assert_eq!(acquire.attempt_ends(), Some(began + OUTAGE_PATIENCE));
    (acquire.tries.has_stood, acquire.record.attempts) = (false, 1);
    assert_eq!(acquire.attempt_ends(), Some(began + OUTAGE_PATIENCE));
    assert!(acquire.check_patience().is_ok());
    advance(OUTAGE_PATIENCE).await;
    assert!(acquire.check_patience().unwrap_err().is_unavailable());
}

/// How long an acquire rests after it found the lock held, at the least and at the most of many times.
fn rests(acquire: &mut Acquire, free_in: Option<Duration>) -> (Duration, Duration) {
    let contention = acquire.rivals.contention;
    let rests: Vec<_> = (0..1_000)
        .map(|_| {
            acquire.rivals.contention = contention;
            acquire.pause(free_in, true)
        })
        .collect();
    (*rests.iter().min().unwrap(), *rests.iter().max().unwrap())
}

#[tokio::test(start_paused = true)]
async fn who_hears_of_releases_looks_seldom() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let (shortest, longest) = rests(&mut acquire, None);
    assert!(shortest < SECOND / 100 && longest > SECOND / 4 && longest < SECOND / 3);
    acquire.listen();
    let (shortest, longest) = rests(&mut acquire, None);
    assert!(shortest >= SAFETY_LOOK && longest > SAFETY_LOOK + SECOND / 4);
    // Redis tells nobody of a key that expires.
    let (shortest, longest) = rests(&mut acquire, Some(SECOND));
    assert!(shortest > SECOND && longest > shortest && longest < SECOND + SECOND / 100);
    // A policy with a limit is followed by the letter.
    acquire.limits.retry = Retry::jittered(SECOND / 2, Duration::ZERO).max_retries(3);
    assert_eq!(rests(&mut acquire, None), (SECOND / 2, SECOND / 2));
}

#[tokio::test(start_paused = true)]
async fn contenders_rest_longer_each_time_until_it_is_quiet() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    acquire.listen();
    let mut longest_before = Duration::ZERO;
    for looks in 0..10 {
        acquire.rivals.contention = lively(looks);
        let (shortest, longest) = rests(&mut acquire, None);
        assert!(shortest >= SECOND / 1_000 && longest > longest_before, "{looks}");
        let is_next = acquire.rivals.contention == lively(looks + 1);
        assert!(longest < SAFETY_LOOK && is_next, "{looks}");
        longest_before = longest;
    }
    acquire.rivals.contention = lively(10);
    acquire.pause(None, true);
    assert_eq!(acquire.rivals.contention, Contention::Settled);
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
        refusal(&mut acquire).await;
        acquire.rivals.contention = RACE;
        let (_, longest) = rests(&mut acquire, None);
        assert!(millis.contains(&longest.as_millis()), "{longest:?}");
    }
}

/// One node may be without a lock that the others hold for hours.
#[tokio::test(start_paused = true)]
async fn votes_that_contenders_take_from_one_another_are_no_news_for_ever() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let mut look = || {
        let torn = Refusal { is_brief: true, ..refused(held(100 * SECOND), Health::Answering) };
        let rest = acquire.pause_after(torn).unwrap().until - Instant::now();
        rest >= SAFETY_LOOK
    };
    let soon = (0..100).position(|_| look()).unwrap();
    assert!(soon >= 10, "{soon} looks");
    assert!((0..100).all(|_| look()));
}

#[tokio::test(start_paused = true)]
async fn contenders_are_expected_anew_when_a_lock_ends_but_not_when_a_vote_does() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    acquire.rivals.contention = Contention::Settled;
    for (looks, contention) in
        [(1, Contention::Settled), (1, Contention::Settled), (2, Contention::Quiet)]
    {
        let _short = manager.lock("k").ttl(SECOND).await.unwrap();
        for _ in 0..looks {
            let refusal = refusal(&mut acquire).await;
            acquire.pause_after(refusal).unwrap();
        }
        assert_eq!(acquire.rivals.contention, contention);
    }
}

fn refused(error: Error, health: Health) -> Refusal {
    Refusal { error, is_brief: false, is_split: false, blocker: None, health }
}

fn held(free_in: Duration) -> Error {
    Error::AlreadyHeld { key: "k".into(), retry_after: Some(free_in), holder: None, is_done: false }
}

#[tokio::test(start_paused = true)]
async fn who_waits_looks_when_the_lock_ends() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let rest = acquire.pause_after(refused(held(SECOND), Health::Answering)).unwrap();
    let rest = rest.until - Instant::now();
    assert!(rest > SECOND && rest < SECOND + SECOND / 100, "{rest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_ttl_that_was_too_short_three_times_in_a_row_is_given_up() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let goes_on = |is_late| {
        let late = Error::ValidityExpired { key: "k".into(), elapsed: SECOND, ttl: SECOND };
        let error = if is_late { late } else { held(SECOND) };
        acquire.pause_after(refused(error, Health::Answering)).is_ok()
    };
    let outcomes = [true, true, false, true, true, true].map(goes_on);
    assert_eq!(outcomes, [true, true, true, true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn who_cannot_be_served_does_not_wait() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let error = acquire.pause_after(refused(held(SECOND), Health::Unfit)).err();
    assert!(error.is_some_and(|error| error.is_contended()));
}

/// That one node has the lock held by another does not hide that the others do not answer.
#[tokio::test(start_paused = true)]
async fn an_outage_is_told_before_a_lock_that_is_held() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(None));
    let errors = vec![NodeError::new(&"a:1".into(), io::Error::other("no route"))];
    let out = Health::Out(Box::new(RoundSummary { needed: 2, reached: 1, errors, unheard: 0 }));
    acquire.pause_after(refused(held(SECOND), out)).unwrap();
    assert!(acquire.tries.last.is_some_and(|last| last.is_unavailable()));
}

/// Of several keys, the last attempt may have been cut short at another than the one that ends first.
#[tokio::test(start_paused = true)]
async fn whoever_waited_in_vain_is_told_of_one_key() {
    let manager = LockManager::in_memory();
    let mut acquire = acquire(&manager, limits(Some(SECOND)));
    drop(acquire.pause_after(refused(held(SECOND), Health::Answering)));
    advance(SECOND).await;
    acquire.spec.key = Arc::new(manager.keeper().key("l".into(), Fencing::default()).unwrap());
    let cut_short = Error::ValidityExpired { key: "l".into(), elapsed: SECOND, ttl: SECOND };
    let error = acquire.pause_after(refused(cut_short, Health::Unknown)).err().unwrap();
    assert!(error.is_timeout() && error.is_contended() && error.key() == Some("k"), "{error:?}");
}
