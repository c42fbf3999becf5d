//! How renewals are scheduled, sent, judged and told.

use futures_util::future::join_all;
#[cfg(feature = "test-util")]
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{advance, timeout};

use super::*;
use crate::{
    Error, LockGuard, LockManager, LossReason, Node,
    claim::{
        command::{ConnectionId, Outcome, Request, Response},
        options::RenewalConfig,
        tally::RoundSummary,
    },
    error::NodeError,
};

const SECOND: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_millis(1);
const LONG: Duration = Duration::from_secs(10);
const TTL: Duration = Duration::from_secs(3600);

/// A schedule of its own for the locks of a manager, which renews none of them itself.
struct Fixture {
    nodes: Vec<Node>,
    manager: LockManager,
    scheduler: Scheduler,
    /// How often its locks are renewed.
    interval: Duration,
}

impl Fixture {
    fn new(nodes: usize) -> Self {
        Self::with_nodes((0..nodes).map(|_| Node::in_memory()).collect())
    }

    fn with_nodes(nodes: Vec<Node>) -> Self {
        let manager = LockManager::quorum(nodes.clone()).build().unwrap();
        let engine = manager.engine();
        let scheduler = Scheduler::new(engine.quorum.clone(), engine.registry.clone());
        Self { nodes, manager, scheduler, interval: INTERVAL }
    }

    /// Takes a lock that is due to be renewed at once.
    async fn lock_and_schedule(&mut self, key: &str) -> LockGuard {
        let guard = self.lock(key, TTL, |_, _| {}).await;
        self.scheduler.add(guard.claim());
        guard
    }

    /// Takes a lock; `listen` is called at its events.
    async fn lock(
        &self,
        key: &str,
        ttl: Duration,
        on_event: impl Fn(&Claim, &RenewalEvent) + Send + Sync + 'static,
    ) -> LockGuard {
        let guard = self.manager.lock(key).ttl(ttl).await.unwrap();
        let mut renewal = RenewalConfig::new();
        let claim = Arc::downgrade(guard.claim());
        renewal.every = Some(self.interval);
        renewal.on_event = Some(Arc::new(move |event| on_event(&claim.upgrade().unwrap(), event)));
        guard.claim().enable_renewal(renewal.into());
        guard
    }

    /// Deletes a key at the first node behind its holder's back.
    async fn delete_on_first_node(&self, guard: &LockGuard) {
        let manager = self.first_node_manager();
        let request = manager.lock(guard.key()).owner(guard.owner_token().clone());
        request.acquire_or_extend().await.unwrap().release().await.unwrap();
        assert!(!self.is_on_first_node(guard).await);
    }

    async fn is_on_first_node(&self, guard: &LockGuard) -> bool {
        self.first_node_manager().inspect(guard.key()).await.unwrap().is_held()
    }

    /// The next batch, unless there is none for long.
    async fn next_batch(&mut self) -> Option<Batch> {
        timeout(LONG, self.scheduler.next()).await.ok()
    }

    fn first_node_manager(&self) -> LockManager {
        LockManager::single(self.nodes[0].clone()).build().unwrap()
    }
}

/// The renewal of a lock on three nodes, of which so many have confirmed it, and the others not answered.
fn item(guard: &LockGuard, confirmed: usize) -> PendingRenewal {
    let claim = guard.claim();
    let extension = claim.next_extension(clock::now()).unwrap();
    let deadline = claim.valid_until().unwrap();
    let mut item =
        PendingRenewal { claim: claim.clone(), extension, old_deadline: deadline, round: 0 };
    let (command, sent) = (item.touch(TouchMode::Extend), clock::now());
    item.round = claim.begin_round(0..3);
    let request = Request { command, round: item.round, sent_at: sent };
    for node in 0..3 {
        assert!(claim.begin_send(node, command));
        let outcome = if node < confirmed {
            let (token, expires_in) = (guard.fencing_token().get(), item.extension.ttl);
            Outcome::Replied(Response::Ours { token, expires_in })
        } else {
            let error = std::io::Error::other("no route");
            Outcome::TimedOut(NodeError::new(&"a:1".into(), error))
        };
        claim.record_outcome(node, request, ConnectionId::default(), outcome).wake(claim);
    }
    item
}

fn round_summary(item: &PendingRenewal) -> RoundSummary {
    item.claim.read(|state| state.summary(item.round))
}

/// What is due after a renewal, and in what time.
fn timers_after(item: &PendingRenewal) -> Vec<(TimerKind, Duration)> {
    let mut due = Vec::new();
    item.finish(2, &mut due);
    due.into_iter().map(|(at, _, kind)| (kind, at - clock::now())).collect()
}

