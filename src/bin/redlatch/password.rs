//! Runs `--password-command` and shares its output between the connections to all nodes.

use std::{
    fmt, io,
    process::Stdio,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use redlatch::{Credentials, internals};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::AsyncReadExt,
    process::{Child, Command},
    time::{Instant, timeout},
};

use crate::{
    output::{event::Event, format::short_duration, reporter::Reporter},
    process::child::OTHER_CHILDREN,
};

/// Default time limit for one run of the password command.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of the password command's output.
const MAX_OUTPUT_BYTES: u64 = 64_000;

/// How long a result remains available to nodes that have not used it yet.
const MAX_CACHE_AGE: Duration = Duration::from_secs(10);

/// A password from a shell command. Nodes that connect at about the same time share one run of the command.
#[derive(Clone)]
pub(crate) struct Password(Arc<Fetcher>);

struct Fetcher {
    command: String,
    time_limit: Duration,
    /// The most recent run of the command, which may still be in progress.
    last_fetch: Mutex<Option<Fetch>>,
}

/// One run of the command.
#[derive(Clone)]
struct Fetch {
    /// The sequence number of this run, starting at 1.
    generation: u64,
    result: Shared<BoxFuture<'static, FetchResult>>,
}

#[derive(Clone)]
struct FetchResult {
    fetched_at: Instant,
    password: Result<String, String>,
    /// Whether the command was killed at its time limit.
    is_timeout: bool,
}

/// Why a run of the command gave no password. The text follows "the password command".
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error("took longer than {}", short_duration(*.0))]
    Timeout(Duration),
    #[error("{0}")]
    Failed(String),
}

impl Password {
    pub(crate) fn new(command: String, time_limit: Option<Duration>) -> Self {
        let time_limit = time_limit.unwrap_or(DEFAULT_TIMEOUT);
        Self(Arc::new(Fetcher { command, time_limit, last_fetch: Mutex::default() }))
    }

    /// Runs the command in advance, because it may take longer than a request waits for a connection. The first
    /// connection to each node then uses the result, or reports its error.
    ///
    /// Warns if the command times out. A retry runs it again, and fails with a node timeout that hides the cause. Also
    /// warns about several lines, for which a server only reports a wrong password.
    pub(crate) async fn prefetch(&self, reporter: &Reporter) {
        match self.0.fetch(0).result.await {
            FetchResult { password: Err(error), is_timeout: true, .. } => {
                let message = format!(
                    "{error}; it cannot prompt, and if it is slow, raise --password-timeout"
                );
                reporter.emit(&Event::Warning { message });
            }
            FetchResult { password: Ok(password), .. } if password.contains(['\r', '\n']) => {
                reporter.warn_about_setting(format!(
                    "the password command{} printed several lines, and all of them are sent as the password; if the \
                     password is the first line, append `| head -n 1`",
                    program_label(&self.0.command)
                ));
            }
            _ => {}
        }
    }

    /// Returns the credentials provider for one node. The provider never reuses a result for a later connection,
    /// because the password may have been rotated since.
    pub(crate) fn provider(
        &self,
    ) -> impl Fn() -> BoxFuture<'static, io::Result<Credentials>> + Send + Sync + 'static {
        let fetcher = self.0.clone();
        let last_seen = Arc::new(AtomicU64::new(0));
        move || {
            let fetcher = fetcher.clone();
            let last_seen = last_seen.clone();
            let credentials = async move {
                let fetch = fetcher.fetch(last_seen.load(Ordering::Relaxed));
                let result = fetch.result.await;
                last_seen.fetch_max(fetch.generation, Ordering::Relaxed);
                let password = result.password.map_err(io::Error::other)?;
                Ok(Credentials::new("", password))
            };
            credentials.boxed()
        }
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Password").finish_non_exhaustive()
    }
}

impl Fetcher {
    /// Returns the run in progress, or a recent result that the caller has not used yet, or else starts a new run.
    /// `last_seen` is the generation of the last result that the caller used, or 0.
    fn fetch(&self, last_seen: u64) -> Fetch {
        let mut last_fetch = self.last_fetch.lock().unwrap_or_else(PoisonError::into_inner);
        let generation = last_fetch.as_ref().map_or(0, |fetch| fetch.generation);
        let current = last_fetch.take().filter(|fetch| fetch.is_reusable(last_seen));
        let current =
            current.unwrap_or_else(|| Fetch::start(generation + 1, &self.command, self.time_limit));
        last_fetch.insert(current).clone()
    }
}

