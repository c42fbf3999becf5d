//! Tests of renewal scheduling, batching, healing and failure reporting.

use futures_util::future::join_all;
#[cfg(feature = "test-util")]
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{advance, sleep, timeout};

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
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);
const TTL: Duration = Duration::from_secs(3600);

/// A manager and a separate scheduler that the test drives. The manager's background task renews none of the locks.
struct Fixture {
    nodes: Vec<Node>,
    manager: LockManager,
    scheduler: Scheduler,
    /// The renewal interval of the locks.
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

    /// Acquires a lock and adds it to the scheduler. With the default interval it is due almost immediately.
    async fn lock_and_schedule(&mut self, key: &str) -> LockGuard {
        let guard = self.lock(key, TTL, |_, _| {}).await;
        self.scheduler.add(guard.claim());
        guard
    }

    /// Acquires a lock whose renewal events go to `on_event`, without scheduling it.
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
        guard.claim().schedule.configure(renewal.into());
        guard
    }

    /// Deletes the guard's key on the first node through another manager, so that the guard is not notified.
    async fn delete_on_first_node(&self, guard: &LockGuard) {
        let manager = self.first_node_manager();
        let request = manager.lock(guard.key()).owner(guard.owner_token().clone());
        request.acquire_or_extend().await.unwrap().release().await.unwrap();
        assert!(!self.is_on_first_node(guard).await);
    }

    async fn is_on_first_node(&self, guard: &LockGuard) -> bool {
        self.first_node_manager().inspect(guard.key()).await.unwrap().is_held()
    }

    /// The next batch, or `None` if none starts within ten seconds.
    async fn next_batch(&mut self) -> Option<Batch> {
        timeout(BATCH_TIMEOUT, self.scheduler.next()).await.ok()
    }

    fn first_node_manager(&self) -> LockManager {
        LockManager::single(self.nodes[0].clone()).build().unwrap()
    }
}

/// A renewal on three nodes in which `confirmed` nodes confirmed and the rest timed out.
fn item(guard: &LockGuard, confirmed: usize) -> PendingRenewal {
    let claim = guard.claim();
    let extension = next_extension(claim, clock::now()).unwrap();
    let deadline = claim.lease().map(|lease| lease.valid_until()).unwrap();
    let mut item =
        PendingRenewal { claim: claim.clone(), extension, old_deadline: deadline, round: 0 };
    let (command, sent) = (item.touch_command(), clock::now());
    item.round = claim.begin_round(0..3);
    let request = Request { command, round: item.round, sent_at: sent };
    for node in 0..3 {
        assert!(claim.begin_send(node, command));
        let outcome = if node < confirmed {
            let (token, expires_in) = (guard.fencing_token().get(), item.extension.ttl);
            Outcome::Replied(Response::AlreadyOwned { token, expires_in })
        } else {
            let error = std::io::Error::other("no route");
            Outcome::TimedOut(NodeError::new(&"a:1".into(), error))
        };
        claim.record_outcome(node, request, ConnectionId::default(), outcome).wake(claim);
    }
    item
}

fn round_summary(item: &PendingRenewal) -> RoundSummary {
    item.claim.read(|state| state.round_summary(item.round))
}

/// Finishes a renewal and returns the timers that it sets, with the time until each is due.
fn timers_after(item: &PendingRenewal) -> Vec<(TimerKind, Duration)> {
    let mut timers = Vec::new();
    item.finish(2, &mut timers);
    timers.into_iter().map(|(at, _, kind)| (kind, at - clock::now())).collect()
}

/// The number of guards whose deadline has moved past its entry in `old_deadlines`.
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
async fn batches_in_flight_are_limited_to_max_batches() {
    for nodes in [1, 3] {
        let (mut fixture, mut guards) = (Fixture::new(nodes), Vec::new());
        let mut in_flight = Vec::new();
        for n in 0..MAX_BATCHES_IN_FLIGHT {
            guards.push(fixture.lock_and_schedule(&n.to_string()).await);
            in_flight.push(fixture.next_batch().await.expect("below the batch limit"));
        }
        let last = fixture.lock_and_schedule("one more").await;
        let valid_until = last.valid_until();
        assert!(fixture.next_batch().await.is_none(), "the batch limit is reached");
        in_flight.pop().unwrap().await;
        fixture.next_batch().await.expect("one batch has finished").await;
        assert!(last.valid_until() > valid_until, "the waiting lock should be renewed");
    }
}

