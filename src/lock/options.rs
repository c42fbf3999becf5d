//! Options shared by all request types, and their validation.

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use crate::{
    claim::options::{RenewalConfig, RenewalMode, max_interval},
    error::{Error, Result},
    logging,
    metrics::Label,
    targets,
    types::{
        retry::Retry,
        settings::{Settings, TtlKind},
        token::{self, OwnerToken},
        validity::check_ttl,
    },
};

/// The options of a request. If the request has several keys, they apply to each key.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) ttl: Duration,
    /// The manager's TTL, if the lock is renewed even without `auto_renew`. `ttl` is then this, or a shorter `max_hold`.
    pub(crate) renewed_ttl: Option<Duration>,
    /// The request's own wait timeout. Only this one makes `run_once` wait.
    pub(super) wait_timeout: Option<Duration>,
    /// The manager's wait timeout, or `None` for an election.
    pub(crate) default_wait_timeout: Option<Duration>,
    pub(crate) retry: Retry,
    /// The caller-supplied owner token. If `None`, each attempt generates a random one.
    pub(super) owner: Option<OwnerToken>,
    /// A readable name for the holder, which becomes the prefix of generated owner tokens. If `None`, the manager's applies.
    pub(crate) holder: Option<Arc<str>>,
    /// Whether the lock is acquired without a fencing counter.
    pub(crate) unfenced: bool,
    /// Whether the lock is acquired as one of several readers.
    pub(super) is_shared: bool,
    /// Whether renewal is requested. If it is not implied either, `renewal` applies only to a later `start_renewal`.
    pub(crate) auto_renew: bool,
    pub(crate) renewal: RenewalConfig,
    /// How long after the acquire the key stays in Redis, even if the lock is released earlier.
    pub(super) min_hold: Duration,
    /// The name of this kind of lock in spans and metrics.
    pub(crate) label: Label,
}