impl Fetch {
    fn start(generation: u64, command: &str, time_limit: Duration) -> Self {
        let program_label = program_label(command);
        let command = command.to_owned();
        let result = async move {
            let password = run_password_command(&command, time_limit).await;
            let is_timeout = matches!(password, Err(RunError::Timeout(_)));
            let password = password
                .map_err(|problem| format!("the password command{program_label} {problem}"));
            FetchResult { fetched_at: Instant::now(), password, is_timeout }
        };
        let result = result.boxed().shared();
        // Keep the command running if the connection attempt is cancelled, so that the next attempt can use the result.
        #[expect(clippy::disallowed_methods, reason = "the CLI has a single runtime")]
        let _task = tokio::spawn(result.clone());
        Self { generation, result }
    }

    /// Whether this run is still in progress, or has finished recently and is newer than generation `last_seen`.
    fn is_reusable(&self, last_seen: u64) -> bool {
        let is_fresh = |result: &FetchResult| {
            result.fetched_at.elapsed() < MAX_CACHE_AGE && self.generation > last_seen
        };
        self.result.peek().is_none_or(is_fresh)
    }
}

/// The program name for error messages. The rest of the command is omitted, because it may contain secrets.
fn program_label(command: &str) -> String {
    let program = command.split_whitespace().next().unwrap_or_default();
    let is_plain = program.chars().all(|c| c.is_alphanumeric() || "/._-+".contains(c));
    if is_plain { format!(" `{program}`") } else { String::new() }
}

/// Runs the command and returns the password that it prints.
async fn run_password_command(command: &str, time_limit: Duration) -> Result<String, RunError> {
    // Keeps the job's reaper from consuming this child's exit status.
    let _pause_reaping = OTHER_CHILDREN.read().await;
    let mut subprocess = Subprocess::start(command)
        .map_err(|error| RunError::Failed(format!("cannot be started: {error}")))?;
    let printed = timeout(time_limit, subprocess.wait_for_output()).await;
    subprocess.kill_and_wait().await;
    let printed = printed.map_err(|_| RunError::Timeout(time_limit))?;
    printed.and_then(parse_password).map_err(RunError::Failed)
}

/// Returns the command's output without surrounding white space and one pair of quotes, or a description of the failure.
fn parse_password(printed: Vec<u8>) -> Result<String, String> {
    let text = internals::config::decode(&printed).ok_or("printed something that is not UTF-8")?;
    // `read` does no I/O: it only trims and unquotes.
    internals::config::read(&text).map(str::to_owned).ok_or_else(|| "printed nothing".to_owned())
}

/// A command in its own process group. The whole group is killed on drop, unless the command has exited.
struct Subprocess {
    child: Child,
    /// `None` once the command has exited or been killed.
    group: Option<Pid>,
}

impl Subprocess {
    fn start(command: &str) -> io::Result<Self> {
        // stderr is inherited, so that the user sees the command's error messages.
        let mut shell = Command::new("sh");
        shell.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped());
        let child = shell.process_group(0).spawn()?;
        let group = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok(Self { child, group })
    }

    /// Reads stdout to the end and waits for the command to exit.
    async fn wait_for_output(&mut self) -> Result<Vec<u8>, String> {
        let mut printed = Vec::new();
        if let Some(output) = self.child.stdout.take() {
            let read = output.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut printed).await;
            read.map_err(|error| format!("has unreadable output: {error}"))?;
        }
        if printed.len() as u64 > MAX_OUTPUT_BYTES {
            return Err("printed more than 64 kB".to_owned());
        }
        let status =
            self.child.wait().await.map_err(|error| format!("could not be waited for: {error}"))?;
        self.group = None;
        if status.success() { Ok(printed) } else { Err(format!("failed: {status}")) }
    }

    async fn kill_and_wait(&mut self) {
        if self.kill() {
            let _status = self.child.wait().await;
        }
    }

    /// Returns whether a process group was killed.
    fn kill(&mut self) -> bool {
        let group = self.group.take();
        group.is_some_and(|group| kill_process_group(group, Signal::KILL).is_ok())
    }
}

impl Drop for Subprocess {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_label_omits_arguments_and_assignments() {
        assert_eq!(program_label("/usr/bin/vault read -token=hunter2"), " `/usr/bin/vault`");
        for command in ["TOKEN=hunter2 vault read", "'hunter2'", "<<<hunter2 cat"] {
            assert_eq!(program_label(command), "", "{command}");
        }
    }
}
