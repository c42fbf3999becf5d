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
    child::{Change, Child, Scope},
    signals::{ENDING, SUSPENDING, Signals},
    terminal::Terminal,
};
use crate::{
    exit,
    output::{
        event::{Event, Reason},
        format,
        reporter::Reporter,
    },
};

/// How long what the command has left running may take to end: nobody hears our signals meanwhile.
const LEFTOVERS: Duration = Duration::from_secs(10);

/// How often to look whether there is a terminal to give.
const LOOK_EVERY: Duration = Duration::from_millis(200);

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
struct Watch<'a> {
    guard: &'a LockGuard,
    child: Child,
    grace: Duration,
    /// When the lock ends, however well it is renewed.
    last: Option<Instant>,
    terminal: Terminal,
    reporter: &'a Reporter,
    /// The command was stopped because it wants the terminal.
    needs_terminal: bool,
    /// Somebody has asked us to end.
    asked: Option<Signal>,
    /// Whether any signal was forwarded to the command.
    was_signalled: bool,
}

/// How it came out.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome {
    /// The command ended by itself. `is_gone`: nothing of it is left. `interrupted_by`: a TERM or INT that came first.
    Exited { code: u8, is_gone: bool, interrupted_by: Option<Signal> },
    /// It was ended, because the lock was about to be lost. `asked`: it had been asked to end before.
    Lost { asked: Option<Signal> },
    /// The same, but something of it is still there.
    Unstoppable,
}

impl Job<'_> {
    /// Runs the command under a lock, until nothing of it is left.
    ///
    /// An error says that it could not be started.
    pub(crate) async fn work(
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
        let asked = None;
        let last = self.max_hold.and_then(|max_hold| Instant::now().checked_add(max_hold));
        let mut watch = Watch {
            guard,
            child,
            grace,
            last,
            terminal,
            reporter,
            needs_terminal,
            asked,
            was_signalled: false,
        };
        let outcome = watch.over(signals).await;
        watch.child.detach();
        Ok(outcome)
    }

    /// That the command could not be started, and why.
    pub(crate) fn not_started(&self, error: &io::Error) -> String {
        let program = self.command.first().map(|program| redact(&program.to_string_lossy()));
        format!("{}: {error}", format::printable(&program.unwrap_or_default()))
    }
}

