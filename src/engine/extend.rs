//! Extending: one round that gives a held lock more time, and its repetition while the lock is valid.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::Engine;
use crate::{
    claim::{Claim, command::TouchMode, wait::Condition},
    error::{Error, LossReason, Result},
    rt::clock,
    targets,
    types::{backoff::Backoff, retry::jitter},
};

const BACKOFF: Backoff = Backoff::from_millis(10, 250);

/// Extends, and tries again after transient failures, as long as the lock is valid.
pub(crate) async fn extend(engine: &Arc<Engine>, claim: &Arc<Claim>, ttl: Duration) -> Result<()> {
    let mut retries = 0_u32;
    let mut outage_error = None;
    loop {
        match extend_once(engine, claim, ttl).await {
            Err(error) if error.is_unavailable() => {
                let Ok(valid_until) = claim.check_valid() else { return Err(error) };
                tracing::debug!(target: targets::LOCK, key = claim.key(), %error, "extend failed");
                outage_error = Some(error);
                let remaining = valid_until.saturating_duration_since(clock::now());
                let delay = BACKOFF.delay(retries);
                sleep((delay + jitter(delay)).min(remaining)).await;
                retries = retries.saturating_add(1);
            }
            // The validity ran out in the outage, before the next round or in it: the outage is what to tell.
            Err(error) if error.is_not_held() && !claim.is_taken() => {
                return Err(outage_error.unwrap_or(error));
            }
            result => return result,
        }
    }
}

/// Extends in one round.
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
    let nodes = &engine.quorum;
    // Rule 5: the claim's end is moved and the clock is read before anything is sent. An extend creates no key, and only a
    // majority of yeses is a success: a minority's cannot move the deadline.
    let command = claim.touch_command(ttl, TouchMode::Extend);
    let sent = clock::now();
    let round = nodes.send_round(claim, 0..nodes.len(), command, sent);
    nodes.wait_for(claim, Condition::Confirmed { round }, None).await;
    let valid_until = engine.settings.clock_drift.deadline(sent, ttl);
    // All from one look. A node may have confirmed another round since, which gives the lock less time.
    let (is_confirmed, summary) = claim.read(|state| {
        let is_confirmed = state.confirmed(round) >= nodes.needed();
        (is_confirmed && state.has_quorum_until(valid_until), state.summary(round))
    });
    match check_held(claim) {
        // Too late. Whether the nodes were slow or out of reach, the rest of the round has told.
        Err(Error::NotHeld { .. }) if summary.reached < nodes.needed() && !claim.is_taken() => {}
        held => held?,
    }
    if !is_confirmed {
        return Err(summary.into_error(claim.key()));
    }
    claim.set_ttl(ttl);
    Ok(())
}

fn check_held(claim: &Claim) -> Result<()> {
    match claim.check_valid() {
        Ok(_) => Ok(()),
        Err(LossReason::Closed) => Err(Error::Closed),
        Err(LossReason::Expired | LossReason::Taken | LossReason::Released) => {
            Err(Error::NotHeld { key: claim.key().to_owned() })
        }
    }
}
