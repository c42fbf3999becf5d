//! Lends the controlling terminal to the job (the user's command that runs under the lock). Only the foreground process
//! group can read from a terminal, and the job has its own group, so lending means moving that group to the foreground.

use std::{
    fs::File,
    io::{IsTerminal, stdin, stdout},
    sync::atomic::{AtomicBool, Ordering},
};

use nix::sys::signal::{self, SigSet, SigmaskHow};
use rustix::{
    io::Errno,
    process::{Pid, Signal, getpgrp, kill_current_process_group, test_kill_process_group},
    termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp},
};

/// Whether [`propagate_interrupt`] should send INT. Set when the terminal is lent, and cleared if redlatch receives
/// INT.
static SHOULD_PROPAGATE_INT: AtomicBool = AtomicBool::new(false);

/// The controlling terminal, if there is one. Dropping this takes the terminal back from the job.
#[derive(Debug)]
pub(super) struct Terminal {
    tty: Option<File>,
    /// The process group to which the terminal has been lent.
    lent_to: Option<Pid>,
    /// The terminal's modes, such as echo, from before it was first lent.
    original_modes: Option<Termios>,
}

impl Terminal {
    pub(super) fn open() -> Self {
        let tty = File::options().read(true).write(true).open("/dev/tty");
        Self { tty: tty.ok(), lent_to: None, original_modes: None }
    }

    /// Whether stdin and stdout are both terminals, in which case the job gets the terminal from the start. In a
    /// pipeline another process, such as a pager, may need the terminal.
    pub(super) fn is_interactive() -> bool {
        stdin().is_terminal() && stdout().is_terminal()
    }

    /// Moves `group` to the foreground if redlatch is in the foreground. Returns `false` if `group` still has to wait
    /// for the terminal.
    pub(super) fn lend(&mut self, group: Pid) -> bool {
        let Some(tty) = &self.tty else { return false };
        let modes = tcgetattr(tty).ok();
        match tcgetpgrp(tty) {
            Ok(foreground) if foreground == group => true,
            Ok(foreground) if foreground == getpgrp() && without_ttou(|| tcsetpgrp(tty, group)) => {
                self.lent_to = Some(group);
                self.original_modes = self.original_modes.take().or(modes);
                SHOULD_PROPAGATE_INT.store(true, Ordering::Relaxed);
                true
            }
            // rustix returns this error if the foreground group is in another PID namespace.
            Ok(_) | Err(Errno::OPNOTSUPP) => false,
            // The terminal is gone, for example after a logout, so access to it no longer stops a process.
            Err(_) => true,
        }
    }

    /// Whether the job's group is in the foreground.
    pub(super) fn is_lent(&self) -> bool {
        self.tty.as_ref().zip(self.lent_to).is_some_and(|(tty, group)| tcgetpgrp(tty) == Ok(group))
    }

    /// Takes the terminal back, unless a third process group has it by now. A shell in the job may have passed it on to
    /// a group that has since ended.
    pub(super) fn take_back(&self) {
        if let (Some(tty), Some(group)) = (&self.tty, self.lent_to)
            && let Ok(foreground) = tcgetpgrp(tty)
            && (foreground == group || test_kill_process_group(foreground) == Err(Errno::SRCH))
        {
            without_ttou(|| tcsetpgrp(tty, getpgrp()));
            // Another process of the pipeline, such as a pager, may have been stopped for accessing the terminal.
            if !Self::is_interactive() {
                let _sent = kill_current_process_group(Signal::CONT);
            }
        }
    }

    /// Takes the terminal back, and restores its modes, which a job that is terminated may not have done itself.
    pub(super) fn restore(&self) {
        self.take_back();
        if let (Some(tty), Some(modes)) = (&self.tty, &self.original_modes)
            && tcgetpgrp(tty) == Ok(getpgrp())
        {
            without_ttou(|| tcsetattr(tty, OptionalActions::Now, modes));
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
    }
}

/// Changes the terminal, and returns whether that has worked. In a background process, the change would raise SIGTTOU
/// instead, unless the signal is blocked.
fn without_ttou(change: impl FnOnce() -> rustix::io::Result<()>) -> bool {
    let Ok(mask) = sigttou_set().thread_swap_mask(SigmaskHow::SIG_BLOCK) else { return false };
    let result = change();
    let _restored = mask.thread_set_mask();
    result.is_ok()
}

/// Lets the calling thread write to the terminal from the background, even with `stty tostop`.
pub(crate) fn allow_background_writes() {
    let _blocked = sigttou_set().thread_block();
}

fn sigttou_set() -> SigSet {
    SigSet::from(signal::Signal::SIGTTOU)
}

/// Passes on a Ctrl-C to redlatch's own process group. While the job has the terminal, Ctrl-C sends SIGINT only to the
/// job's group, not to the calling script or the rest of the pipeline. `signal` is the signal with which redlatch is
/// about to terminate itself.
pub(crate) fn propagate_interrupt(signal: Signal) {
    if SHOULD_PROPAGATE_INT.load(Ordering::Relaxed) && signal == Signal::INT {
        let _sent = kill_current_process_group(signal);
    }
}

/// Cancels [`propagate_interrupt`] if redlatch itself received INT. That signal was either meant for redlatch alone, or
/// has already reached the whole group.
pub(super) fn on_signal(signal: Signal) {
    if signal == Signal::INT {
        SHOULD_PROPAGATE_INT.store(false, Ordering::Relaxed);
    }
}
