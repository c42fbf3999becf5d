//! Helpers that run the `redlatch` binary and check its output.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};
use tokio::time::timeout;

use crate::isolation::{BINARY, isolated_command};
use crate::support::{MAX_WAIT, Server, with_timeout};

/// Builds a `redlatch` command for `servers`, with a node timeout long enough for a loaded machine.
pub(crate) fn redlatch(servers: &[Server], args: &[&str]) -> Command {
    redlatch_with_timeout("10s", servers, args)
}

/// Builds a `redlatch` command for `servers`, with the given node timeout.
pub(crate) fn redlatch_with_timeout(timeout: &str, servers: &[Server], args: &[&str]) -> Command {
    let urls: Vec<_> = servers.iter().map(Server::url).collect();
    let mut command = bare_command(&["--node-timeout", timeout]);
    command.env("REDLATCH_NODES", urls.join(",")).args(args);
    command
}

/// Builds a `redlatch` command with no servers.
pub(crate) fn bare_command(args: &[&str]) -> Command {
    let mut command = isolated_command(BINARY);
    command.args(args);
    command
}

/// The exit code and output of a finished process.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// Runs a command to completion.
pub(crate) async fn run(mut command: Command) -> Finished {
    Running::start(&mut command).finish().await
}

/// Runs `redlatch` on `servers` to completion.
pub(crate) async fn run_on(servers: &[Server], args: &[&str]) -> Finished {
    run(redlatch(servers, args)).await
}

/// A running process whose stdout and stderr are captured.
#[derive(Debug)]
pub(crate) struct Running {
    child: Child,
    /// Created by the first call of `next_stdout_line`.
    out: Option<Lines<BufReader<ChildStdout>>>,
    err: Lines<BufReader<ChildStderr>>,
    stderr_lines: Vec<String>,
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> Self {
        let piped = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = piped.spawn().expect("the command starts");
        let err = child.stderr.take().expect("stderr is piped");
        Self { child, out: None, err: BufReader::new(err).lines(), stderr_lines: Vec::new() }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id().expect("the process is running")
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.pid().try_into().expect("PID fits")).expect("PID is not 0");
        kill_process(pid, signal).expect("the signal is sent");
    }

    /// Waits for a line on stderr that contains `text`, and returns it.
    pub(crate) async fn wait_for_stderr(&mut self, text: &str) -> String {
        with_timeout(async {
            loop {
                let line = self.err.next_line().await.expect("stderr is readable");
                let line =
                    line.unwrap_or_else(|| panic!("{text:?} is not in {:#?}", self.stderr_lines));
                self.stderr_lines.push(line.clone());
                if line.contains(text) {
                    return line;
                }
            }
        })
        .await
    }

    /// Waits for the next line on stdout.
    pub(crate) async fn next_stdout_line(&mut self) -> String {
        let mut stdout = || self.child.stdout.take().expect("stdout is piped");
        let lines = self.out.get_or_insert_with(|| BufReader::new(stdout()).lines());
        with_timeout(lines.next_line()).await.expect("stdout is readable").expect("stdout is open")
    }

    /// Waits for the JSON event named `event` on stderr, and returns it.
    pub(crate) async fn wait_for_event(&mut self, event: &str) -> Value {
        let line = self.wait_for_stderr(&format!("{{\"event\":\"{event}\"")).await;
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line:?} is not JSON: {error}"))
    }

    pub(crate) async fn finish(self) -> Finished {
        self.finish_within(MAX_WAIT).await
    }

    /// Like [`finish`](Self::finish), for a process that needs much CPU time.
    pub(crate) async fn finish_within(mut self, limit: Duration) -> Finished {
        let mut out = String::new();
        let mut stdout = match self.out.take() {
            Some(lines) => lines.into_inner(),
            None => BufReader::new(self.child.stdout.take().expect("stdout is piped")),
        };
        // Read both pipes concurrently, so that the process cannot block on a full one.
        let (read, rest) = timeout(limit, async {
            tokio::join!(stdout.read_to_string(&mut out), async {
                let mut rest = Vec::new();
                while let Some(line) = self.err.next_line().await.expect("stderr is readable") {
                    rest.push(line);
                }
                rest
            })
        })
        .await
        .expect("the process ends in bounded time");
        read.expect("stdout is UTF-8");
        self.stderr_lines.extend(rest);
        let status = with_timeout(self.child.wait()).await.expect("the process exits");
        // Report death by signal n as 128 + n, as shells do.
        let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
        let code = code.expect("the status has an exit code or a signal");
        Finished { code, out, err: self.stderr_lines.join("\n") }
    }
}

impl Finished {
    /// Parses stdout as one JSON value per line.
    pub(crate) fn json(&self) -> Vec<Value> {
        self.out.lines().map(|line| serde_json::from_str(line).expect("stdout is JSON")).collect()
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
    pub(crate) fn assert_no_stderr(&self) -> &Self {
        assert!(self.err.is_empty(), "{self:?}");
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