#[tokio::test(start_paused = true)]
async fn batch_includes_only_locks_due_within_batch_window() {
    let (mut fixture, mut guards, start) = (Fixture::new(3), Vec::new(), clock::now());
    for (key, gap) in [("first", 0), ("soon", 15), ("later", 10)] {
        advance(Duration::from_millis(gap)).await;
        guards.push(fixture.lock_and_schedule(key).await);
    }
    let batch = fixture.scheduler.take_due_batch(start + INTERVAL).unwrap();
    let keys: Vec<_> = batch.iter().map(|item| item.claim.key()).collect();
    assert_eq!(keys, ["first", "soon"]);
}

#[tokio::test(start_paused = true)]
async fn locks_beyond_max_batch_size_go_to_next_batch() {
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

/// Adding a lock does a constant amount of sweeping, and yet the timers of released locks do not pile up.
#[tokio::test(start_paused = true)]
async fn timers_of_released_locks_are_swept_incrementally() {
    let (mut fixture, mut guards) = (Fixture::new(3), Vec::new());
    for n in 0..500 {
        guards.push(fixture.lock_and_schedule(&n.to_string()).await);
    }
    for n in 500..5_000 {
        let before = fixture.scheduler.expiry_timers.len();
        drop(fixture.lock_and_schedule(&n.to_string()).await);
        assert!(before - fixture.scheduler.expiry_timers.len().min(before) <= 2, "swept too many");
    }
    for remaining in [fixture.scheduler.renewal_timers.len(), fixture.scheduler.expiry_timers.len()]
    {
        assert!((500..=1_000).contains(&remaining), "{remaining} are left");
    }
}

#[tokio::test(start_paused = true)]
async fn timer_requests_beyond_one_pass_are_served_without_another_wakeup() {
    let (mut fixture, mut guards) = (Fixture { interval: TTL / 3, ..Fixture::new(1) }, Vec::new());
    for n in 0..3 * MAX_LOCKS_PER_PASS {
        guards.push(fixture.lock(&n.to_string(), TTL, |_, _| {}).await);
    }
    // Lets the manager's own task run first, so that it takes none of the requests.
    sleep(SECOND).await;
    guards.iter().for_each(|guard| fixture.scheduler.registry.request_timers(guard.claim()));
    assert!(fixture.scheduler.take_due_batch(clock::now()).is_none());
    assert_eq!(fixture.scheduler.renewal_timers.len(), MAX_LOCKS_PER_PASS);
    assert!(timeout(INTERVAL, fixture.scheduler.next()).await.is_err());
    assert_eq!(fixture.scheduler.renewal_timers.len(), guards.len());
}

#[tokio::test(start_paused = true)]
async fn timer_request_ends_with_its_claim() {
    let fixture = Fixture::new(1);
    let guard = fixture.lock("k", TTL, |_, _| {}).await;
    let (registry, claim) = (&fixture.scheduler.registry, guard.claim().clone());
    registry.request_timers(&claim);
    guard.forget();
    assert!(!registry.has_timer_requests());
    registry.request_timers(&claim);
    assert!(!registry.has_timer_requests());
}

/// The locks that have been due the longest are not necessarily the first to expire.
#[tokio::test(start_paused = true)]
async fn backlog_is_renewed_in_order_of_expiry() {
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
    let first = fixture.scheduler.take_due_batch(clock::now()).unwrap();
    let short = first.iter().take_while(|item| item.claim.key().starts_with("short")).count();
    assert_eq!((short, first.len()), (10, MAX_BATCH_SIZE));
}

/// Reprocessing the whole backlog on every pass would starve other work.
#[tokio::test(start_paused = true)]
async fn due_locks_stay_queued_while_batch_limit_is_reached() {
    let (mut fixture, mut guards) = (Fixture::new(1), Vec::new());
    let total = (MAX_BATCHES_IN_FLIGHT + 2) * MAX_BATCH_SIZE;
    for n in 0..total {
        guards.push(fixture.lock_and_schedule(&n.to_string()).await);
    }
    let old_deadlines = deadlines(&guards);
    advance(SECOND).await;
    let mut in_flight = Vec::new();
    for _ in 0..MAX_BATCHES_IN_FLIGHT {
        in_flight.push(fixture.next_batch().await.expect("below the batch limit"));
    }
    assert!(fixture.next_batch().await.is_none(), "the batch limit is reached");
    let waiting = fixture.scheduler.due_locks.clone();
    assert_eq!(waiting.len(), 2 * MAX_BATCH_SIZE);
    assert!(
        fixture.scheduler.take_due_batch(clock::now()).is_none()
            && fixture.scheduler.due_locks.keys().eq(waiting.keys())
    );
    // Each finished batch lets another start immediately.
    let now = clock::now();
    for _ in 0..2 {
        in_flight.remove(0).await;
        in_flight.push(fixture.next_batch().await.expect("one batch has finished"));
    }
    join_all(in_flight).await;
    assert_eq!((count_renewed(&guards, &old_deadlines), clock::now()), (total, now));
}

/// Drives the scheduler for `duration` and counts the renewals in finished batches, assuming full batches.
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

/// On recovery, the server would have to process the whole backlog before the renewals that still matter.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn renewals_are_throttled_while_server_hangs() {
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
    // The batches in flight at the start, plus `OUTAGE_BATCH_LIMIT` for each node timeout.
    let max = (MAX_BATCHES_IN_FLIGHT + OUTAGE_BATCH_LIMIT * 2 * seconds as usize) * MAX_BATCH_SIZE;
    assert!((MAX_BATCH_SIZE..=max).contains(&sent), "{sent} of at most {max}");
    faults.up();
    count_renewals_sent(&mut fixture, 2 * SECOND).await;
    assert_eq!(count_renewed(&guards, &old_deadlines), guards.len());
}

