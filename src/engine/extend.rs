//! Explicit extension of a held lock, with or without retries.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{Engine, heal::heal_after};
use crate::{
    claim::{Claim, command::TouchMode, lease::Status, wait::Condition},
    error::{Error, LossReason, Result},
    rt::clock,
    targets,
    types::{backoff::Backoff, retry::jitter},
};

/// The delays between the rounds of [`extend`].
const BACKOFF: Backoff = Backoff::from_millis(10, 250);

/// Extends the lock, retrying transient failures for as long as the lock is valid.
pub(crate) async fn extend(engine: &Arc<Engine>, claim: &Arc<Claim>, ttl: Duration) -> Result<()> {
    let mut retries = 0_u32;
    let mut outage_error = None;
    loop {
        match extend_once(engine, claim, ttl).await {
            Err(error) if error.is_unavailable() => {
                let Ok(valid_until) = claim.status().validity() else { return Err(error) };
                tracing::debug!(target: targets::LOCK, key = claim.key(), %error, "extend failed");
                outage_error = Some(error);
                let remaining = valid_until.saturating_duration_since(clock::now());
                let delay = BACKOFF.delay(retries);
                sleep((delay + jitter(delay)).min(remaining)).await;
                retries = retries.saturating_add(1);
            }
            // The lock expired rather than being taken, either between two rounds or during the last one. If an earlier
            // round failed because of an outage, report the outage as the cause.
            Err(error)
                if error.is_not_held() && claim.status() != Status::Lost(LossReason::Taken) =>
            {
                return Err(outage_error.unwrap_or(error));
            }
            result => return result,
        }
    }
}

/// Extends the lock without retries.
pub(crate) async fn extend_once(
    engine: &Arc<Engine>,
    claim: &Arc<Claim>,
    ttl: Duration,
) -> Result<()> {
    engine.settings.check_ttl(ttl)?;
    engine.check_runtime()?;
    engine.check_open()?;
    engine.ensure_task();
    check_held(claim)?;
    let quorum = &engine.quorum;
    // Safety rule 5 (docs/proofs.md): before sending, `touch_command` records how late the key may now expire, and the
    // clock is read. An extend succeeds only with a majority: confirmations from a minority cannot move the lock's
    // deadline.
    let command = claim.touch_command(ttl, TouchMode::Extend);
    let sent_at = clock::now();
    let round = quorum.send_round(claim, 0..quorum.node_count(), command, sent_at);
    quorum.wait_for(claim, Condition::RoundDecided { round }, None).await;
    if claim.read(|state| state.non_vote_count(round)) > 0 {
        // Not left to the task, because this extend may need the node for its majority, and the guard may end soon.
        Box::pin(heal_after(quorum, claim, round)).await;
    }
    // The replies have already moved the lock's deadline. This only decides whether to report success.
    let valid_until = engine.settings.clock_drift.deadline(sent_at, ttl);
    // Read everything from one snapshot. Counting this round's confirmations is not enough: a node may since have
    // confirmed another round with a shorter TTL, so also check that a majority still lasts until `valid_until`.
    let (is_confirmed, summary) = claim.read(|state| {
        let is_confirmed = state.confirmed_count(round) >= quorum.majority_size();
        (is_confirmed && state.has_quorum_until(valid_until), state.round_summary(round))
    });
    match check_held(claim) {
        // The lock expired before a majority replied. Fall through to report which nodes were slow or unreachable.
        Err(Error::NotHeld { .. })
            if summary.reached < quorum.majority_size()
                && claim.status() != Status::Lost(LossReason::Taken) => {}
        check_result => check_result?,
    }
    if !is_confirmed {
        return Err(summary.into_error(claim.key()));
    }
    claim.update_lease(|lease| lease.ttl = ttl);
    tracing::debug!(target: targets::LOCK, parent: &claim.reports.span(), key = claim.key(), ?ttl, "lock extended");
    Ok(())
}

/// Fails with `Closed` or `NotHeld` unless the lock is still valid.
pub(super) fn check_held(claim: &Claim) -> Result<()> {
    match claim.status().validity() {
        Ok(_) => Ok(()),
        Err(LossReason::Closed) => Err(Error::Closed),
        Err(LossReason::Expired | LossReason::Taken | LossReason::Released) => {
            Err(Error::not_held(claim.key()))
        }
    }
}
