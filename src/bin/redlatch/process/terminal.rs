//! The terminal, which one process group at a time can read.

use std::{
    fs::File,
    io::{IsTerminal, stdin, stdout},
    sync::atomic::{AtomicBool, Ordering},
};

use nix::sys::signal::{self, SigSet};
use rustix::{
    process::{Pid, Signal, getpgrp, kill_current_process_group},
    termios::{tcgetpgrp, tcsetpgrp},
};

static WAS_LENT: AtomicBool = AtomicBool::new(false);

/// This process' terminal, if it has one. Taken back when dropped.
#[derive(Debug)]
pub(crate) struct Terminal {
    tty: Option<File>,
    lent_to: Option<Pid>,
}

impl Terminal {
    pub(crate) fn open() -> Self {
        // A process that is not in the foreground is stopped for moving it, unless the signal is blocked.
        let is_blocked = sigttou_set().thread_block().is_ok();
        let tty = File::options().read(true).write(true).open("/dev/tty");
        Self { tty: tty.ok().filter(|_| is_blocked), lent_to: None }
    }

    /// Whether a command would expect to be alone with the terminal. In a pipeline others may need it more.
    pub(crate) fn is_interactive() -> bool {
        stdin().is_terminal() && stdout().is_terminal()
    }

    /// Gives the terminal to a process group, if it is ours to give. Returns whether the group has it now.
    pub(crate) fn lend(&mut self, group: Pid) -> bool {
        let Some(tty) = &self.tty else { return false };
        match tcgetpgrp(tty) {
            Ok(foreground) if foreground == group => true,
            Ok(foreground) if foreground == getpgrp() && tcsetpgrp(tty, group).is_ok() => {
                self.lent_to = Some(group);
                WAS_LENT.store(true, Ordering::Relaxed);
                true
            }
            _ => false,
        }
    }

    /// Takes the terminal back, unless somebody else has it by now.
    pub(crate) fn take_back(&mut self) {
        if let (Some(tty), Some(group)) = (&self.tty, self.lent_to.take())
            && tcgetpgrp(tty) == Ok(group)
        {
            let _done = tcsetpgrp(tty, getpgrp());
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
        // The next command would inherit it.
        let _unblocked = sigttou_set().thread_unblock();
    }
}

/// Has the thread write to the terminal also where others in the background are stopped for that.
pub(crate) fn allow_background_writes() {
    let _blocked = sigttou_set().thread_block();
}

fn sigttou_set() -> SigSet {
    SigSet::from(signal::Signal::SIGTTOU)
}

/// Sends Ctrl-C to those with whom we have the terminal in common, if it was lent: they have not heard the key.
pub(crate) fn propagate_interrupt(signal: Signal) {
    if WAS_LENT.load(Ordering::Relaxed) && signal == Signal::INT {
        let _sent = kill_current_process_group(signal);
    }
}

/// Notes a signal that has reached us: it was meant for us alone, or has reached the others, too.
pub(crate) fn on_signal(signal: Signal) {
    if signal == Signal::INT {
        WAS_LENT.store(false, Ordering::Relaxed);
    }
}
