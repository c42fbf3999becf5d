//! The command under test, and what it says.

use std::ffi::OsStr;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};

use crate::support::{Server, with_timeout};

/// The command on these servers, as patient as a loaded machine needs it.
pub(crate) fn redlatch(servers: &[Server], args: &[&str]) -> Command {
    redlatch_with_timeout("10s", servers, args)
}

/// The command on these servers, with the given node timeout.
pub(crate) fn redlatch_with_timeout(timeout: &str, servers: &[Server], args: &[&str]) -> Command {
    let urls: Vec<_> = servers.iter().map(Server::url).collect();
    let mut command = bare_command(&["--node-timeout", timeout]);
    command.env("REDLATCH_NODES", urls.join(",")).args(args);
    command
}

/// The command without any servers.
pub(crate) fn bare_command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redlatch"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_redlatch_var(name)) {
        command.env_remove(name);
    }
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    command
}

fn is_redlatch_var(variable: &OsStr) -> bool {
    variable.to_string_lossy().starts_with("REDLATCH_")
}

/// How a command ended, and all that it said.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// Runs a command to its end.
pub(crate) async fn run(mut command: Command) -> Finished {
    Running::start(&mut command).finish().await
}

/// Runs the command on these servers to its end.
pub(crate) async fn run_on(servers: &[Server], args: &[&str]) -> Finished {
    run(redlatch(servers, args)).await
}

/// A command that is running.
#[derive(Debug)]
pub(crate) struct Running {
    child: Child,
    /// There once somebody has read a line of it.
    out: Option<Lines<BufReader<ChildStdout>>>,
    err: Lines<BufReader<ChildStderr>>,
    stderr_lines: Vec<String>,
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> Self {
        let piped = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = piped.spawn().expect("the command starts");
        let err = child.stderr.take().expect("its standard error is piped");
        Self { child, out: None, err: BufReader::new(err).lines(), stderr_lines: Vec::new() }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id().expect("it is running")
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.pid().try_into().expect("it fits")).expect("it is not 0");
        kill_process(pid, signal).expect("it can be signalled");
    }

    /// Waits until it says a line with these words.
    pub(crate) async fn wait_for_stderr(&mut self, text: &str) -> String {
        loop {
            let line = with_timeout(self.err.next_line()).await.expect("it can be read");
            let line =
                line.unwrap_or_else(|| panic!("{text:?} is not in {:#?}", self.stderr_lines));
            self.stderr_lines.push(line.clone());
            if line.contains(text) {
                return line;
            }
        }
    }

    /// Waits for the next line on its standard output.
    pub(crate) async fn next_stdout_line(&mut self) -> String {
        let mut stdout = || self.child.stdout.take().expect("its standard output is piped");
        let lines = self.out.get_or_insert_with(|| BufReader::new(stdout()).lines());
        with_timeout(lines.next_line()).await.expect("it can be read").expect("it goes on")
    }

    /// Waits until it tells of this event, in JSON.
    pub(crate) async fn wait_for_event(&mut self, event: &str) -> Value {
        let line = self.wait_for_stderr(&format!("{{\"event\":\"{event}\"")).await;
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line:?} is no JSON: {error}"))
    }

    pub(crate) async fn finish(mut self) -> Finished {
        let mut out = String::new();
        let mut stdout = match self.out.take() {
            Some(lines) => lines.into_inner(),
            None => BufReader::new(self.child.stdout.take().expect("its standard output is piped")),
        };
        // Both at once: neither may fill up.
        let (read, rest) = with_timeout(async {
            tokio::join!(stdout.read_to_string(&mut out), async {
                let mut rest = Vec::new();
                while let Some(line) = self.err.next_line().await.expect("it can be read") {
                    rest.push(line);
                }
                rest
            })
        })
        .await;
        read.expect("it is UTF-8");
        self.stderr_lines.extend(rest);
        let status = with_timeout(self.child.wait()).await.expect("it ends");
        // As shells have it.
        let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
        let code = code.expect("it ended by itself or by a signal");
        Finished { code, out, err: self.stderr_lines.join("\n") }
    }
}

impl Finished {
    /// The standard output as JSON, one value a line.
    pub(crate) fn json(&self) -> Vec<Value> {
        self.out.lines().map(|line| serde_json::from_str(line).expect("it is JSON")).collect()
    }

    #[track_caller]
    pub(crate) fn assert_code(&self, code: i32) -> &Self {
        assert_eq!(self.code, code, "{self:?}");
        self
    }

    #[track_caller]
    pub(crate) fn assert_stderr(&self, text: &str) -> &Self {
        assert!(self.err.contains(text), "{text:?} is not in {self:?}");
        self
    }

    #[track_caller]
    pub(crate) fn assert_stdout(&self, text: &str) -> &Self {
        assert!(self.out.contains(text), "{text:?} is not in {self:?}");
        self
    }

    #[track_caller]
    pub(crate) fn assert_silent(&self) -> &Self {
        assert!(self.out.is_empty() && self.err.is_empty(), "{self:?}");
        self
    }
}
