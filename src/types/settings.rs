//! A manager's settings, and their validation.

use std::{sync::Arc, time::Duration};

use super::{
    key::{DEFAULT_RETENTION, Fencing, check_retention},
    token,
};
use crate::{
    error::{Error, Result},
    rt::background::Background,
    types::{
        key::check_prefix,
        retry::Retry,
        validity::{ClockDrift, MAX_TTL, check_ttl},
    },
};

const MIN_KEEP: Duration = Duration::from_millis(1);
const MAX_KEEP: Duration = Duration::from_secs(30 * 24 * 60 * 60);

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) key_prefix: String,
    pub(crate) ttl: Duration,
    pub(crate) retry: Retry,
    pub(crate) clock_drift: ClockDrift,
    pub(crate) node_timeout: Duration,
    pub(crate) release_timeout: Duration,
    /// How long an acquire tolerates an outage. If `None`, its wait timeout applies, if it has one.
    pub(crate) outage_patience: Option<Duration>,
    /// The maximum TTL of any lock. A restarted node does not vote for this long.
    pub(crate) restart_quarantine: Option<Duration>,
    /// How long a fencing counter outlives the last use of its key.
    pub(crate) fencing_retention: Duration,
    /// Whether locks have no fencing counters, unless the request needs one.
    pub(crate) unfenced: bool,
    /// The default holder name, which a request can override.
    pub(crate) holder: Option<Arc<str>>,
    pub(crate) background: Background,
}

impl Settings {
    /// Rejects invalid settings.
    pub(crate) fn check(&self) -> Result<()> {
        check_prefix(&self.key_prefix)?;
        self.clock_drift.check()?;
        if let Some(max_ttl) = self.restart_quarantine {
            check_ttl(max_ttl, self.clock_drift)?;
        }
        self.check_ttl(self.ttl)?;
        check_retention(self.fencing_retention)?;
        self.holder.as_deref().map_or(Ok(()), token::check_holder_name)?;
        let timeouts = [("node", self.node_timeout), ("release", self.release_timeout)];
        for (name, timeout) in timeouts {
            if timeout.is_zero() {
                return Err(Error::config(format!("the {name} timeout must be more than zero")));
            }
        }
        Ok(())
    }

    pub(crate) fn fencing(&self, is_unfenced: bool) -> Fencing {
        Fencing { retention: (!is_unfenced).then_some(self.fencing_retention) }
    }

    /// Rejects a TTL that is out of range or exceeds the restart quarantine.
    pub(crate) fn check_ttl(&self, ttl: Duration) -> Result<()> {
        check_ttl(ttl, self.clock_drift)?;
        match self.restart_quarantine {
            Some(max_ttl) if ttl > max_ttl => Err(Error::config(format!(
                "the TTL of {ttl:?} exceeds the restart quarantine of {max_ttl:?}"
            ))),
            _ => Ok(()),
        }
    }

    /// Rejects a `min_hold` above the maximum TTL.
    pub(crate) fn check_min_hold(&self, min_hold: Duration) -> Result<()> {
        let max = self.restart_quarantine.unwrap_or(MAX_TTL);
        if min_hold <= max {
            return Ok(());
        }
        Err(Error::config(format!("`min_hold` of {min_hold:?} exceeds the maximum of {max:?}")))
    }
}

/// Rejects an out-of-range duration for a done mark.
pub(crate) fn check_keep(keep: Duration) -> Result<()> {
    if (MIN_KEEP..=MAX_KEEP).contains(&keep) {
        return Ok(());
    }
    Err(Error::config(format!("`keep` must be from 1 ms to 30 days, not {keep:?}")))
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            key_prefix: String::new(),
            ttl: Duration::from_secs(30),
            retry: Retry::default(),
            clock_drift: ClockDrift::default(),
            node_timeout: Duration::from_millis(500),
            release_timeout: Duration::from_secs(5),
            outage_patience: None,
            restart_quarantine: None,
            fencing_retention: DEFAULT_RETENTION,
            unfenced: false,
            holder: None,
            background: Background::default(),
        }
    }
}
