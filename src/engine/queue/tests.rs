//! Who is woken, by what, and who holds the lock of a queue.

use std::{io, slice::from_ref, time::Duration};

use futures_util::FutureExt;
use tokio::task::unconstrained;

use super::{
    Signal::{MaybeFree, Reconnected, Release, Resync},
    slots::Slot,
    *,
};
use crate::{
    claim::tally::RoundSummary,
    error::NodeError,
    types::{key::Fencing, token::OwnerToken},
};

const SECOND: Duration = Duration::from_secs(1);

fn key(name: &str) -> [Arc<Key>; 1] {
    [Key::new("", name.to_owned(), Fencing::default()).unwrap().into()]
}

fn enqueue(queues: &Arc<Queues>, keys: &[Arc<Key>]) -> QueueGuard {
    queues.enqueue(&queue_name(keys), keys)
}

fn queues() -> Arc<Queues> {
    Arc::default()
}

fn outage_health(needed: usize) -> QuorumHealth {
    let errors = vec![NodeError::new(&"a:1".into(), io::Error::other("no route"))];
    QuorumHealth::Outage(Box::new(RoundSummary { needed, reached: 0, errors, unheard: 0 }))
}

/// The reasons that were heard since.
fn new_signals(queue_guard: &QueueGuard, seen: SignalCounts) -> Vec<Signal> {
    let signals = [Release, MaybeFree, Resync, Reconnected].chunks(1);
    signals
        .filter(|wake_on| queue_guard.is_ready(Event::Signal { seen, wake_on }))
        .flatten()
        .copied()
        .collect()
}

#[test]
fn only_the_first_finds_the_queue_empty_and_has_the_turn() {
    let (queues, key) = (queues(), key("k"));
    let queue_guards = [(); 3].map(|()| enqueue(&queues, &key));
    assert_eq!(
        queue_guards.each_ref().map(|queue_guard| queue_guard.is_first),
        [true, false, false]
    );
    let turns = queue_guards.each_ref().map(|queue_guard| queue_guard.is_ready(Event::Turn));
    assert_eq!(turns, [true, false, false]);
    let other_queue = enqueue(&queues, &self::key("other"));
    assert!(other_queue.is_first && other_queue.is_ready(Event::Turn));
}

#[test]
fn the_turn_passes_in_the_order_of_arrival_whoever_leaves() {
    let (queues, key) = (queues(), key("k"));
    let [first, second, third, fourth] = [(); 4].map(|()| enqueue(&queues, &key));
    drop(second);
    assert!(first.is_ready(Event::Turn) && !third.is_ready(Event::Turn));
    drop(first);
    assert!(third.is_ready(Event::Turn) && !fourth.is_ready(Event::Turn));
    drop(third);
    assert!(fourth.is_ready(Event::Turn));
}

#[test]
fn a_queue_goes_with_its_last() {
    let (queues, key) = (queues(), key("k"));
    let queue_guards = [enqueue(&queues, &key), enqueue(&queues, &key)];
    assert!(!queues.is_empty());
    drop(queue_guards);
    assert!(queues.is_empty());
}

#[test]
fn the_next_is_woken_when_the_head_leaves() {
    let (queues, key) = (queues(), key("k"));
    let (first, second) = (enqueue(&queues, &key), enqueue(&queues, &key));
    let mut turn = Box::pin(unconstrained(second.wait(Event::Turn, None)));
    assert!((&mut turn).now_or_never().is_none());
    drop(first);
    assert!((&mut turn).now_or_never().is_some());
}

