//! Leading: campaigning again and again, and working while elected.

use std::{ops::ControlFlow, time::Duration};

use tokio::time::sleep;

use super::Election;
use crate::{
    error::{Error, Result},
    lock::{guard::LockGuard, watch::tell_unconfirmed},
    targets,
    types::retry::{below, doubled},
};

impl Election {
    /// Campaigns, runs `work` while elected, and campaigns again afterwards. It continues through outages of any
    /// length, until `work` returns [`Break`](ControlFlow::Break).
    ///
    /// `work` is called anew for each term. When the lock is lost it is dropped at its current await, as by
    /// [`while_held`](LockGuard::while_held); work that blocks its thread cannot be, and only the term, checked by the
    /// resource, keeps it from doing harm: what it returns too late is dropped, and it is called for the next term.
    /// [`Continue`](ControlFlow::Continue) resigns and campaigns again,
    /// `Break(value)` resigns and returns the value. Between two campaigns it pauses for a moment, with jitter, so that others
    /// have their turn, and longer while campaigns fail, up to a second.
    ///
    /// The [retry policy](Self::retry) applies to each campaign. A warning is logged when campaigns begin to
    /// fail for another reason than a rival leader, such as a wrong password.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, `work` is dropped too, and the lock is released in the background, which resigns.
    ///
    /// # Errors
    ///
    /// Only [`Error::Config`] for invalid settings, and [`Error::Closed`] once the manager is closed.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::ops::ControlFlow;
    /// use redlatch::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let manager = LockManager::in_memory();
    /// let election = manager.election("scheduler").holder("db1");
    /// let leading = tokio::spawn(async move {
    ///     election
    ///         .lead(async move |guard| {
    ///             println!("leading in term {}", guard.fencing_token());
    ///             ControlFlow::Break("done") // or work for ever
    ///         })
    ///         .await
    /// });
    /// assert_eq!(leading.await??, "done");
    /// # Ok(()) }
    /// ```
    pub async fn lead<T>(
        &self,
        mut work: impl AsyncFnMut(&LockGuard) -> ControlFlow<T>,
    ) -> Result<T> {
        let mut failures = 0;
        let mut is_told = false;
        loop {
            match self.campaign().await {
                Ok(guard) => {
                    failures = 0;
                    is_told = false;
                    match guard.while_held(work(&guard)).await {
                        Ok(ControlFlow::Break(value)) => {
                            tell_unconfirmed(guard.release().await);
                            return Ok(value);
                        }
                        Ok(ControlFlow::Continue(())) => tell_unconfirmed(guard.release().await),
                        Err(error) => {
                            tracing::debug!(
                                target: targets::ELECTION,
                                key = &*self.name,
                                %error,
                                "no longer leading"
                            );
                        }
                    }
                }
                Err(error @ (Error::Config { .. } | Error::Closed)) => return Err(error),
                Err(error) => {
                    failures = u32::saturating_add(failures, 1);
                    self.tell_failure(&error, &mut is_told);
                }
            }
            sleep(pause_after(failures)).await;
        }
    }

    /// Tells the log of a campaign that failed. Nobody else hears of it, so what others' leading does not explain is a warning,
    /// once until elected.
    fn tell_failure(&self, error: &Error, is_told: &mut bool) {
        let key = &*self.name;
        if error.is_contended() || std::mem::replace(is_told, true) {
            tracing::debug!(target: targets::ELECTION, key, %error, "not elected");
        } else {
            tracing::warn!(target: targets::ELECTION, key, %error, "not elected; campaigns go on");
        }
    }
}

/// The pause before the next campaign, after so many in a row that failed. Half of it is jitter.
fn pause_after(failures: u32) -> Duration {
    let half = doubled(FIRST_PAUSE, failures).min(LONGEST_PAUSE) / 2;
    half + below(half)
}

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_second_and_never_vanish() {
        for failures in [0, 1, 5, u32::MAX] {
            let pause = pause_after(failures);
            assert!(pause >= FIRST_PAUSE / 2 && pause <= LONGEST_PAUSE, "{pause:?}");
        }
    }
}