impl Options {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            ttl: settings.ttl,
            renewed_ttl: (settings.ttl_kind != TtlKind::Fixed).then_some(settings.ttl),
            wait_timeout: None,
            default_wait_timeout: settings.wait_timeout,
            retry: settings.retry.clone(),
            owner: None,
            holder: None,
            unfenced: settings.unfenced,
            is_shared: false,
            auto_renew: false,
            renewal: RenewalConfig::new(),
            min_hold: Duration::ZERO,
            label: None,
        }
    }

    /// Returns the wait timeout of the request, or else the default.
    pub(super) fn effective_wait_timeout(&self) -> Option<Duration> {
        self.wait_timeout.or(self.default_wait_timeout)
    }

    /// Returns the options for one lock of a `lock_all` request. They have no renewal settings and no `min_hold`,
    /// because the request applies these only once it holds all its locks.
    pub(super) fn for_lock_all(&self) -> Self {
        let mut options = Self { auto_renew: false, min_hold: Duration::ZERO, ..self.clone() };
        options.renewed_ttl = None;
        options.renewal.max_hold = None;
        options.renewal.progress_timeout = None;
        options.renewal.on_event = None;
        options
    }

    /// Returns the renewal settings, if the lock is renewed or a later `start_renewal` would need them. The interval is
    /// capped so that a late renewal still completes before the lock expires.
    pub(crate) fn renewal(&self, settings: &Settings) -> Option<Arc<RenewalConfig>> {
        let mut renewal = self.renewal.clone();
        renewal.every = renewal.every.map(|every| every.min(self.max_interval(settings)));
        renewal.initial_mode = if self.auto_renew {
            RenewalMode::On
        } else if self.renewed_ttl.is_some() {
            RenewalMode::Implied
        } else {
            RenewalMode::Off
        };
        let is_needed = renewal.initial_mode.is_renewed() || renewal.on_event.is_some();
        is_needed.then(|| renewal.into())
    }

    /// Returns the longest renewal interval that is safe with this TTL and the manager's clock drift allowance.
    fn max_interval(&self, settings: &Settings) -> Duration {
        max_interval(self.ttl, settings.clock_drift.usable_ttl(self.ttl))
    }

    /// Rejects invalid options with [`Error::Config`].
    pub(super) fn check(&self, settings: &Settings) -> Result<()> {
        if self.renewed_ttl.is_some_and(|ttl| self.ttl < ttl) {
            check_ttl("`max_hold`", self.ttl, settings.clock_drift)?;
        }
        settings.check_ttl(self.ttl)?;
        settings.check_min_hold(self.min_hold)?;
        self.check_shared()?;
        self.check_owner()?;
        if let Some(interval) = self.renewal.every {
            self.check_interval(interval, settings)?;
        }
        if self.renewal.progress_timeout == Some(Duration::ZERO) {
            return Err(Error::config("`progress_timeout` must be more than zero"));
        }
        let ttl = self.ttl;
        let max_hold = self.renewal.max_hold;
        match max_hold.filter(|max_hold| *max_hold < ttl) {
            Some(max_hold) => Err(Error::config(format!(
                "`max_hold` of {max_hold:?} is shorter than the TTL of {ttl:?}; set no `ttl`, or a shorter one"
            ))),
            None => Ok(()),
        }
    }

    /// Validates the renewal interval, and warns if it is valid but will be shortened.
    fn check_interval(&self, interval: Duration, settings: &Settings) -> Result<()> {
        let ttl = self.ttl;
        let limit = self.max_interval(settings);
        // Without drift, `max_interval` is 4/5 of the TTL. With a large drift allowance it is less, because the lock is
        // valid for only a small part of its TTL. An interval above `limit` then suggests that the caller is unaware of
        // the short validity, so reject the interval instead of shortening it.
        let is_drift_limited = limit < ttl.saturating_mul(4) / 5;
        if interval.is_zero() || interval >= ttl || is_drift_limited && interval > limit {
            let bound = if is_drift_limited {
                format!("at most {limit:?} with this clock drift")
            } else {
                format!("less than the TTL of {ttl:?}")
            };
            return Err(Error::config(format!(
                "the renewal interval must be more than zero and {bound}, not {interval:?}"
            )));
        }
        warn_if_shortened(interval, limit);
        Ok(())
    }

    /// Rejects the options that a reader cannot have.
    fn check_shared(&self) -> Result<()> {
        let conflicts = [
            ("owner", self.owner.is_some()),
            ("unfenced", self.unfenced),
            ("min_hold", !self.min_hold.is_zero()),
        ];
        conflicts
            .into_iter()
            .find(|(_, is_set)| *is_set)
            .map_or(Ok(()), |(option, _)| self.reject_if_shared(option))
    }

    /// Fails for a reader, which cannot use the option or method `feature`.
    pub(super) fn reject_if_shared(&self, feature: &str) -> Result<()> {
        if self.is_shared { Err(shared_conflict(feature)) } else { Ok(()) }
    }

    /// Validates the holder name, and rejects options that cannot be combined with a caller-supplied owner token.
    fn check_owner(&self) -> Result<()> {
        self.holder.as_deref().map_or(Ok(()), token::check_holder_name)?;
        match self.owner {
            // Successive locks with the same owner token are distinguished by their attempt IDs. The ID is stored in
            // the fencing counter's key, which an unfenced lock does not have.
            Some(_) if self.unfenced => {
                Err(Error::config("an owner token (`owner`) cannot be combined with `unfenced`"))
            }
            Some(_) if self.holder.is_some() => Err(Error::config(
                "an owner token (`owner`) cannot be combined with `holder`: only random tokens include the name",
            )),
            _ => Ok(()),
        }
    }
}

/// The error for an option or method that a shared lock does not support.
pub(super) fn shared_conflict(feature: &str) -> Error {
    Error::config(format!("a shared lock cannot be combined with `{feature}`"))
}

/// Warns, once per process, that a requested renewal interval was shortened.
fn warn_if_shortened(every: Duration, longest: Duration) {
    static WARNED: Once = Once::new();
    if every > longest {
        WARNED.call_once(|| {
            logging::warn!(
                target: targets::LOCK,
                ?every,
                ?longest,
                "the renewal interval leaves no time for a late renewal; the lock is renewed more often"
            );
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_interval_is_capped_at_four_fifths_of_ttl() {
        let settings = Settings::default();
        let mut options = Options::new(&settings);
        options.auto_renew = true;
        for (every, expected) in [(5, 5), (24, 24), (25, 24), (29, 24)] {
            options.renewal.every = Some(Duration::from_secs(every));
            let renewal = options.renewal(&settings).unwrap();
            assert_eq!(renewal.every, Some(Duration::from_secs(expected)), "{every}");
        }
    }
}