#[test]
fn a_release_is_news_once_and_once_more_at_the_first_node() {
    let (queues, key) = (queues(), key("k"));
    let queue_guard = enqueue(&queues, &key);
    let seen = queue_guard.signal_counts();
    queues.on_released("other", 7, || true);
    assert_eq!(queue_guard.signal_counts(), seen);
    queues.on_released("k", 7, || false);
    assert_eq!(new_signals(&queue_guard, seen), [Release, MaybeFree]);
    assert!(
        queue_guard.signal_counts().has_new(&[MaybeFree], seen)
            && !seen.has_new(&[MaybeFree], seen)
    );
    let seen = queue_guard.signal_counts();
    queues.on_released("k", 7, || false);
    assert_eq!(new_signals(&queue_guard, seen), []);
    queues.on_released("k", 7, || true);
    assert_eq!(new_signals(&queue_guard, seen), [MaybeFree]);
    let seen = queue_guard.signal_counts();
    queues.on_released("k", 8, || false);
    assert_eq!(new_signals(&queue_guard, seen), [Release, MaybeFree]);
}

#[test]
fn whoever_waits_for_any_of_several_hears_of_each_also_when_others_have_left() {
    let queues = queues();
    let [a, b, c] = ["a", "b", "c"].map(|name| key(name)[0].clone());
    let dropped = enqueue(&queues, &[a, b.clone()]);
    let queue_guard = enqueue(&queues, &[b, c]);
    drop(dropped);
    for (token, key) in [(1, "b"), (2, "c")] {
        let seen = queue_guard.signal_counts();
        queues.on_released(key, token, || false);
        assert!(queue_guard.signal_counts().has_new(&[MaybeFree], seen), "{key}");
    }
}

#[test]
fn who_stands_aside_lets_the_next_have_its_turn_and_tells_it_what_it_gives_back() {
    let (queues, key) = (queues(), key("k"));
    let (first, second) = (enqueue(&queues, &key), enqueue(&queues, &key));
    let have_turn = || [&first, &second].map(|queue_guard| queue_guard.is_ready(Event::Turn));
    first.set_yielded(true);
    assert_eq!(have_turn(), [false, true]);
    first.set_yielded(false);
    assert_eq!(have_turn(), [true, false]);
    first.set_yielded(true);
    let seen = second.signal_counts();
    drop(first);
    assert!(second.signal_counts().has_new(&[MaybeFree], seen));
}

#[test]
fn what_is_known_of_the_locks_is_shared_by_those_who_wait_for_any_of_them() {
    let queues = queues();
    let [a, b] = ["a", "b"].map(|name| key(name)[0].clone());
    assert!(enqueue(&queues, from_ref(&a)).slots().is_none());
    let both = [a, b];
    let (one, other) = (enqueue(&queues, &both), enqueue(&queues, &both));
    let slots = one.slots().unwrap();
    assert!(Arc::ptr_eq(&slots, &other.slots().unwrap()));
    let free_slots = || slots.find(|slot| *slot == Slot::Free);
    assert!(
        free_slots().is_empty() && slots.record_release("b", 7) && !slots.record_release("b", 7)
    );
    assert!(!slots.record_release("c", 7), "it is none of them");
    slots.mark_free("b");
    assert_eq!(free_slots(), [1]);
}

#[test]
fn what_is_known_to_lie_under_a_key_for_long_is_not_asked_for_again() {
    let (a, now) = (key("a"), Instant::now());
    let (slots, [one, other]) = (Slots::new(&a), [(); 2].map(|()| OwnerToken::random()));
    assert!(!slots.record_value(0, one.clone(), now), "nobody knows when it ends");
    slots.record_expiry(0, Some(now + SECOND));
    assert!(slots.record_value(0, one.clone(), now) && !slots.record_value(0, one, now + SECOND));
    slots.record_expiry(0, Some(now + SECOND));
    assert!(!slots.record_value(0, other, now), "it is another's");
}

#[test]
fn an_outage_that_a_queue_meets_began_with_the_first_round_for_any_key() {
    let (queues, start) = (queues(), Instant::now());
    queues.record_health(&key("other")[0], start, &outage_health(2));
    let queue_guard = enqueue(&queues, &key("k"));
    assert_eq!(queue_guard.outage_since(), None);
    queues.record_health(&key("k")[0], start + SECOND, &outage_health(2));
    assert_eq!(queue_guard.outage_since(), Some(start));
}

