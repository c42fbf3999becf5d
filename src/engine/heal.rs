//! Heals a held lock: creates its key on the nodes that lack it. `claim/heal.rs` decides where that is allowed.
//!
//! Healing starts as soon as a node's reply to a held lock is not a vote, whether it answers the acquire, an extend or a
//! renewal. One task makes a limited number of passes for the lock. If a node still lacks the key after that, the next
//! extend or renewal starts again. A node that returns empty needs all locks healed, so the number of tasks is bounded,
//! and further locks wait in a queue.
//!
//! Each pass sleeps, sends a round of extends, and then heals. Healing does not wait for the first renewal, because it may
//! need many tries: the attempts of waiters occupy a free node now and then, and while another node hangs, each of them
//! does so for a whole node timeout. An explicit extend that a node has refused heals at once, without this task, because
//! it may need that node for its majority.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use super::quorum::Quorum;
use crate::{
    claim::{Claim, ClaimState, command::TouchMode, wait::Condition},
    logging,
    rt::{background::Background, clock, lock, random},
    targets,
    types::{PerNode, backoff::Backoff},
};

/// The delays before the passes. The first leaves time for a rival to undo its attempt, and for a short hold to end.
const BACKOFF: Backoff = Backoff::from_millis(20, 160);
/// One pass is not always enough: the attempts of waiters occupy a free node now and then, and a node's counter may
/// count only after a later round (see `ClaimState::accepts_counter`). The limit bounds the cost of each renewal while a
/// node keeps losing the key.
const MAX_PASSES: u32 = 8;
/// Maximum number of tasks for each [`HealQueue`], so that healing does not crowd out acquires.
const MAX_TASKS: usize = 256;
/// Maximum number of locks that wait for a task. Any others are left to their next extend or renewal.
const MAX_QUEUED: usize = 1 << 16;

/// Renewed locks have a queue of their own, because the tasks for the others may be stuck on an idle runtime.
#[derive(Debug, Default)]
pub(super) struct HealQueues {
    renewed: Arc<Mutex<HealQueue>>,
    others: Arc<Mutex<HealQueue>>,
}

/// A number of healing tasks, and the locks that wait for one.
#[derive(Debug, Default)]
struct HealQueue {
    task_count: usize,
    waiting: VecDeque<Job>,
}

/// A lock to heal. Dropping this allows healing to start again, even if it never ran.
#[derive(Debug)]
struct Job {
    /// Dangling once the claim has recorded the end of its healing.
    claim: Weak<Claim>,
    first_pass_at: Instant,
}

/// Starts healing `claim`. Call it when `ClaimState::begin_healing` has returned `true`.
pub(super) fn start(quorum: &Arc<Quorum>, claim: &Arc<Claim>, background: &Background) {
    let first_pass_at = Instant::now() + delay_before(0);
    let job = Job { claim: Arc::downgrade(claim), first_pass_at };
    let is_renewed = claim.schedule.on_healing_start();
    let HealQueues { renewed, others } = &quorum.heal_queues;
    let shared_queue = if is_renewed { renewed } else { others };
    let mut queue = lock(shared_queue);
    if queue.task_count == MAX_TASKS {
        // The tasks may be stuck on an idle runtime, and a job keeps the memory of its ended lock allocated. Jobs behind that
        // of a held lock stay until that lock ends.
        while queue.waiting.pop_front_if(|job| job.claim.strong_count() == 0).is_some() {}
        if queue.waiting.len() < MAX_QUEUED {
            queue.waiting.push_back(job);
        }
        return;
    }
    queue.task_count += 1;
    drop(queue);
    let task = HealTask { quorum: quorum.clone(), queue: shared_queue.clone(), is_counted: true };
    // A renewed lock depends on the background task's runtime anyway, whereas the current one may become idle. For other
    // locks, the background task's runtime may be the idle one.
    let task_runtime = background.task_runtime().filter(|_| is_renewed);
    if let Some(runtime) = task_runtime.or_else(|| background.runtime()) {
        background.spawn_movable(&runtime, task.run(job));
    }
}

/// Called before each renewal. Healing that has started on a caller's runtime may be stuck there, so the renewal's replies may
/// start it again on the background task's runtime.
pub(super) fn on_renewal(claim: &Claim) {
    if claim.schedule.take_caller_heals() {
        claim.update(|state, _| state.end_healing());
    }
}

fn delay_before(pass: u32) -> Duration {
    BACKOFF.jittered_delay(pass, random::unit())
}

/// Heals one lock after another, until none is waiting.
struct HealTask {
    quorum: Arc<Quorum>,
    queue: Arc<Mutex<HealQueue>>,
    /// Whether `HealQueue::task_count` includes this task.
    is_counted: bool,
}