/// How many of the locks have moved their deadlines since.
fn count_renewed(guards: &[LockGuard], old_deadlines: &[Instant]) -> usize {
    guards
        .iter()
        .zip(old_deadlines)
        .filter(|(guard, old_deadlines)| guard.valid_until() > **old_deadlines)
        .count()
}

fn deadlines(guards: &[LockGuard]) -> Vec<Instant> {
    guards.iter().map(LockGuard::valid_until).collect()
}

#[tokio::test(start_paused = true)]
async fn no_more_batches_are_under_way_than_leave_room_for_acquires() {
    for nodes in [1, 3] {
        let (mut fixture, mut guards) = (Fixture::new(nodes), Vec::new());
        let mut in_flight = Vec::new();
        for n in 0..MAX_BATCHES {
            guards.push(fixture.lock_and_schedule(&n.to_string()).await);
            in_flight.push(fixture.next_batch().await.expect("room"));
        }
        let last = fixture.lock_and_schedule("one more").await;
        let valid_until = last.valid_until();
        assert!(fixture.next_batch().await.is_none(), "no room");
        in_flight.pop().unwrap().await;
        fixture.next_batch().await.expect("room for one").await;
        assert!(last.valid_until() > valid_until, "it is the one that had no room");
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_due_soon_goes_along_and_what_is_due_later_does_not() {
    let (mut fixture, mut guards, start) = (Fixture::new(3), Vec::new(), clock::now());
    for (key, gap) in [("first", 0), ("soon", 15), ("later", 10)] {
        advance(Duration::from_millis(gap)).await;
        guards.push(fixture.lock_and_schedule(key).await);
    }
    let batch = fixture.scheduler.take_due(start + INTERVAL).unwrap();
    let keys: Vec<_> = batch.iter().map(|item| item.claim.key()).collect();
    assert_eq!(keys, ["first", "soon"]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_of_so_many_locks_and_the_next_has_the_rest() {
    let (mut fixture, mut guards) = (Fixture::new(3), Vec::new());
    for n in 0..=MAX_BATCH_SIZE {
        guards.push(fixture.lock_and_schedule(&n.to_string()).await);
    }
    let old_deadlines = deadlines(&guards);
    advance(INTERVAL).await;
    let (first, second) =
        (fixture.next_batch().await.unwrap(), fixture.next_batch().await.unwrap());
    first.await;
    assert_eq!(count_renewed(&guards, &old_deadlines), MAX_BATCH_SIZE);
    second.await;
    assert_eq!(count_renewed(&guards, &old_deadlines), MAX_BATCH_SIZE + 1);
}

/// It costs no more to watch one more lock where there are many, and yet those that are gone do not pile up.
#[tokio::test(start_paused = true)]
async fn locks_that_are_gone_are_swept_out_little_by_little() {
    let (mut fixture, mut guards) = (Fixture::new(3), Vec::new());
    for n in 0..500 {
        guards.push(fixture.lock_and_schedule(&n.to_string()).await);
    }
    for n in 500..5_000 {
        let before = fixture.scheduler.expiry_timers.len();
        drop(fixture.lock_and_schedule(&n.to_string()).await);
        assert!(before - fixture.scheduler.expiry_timers.len().min(before) <= 2, "a few at a time");
    }
    for remaining in [fixture.scheduler.renewal_timers.len(), fixture.scheduler.expiry_timers.len()]
    {
        assert!((500..=1_000).contains(&remaining), "{remaining} are left");
    }
}

/// Those that were due for longest need not be those that end first.
#[tokio::test(start_paused = true)]
async fn of_thousands_that_are_due_those_that_end_first_are_renewed_first() {
    let (mut fixture, mut guards) = (Fixture::new(1), Vec::new());
    for n in 0..MAX_LOCKS_PER_PASS - 10 {
        guards.push(fixture.lock_and_schedule(&n.to_string()).await);
    }
    for n in 0..10 {
        let guard = fixture.lock(&format!("short {n}"), SECOND, |_, _| {}).await;
        fixture.scheduler.add(guard.claim());
        guards.push(guard);
    }
    advance(SECOND / 2).await;
    let first = fixture.scheduler.take_due(clock::now()).unwrap();
    let short = first.iter().take_while(|item| item.claim.key().starts_with("short")).count();
    assert_eq!((short, first.len()), (10, MAX_BATCH_SIZE));
}

/// A pass that went through all of them again and again would leave no time for anything else.
#[tokio::test(start_paused = true)]
async fn due_locks_stay_where_they_are_while_there_is_no_room_for_a_batch() {
    let (mut fixture, mut guards) = (Fixture::new(1), Vec::new());
    let total = (MAX_BATCHES + 2) * MAX_BATCH_SIZE;
    for n in 0..total {
        guards.push(fixture.lock_and_schedule(&n.to_string()).await);
    }
    let old_deadlines = deadlines(&guards);
    advance(SECOND).await;
    let mut in_flight = Vec::new();
    for _ in 0..MAX_BATCHES {
        in_flight.push(fixture.next_batch().await.expect("room"));
    }
    assert!(fixture.next_batch().await.is_none(), "no room");
    let waiting = fixture.scheduler.ready.clone();
    assert_eq!(waiting.len(), 2 * MAX_BATCH_SIZE);
    assert!(
        fixture.scheduler.take_due(clock::now()).is_none()
            && fixture.scheduler.ready.keys().eq(waiting.keys())
    );
    // Each that ends makes room for another at once.
    let now = clock::now();
    for _ in 0..2 {
        in_flight.remove(0).await;
        in_flight.push(fixture.next_batch().await.expect("room for one"));
    }
    join_all(in_flight).await;
    assert_eq!((count_renewed(&guards, &old_deadlines), clock::now()), (total, now));
}

/// How many locks are asked for within so long, if nothing comes of it.
#[cfg(feature = "test-util")]
async fn count_renewals_sent(fixture: &mut Fixture, duration: Duration) -> usize {
    let (mut batches, mut sent, deadline) = (FuturesUnordered::new(), 0, Instant::now() + duration);
    loop {
        tokio::select! {
            biased;
            () = sleep_until(deadline) => return sent,
            batch = fixture.scheduler.next() => batches.push(batch),
            Some(()) = batches.next(), if !batches.is_empty() => sent += MAX_BATCH_SIZE,
        }
    }
}

/// It would have to work off all of them when it is back, before the renewals that count.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn a_server_that_hangs_is_not_asked_for_thousands_of_locks_again_and_again() {
    let (node, faults) = Node::in_memory_with_faults();
    let mut fixture = Fixture { interval: TTL / 10, ..Fixture::with_nodes(vec![node]) };
    let mut guards = Vec::new();
    for n in 0..20 * MAX_BATCH_SIZE {
        guards.push(fixture.lock_and_schedule(&n.to_string()).await);
    }
    let old_deadlines = deadlines(&guards);
    advance(TTL / 10).await;
    faults.hang();
    let seconds = 25;
    let sent = count_renewals_sent(&mut fixture, seconds * SECOND).await;
    // A few batches for each node timeout, once those have failed that were under way at first.
    let max = (MAX_BATCHES + MIN_BATCHES * 2 * seconds as usize) * MAX_BATCH_SIZE;
    assert!((MAX_BATCH_SIZE..=max).contains(&sent), "{sent} of at most {max}");
    faults.up();
    count_renewals_sent(&mut fixture, 2 * SECOND).await;
    assert_eq!(count_renewed(&guards, &old_deadlines), guards.len());
}

#[tokio::test(start_paused = true)]
async fn a_key_that_a_minority_has_lost_is_put_back() {
    let mut fixture = Fixture::new(3);
    let guard = fixture.lock_and_schedule("k").await;
    fixture.delete_on_first_node(&guard).await;
    fixture.next_batch().await.unwrap().await;
    assert!(fixture.is_on_first_node(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn a_key_is_not_put_back_once_the_deadline_of_before_is_over() {
    let mut fixture = Fixture::new(3);
    let guard = fixture.lock_and_schedule("k").await;
    let (batch, deadline) = (fixture.next_batch().await.unwrap(), guard.valid_until());
    guard.extend(2 * TTL).await.unwrap();
    fixture.delete_on_first_node(&guard).await;
    advance(deadline - Instant::now()).await;
    batch.await;
    assert!(guard.is_valid() && !fixture.is_on_first_node(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn a_key_is_put_back_only_if_a_majority_has_confirmed_the_renewal() {
    for (confirmed, is_restored) in [(1, false), (2, true)] {
        let fixture = Fixture::new(3);
        let guard = fixture.lock("k", TTL, |_, _| {}).await;
        fixture.delete_on_first_node(&guard).await;
        let claim = guard.claim();
        let request = Request {
            command: claim.touch_command(TTL, TouchMode::Extend),
            round: 0,
            sent_at: clock::now(),
        };
        let mut item = item(&guard, 0);
        let nodes = &fixture.scheduler.quorum;
        // The first has lost it, and of the others so many have confirmed.
        item.round = nodes.send_round(claim, 0..=confirmed, request.command, request.sent_at);
        item.heal(nodes).await;
        assert_eq!(fixture.is_on_first_node(&guard).await, is_restored);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_of_a_lock_that_is_lost_in_its_renewal_is_not_put_back() {
    let mut fixture = Fixture::new(3);
    let lose = |claim: &Claim, event: &RenewalEvent| {
        if matches!(event, RenewalEvent::Renewed { .. }) {
            claim.mark_lost(LossReason::Closed);
        }
    };
    let guard = fixture.lock("k", TTL, lose).await;
    fixture.scheduler.add(guard.claim());
    fixture.delete_on_first_node(&guard).await;
    fixture.next_batch().await.unwrap().await;
    assert!(!guard.is_valid() && !fixture.is_on_first_node(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn a_deadline_is_judged_anew_only_if_it_has_moved_back() {
    let guard = Fixture::new(3).lock("k", 100 * SECOND, |_, _| {}).await;
    let valid_until = guard.claim().valid_until().unwrap();
    for (deadline, is_rescheduled) in
        [(clock::now(), false), (valid_until, false), (valid_until + SECOND, true)]
    {
        let item = PendingRenewal { old_deadline: deadline, ..item(&guard, 2) };
        let timer = timers_after(&item).into_iter().find(|(kind, _)| *kind == TimerKind::Deadline);
        let expected = is_rescheduled.then(|| (TimerKind::Deadline, valid_until - clock::now()));
        assert_eq!(timer, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_fails_is_repeated_soon_and_the_first_sets_the_alarm() {
    let guard = Fixture::new(3).lock("k", 5 * SECOND, |_, _| {}).await;
    assert_eq!(timers_after(&item(&guard, 2)).len(), 1, "the next renewal");
    // The TTL less the drift.
    let remaining = Duration::from_millis(4_948);
    let final_warning = (TimerKind::FinalWarning, remaining.saturating_sub(SECOND / 2));
    assert_eq!(timers_after(&item(&guard, 1)), [(TimerKind::Renew, remaining / 10), final_warning]);
    assert_eq!(timers_after(&item(&guard, 1)), [(TimerKind::Renew, remaining / 10)]);
    advance(4 * SECOND).await;
    assert_eq!(
        timers_after(&item(&guard, 1)),
        [(TimerKind::Renew, SECOND / 10)],
        "no tenth of so little"
    );
    assert_eq!(timers_after(&item(&guard, 2)).len(), 1);
    assert_eq!(timers_after(&item(&guard, 1)).len(), 2, "it is the first again");
}

#[tokio::test(start_paused = true)]
async fn the_nodes_that_have_answered_are_told_with_a_failure() {
    let reported = Arc::new(std::sync::Mutex::new(Vec::new()));
    let sink = reported.clone();
    let on_event = move |_: &Claim, event: &RenewalEvent| {
        if let RenewalEvent::Failed { error: Error::Unavailable { needed, reached, .. }, .. } =
            event
        {
            sink.lock().unwrap().push((*needed, *reached));
        }
    };
    let guard = Fixture::new(3).lock("k", TTL, on_event).await;
    item(&guard, 2).finish(2, &mut Vec::new());
    item(&guard, 1).finish(2, &mut Vec::new());
    assert_eq!(*reported.lock().unwrap(), [(2, 1)]);
}

#[tokio::test(start_paused = true)]
async fn the_alarm_comes_shortly_before_the_end_while_the_renewals_fail() {
    let guard = Fixture::new(3).lock("k", 100 * SECOND, |_, _| {}).await;
    let (claim, start) = (guard.claim(), clock::now());
    let valid_until = claim.valid_until().unwrap();
    let due = claim.final_warning_at().unwrap();
    assert_eq!(due + 10 * SECOND, valid_until);
    assert_eq!(final_warning(claim, start, valid_until), None, "they do not fail");
    claim.record_renewal_failure(round_summary(&item(&guard, 1)));
    assert_eq!(
        final_warning(claim, start, valid_until),
        Some((due, claim.id, TimerKind::FinalWarning))
    );
    assert!(claim.take_final_warning().is_some());
    claim.record_renewal_failure(round_summary(&item(&guard, 1)));
    assert_eq!(final_warning(claim, due, valid_until), None);
    assert!(claim.take_final_warning().is_none(), "it was told");
}

#[tokio::test(start_paused = true)]
async fn after_an_unanswered_batch_the_next_rests_and_each_answer_doubles_the_room() {
    let mut fixture = Fixture::new(1);
    let _guard = fixture.lock_and_schedule("k").await;
    let scheduler = &mut fixture.scheduler;
    advance(SECOND).await;
    scheduler.batches_in_flight = 3;
    for (reached_majority, limit) in [(false, 2), (true, 4), (true, 8)] {
        scheduler.on_batch_event(BatchEvent::Finished { locks: 100, reached_majority });
        assert_eq!(scheduler.batch_limit, limit);
    }
    let backoff_until = clock::now() + 100 * BACKOFF_PER_LOCK;
    assert!(scheduler.take_due(clock::now()).is_none());
    assert_eq!(scheduler.next_due(), Some(backoff_until));
    assert!(scheduler.take_due(backoff_until).is_some());
}
