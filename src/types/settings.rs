//! A manager's settings, and their validation.

use std::{sync::Arc, time::Duration};

use super::{
    key::{DEFAULT_RETENTION, FencingConfig, check_retention},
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

/// The limits on how long a key stays marked as done.
const MIN_DONE_TTL: Duration = Duration::from_millis(1);
const MAX_DONE_TTL: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// How a manager's TTL was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TtlKind {
    /// The program has set none. It is capped at the restart quarantine, and renewal is implied.
    Default,
    /// By `renewed_ttl`, so renewal is implied.
    Renewed,
    /// By `ttl`.
    Fixed,
}

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) key_prefix: String,
    /// The default TTL, which a request can override.
    pub(crate) ttl: Duration,
    pub(crate) ttl_kind: TtlKind,
    pub(crate) retry: Retry,
    /// The default wait timeout, which a request can override.
    pub(crate) wait_timeout: Option<Duration>,
    pub(crate) clock_drift: ClockDrift,
    /// How long to wait for one node's reply.
    pub(crate) node_timeout: Duration,
    /// How long to wait for a majority to confirm a release.
    pub(crate) release_timeout: Duration,
    /// How long an acquire keeps trying while no majority of the nodes is reachable. `None` falls back to the acquire's
    /// wait timeout, or to 5 s if it has no wait timeout.
    pub(crate) outage_patience: Option<Duration>,
    /// How long a restarted node is excluded from majorities. Also the upper limit on every lock's TTL.
    pub(crate) restart_quarantine: Option<Duration>,
    /// How long a fencing counter outlives the last use of its key.
    pub(crate) fencing_retention: Duration,
    /// Whether all locks are unfenced (have no fencing counter). A request can turn fencing off, but not on.
    pub(crate) unfenced: bool,
    /// The default holder name, which a request can override.
    pub(crate) holder: Option<Arc<str>>,
    /// Where the manager's background tasks run.
    pub(crate) background: Background,
    /// Whether a thread checks that those tasks run while a lock depends on them.
    pub(crate) checks_for_stalls: bool,
}

impl Settings {
    /// Rejects invalid settings.
    pub(crate) fn check(&self) -> Result<()> {
        check_prefix(&self.key_prefix)?;
        self.clock_drift.check()?;
        if let Some(max_ttl) = self.restart_quarantine {
            check_ttl("restart quarantine", max_ttl, self.clock_drift)?;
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

    /// The fencing setting for one lock: no counter if `is_unfenced`, and otherwise one with this manager's retention.
    pub(crate) fn fencing(&self, is_unfenced: bool) -> FencingConfig {
        FencingConfig { retention: (!is_unfenced).then_some(self.fencing_retention) }
    }

    /// Rejects a TTL that is out of range or exceeds the restart quarantine.
    pub(crate) fn check_ttl(&self, ttl: Duration) -> Result<()> {
        check_ttl("TTL", ttl, self.clock_drift)?;
        match self.restart_quarantine {
            Some(max_ttl) if ttl > max_ttl => Err(Error::config(format!(
                "the TTL of {ttl:?} exceeds the restart quarantine of {max_ttl:?}"
            ))),
            _ => Ok(()),
        }
    }

    /// Rejects a `min_hold` above the maximum TTL.
    pub(crate) fn check_min_hold(&self, min_hold: Duration) -> Result<()> {
        let (limit, max) = match self.restart_quarantine {
            Some(max_ttl) => ("restart quarantine", max_ttl),
            None => ("maximum", MAX_TTL),
        };
        if min_hold <= max {
            return Ok(());
        }
        Err(Error::config(format!("`min_hold` of {min_hold:?} exceeds the {limit} of {max:?}")))
    }
}

/// Validates `keep`: how long a key stays marked as done after `run_once` or `complete` has finished. The mark shows
/// other callers that the work need not run again.
pub(crate) fn check_done_ttl(keep: Duration) -> Result<()> {
    if (MIN_DONE_TTL..=MAX_DONE_TTL).contains(&keep) {
        return Ok(());
    }
    Err(Error::config(format!("`keep` must be from 1 ms to 30 days, not {keep:?}")))
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            key_prefix: String::new(),
            ttl: Duration::from_secs(30),
            ttl_kind: TtlKind::Default,
            retry: Retry::default(),
            wait_timeout: None,
            clock_drift: ClockDrift::default(),
            node_timeout: Duration::from_millis(500),
            release_timeout: Duration::from_secs(5),
            outage_patience: None,
            restart_quarantine: None,
            fencing_retention: DEFAULT_RETENTION,
            unfenced: false,
            holder: None,
            background: Background::default(),
            checks_for_stalls: true,
        }
    }
}