#[tokio::test(start_paused = true)]
async fn renewal_heals_key_lost_on_minority() {
    let mut fixture = Fixture::new(3);
    let guard = fixture.lock_and_schedule("k").await;
    fixture.delete_on_first_node(&guard).await;
    fixture.next_batch().await.unwrap().await;
    sleep(SECOND).await;
    assert!(fixture.is_on_first_node(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn lock_lost_during_renewal_is_not_healed() {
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
    sleep(SECOND).await;
    assert!(!guard.is_valid() && !fixture.is_on_first_node(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn deadline_timer_is_added_only_if_deadline_moved_earlier() {
    let guard = Fixture::new(3).lock("k", 100 * SECOND, |_, _| {}).await;
    let valid_until = guard.claim().lease().map(|lease| lease.valid_until()).unwrap();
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
async fn failed_renewal_is_retried_and_first_failure_schedules_final_warning() {
    let guard = Fixture::new(3).lock("k", 5 * SECOND, |_, _| {}).await;
    assert_eq!(timers_after(&item(&guard, 2)).len(), 1, "the next renewal");
    // The TTL minus the drift allowance.
    let remaining = Duration::from_millis(4_948);
    let final_warning = (TimerKind::FinalWarning, remaining.saturating_sub(SECOND / 2));
    assert_eq!(timers_after(&item(&guard, 1)), [(TimerKind::Renew, remaining / 10), final_warning]);
    assert_eq!(timers_after(&item(&guard, 1)), [(TimerKind::Renew, remaining / 10)]);
    advance(4 * SECOND).await;
    assert_eq!(
        timers_after(&item(&guard, 1)),
        [(TimerKind::Renew, SECOND / 10)],
        "the delay is at least a fiftieth of the TTL"
    );
    assert_eq!(timers_after(&item(&guard, 2)).len(), 1);
    assert_eq!(timers_after(&item(&guard, 1)).len(), 2, "a success resets the failure state");
}

#[tokio::test(start_paused = true)]
async fn failed_event_reports_needed_and_reached_nodes() {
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
async fn final_warning_fires_shortly_before_expiry_if_renewals_fail() {
    let guard = Fixture::new(3).lock("k", 100 * SECOND, |_, _| {}).await;
    let (claim, start) = (guard.claim(), clock::now());
    let valid_until = claim.lease().map(|lease| lease.valid_until()).unwrap();
    let due = claim.lease().as_ref().map(final_warning_at).unwrap();
    assert_eq!(due + 10 * SECOND, valid_until);
    assert_eq!(report_final_warning(claim, start, valid_until), None, "no renewal has failed");
    claim.reports.record_renewal_failure(
        round_summary(&item(&guard, 1)),
        &claim.lease().unwrap(),
        clock::now(),
    );
    assert_eq!(
        report_final_warning(claim, start, valid_until),
        Some((due, claim.id, TimerKind::FinalWarning))
    );
    assert!(claim.reports.take_final_warning(clock::now()).is_some());
    claim.reports.record_renewal_failure(
        round_summary(&item(&guard, 1)),
        &claim.lease().unwrap(),
        clock::now(),
    );
    assert_eq!(report_final_warning(claim, due, valid_until), None);
    assert!(
        claim.reports.take_final_warning(clock::now()).is_none(),
        "the warning was already emitted"
    );
}

#[tokio::test(start_paused = true)]
async fn failed_batch_backs_off_and_each_success_doubles_batch_limit() {
    let mut fixture = Fixture::new(1);
    let _guard = fixture.lock_and_schedule("k").await;
    let scheduler = &mut fixture.scheduler;
    advance(SECOND).await;
    scheduler.batches_in_flight = 3;
    for (reached_majority, limit) in [(false, 2), (true, 4), (true, 8)] {
        scheduler.on_batch_event(BatchEvent::Finished { lock_count: 100, reached_majority });
        assert_eq!(scheduler.batch_limit, limit);
    }
    let backoff_until = clock::now() + 100 * BACKOFF_PER_LOCK;
    assert!(scheduler.take_due_batch(clock::now()).is_none());
    assert_eq!(scheduler.next_due(), Some(backoff_until));
    assert!(scheduler.take_due_batch(backoff_until).is_some());
}

/// A lock reaches a new background task twice if its renewal starts at the same time as the task.
#[tokio::test(start_paused = true)]
async fn lock_added_again_during_its_renewal_gets_no_second_timer() {
    let mut fixture = Fixture::new(1);
    let guard = fixture.lock_and_schedule("k").await;
    let _in_flight = fixture.next_batch().await.unwrap();
    fixture.scheduler.add(guard.claim());
    assert_eq!(fixture.scheduler.renewal_timers.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn start_stop_cycles_do_not_accumulate_timers_or_messages() {
    let mut fixture = Fixture::new(1);
    let guard = fixture.lock_and_schedule("k").await;
    let claim = guard.claim();
    let restart = |_: &u32| {
        claim.schedule.stop(claim.status());
        claim.schedule.start(claim.status());
        claim.schedule.request_renewal_timer().is_some()
    };
    for _ in 0..10 {
        assert_eq!((0..10).filter(restart).count(), 0, "the pending timer is reused");
        claim.schedule.stop(claim.status());
        assert!(fixture.next_batch().await.is_none());
        guard.extend(TTL).await.unwrap();
        assert_eq!((0..10).filter(restart).count(), 1, "the discarded timer is requested once");
        fixture.scheduler.add(claim);
        let Scheduler { renewal_timers, expiry_timers, .. } = &fixture.scheduler;
        assert_eq!((renewal_timers.len(), expiry_timers.len()), (1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn healing_does_not_prolong_lock_stopped_during_renewal() {
    let mut fixture = Fixture::new(3);
    let guard = fixture.lock("k", TTL, |claim, _| claim.schedule.stop(claim.status())).await;
    fixture.scheduler.add(guard.claim());
    fixture.delete_on_first_node(&guard).await;
    fixture.next_batch().await.unwrap().await;
    let deadline = guard.valid_until();
    sleep(SECOND).await;
    assert!(fixture.is_on_first_node(&guard).await);
    assert_eq!(guard.valid_until(), deadline);
}
