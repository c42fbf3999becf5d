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
struct Scene {
    nodes: Vec<Node>,
    manager: LockManager,
    schedule: Schedule,
    /// How often its locks are renewed.
    every: Duration,
}

impl Scene {
    fn of(nodes: usize) -> Self {
        Self::on((0..nodes).map(|_| Node::in_memory()).collect())
    }

    fn on(nodes: Vec<Node>) -> Self {
        let manager = LockManager::quorum(nodes.clone()).build().unwrap();
        let keeper = manager.keeper();
        let schedule = Schedule::new(keeper.quorum.clone(), keeper.ledger.clone());
        Self { nodes, manager, schedule, every: INTERVAL }
    }

    /// Takes a lock that is due to be renewed at once.
    async fn watch(&mut self, key: &str) -> LockGuard {
        let guard = self.take(key, TTL, |_, _| {}).await;
        self.schedule.watch(guard.claim());
        guard
    }

    /// Takes a lock; `listen` is called at its events.
    async fn take(
        &self,
        key: &str,
        ttl: Duration,
        listen: impl Fn(&Claim, &RenewalEvent) + Send + Sync + 'static,
    ) -> LockGuard {
        let guard = self.manager.lock(key).ttl(ttl).await.unwrap();
        let mut renewal = RenewalConfig::new();
        let claim = Arc::downgrade(guard.claim());
        renewal.every = Some(self.every);
        renewal.on_event = Some(Arc::new(move |event| listen(&claim.upgrade().unwrap(), event)));
        guard.claim().enable_renewal(renewal.into());
        guard
    }

    /// Deletes a key at the first node behind its holder's back.
    async fn lose_at_first(&self, guard: &LockGuard) {
        let thief = self.first();
        let request = thief.lock(guard.key()).owner(guard.owner_token().clone());
        request.acquire_or_extend().await.unwrap().release().await.unwrap();
        assert!(!self.is_at_first(guard).await);
    }

    async fn is_at_first(&self, guard: &LockGuard) -> bool {
        self.first().inspect(guard.key()).await.unwrap().is_held()
    }

    /// The next batch, unless there is none for long.
    async fn next(&mut self) -> Option<Batch> {
        timeout(LONG, self.schedule.next()).await.ok()
    }

    fn first(&self) -> LockManager {
        LockManager::single(self.nodes[0].clone()).build().unwrap()
    }
}

/// The renewal of a lock on three nodes, of which so many have confirmed it, and the others not answered.
fn item(guard: &LockGuard, confirmed: usize) -> Renewing {
    let claim = guard.claim();
    let extension = claim.next_extension(clock::now()).unwrap();
    let deadline = claim.valid_until().unwrap();
    let mut item = Renewing { claim: claim.clone(), extension, deadline, round: 0 };
    let (command, sent) = (item.touch(TouchMode::Extend), clock::now());
    item.round = claim.begin_round(0..3);
    let asked = Request { command, round: item.round, sent_at: sent };
    for node in 0..3 {
        assert!(claim.begin_send(node, command));
        let outcome = if node < confirmed {
            let (token, expires_in) = (guard.fencing_token().get(), item.extension.ttl);
            Outcome::Replied(Response::Ours { token, expires_in })
        } else {
            let error = std::io::Error::other("no route");
            Outcome::TimedOut(NodeError::new(&"a:1".into(), error))
        };
        claim.record_outcome(node, asked, ConnectionId::default(), outcome).wake(claim);
    }
    item
}

fn failed(item: &Renewing) -> RoundSummary {
    item.claim.read(|state| state.summary(item.round))
}

/// What is due after a renewal, and in what time.
fn duties(item: &Renewing) -> Vec<(Duty, Duration)> {
    let mut due = Vec::new();
    item.conclude(2, &mut due);
    due.into_iter().map(|(at, _, duty)| (duty, at - clock::now())).collect()
}

/// How many of the locks have moved their deadlines since.
fn renewed(guards: &[LockGuard], since: &[Instant]) -> usize {
    guards.iter().zip(since).filter(|(guard, since)| guard.valid_until() > **since).count()
}

fn deadlines(guards: &[LockGuard]) -> Vec<Instant> {
    guards.iter().map(LockGuard::valid_until).collect()
}