impl Watch<'_> {
    /// Watches until nothing of the command is left. Signals are passed on, also of those that handle jobs.
    async fn over(&mut self, signals: &mut Signals) -> Outcome {
        if Terminal::is_interactive() {
            self.lend_terminal();
        }
        let guard = self.guard;
        let mut lost = pin!(guard.lost());
        let mut ending = pin!(guard.warn_before(self.grace));
        let reason = loop {
            select! {
                biased;
                change = self.child.change() => match change {
                    Change::Exited { code } => {
                        // A supervisor may have signalled both processes at once.
                        self.asked = self.asked.or_else(|| signals.take());
                        return self.exited(code, self.scope_after_exit(code)).await;
                    }
                    Change::Killed { code } => return self.exited(code, Scope::Descendants).await,
                    Change::Stopped { signal } => self.stopped(signal),
                },
                reason = &mut lost => break match reason {
                    LossReason::Taken => Reason::Taken,
                    _ => Reason::Expired,
                },
                () = &mut ending => break self.why_ending(),
                signal = signals.next() => self.pass_on(signal),
                // Nothing tells that we are in the foreground by now.
                () = sleep(LOOK_EVERY), if self.needs_terminal => self.lend_terminal(),
            }
        };
        let asked = self.asked;
        if self.end(reason).await { Outcome::Lost { asked } } else { Outcome::Unstoppable }
    }

    /// Why the lock ends that is still held: it could not be renewed, or was not to be.
    fn why_ending(&self) -> Reason {
        // Its last renewal reaches to the end, less what clocks may differ by.
        let is_last = |last: Instant| last <= self.guard.valid_until() + self.guard.ttl() / 10;
        if self.last.is_some_and(is_last) { Reason::MaxHold } else { Reason::NotRenewed }
    }

    /// Only a normal exit leaves processes in other groups running.
    fn scope_after_exit(&self, code: u8) -> Scope {
        // Ctrl-C goes straight to a command that has the terminal, so the exit code is the only sign of it.
        let is_ctrl_c = code == exit::code_of(Signal::INT.as_raw()) && Terminal::is_interactive();
        let was_interrupted = self.asked.is_some() || is_ctrl_c || self.was_signalled && code != 0;
        if was_interrupted || !self.guard.is_valid() { Scope::Descendants } else { Scope::Group }
    }

    /// Ends what the command has left running: nothing protects it any longer.
    async fn exited(&mut self, code: u8, scope: Scope) -> Outcome {
        self.terminal.take_back();
        let mut is_gone = !self.child.is_there(scope);
        if !is_gone {
            self.reporter.say(&Event::EndingLeftovers { key: self.key() });
            is_gone = self.end_processes(scope, LEFTOVERS.min(self.grace)).await;
        }
        Outcome::Exited { code, is_gone, interrupted_by: self.asked }
    }

    /// Ends the command for the lock's sake. Returns whether nothing of it is left.
    async fn end(&mut self, reason: Reason) -> bool {
        let key = self.key();
        let known = self.guard.valid_until();
        let remaining_ms = format::millis(self.guard.remaining());
        self.reporter.say(&Event::Ending { key: key.clone(), reason, remaining_ms });
        // What was taken away may be somebody else's by now.
        let farewell = if self.guard.is_valid() { self.grace } else { reserve(self.grace) };
        let has_ended = self.end_processes(Scope::Descendants, farewell).await;
        self.terminal.take_back();
        if has_ended {
            let remaining_ms = format::millis(self.guard.remaining());
            self.reporter.say(&Event::Ended { key: key.clone(), remaining_ms });
        }
        if self.guard.is_valid() && self.guard.valid_until() > known {
            self.reporter.say(&Event::RenewedTooLate { key });
        }
        has_ended
    }

    /// Ends the processes, in time for them to be gone before the lock is. What does not end within `farewell` is killed.
    /// Returns whether nothing is left.
    async fn end_processes(&mut self, scope: Scope, farewell: Duration) -> bool {
        let last = self.guard.valid_until().checked_sub(reserve(self.grace));
        let now = Instant::now();
        let kill_at = last.map_or(now, |last| last.min(now + farewell));
        let has_ended = self.child.end(scope, kill_at).await;
        if !has_ended {
            self.reporter.say(&Event::NotKilled { key: self.key() });
        }
        has_ended
    }

    fn pass_on(&mut self, signal: Signal) {
        match signal {
            // To stop would be to leave the command without anybody who ends it in time.
            Signal::TSTP => self.reporter.say(&Event::NotSuspended { key: self.key() }),
            signal => {
                if !self.forward(signal) {
                    let key = self.key();
                    let signal = signal.as_raw();
                    self.reporter.say(&Event::NotSignalled { key, signal });
                }
            }
        }
    }

    /// Returns `false` if permission was denied.
    fn forward(&mut self, signal: Signal) -> bool {
        self.was_signalled = true;
        if !ENDING.contains(&signal) {
            return self.child.signal(Scope::Group, signal);
        }
        self.asked = Some(signal);
        let is_sent = self.child.signal(Scope::Descendants, signal);
        // A stopped process handles the signal only once it continues.
        self.child.signal(Scope::Descendants, Signal::CONT);
        is_sent
    }

    fn stopped(&mut self, signal: i32) {
        if signal == Signal::TSTP.as_raw() {
            self.child.signal(Scope::Group, Signal::CONT);
            self.reporter.say(&Event::NotSuspended { key: self.key() });
        } else if [Signal::TTIN, Signal::TTOU].map(Signal::as_raw).contains(&signal) {
            self.needs_terminal = true;
            self.lend_terminal();
            if self.needs_terminal {
                self.reporter.say(&Event::NeedsTerminal { key: self.key() });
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
fn reserve(grace: Duration) -> Duration {
    (grace / 4).min(Duration::from_secs(1))
}