#[test]
fn a_group_hears_which_of_its_keys_is_free_and_is_forgotten_with_its_last_waiter() {
    let queues = queues();
    let queue_guard = enqueue(&queues, &[key("a"), key("b"), key("c")].concat());
    queues.on_released("c", 7, || false);
    assert_eq!(queue_guard.slots().unwrap().find(|slot| *slot == Slot::Free), [2]);
    drop(queue_guard);
    assert!(lock(&queues.state).groups.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_outage_wakes_also_those_behind_the_head() {
    let queues = queues();
    let started = Instant::now();
    let [_head, next] = [(); 2].map(|()| enqueue(&queues, &key("k")));
    let wait = tokio::time::timeout(SECOND, next.wait(Event::Turn, None));
    let (woken, ()) = tokio::join!(biased; wait, async { queues.record_health(&key("k")[0], started, &outage_health(1)) });
    assert!(woken.is_ok() && started.elapsed().is_zero());
}

#[test]
fn a_doubt_is_no_notice() {
    let (queues, key) = (queues(), key("k"));
    let queue_guard = enqueue(&queues, &key);
    let seen = queue_guard.signal_counts();
    queues.resync("k");
    assert_eq!(new_signals(&queue_guard, seen), [Resync]);
    assert!(!queue_guard.signal_counts().has_new(&[MaybeFree], seen));
    assert_eq!(new_signals(&queue_guard, queue_guard.signal_counts()), []);
}

#[test]
fn a_node_that_is_back_is_news_for_those_who_wait_for_one() {
    let (queues, key) = (queues(), key("k"));
    let (queue_guard, other_queue) =
        (enqueue(&queues, &key), enqueue(&queues, &self::key("other")));
    let seen = queue_guard.signal_counts();
    queues.on_reconnected();
    assert_eq!(new_signals(&queue_guard, seen), [Reconnected]);
    assert_eq!(new_signals(&other_queue, seen), [Reconnected]);
    let caught_up = seen.mark_seen(Reconnected, queue_guard.signal_counts());
    assert_eq!(new_signals(&queue_guard, caught_up), []);
}

#[test]
fn news_wakes_the_head() {
    let (queues, key) = (queues(), key("k"));
    let notify: [fn(&Queues); 3] = [
        |queues| queues.on_released("k", 7, || false),
        |queues| queues.resync("k"),
        Queues::on_reconnected,
    ];
    for (notify, wake_on) in notify.iter().zip([&[MaybeFree], &[Resync], &[Reconnected]]) {
        let queue_guard = enqueue(&queues, &key);
        let event = Event::Signal { seen: queue_guard.signal_counts(), wake_on };
        let mut wait = Box::pin(unconstrained(queue_guard.wait(event, None)));
        assert!((&mut wait).now_or_never().is_none());
        notify(&queues);
        assert!((&mut wait).now_or_never().is_some(), "{wake_on:?}");
    }
}

#[test]
fn an_outage_begins_with_its_first_round_and_tells_the_last() {
    let (queues, key, start) = (queues(), key("k"), Instant::now());
    let queue_guard = enqueue(&queues, &key);
    assert!(queues.outage("k").is_none() && queue_guard.outage_since().is_none());
    queues.record_health(&key[0], start, &outage_health(2));
    queues.record_health(&key[0], start + SECOND, &outage_health(3));
    queues.record_health(&key[0], start + SECOND, &QuorumHealth::Unknown);
    let outage = queues.outage("k").unwrap();
    assert_eq!((outage.started, outage.summary.needed), (start, 3));
    assert_eq!(queue_guard.outage_since(), Some(start));
    queues.record_health(&key[0], start + 2 * SECOND, &QuorumHealth::Available);
    assert!(queues.outage("k").is_none() && queue_guard.outage_since().is_none());
}

#[test]
fn an_outage_counts_from_its_first_round_and_ends_only_for_keys_that_are_answered() {
    let (queues, failing, healthy) = (queues(), key("out"), key("answered"));
    let (failing_guard, healthy_guard, start) =
        (enqueue(&queues, &failing), enqueue(&queues, &healthy), Instant::now());
    queues.record_health(&failing[0], start, &outage_health(2));
    // Nobody there has met it yet.
    assert_eq!(healthy_guard.outage_since(), None);
    queues.record_health(&healthy[0], start + SECOND, &outage_health(2));
    assert_eq!(healthy_guard.outage_since(), Some(start));
    queues.record_health(&healthy[0], start + SECOND, &QuorumHealth::Available);
    assert_eq!((failing_guard.outage_since(), healthy_guard.outage_since()), (Some(start), None));
}

#[test]
fn whoever_waits_learns_of_an_outage_once() {
    let (queues, key, start) = (queues(), key("k"), Instant::now());
    let (_head, second) = (enqueue(&queues, &key), enqueue(&queues, &key));
    let other_queue = enqueue(&queues, &self::key("other"));
    let seen = other_queue.signal_counts();
    let mut turn = Box::pin(unconstrained(second.wait(Event::Turn, None)));
    let event = Event::Signal { seen, wake_on: &[Resync] };
    let mut other = Box::pin(unconstrained(other_queue.wait(event, None)));
    assert!((&mut turn).now_or_never().is_none() && (&mut other).now_or_never().is_none());
    queues.record_health(&key[0], start, &outage_health(2));
    assert!((&mut turn).now_or_never().is_some() && (&mut other).now_or_never().is_some());
    // They look whether it is theirs too, for which there is one reason.
    assert_eq!(new_signals(&other_queue, seen), [Resync]);
    let seen = other_queue.signal_counts();
    queues.record_health(&key[0], start + SECOND, &outage_health(2));
    assert_eq!(new_signals(&other_queue, seen), []);
}

#[test]
fn an_outage_of_a_key_that_nobody_waits_for_is_no_reason_to_look() {
    let (queues, start) = (queues(), Instant::now());
    let queue_guard = enqueue(&queues, &key("k"));
    let seen = queue_guard.signal_counts();
    queues.record_health(&key("other")[0], start, &outage_health(2));
    assert_eq!((queue_guard.signal_counts(), queue_guard.outage_since()), (seen, None));
}

#[test]
fn whoever_takes_the_lock_tells_the_next_until_it_is_released() {
    let (queues, key) = (queues(), key("k"));
    let (first, second) = (enqueue(&queues, &key), enqueue(&queues, &key));
    let holder = LocalHolder { max_expiry: Instant::now(), seen: first.signal_counts() };
    assert!(second.holder().is_none());
    first.leave_as_holder(holder);
    assert_eq!(second.holder().map(|holder| holder.max_expiry), Some(holder.max_expiry));
    queues.resync("k");
    assert!(second.holder().is_some());
    queues.on_released("k", 7, || false);
    assert!(second.holder().is_none());
}

#[test]
fn nobody_is_left_to_be_told_who_took_the_lock() {
    let (queues, key) = (queues(), key("k"));
    let only = enqueue(&queues, &key);
    let holder = LocalHolder { max_expiry: Instant::now(), seen: only.signal_counts() };
    only.leave_as_holder(holder);
    assert!(queues.is_empty());
}

#[test]
fn everything_has_happened_once_it_is_closed() {
    let (queues, key) = (queues(), key("k"));
    let (head, second) = (enqueue(&queues, &key), enqueue(&queues, &key));
    let event = Event::Signal { seen: head.signal_counts(), wake_on: &[MaybeFree] };
    let mut waits = [(&head, event), (&second, Event::Turn)]
        .map(|(queue_guard, event)| Box::pin(unconstrained(queue_guard.wait(event, None))));
    assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));
    queues.close();
    assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_some()));
}