impl HealTask {
    async fn run(mut self, first_job: Job) {
        first_job.run(&self.quorum).await;
        while let Some(job) = self.next_job() {
            job.run(&self.quorum).await;
        }
    }

    /// If no lock is waiting, stops counting this task in the same step, so that a later lock starts another.
    fn next_job(&mut self) -> Option<Job> {
        let mut queue = lock(&self.queue);
        let job = queue.waiting.pop_front();
        if job.is_none() {
            queue.task_count -= 1;
            self.is_counted = false;
        }
        job
    }
}

impl Drop for HealTask {
    /// Handles a runtime shutdown or a move. The waiting locks are left to their next extend or renewal.
    fn drop(&mut self) {
        if self.is_counted {
            let mut queue = lock(&self.queue);
            queue.task_count -= 1;
            let abandoned = mem::take(&mut queue.waiting);
            // A claim owns a user callback, whose destructor must not run under the mutex.
            drop((queue, abandoned));
        }
    }
}

impl Job {
    async fn run(mut self, quorum: &Quorum) {
        let Some(claim) = &self.claim.upgrade() else { return };
        for pass in 0..MAX_PASSES {
            let due =
                if pass == 0 { self.first_pass_at } else { Instant::now() + delay_before(pass) };
            // Also checked before the sleep, so that a healed lock does not occupy the task.
            if !self.should_continue(claim) {
                return;
            }
            sleep_until(due).await;
            if !self.should_continue(claim) {
                return;
            }
            // The first pass waits for every node, because any refusal may end the lock. A hung node would slow down
            // the later passes too.
            let nodes = match pass {
                0 => (0..quorum.node_count()).collect(),
                _ => claim.read(ClaimState::responsive_nodes),
            };
            if let Some(round) = touch(quorum, claim, nodes, TouchMode::Extend).await {
                heal_after(quorum, claim, round).await;
            }
        }
    }

    fn should_continue(&mut self, claim: &Claim) -> bool {
        let should_continue = claim.update(ClaimState::continue_healing);
        if !should_continue {
            self.claim = Weak::new();
        }
        should_continue
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Some(claim) = self.claim.upgrade() {
            claim.update(|state, _| state.end_healing());
        }
    }
}

/// Heals the nodes that the extends of `round` allow, and waits for their replies.
pub(super) async fn heal_after(quorum: &Quorum, claim: &Arc<Claim>, round: u32) {
    let nodes = claim.update(|state, now| state.take_nodes_to_heal(round, now));
    let Some(round) = touch(quorum, claim, nodes.clone(), TouchMode::Heal).await else { return };
    for node in
        nodes.into_iter().filter(|node| claim.read(|state| state.has_key_since(*node, round)))
    {
        let (key, node) = (claim.key(), quorum.node(node).name());
        logging::debug!(target: targets::LOCK, parent: &claim.reports.span(), key, node, "lock restored");
    }
}

/// Sends a touch to `nodes` and waits for their outcomes. Returns the round, or `None` if nothing was sent.
///
/// The wait ends when half of the lock's remaining validity has passed, because that may be less than the node timeout.
async fn touch(
    quorum: &Quorum,
    claim: &Arc<Claim>,
    nodes: PerNode<usize>,
    mode: TouchMode,
) -> Option<u32> {
    let sent_at = clock::now();
    let remaining = claim.status().validity().ok()?.saturating_duration_since(sent_at);
    let ttl = claim.read(|state| state.heal_ttl(sent_at)).filter(|_| !nodes.is_empty())?;
    let command = claim.touch_command(ttl, mode);
    let round = quorum.send_round(claim, nodes.iter().copied(), command, sent_at);
    let deadline = Instant::now() + remaining / 2;
    for node in nodes {
        quorum.wait_for(claim, Condition::NodeOutcome { node, round }, Some(deadline)).await;
    }
    Some(round)
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;

    use super::*;
    use crate::{LockManager, Node};

    /// The healing tasks of renewed locks are on the background task's runtime, which is idle here.
    #[test]
    fn jobs_of_ended_locks_do_not_accumulate_while_tasks_are_stuck() {
        let nodes = [(); 3].map(|()| Node::in_memory());
        let manager = LockManager::quorum(nodes.clone()).build().unwrap();
        let rival = LockManager::single(nodes[2].clone()).ttl(Duration::from_hours(1));
        let [idle, running] =
            [(); 2].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
        drop(idle.block_on(manager.lock("first").acquire()).unwrap());
        running.block_on(async {
            rival.build().unwrap().lock("k").await.unwrap().forget();
            for _ in 0..2 * MAX_TASKS {
                manager.lock("k").run(async |_| ()).await.unwrap();
            }
        });
        let queue = lock(&manager.engine().quorum.heal_queues.renewed);
        assert_eq!(queue.task_count, MAX_TASKS);
        assert_eq!(queue.waiting.len(), 1, "only the last job is left");
    }
}
