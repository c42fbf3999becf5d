//! Extending: one round that gives a held lock more time, and its repetition while the lock is valid.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::Keeper;
use crate::{
    claim::{Claim, command::TouchMode, wait::Condition},
    error::{Error, LossReason, Result},
    rt::clock,
    targets,
    types::retry::jitter,
};

const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// Extends, and tries again after transient failures, as long as the lock is valid.
pub(crate) async fn extend(keeper: &Arc<Keeper>, claim: &Arc<Claim>, ttl: Duration) -> Result<()> {
    let mut pause = FIRST_PAUSE;
    let mut outage = None;
    loop {
        match extend_once(keeper, claim, ttl).await {
            Err(error) if error.is_unavailable() => {
                let Ok(until) = claim.check_valid() else { return Err(error) };
                tracing::debug!(target: targets::LOCK, key = claim.key(), %error, "extend failed");
                outage = Some(error);
                let left = until.saturating_duration_since(clock::now());
                sleep((pause + jitter(pause)).min(left)).await;
                pause = LONGEST_PAUSE.min(pause * 2);
            }
            // The validity ran out in the outage, before the next round or in it: the outage is what to tell.
            Err(error) if error.is_not_held() && !claim.is_taken() => {
                return Err(outage.unwrap_or(error));
            }
            result => return result,
        }
    }
}

/// Extends in one round.
pub(crate) async fn extend_once(
    keeper: &Arc<Keeper>,
    claim: &Arc<Claim>,
    ttl: Duration,
) -> Result<()> {
    keeper.settings.check_ttl(ttl)?;
    keeper.check_runtime()?;
    keeper.check_open()?;
    keeper.start();
    check_held(claim)?;
    let nodes = &keeper.quorum;
    // Rule 5: the claim's end is moved and the clock is read before anything is sent. An extend creates no key, and only a
    // majority of yeses is a success: a minority's cannot move the deadline.
    let touch = claim.touch_command(ttl, TouchMode::Extend);
    let sent = clock::now();
    let round = nodes.ask(claim, 0..nodes.len(), touch, sent);
    nodes.hear(claim, Condition::Confirmed { round }, None).await;
    let until = keeper.settings.clock_drift.deadline(sent, ttl);
    // All from one look. A node may have confirmed another round since, which gives the lock less time.
    let (is_confirmed, shortage) = claim.read(|state| {
        let is_confirmed = state.confirmed(round) >= nodes.needed();
        (is_confirmed && state.has_quorum_until(until), state.summary(round))
    });
    match check_held(claim) {
        // Too late. Whether the nodes were slow or out of reach, the rest of the round has told.
        Err(Error::NotHeld { .. }) if shortage.reached < nodes.needed() && !claim.is_taken() => {}
        held => held?,
    }
    if !is_confirmed {
        return Err(shortage.into_error(claim.key()));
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
