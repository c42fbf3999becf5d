//! Makes child processes independent of how the tests were started.

use std::env;
use std::ffi::OsStr;
use std::iter::once;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};

use signal_hook::consts::signal::{
    SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU, SIGUSR1, SIGUSR2,
};
use tokio::process::Command;

/// The binary under test. This path can contain spaces, so shell code calls `redlatch` through the `PATH`.
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_redlatch");

/// The signals that redlatch handles, unless it inherits them as ignored.
const SIGNALS: [i32; 9] =
    [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU, SIGUSR1, SIGUSR2];

/// Builds a command for `redlatch`, or for a program that starts it.
///
/// Its only variable is the `PATH`, which begins with the directory of [`BINARY`]. It has no input and the default actions
/// for [`SIGNALS`], and is killed when dropped.
pub(crate) fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    static CATCH_SIGNALS: Once = Once::new();
    CATCH_SIGNALS.call_once(catch_ignored_signals);
    let directory = Path::new(BINARY).parent().expect("the binary is in a directory");
    let inherited = env::var_os("PATH").expect("PATH is set");
    let path = env::join_paths(once(directory.to_owned()).chain(env::split_paths(&inherited)));
    let mut command = Command::new(program);
    command.env_clear().env("PATH", path.expect("the binary's path has no colon"));
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Gives each ignored signal a handler that has no effect. `exec` resets a handler, but leaves an ignored signal ignored.
/// This process reacts as before: it survives HUP under `nohup`, and Ctrl-C ends it in the foreground.
fn catch_ignored_signals() {
    for signal in SIGNALS.into_iter().filter(|signal| is_ignored(*signal)) {
        signal_hook::flag::register(signal, Arc::new(AtomicBool::new(false)))
            .expect("the handler is installed");
    }
}

/// A shell cannot trap a signal that it has inherited as ignored. `sigaction` would need `unsafe`, and macOS has no `/proc`.
fn is_ignored(signal: i32) -> bool {
    let script = format!("trap 'exit 1' {signal}; kill -{signal} $$; exit 0");
    let status = std::process::Command::new("/bin/sh").args(["-c", &script]).env_clear().status();
    status.expect("the shell starts").success()
}
