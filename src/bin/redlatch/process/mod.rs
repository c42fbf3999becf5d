//! Watching over a command and its lock.

pub(crate) mod child;
mod descendants;
pub(crate) mod program;
pub(crate) mod signals;
mod tag;
pub(crate) mod terminal;
pub(crate) mod watchdog;

use std::{ffi::OsString, io, pin::pin, time::Duration};

use redlatch::{LockGuard, LossReason, internals::config::redact};
use rustix::process::Signal;
use tokio::{
    select,
    time::{Instant, sleep},
};

use self::{
    child::{Child, Scope, StateChange},
    signals::{SUSPENDING, Signals, TERMINATING},
    terminal::Terminal,
};
use crate::{
    exit,
    output::{
        event::{Event, TerminationReason},
        format,
        reporter::Reporter,
    },
};

/// How long what the command has left running may take to end: nobody hears our signals meanwhile.
const LEFTOVER_GRACE: Duration = Duration::from_secs(10);

/// How often to look whether there is a terminal to give.
const TERMINAL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What is to run under a lock.
#[derive(Debug)]
pub(crate) struct Job<'a> {
    pub(crate) command: &'a [OsString],
    /// How long before the end of a lock that is not renewed the command is told to end.
    pub(crate) grace: Duration,
    /// After how long it is ended, if it is.
    pub(crate) max_hold: Option<Duration>,
    /// The servers, if they are handed on to the command.
    pub(crate) nodes: Option<String>,
}

/// A command that runs under a lock.
#[derive(Debug)]
struct Supervisor<'a> {
    guard: &'a LockGuard,
    child: Child,
    grace: Duration,
    /// When the lock ends, however well it is renewed.
    hold_deadline: Option<Instant>,
    terminal: Terminal,
    reporter: &'a Reporter,
    /// The command was stopped because it wants the terminal.
    needs_terminal: bool,
    /// Somebody has asked us to end.
    interrupted_by: Option<Signal>,
    /// Whether any signal was forwarded to the command.
    was_signalled: bool,
}

/// How it came out.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome {
    /// The command ended by itself. `is_gone`: nothing of it is left. `interrupted_by`: a TERM or INT that came first.
    Exited { code: u8, all_exited: bool, interrupted_by: Option<Signal> },
    /// It was ended, because the lock was about to be lost. `asked`: it had been asked to end before.
    Lost { interrupted_by: Option<Signal> },
    /// The same, but something of it is still there.
    Unstoppable,
}

impl Job<'_> {
    /// Runs the command under a lock, until nothing of it is left.
    ///
    /// An error says that it could not be started.
    pub(crate) async fn run(
        &self,
        guard: &LockGuard,
        signals: &mut Signals,
        reporter: &Reporter,
    ) -> io::Result<Outcome> {
        // First, lest it comes while the command starts.
        signals.also_catch(SUSPENDING)?;
        let child = Child::start(self.command, guard, self.nodes.as_deref(), reporter)?;
        let terminal = Terminal::open();
        let grace = self.grace;
        let needs_terminal = false;
        let interrupted_by = None;
        let hold_deadline = self.max_hold.and_then(|max_hold| Instant::now().checked_add(max_hold));
        let mut supervisor = Supervisor {
            guard,
            child,
            grace,
            hold_deadline,
            terminal,
            reporter,
            needs_terminal,
            interrupted_by,
            was_signalled: false,
        };
        let outcome = supervisor.supervise(signals).await;
        supervisor.child.detach();
        Ok(outcome)
    }

    /// That the command could not be started, and why.
    pub(crate) fn spawn_error_message(&self, error: &io::Error) -> String {
        let program = self.command.first().map(|program| redact(&program.to_string_lossy()));
        format!("{}: {error}", format::printable(&program.unwrap_or_default()))
    }
}