#[tokio::test(start_paused = true)]
async fn no_more_batches_are_under_way_than_leave_room_for_acquires() {
    for nodes in [1, 3] {
        let (mut scene, mut guards) = (Scene::of(nodes), Vec::new());
        let mut under_way = Vec::new();
        for n in 0..MOST_BATCHES {
            guards.push(scene.watch(&n.to_string()).await);
            under_way.push(scene.next().await.expect("room"));
        }
        let last = scene.watch("one more").await;
        let valid_until = last.valid_until();
        assert!(scene.next().await.is_none(), "no room");
        under_way.pop().unwrap().await;
        scene.next().await.expect("room for one").await;
        assert!(last.valid_until() > valid_until, "it is the one that had no room");
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_due_soon_goes_along_and_what_is_due_later_does_not() {
    let (mut scene, mut guards, start) = (Scene::of(3), Vec::new(), clock::now());
    for (key, apart) in [("first", 0), ("soon", 15), ("later", 10)] {
        advance(Duration::from_millis(apart)).await;
        guards.push(scene.watch(key).await);
    }
    let batch = scene.schedule.take_due(start + INTERVAL).unwrap();
    let keys: Vec<_> = batch.iter().map(|item| item.claim.key()).collect();
    assert_eq!(keys, ["first", "soon"]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_of_so_many_locks_and_the_next_has_the_rest() {
    let (mut scene, mut guards) = (Scene::of(3), Vec::new());
    for n in 0..=LARGEST_BATCH {
        guards.push(scene.watch(&n.to_string()).await);
    }
    let since = deadlines(&guards);
    advance(INTERVAL).await;
    let (first, second) = (scene.next().await.unwrap(), scene.next().await.unwrap());
    first.await;
    assert_eq!(renewed(&guards, &since), LARGEST_BATCH);
    second.await;
    assert_eq!(renewed(&guards, &since), LARGEST_BATCH + 1);
}

/// It costs no more to watch one more lock where there are many, and yet those that are gone do not pile up.
#[tokio::test(start_paused = true)]
async fn locks_that_are_gone_are_swept_out_little_by_little() {
    let (mut scene, mut guards) = (Scene::of(3), Vec::new());
    for n in 0..500 {
        guards.push(scene.watch(&n.to_string()).await);
    }
    for n in 500..5_000 {
        let before = scene.schedule.judgements.len();
        drop(scene.watch(&n.to_string()).await);
        assert!(before - scene.schedule.judgements.len().min(before) <= 2, "a few at a time");
    }
    for left in [scene.schedule.renewals.len(), scene.schedule.judgements.len()] {
        assert!((500..=1_000).contains(&left), "{left} are left");
    }
}

/// Those that were due for longest need not be those that end first.
#[tokio::test(start_paused = true)]
async fn of_thousands_that_are_due_those_that_end_first_are_renewed_first() {
    let (mut scene, mut guards) = (Scene::of(1), Vec::new());
    for n in 0..MOST_AT_A_TIME - 10 {
        guards.push(scene.watch(&n.to_string()).await);
    }
    for n in 0..10 {
        let guard = scene.take(&format!("short {n}"), SECOND, |_, _| {}).await;
        scene.schedule.watch(guard.claim());
        guards.push(guard);
    }
    advance(SECOND / 2).await;
    let first = scene.schedule.take_due(clock::now()).unwrap();
    let short = first.iter().take_while(|item| item.claim.key().starts_with("short")).count();
    assert_eq!((short, first.len()), (10, LARGEST_BATCH));
}

/// A pass that went through all of them again and again would leave no time for anything else.
#[tokio::test(start_paused = true)]
async fn due_locks_stay_where_they_are_while_there_is_no_room_for_a_batch() {
    let (mut scene, mut guards) = (Scene::of(1), Vec::new());
    let all = (MOST_BATCHES + 2) * LARGEST_BATCH;
    for n in 0..all {
        guards.push(scene.watch(&n.to_string()).await);
    }
    let since = deadlines(&guards);
    advance(SECOND).await;
    let mut under_way = Vec::new();
    for _ in 0..MOST_BATCHES {
        under_way.push(scene.next().await.expect("room"));
    }
    assert!(scene.next().await.is_none(), "no room");
    let waiting = scene.schedule.urgent.clone();
    assert_eq!(waiting.len(), 2 * LARGEST_BATCH);
    assert!(
        scene.schedule.take_due(clock::now()).is_none()
            && scene.schedule.urgent.keys().eq(waiting.keys())
    );
    // Each that ends makes room for another at once.
    let now = clock::now();
    for _ in 0..2 {
        under_way.remove(0).await;
        under_way.push(scene.next().await.expect("room for one"));
    }
    join_all(under_way).await;
    assert_eq!((renewed(&guards, &since), clock::now()), (all, now));
}

/// How many locks are asked for within so long, if nothing comes of it.
#[cfg(feature = "test-util")]
async fn asked_in_vain(scene: &mut Scene, time: Duration) -> usize {
    let (mut jobs, mut asked, end) = (FuturesUnordered::new(), 0, Instant::now() + time);
    loop {
        tokio::select! {
            biased;
            () = sleep_until(end) => return asked,
            job = scene.schedule.next() => jobs.push(job),
            Some(()) = jobs.next(), if !jobs.is_empty() => asked += LARGEST_BATCH,
        }
    }
}

/// It would have to work off all of them when it is back, before the renewals that count.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn a_server_that_hangs_is_not_asked_for_thousands_of_locks_again_and_again() {
    let (node, faults) = Node::in_memory_with_faults();
    let mut scene = Scene { every: TTL / 10, ..Scene::on(vec![node]) };
    let mut guards = Vec::new();
    for n in 0..20 * LARGEST_BATCH {
        guards.push(scene.watch(&n.to_string()).await);
    }
    let since = deadlines(&guards);
    advance(TTL / 10).await;
    faults.hang();
    let seconds = 25;
    let asked = asked_in_vain(&mut scene, seconds * SECOND).await;
    // A few batches for each node timeout, once those have failed that were under way at first.
    let most = (MOST_BATCHES + FEWEST_BATCHES * 2 * seconds as usize) * LARGEST_BATCH;
    assert!((LARGEST_BATCH..=most).contains(&asked), "{asked} of at most {most}");
    faults.up();
    asked_in_vain(&mut scene, 2 * SECOND).await;
    assert_eq!(renewed(&guards, &since), guards.len());
}

#[tokio::test(start_paused = true)]
async fn a_key_that_a_minority_has_lost_is_put_back() {
    let mut scene = Scene::of(3);
    let guard = scene.watch("k").await;
    scene.lose_at_first(&guard).await;
    scene.next().await.unwrap().await;
    assert!(scene.is_at_first(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn a_key_is_not_put_back_once_the_deadline_of_before_is_over() {
    let mut scene = Scene::of(3);
    let guard = scene.watch("k").await;
    let (batch, deadline) = (scene.next().await.unwrap(), guard.valid_until());
    guard.extend(2 * TTL).await.unwrap();
    scene.lose_at_first(&guard).await;
    advance(deadline - Instant::now()).await;
    batch.await;
    assert!(guard.is_valid() && !scene.is_at_first(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn a_key_is_put_back_only_if_a_majority_has_confirmed_the_renewal() {
    for (confirmed, is_put_back) in [(1, false), (2, true)] {
        let scene = Scene::of(3);
        let guard = scene.take("k", TTL, |_, _| {}).await;
        scene.lose_at_first(&guard).await;
        let claim = guard.claim();
        let asked = Request {
            command: claim.touch_command(TTL, TouchMode::Extend),
            round: 0,
            sent_at: clock::now(),
        };
        let mut item = item(&guard, 0);
        let nodes = &scene.schedule.quorum;
        // The first has lost it, and of the others so many have confirmed.
        item.round = nodes.ask(claim, 0..=confirmed, asked.command, asked.sent_at);
        item.heal(nodes).await;
        assert_eq!(scene.is_at_first(&guard).await, is_put_back);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_of_a_lock_that_is_lost_in_its_renewal_is_not_put_back() {
    let mut scene = Scene::of(3);
    let lose = |claim: &Claim, event: &RenewalEvent| {
        if matches!(event, RenewalEvent::Renewed { .. }) {
            claim.mark_lost(LossReason::Closed);
        }
    };
    let guard = scene.take("k", TTL, lose).await;
    scene.schedule.watch(guard.claim());
    scene.lose_at_first(&guard).await;
    scene.next().await.unwrap().await;
    assert!(!guard.is_valid() && !scene.is_at_first(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn a_deadline_is_judged_anew_only_if_it_has_moved_back() {
    let guard = Scene::of(3).take("k", 100 * SECOND, |_, _| {}).await;
    let valid_until = guard.claim().valid_until().unwrap();
    for (deadline, is_judged) in
        [(clock::now(), false), (valid_until, false), (valid_until + SECOND, true)]
    {
        let item = Renewing { deadline, ..item(&guard, 2) };
        let judged = duties(&item).into_iter().find(|(duty, _)| *duty == Duty::Deadline);
        let expected = is_judged.then(|| (Duty::Deadline, valid_until - clock::now()));
        assert_eq!(judged, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_fails_is_repeated_soon_and_the_first_sets_the_alarm() {
    let guard = Scene::of(3).take("k", 5 * SECOND, |_, _| {}).await;
    assert_eq!(duties(&item(&guard, 2)).len(), 1, "the next renewal");
    // The TTL less the drift.
    let left = Duration::from_millis(4_948);
    let alarm = (Duty::Alarm, left.saturating_sub(SECOND / 2));
    assert_eq!(duties(&item(&guard, 1)), [(Duty::Renew, left / 10), alarm]);
    assert_eq!(duties(&item(&guard, 1)), [(Duty::Renew, left / 10)]);
    advance(4 * SECOND).await;
    assert_eq!(duties(&item(&guard, 1)), [(Duty::Renew, SECOND / 10)], "no tenth of so little");
    assert_eq!(duties(&item(&guard, 2)).len(), 1);
    assert_eq!(duties(&item(&guard, 1)).len(), 2, "it is the first again");
}

#[tokio::test(start_paused = true)]
async fn the_nodes_that_have_answered_are_told_with_a_failure() {
    let told = Arc::new(std::sync::Mutex::new(Vec::new()));
    let listen = told.clone();
    let note = move |_: &Claim, event: &RenewalEvent| {
        if let RenewalEvent::Failed { error: Error::Unavailable { needed, reached, .. }, .. } =
            event
        {
            listen.lock().unwrap().push((*needed, *reached));
        }
    };
    let guard = Scene::of(3).take("k", TTL, note).await;
    item(&guard, 2).conclude(2, &mut Vec::new());
    item(&guard, 1).conclude(2, &mut Vec::new());
    assert_eq!(*told.lock().unwrap(), [(2, 1)]);
}

#[tokio::test(start_paused = true)]
async fn the_alarm_comes_shortly_before_the_end_while_the_renewals_fail() {
    let guard = Scene::of(3).take("k", 100 * SECOND, |_, _| {}).await;
    let (claim, start) = (guard.claim(), clock::now());
    let until = claim.valid_until().unwrap();
    let due = claim.final_warning_at().unwrap();
    assert_eq!(due + 10 * SECOND, until);
    assert_eq!(alarm(claim, start, until), None, "they do not fail");
    claim.record_renewal_failure(failed(&item(&guard, 1)));
    assert_eq!(alarm(claim, start, until), Some((due, claim.id, Duty::Alarm)));
    assert!(claim.take_final_warning().is_some());
    claim.record_renewal_failure(failed(&item(&guard, 1)));
    assert_eq!(alarm(claim, due, until), None);
    assert!(claim.take_final_warning().is_none(), "it was told");
}

#[tokio::test(start_paused = true)]
async fn after_an_unanswered_batch_the_next_rests_and_each_answer_doubles_the_room() {
    let mut scene = Scene::of(1);
    let _guard = scene.watch("k").await;
    let schedule = &mut scene.schedule;
    advance(SECOND).await;
    schedule.batches = 3;
    for (is_answered, room) in [(false, 2), (true, 4), (true, 8)] {
        schedule.note(BatchEvent::Over { locks: 100, is_answered });
        assert_eq!(schedule.most_batches, room);
    }
    let rested = clock::now() + 100 * REST_PER_LOCK;
    assert!(schedule.take_due(clock::now()).is_none());
    assert_eq!(schedule.next_due(), Some(rested));
    assert!(schedule.take_due(rested).is_some());
}
