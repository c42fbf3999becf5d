//! `redlatch lead`: runs a job on one host at a time.
//!
//! After losing the lock, `lead` terminates the job and campaigns again.

use std::{pin::pin, time::Duration};

use redlatch::{Election, Error, LockGuard, LockManager};
use rustix::process::Signal;
use tokio::{select, time::sleep};

use super::holding::{Release, extend_and_forget, release, renewal_callback};
use crate::{
    args::{Lead, Options},
    exit::{self, Failure},
    output::{event::Event, format, progress::Progress, reporter::Reporter},
    process::{
        Job, Outcome, program,
        signals::{FORWARDED, Signals, suspend},
    },
    standby,
};

const DEFAULT_TTL: Duration = Duration::from_secs(15);
/// Delay before campaigning again after an error. `Election::campaign` itself retries during short outages.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Campaigns and leads until the command exits or a signal requests a shutdown. Returns the exit code.
pub(super) async fn lead(
    lead: Lead,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> Result<u8, Failure> {
    let ignored = standby::ignored_signals();
    let mut signals = match Signals::catch(&[FORWARDED, ignored].concat()) {
        Ok(signals) => signals,
        Err(error) => return Ok(reporter.os_error(&error)),
    };
    let ttl = lead.ttl.unwrap_or_else(|| options.cap_default_ttl(DEFAULT_TTL));
    let leader = lead.job_args.holder();
    let election = manager.election(&lead.name).ttl(ttl).holder(&*leader);
    let job = Job {
        command: &lead.job_args.command,
        grace: ttl / 3,
        max_hold: None,
        forward_to: lead.job_args.forward_to,
        waits_for_leftovers: false,
        nodes: lead.job_args.nodes(options),
    };
    if let Err(error) = program::check(job.command) {
        let message = job.spawn_error_message(&error) + &program::shell_tip(job.command);
        let code = exit::from_spawn_error(&error);
        reporter.emit(&Event::failed(message, code));
        return Ok(code);
    }
    loop {
        // A new callback for each term, so that the previous term's failure state is not carried over.
        let election = election.clone().on_renewal(renewal_callback(reporter));
        let elected =
            wait_until_elected(&election, &lead.name, manager, &mut signals, ignored, reporter);
        let guard = match elected.await? {
            Ok(guard) => guard,
            Err(signal) => {
                reporter.emit(&Event::Interrupted { key: lead.name, signal: signal.as_raw() });
                return Ok(exit::record_signal(signal));
            }
        };
        let key = lead.name.clone();
        let term = guard.fencing_token().get();
        reporter.emit(&Event::Elected { key, leader: leader.clone(), term });
        if let Some(code) = run_term(&job, guard, &mut signals, reporter).await {
            return Ok(code);
        }
        // Discard signals that arrived while the job was being terminated, except TERM and INT, which end `lead`.
        if let Some(signal) = signals.drain() {
            return Ok(exit::record_signal(signal));
        }
    }
}

/// Runs the job for one term. Returns the exit code, or `None` if the lock was lost and `lead` should campaign again.
async fn run_term(
    job: &Job<'_>,
    guard: LockGuard,
    signals: &mut Signals,
    reporter: &Reporter,
) -> Option<u8> {
    match job.run(&guard, signals, reporter).await {
        Ok(Outcome::Exited { code, all_exited: true, .. }) => {
            Some(release(guard, Release::Plain, code, signals, reporter).await)
        }
        // A process of the job is still running, so keep the lock until its TTL ends.
        Ok(Outcome::Exited { code, all_exited: false, .. }) => {
            Some(extend_and_forget(guard, code, reporter).await)
        }
        Ok(Outcome::Lost { interrupted_by }) => interrupted_by.map(exit::record_signal),
        // Campaigning again could start a second copy of the job. Exit, so that a service manager can kill the first.
        Ok(Outcome::Unstoppable) => {
            guard.forget();
            Some(exit::LOST)
        }
        Err(error) => {
            let code = exit::from_spawn_error(&error);
            reporter.emit(&Event::failed(job.spawn_error_message(&error), code));
            Some(release(guard, Release::Plain, code, signals, reporter).await)
        }
    }
}

/// Campaigns until elected or interrupted by a signal that is not in `ignored`, through outages of any length.
async fn wait_until_elected(
    election: &Election,
    name: &str,
    manager: &LockManager,
    signals: &mut Signals,
    ignored: &[Signal],
    reporter: &Reporter,
) -> Result<Result<LockGuard, Signal>, Failure> {
    let progress = Progress::new(manager, vec![name.to_owned()], reporter);
    let mut campaign = pin!(campaign(election, name, reporter));
    let mut reporting = pin!(progress.run(|_| None::<!>));
    loop {
        select! {
            biased;
            signal = standby::next_signal(signals, ignored) => match signal {
                // The TSTP handler of an earlier term is still installed. No job is running now, so suspending is safe.
                Signal::TSTP => suspend(),
                signal => return Ok(Err(signal)),
            },
            guard = &mut campaign => return Ok(Ok(guard?)),
            never = &mut reporting => match never {},
        }
    }
}

/// Campaigns until elected. Retries after every error except `Config` and `Closed`, even after a wrong password.
async fn campaign(
    election: &Election,
    name: &str,
    reporter: &Reporter,
) -> redlatch::Result<LockGuard> {
    let mut has_reported = false;
    loop {
        match election.campaign().await {
            Err(error) if !matches!(error, Error::Config { .. } | Error::Closed) => {
                // Report only the first error of an outage, even if later ones differ.
                if !std::mem::replace(&mut has_reported, true) {
                    let key = name.to_owned();
                    let message = format::error_chain(&error);
                    reporter.emit(&Event::NotElected { key, message });
                }
                sleep(RETRY_DELAY).await;
            }
            outcome => return outcome,
        }
    }
}
