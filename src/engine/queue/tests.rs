//! Who is woken, by what, and who holds the lock of a queue.

use std::{io, slice::from_ref, time::Duration};

use futures_util::FutureExt;
use tokio::task::unconstrained;

use super::{
    Signal::{Doubt, Notice, Recovery, Release},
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

fn stand(queues: &Arc<Queues>, keys: &[Arc<Key>]) -> Place {
    queues.stand(&queue_name(keys), keys)
}

fn waiting() -> Arc<Queues> {
    Arc::default()
}

fn out(needed: usize) -> Health {
    let errors = vec![NodeError::new(&"a:1".into(), io::Error::other("no route"))];
    Health::Out(Box::new(RoundSummary { needed, reached: 0, errors, unheard: 0 }))
}

/// The reasons that were heard since.
fn heard(place: &Place, seen: Signals) -> Vec<Signal> {
    let each = [Release, Notice, Doubt, Recovery].chunks(1);
    each.filter(|wake_on| place.has_happened(Event::Signals { seen, wake_on }))
        .flatten()
        .copied()
        .collect()
}

#[test]
fn only_the_first_finds_the_queue_empty_and_has_the_turn() {
    let (waiting, key) = (waiting(), key("k"));
    let places = [(); 3].map(|()| stand(&waiting, &key));
    assert_eq!(places.each_ref().map(|place| place.is_first), [true, false, false]);
    let turns = places.each_ref().map(|place| place.has_happened(Event::Turn));
    assert_eq!(turns, [true, false, false]);
    let elsewhere = stand(&waiting, &self::key("other"));
    assert!(elsewhere.is_first && elsewhere.has_happened(Event::Turn));
}

#[test]
fn the_turn_passes_in_the_order_of_arrival_whoever_leaves() {
    let (waiting, key) = (waiting(), key("k"));
    let [first, second, third, fourth] = [(); 4].map(|()| stand(&waiting, &key));
    drop(second);
    assert!(first.has_happened(Event::Turn) && !third.has_happened(Event::Turn));
    drop(first);
    assert!(third.has_happened(Event::Turn) && !fourth.has_happened(Event::Turn));
    drop(third);
    assert!(fourth.has_happened(Event::Turn));
}

#[test]
fn a_queue_goes_with_its_last() {
    let (waiting, key) = (waiting(), key("k"));
    let places = [stand(&waiting, &key), stand(&waiting, &key)];
    assert!(!waiting.is_empty());
    drop(places);
    assert!(waiting.is_empty());
}

#[test]
fn the_next_is_woken_when_the_head_leaves() {
    let (waiting, key) = (waiting(), key("k"));
    let (first, second) = (stand(&waiting, &key), stand(&waiting, &key));
    let mut turn = Box::pin(unconstrained(second.wait(Event::Turn, None)));
    assert!((&mut turn).now_or_never().is_none());
    drop(first);
    assert!((&mut turn).now_or_never().is_some());
}

#[test]
fn a_release_is_news_once_and_once_more_at_the_first_node() {
    let (waiting, key) = (waiting(), key("k"));
    let place = stand(&waiting, &key);
    let seen = place.news();
    waiting.released("other", 7, || true);
    assert_eq!(place.news(), seen);
    waiting.released("k", 7, || false);
    assert_eq!(heard(&place, seen), [Release, Notice]);
    assert!(place.news().has_any(&[Notice], seen) && !seen.has_any(&[Notice], seen));
    let seen = place.news();
    waiting.released("k", 7, || false);
    assert_eq!(heard(&place, seen), []);
    waiting.released("k", 7, || true);
    assert_eq!(heard(&place, seen), [Notice]);
    let seen = place.news();
    waiting.released("k", 8, || false);
    assert_eq!(heard(&place, seen), [Release, Notice]);
}

#[test]
fn whoever_waits_for_any_of_several_hears_of_each_also_when_others_have_left() {
    let waiting = waiting();
    let [a, b, c] = ["a", "b", "c"].map(|name| key(name)[0].clone());
    let gone = stand(&waiting, &[a, b.clone()]);
    let place = stand(&waiting, &[b, c]);
    drop(gone);
    for (token, key) in [(1, "b"), (2, "c")] {
        let seen = place.news();
        waiting.released(key, token, || false);
        assert!(place.news().has_any(&[Notice], seen), "{key}");
    }
}

#[test]
fn who_stands_aside_lets_the_next_have_its_turn_and_tells_it_what_it_gives_back() {
    let (waiting, key) = (waiting(), key("k"));
    let (first, second) = (stand(&waiting, &key), stand(&waiting, &key));
    let have_turn = || [&first, &second].map(|place| place.has_happened(Event::Turn));
    first.step(true);
    assert_eq!(have_turn(), [false, true]);
    first.step(false);
    assert_eq!(have_turn(), [true, false]);
    first.step(true);
    let seen = second.news();
    drop(first);
    assert!(second.news().has_any(&[Notice], seen));
}

#[test]
fn what_is_known_of_the_locks_is_shared_by_those_who_wait_for_any_of_them() {
    let waiting = waiting();
    let [a, b] = ["a", "b"].map(|name| key(name)[0].clone());
    assert!(stand(&waiting, from_ref(&a)).slots().is_none());
    let both = [a, b];
    let (one, other) = (stand(&waiting, &both), stand(&waiting, &both));
    let slots = one.slots().unwrap();
    assert!(Arc::ptr_eq(&slots, &other.slots().unwrap()));
    let are_free = || slots.find(|slot| *slot == Slot::Free);
    assert!(are_free().is_empty() && slots.release("b", 7) && !slots.release("b", 7));
    assert!(!slots.release("c", 7), "it is none of them");
    slots.free("b");
    assert_eq!(are_free(), [1]);
}

#[test]
fn what_is_known_to_lie_under_a_key_for_long_is_not_asked_for_again() {
    let (a, now) = (key("a"), Instant::now());
    let (slots, [one, other]) = (Slots::new(&a), [(); 2].map(|()| OwnerToken::random()));
    assert!(!slots.note_value(0, one.clone(), now), "nobody knows when it ends");
    slots.note_end(0, Some(now + SECOND));
    assert!(slots.note_value(0, one.clone(), now) && !slots.note_value(0, one, now + SECOND));
    slots.note_end(0, Some(now + SECOND));
    assert!(!slots.note_value(0, other, now), "it is another's");
}

#[test]
fn an_outage_that_a_queue_meets_began_with_the_first_round_for_any_key() {
    let (waiting, start) = (waiting(), Instant::now());
    waiting.note(&key("other")[0], start, &out(2));
    let place = stand(&waiting, &key("k"));
    assert_eq!(place.outage_began(), None);
    waiting.note(&key("k")[0], start + SECOND, &out(2));
    assert_eq!(place.outage_began(), Some(start));
}

#[test]
fn a_group_hears_which_of_its_keys_is_free_and_is_forgotten_with_its_last_waiter() {
    let waiting = waiting();
    let place = stand(&waiting, &[key("a"), key("b"), key("c")].concat());
    waiting.released("c", 7, || false);
    assert_eq!(place.slots().unwrap().find(|slot| *slot == Slot::Free), [2]);
    drop(place);
    assert!(lock(&waiting.state).groups.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_outage_wakes_also_those_behind_the_head() {
    let waiting = waiting();
    let began = Instant::now();
    let [_head, next] = [(); 2].map(|()| stand(&waiting, &key("k")));
    let waits = tokio::time::timeout(SECOND, next.wait(Event::Turn, None));
    let (woken, ()) =
        tokio::join!(biased; waits, async { waiting.note(&key("k")[0], began, &out(1)) });
    assert!(woken.is_ok() && began.elapsed().is_zero());
}

#[test]
fn a_doubt_is_no_notice() {
    let (waiting, key) = (waiting(), key("k"));
    let place = stand(&waiting, &key);
    let seen = place.news();
    waiting.doubt("k");
    assert_eq!(heard(&place, seen), [Doubt]);
    assert!(!place.news().has_any(&[Notice], seen));
    assert_eq!(heard(&place, place.news()), []);
}

#[test]
fn a_node_that_is_back_is_news_for_those_who_wait_for_one() {
    let (waiting, key) = (waiting(), key("k"));
    let (place, elsewhere) = (stand(&waiting, &key), stand(&waiting, &self::key("other")));
    let seen = place.news();
    waiting.recovered();
    assert_eq!(heard(&place, seen), [Recovery]);
    assert_eq!(heard(&elsewhere, seen), [Recovery]);
    let known = seen.catch_up(Recovery, place.news());
    assert_eq!(heard(&place, known), []);
}

#[test]
fn news_wakes_the_head() {
    let (waiting, key) = (waiting(), key("k"));
    let tell: [fn(&Queues); 3] = [
        |waiting| waiting.released("k", 7, || false),
        |waiting| waiting.doubt("k"),
        Queues::recovered,
    ];
    for (tell, wake_on) in tell.iter().zip([&[Notice], &[Doubt], &[Recovery]]) {
        let place = stand(&waiting, &key);
        let news = Event::Signals { seen: place.news(), wake_on };
        let mut wait = Box::pin(unconstrained(place.wait(news, None)));
        assert!((&mut wait).now_or_never().is_none());
        tell(&waiting);
        assert!((&mut wait).now_or_never().is_some(), "{wake_on:?}");
    }
}

#[test]
fn an_outage_begins_with_its_first_round_and_tells_the_last() {
    let (waiting, key, start) = (waiting(), key("k"), Instant::now());
    let place = stand(&waiting, &key);
    assert!(waiting.outage("k").is_none() && place.outage_began().is_none());
    waiting.note(&key[0], start, &out(2));
    waiting.note(&key[0], start + SECOND, &out(3));
    waiting.note(&key[0], start + SECOND, &Health::Unknown);
    let outage = waiting.outage("k").unwrap();
    assert_eq!((outage.began, outage.shortage.needed), (start, 3));
    assert_eq!(place.outage_began(), Some(start));
    waiting.note(&key[0], start + 2 * SECOND, &Health::Answering);
    assert!(waiting.outage("k").is_none() && place.outage_began().is_none());
}

#[test]
fn an_outage_counts_from_its_first_round_and_ends_only_for_keys_that_are_answered() {
    let (waiting, out_of, answered) = (waiting(), key("out"), key("answered"));
    let (here, there, start) =
        (stand(&waiting, &out_of), stand(&waiting, &answered), Instant::now());
    waiting.note(&out_of[0], start, &out(2));
    // Nobody there has met it yet.
    assert_eq!(there.outage_began(), None);
    waiting.note(&answered[0], start + SECOND, &out(2));
    assert_eq!(there.outage_began(), Some(start));
    waiting.note(&answered[0], start + SECOND, &Health::Answering);
    assert_eq!((here.outage_began(), there.outage_began()), (Some(start), None));
}

#[test]
fn whoever_waits_learns_of_an_outage_once() {
    let (waiting, key, start) = (waiting(), key("k"), Instant::now());
    let (_head, second) = (stand(&waiting, &key), stand(&waiting, &key));
    let elsewhere = stand(&waiting, &self::key("other"));
    let seen = elsewhere.news();
    let mut turn = Box::pin(unconstrained(second.wait(Event::Turn, None)));
    let news = Event::Signals { seen, wake_on: &[Doubt] };
    let mut other = Box::pin(unconstrained(elsewhere.wait(news, None)));
    assert!((&mut turn).now_or_never().is_none() && (&mut other).now_or_never().is_none());
    waiting.note(&key[0], start, &out(2));
    assert!((&mut turn).now_or_never().is_some() && (&mut other).now_or_never().is_some());
    // They look whether it is theirs too, for which there is one reason.
    assert_eq!(heard(&elsewhere, seen), [Doubt]);
    let seen = elsewhere.news();
    waiting.note(&key[0], start + SECOND, &out(2));
    assert_eq!(heard(&elsewhere, seen), []);
}

#[test]
fn an_outage_of_a_key_that_nobody_waits_for_is_no_reason_to_look() {
    let (waiting, start) = (waiting(), Instant::now());
    let place = stand(&waiting, &key("k"));
    let seen = place.news();
    waiting.note(&key("other")[0], start, &out(2));
    assert_eq!((place.news(), place.outage_began()), (seen, None));
}

#[test]
fn whoever_takes_the_lock_tells_the_next_until_it_is_released() {
    let (waiting, key) = (waiting(), key("k"));
    let (first, second) = (stand(&waiting, &key), stand(&waiting, &key));
    let holder = LocalHolder { until: Instant::now(), seen: first.news() };
    assert!(second.holder().is_none());
    first.leave_to(holder);
    assert_eq!(second.holder().map(|holder| holder.until), Some(holder.until));
    waiting.doubt("k");
    assert!(second.holder().is_some());
    waiting.released("k", 7, || false);
    assert!(second.holder().is_none());
}

#[test]
fn nobody_is_left_to_be_told_who_took_the_lock() {
    let (waiting, key) = (waiting(), key("k"));
    let only = stand(&waiting, &key);
    let holder = LocalHolder { until: Instant::now(), seen: only.news() };
    only.leave_to(holder);
    assert!(waiting.is_empty());
}

#[test]
fn everything_has_happened_once_it_is_closed() {
    let (waiting, key) = (waiting(), key("k"));
    let (head, second) = (stand(&waiting, &key), stand(&waiting, &key));
    let news = Event::Signals { seen: head.news(), wake_on: &[Notice] };
    let mut waits = [(&head, news), (&second, Event::Turn)]
        .map(|(place, event)| Box::pin(unconstrained(place.wait(event, None))));
    assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));
    waiting.close();
    assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_some()));
}
