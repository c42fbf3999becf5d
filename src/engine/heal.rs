//! Heals a held lock: creates its key on the nodes that lack it. `claim/heal.rs` decides where that is allowed.
//!
//! A task starts as soon as a node's reply to a held lock is not a vote, whether it answers the acquire, an extend or a
//! renewal. A lock has at most one such task, and it makes a limited number of passes. If a node still lacks the key
//! after that, the next extend or renewal starts another.
//!
//! Each pass sleeps, sends a round of extends, and then heals. Healing does not wait for the first renewal, because it may
//! need many tries: the attempts of waiters occupy a free node now and then, and while another node hangs, each of them
//! does so for a whole node timeout. An explicit extend that a node has refused heals at once, without this task, because
//! it may need that node for its majority.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::quorum::Quorum;
use crate::{
    claim::{Claim, ClaimState, command::TouchMode, schedule::RenewalMode, wait::Condition},
    rt::{self, background::Background, clock, random},
    targets,
    types::{PerNode, backoff::Backoff},
};

/// The delays before the passes. The first leaves time for a rival to undo its attempt, and for a short hold to end.
const BACKOFF: Backoff = Backoff::from_millis(20, 160);
/// One pass is not always enough: the attempts of waiters occupy a free node now and then, and a node's counter may
/// count only after a later round (see `ClaimState::accepts_counter`).
const MAX_PASSES: u32 = 8;

/// Starts the task that heals `claim`. Call it when `ClaimState::begin_healing` has returned `true`.
pub(super) fn spawn(quorum: &Arc<Quorum>, claim: &Arc<Claim>, background: &Background) {
    let task = HealTask { quorum: quorum.clone(), claim: claim.clone(), has_ended: false };
    // A renewed lock depends on the background task's runtime anyway, whereas the current one may become idle. For other
    // locks, the background task's runtime may be the idle one.
    let task_runtime =
        background.task_runtime().filter(|_| claim.schedule.mode() == RenewalMode::On);
    if let Some(runtime) = task_runtime.or_else(|| background.runtime()) {
        rt::spawn(&runtime, task.run());
    }
}

/// Dropping this allows another task to start, even if this one never ran.
struct HealTask {
    quorum: Arc<Quorum>,
    claim: Arc<Claim>,
    /// Whether the claim has already recorded the end of this task.
    has_ended: bool,
}

impl HealTask {
    async fn run(mut self) {
        let Self { quorum, claim, has_ended } = &mut self;
        for pass in 0..MAX_PASSES {
            sleep(BACKOFF.jittered_delay(pass, random::unit())).await;
            if !claim.update(ClaimState::continue_healing) {
                *has_ended = true;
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
}

impl Drop for HealTask {
    fn drop(&mut self) {
        if !self.has_ended {
            self.claim.update(|state, _| state.end_healing());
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
        tracing::debug!(target: targets::LOCK, key, node, "lock restored");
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
