//! The signals that are passed on.

use std::{
    fs,
    future::poll_fn,
    io,
    sync::{Arc, atomic::AtomicBool},
    task::Poll,
};

use futures_util::FutureExt;
use rustix::process::{Signal, getpid, kill_process};
use signal_hook::flag::register_conditional_default;
use tokio::signal::unix::{self, SignalKind};

use super::terminal;

/// What asks a command to end, or tells it something.
pub(crate) const FORWARDED: &[Signal] =
    &[Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];

/// Those of them that ask to end, whatever the command makes of them: many reload their settings at HUP.
pub(crate) const TERMINATING: &[Signal] = &[Signal::TERM, Signal::INT];

/// What would suspend us.
pub(crate) const SUSPENDING: &[Signal] = &[Signal::TSTP];

/// Signals that are caught, as long as the process lives.
#[derive(Debug)]
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(crate) fn catch(signals: &[Signal]) -> io::Result<Self> {
        let mut caught = Self(Vec::new());
        caught.also_catch(signals)?;
        Ok(caught)
    }

    /// Catches these too, except those that this process was started to ignore, as by `nohup`.
    pub(crate) fn also_catch(&mut self, signals: &[Signal]) -> io::Result<()> {
        let ignored_mask = ignored_mask();
        for signal in signals.iter().filter(|signal| !mask_contains(ignored_mask, **signal)) {
            if self.0.iter().any(|(caught, _)| caught == signal) {
                continue;
            }
            let stream = unix::signal(SignalKind::from_raw(signal.as_raw()))?;
            self.0.push((*signal, stream));
        }
        Ok(())
    }

    /// Has them do what they do where nobody catches them: once caught, they would do nothing for as long as we live.
    pub(crate) fn restore_defaults(self) {
        for (signal, _) in self.0 {
            let always = Arc::new(AtomicBool::new(true));
            let _registered = register_conditional_default(signal.as_raw(), always);
        }
    }

    /// Waits for the next one. Dropping the future loses none.
    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(cx).is_ready() {
                    terminal::on_signal(*signal);
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Takes those that have come already. Returns one that asks to end, if there is any.
    pub(crate) fn drain(&mut self) -> Option<Signal> {
        let mut terminating = None;
        while let Some(signal) = self.next().now_or_never() {
            if TERMINATING.contains(&signal) {
                terminating = Some(signal);
            }
        }
        terminating
    }

    /// Waits for one that asks to end. Those that have come already do not count.
    pub(crate) async fn next_terminating(&mut self) -> Signal {
        let _earlier = self.drain();
        loop {
            let signal = self.next().await;
            if TERMINATING.contains(&signal) {
                return signal;
            }
        }
    }
}

/// One bit for each signal that this process ignores, as far as the system tells.
fn ignored_mask() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

fn mask_contains(mask: u64, signal: Signal) -> bool {
    mask & (1 << (signal.as_raw() - 1)) != 0
}

/// Stops this process, as Ctrl-Z would if it was not caught.
pub(crate) fn suspend() {
    let _stopped = kill_process(getpid(), Signal::STOP);
}