impl Supervisor<'_> {
    /// Watches until nothing of the command is left. Signals are passed on, also of those that handle jobs.
    async fn supervise(&mut self, signals: &mut Signals) -> Outcome {
        if Terminal::is_interactive() {
            self.lend_terminal();
        }
        let guard = self.guard;
        let mut lost = pin!(guard.lost());
        let mut expiring = pin!(guard.warn_before(self.grace));
        let reason = loop {
            select! {
                biased;
                change = self.child.change() => match change {
                    StateChange::Exited { code } => {
                        // A supervisor may have signalled both processes at once.
                        self.interrupted_by = self.interrupted_by.or_else(|| signals.drain());
                        return self.on_exit(code, self.scope_after_exit(code)).await;
                    }
                    StateChange::Killed { code } => return self.on_exit(code, Scope::Descendants).await,
                    StateChange::Stopped { signal } => self.on_stop(signal),
                },
                reason = &mut lost => break match reason {
                    LossReason::Taken => TerminationReason::Taken,
                    _ => TerminationReason::Expired,
                },
                () = &mut expiring => break self.expiry_reason(),
                signal = signals.next() => self.on_signal(signal),
                // Nothing tells that we are in the foreground by now.
                () = sleep(TERMINAL_POLL_INTERVAL), if self.needs_terminal => self.lend_terminal(),
            }
        };
        let interrupted_by = self.interrupted_by;
        if self.terminate(reason).await {
            Outcome::Lost { interrupted_by }
        } else {
            Outcome::Unstoppable
        }
    }

    /// Why the lock ends that is still held: it could not be renewed, or was not to be.
    fn expiry_reason(&self) -> TerminationReason {
        // Its last renewal reaches to the end, less what clocks may differ by.
        let reaches_max_hold = |hold_deadline: Instant| {
            hold_deadline <= self.guard.valid_until() + self.guard.ttl() / 10
        };
        if self.hold_deadline.is_some_and(reaches_max_hold) {
            TerminationReason::MaxHold
        } else {
            TerminationReason::NotRenewed
        }
    }

    /// Only a normal exit leaves processes in other groups running.
    fn scope_after_exit(&self, code: u8) -> Scope {
        // Ctrl-C goes straight to a command that has the terminal, so the exit code is the only sign of it.
        let is_ctrl_c =
            code == exit::signal_code(Signal::INT.as_raw()) && Terminal::is_interactive();
        let was_interrupted =
            self.interrupted_by.is_some() || is_ctrl_c || self.was_signalled && code != 0;
        if was_interrupted || !self.guard.is_valid() { Scope::Descendants } else { Scope::Group }
    }

    /// Ends what the command has left running: nothing protects it any longer.
    async fn on_exit(&mut self, code: u8, scope: Scope) -> Outcome {
        self.terminal.take_back();
        let mut all_exited = !self.child.any_alive(scope);
        if !all_exited {
            self.reporter.emit(&Event::EndingLeftovers { key: self.key() });
            all_exited = self.terminate_processes(scope, LEFTOVER_GRACE.min(self.grace)).await;
        }
        Outcome::Exited { code, all_exited, interrupted_by: self.interrupted_by }
    }

    /// Ends the command for the lock's sake. Returns whether nothing of it is left.
    async fn terminate(&mut self, reason: TerminationReason) -> bool {
        let key = self.key();
        let old_valid_until = self.guard.valid_until();
        let remaining_ms = format::millis(self.guard.remaining());
        self.reporter.emit(&Event::Ending { key: key.clone(), reason, remaining_ms });
        // What was taken away may be somebody else's by now.
        let term_grace = if self.guard.is_valid() { self.grace } else { kill_margin(self.grace) };
        let all_exited = self.terminate_processes(Scope::Descendants, term_grace).await;
        self.terminal.take_back();
        if all_exited {
            let remaining_ms = format::millis(self.guard.remaining());
            self.reporter.emit(&Event::Ended { key: key.clone(), remaining_ms });
        }
        if self.guard.is_valid() && self.guard.valid_until() > old_valid_until {
            self.reporter.emit(&Event::RenewedTooLate { key });
        }
        all_exited
    }

    /// Ends the processes, in time for them to be gone before the lock is. What does not end within `farewell` is killed.
    /// Returns whether nothing is left.
    async fn terminate_processes(&mut self, scope: Scope, term_grace: Duration) -> bool {
        let latest_kill = self.guard.valid_until().checked_sub(kill_margin(self.grace));
        let now = Instant::now();
        let kill_at = latest_kill.map_or(now, |latest_kill| latest_kill.min(now + term_grace));
        let all_exited = self.child.terminate(scope, kill_at).await;
        if !all_exited {
            self.reporter.emit(&Event::NotKilled { key: self.key() });
        }
        all_exited
    }

    fn on_signal(&mut self, signal: Signal) {
        match signal {
            // To stop would be to leave the command without anybody who ends it in time.
            Signal::TSTP => self.reporter.emit(&Event::NotSuspended { key: self.key() }),
            signal => {
                if !self.forward(signal) {
                    let key = self.key();
                    let signal = signal.as_raw();
                    self.reporter.emit(&Event::NotSignalled { key, signal });
                }
            }
        }
    }

    /// Returns `false` if permission was denied.
    fn forward(&mut self, signal: Signal) -> bool {
        self.was_signalled = true;
        if !TERMINATING.contains(&signal) {
            return self.child.signal(Scope::Group, signal);
        }
        self.interrupted_by = Some(signal);
        let is_sent = self.child.signal(Scope::Descendants, signal);
        // A stopped process handles the signal only once it continues.
        self.child.signal(Scope::Descendants, Signal::CONT);
        is_sent
    }

    fn on_stop(&mut self, signal: i32) {
        if signal == Signal::TSTP.as_raw() {
            self.child.signal(Scope::Group, Signal::CONT);
            self.reporter.emit(&Event::NotSuspended { key: self.key() });
        } else if [Signal::TTIN, Signal::TTOU].map(Signal::as_raw).contains(&signal) {
            self.needs_terminal = true;
            self.lend_terminal();
            if self.needs_terminal {
                self.reporter.emit(&Event::NeedsTerminal { key: self.key() });
            }
        }
    }

    /// Gives the command the terminal, if we have it, and lets it go on if it was stopped for want of it.
    fn lend_terminal(&mut self) {
        if self.terminal.lend(self.child.group()) {
            self.child.signal(Scope::Group, Signal::CONT);
            self.needs_terminal = false;
        }
    }

    fn key(&self) -> String {
        self.guard.key().to_owned()
    }
}

/// How long before the lock's end what has not ended is killed.
fn kill_margin(grace: Duration) -> Duration {
    (grace / 4).min(Duration::from_secs(1))
}
