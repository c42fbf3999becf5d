//! The signals that a *standby* ignores. A standby is a `redlatch lead` that is waiting to be elected.
//!
//! Tools such as logrotate send a reload signal to a service on all hosts. If that ended the standbys, none would be
//! left to take over. The signals are caught and discarded, because the job would inherit `SIG_IGN`.

use std::fs::File;

use rustix::process::Signal;

use crate::process::signals::Signals;

/// The signals that a standby ignores. Call this before waiting: after a hangup, the terminal cannot be opened.
pub(crate) fn ignored_signals() -> &'static [Signal] {
    let has_terminal = File::open("/dev/tty").is_ok();
    if has_terminal {
        &[Signal::USR1, Signal::USR2, Signal::TTIN, Signal::TTOU]
    } else {
        &[Signal::HUP, Signal::USR1, Signal::USR2, Signal::TTIN, Signal::TTOU]
    }
}

/// Waits for a signal that is not in `ignored`, and discards the others. Cancel safe.
pub(crate) async fn next_signal(signals: &mut Signals, ignored: &[Signal]) -> Signal {
    loop {
        let signal = signals.next().await;
        if !ignored.contains(&signal) {
            return signal;
        }
    }
}
