//! The tests' child processes do not depend on what the test process inherits.

use std::env;
use std::os::unix::process::ExitStatusExt;

use rustix::process::Signal;

use crate::isolation::isolated_command;
use crate::process::{Finished, run};
use crate::support::with_timeout;

/// The name of the signal that [`test_process`] sends to itself at its end.
const FINAL_SIGNAL: &str = "REDLATCH_TEST_FINAL_SIGNAL";

#[tokio::test]
async fn children_get_default_signals_while_test_process_survives_ignored_hup() {
    let ended = run_test_process("trap '' HUP INT", "HUP").await;
    ended.assert_code(0).assert_stdout("1 passed");
}

#[tokio::test]
async fn int_ends_test_process_after_it_has_started_children() {
    run_test_process("trap '' HUP", "INT").await.assert_code(130);
}

/// Runs [`test_process`] with a developer's variable, from a shell that runs `before` first.
async fn run_test_process(before: &str, final_signal: &str) -> Finished {
    let script = format!(r#"{before}; exec "$0" --ignored --exact inherited::test_process"#);
    let mut shell = isolated_command("sh");
    shell.args(["-c", &script]).arg(env::current_exe().unwrap());
    shell.env("REDLATCH_KEY_PREFIX", "app:").env(FINAL_SIGNAL, final_signal);
    run(shell).await
}

#[tokio::test]
#[ignore = "run in a child process by the other tests in this file"]
async fn test_process() {
    let Ok(final_signal) = env::var(FINAL_SIGNAL) else { return };
    let shell = async |script: &str| {
        with_timeout(isolated_command("sh").args(["-c", script]).status()).await.unwrap()
    };
    assert!(shell(r#"test -z "$REDLATCH_KEY_PREFIX""#).await.success());
    for signal in [Signal::HUP, Signal::INT].map(Signal::as_raw) {
        assert_eq!(shell(&format!("kill -{signal} $$")).await.signal(), Some(signal));
    }
    assert!(shell(&format!("kill -s {final_signal} $PPID")).await.success());
}
