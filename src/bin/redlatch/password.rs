//! The password that a command prints.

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

use crate::{output::format::short_duration, process::child::OTHER_CHILDREN};

/// How long the command may take.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// How many bytes it may print.
const MAX_OUTPUT_BYTES: u64 = 64_000;

/// How long an answer waits for a connection that has not had it.
const MAX_CACHE_AGE: Duration = Duration::from_secs(10);

/// Whom to ask for the password: a shell command, which runs once for all nodes that are connected to at a time.
#[derive(Clone)]
pub(crate) struct Password(Arc<Fetcher>);

struct Fetcher {
    command: String,
    time_limit: Duration,
    last: Mutex<Option<Fetch>>,
}

/// One run of the command.
#[derive(Clone)]
struct Fetch {
    generation: u64,
    result: Shared<BoxFuture<'static, FetchResult>>,
}

#[derive(Clone)]
struct FetchResult {
    fetched_at: Instant,
    password: Result<String, String>,
}

impl Password {
    pub(crate) fn new(command: String, time_limit: Option<Duration>) -> Self {
        let time_limit = time_limit.unwrap_or(DEFAULT_TIMEOUT);
        Self(Arc::new(Fetcher { command, time_limit, last: Mutex::default() }))
    }

    /// Asks before anything else is timed: a password may take longer than a server. The first connection to each node gets
    /// the answer, or tells why there is none.
    pub(crate) async fn prefetch(&self) {
        let _result = self.0.fetch(0).result.await;
    }

    /// Asks for the connections to a node. None of them gets an answer that another had: the password may have changed since.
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
    /// The question that is open for those who know the answers up to this number.
    fn fetch(&self, last_seen: u64) -> Fetch {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let generation = last.as_ref().map_or(0, |fetch| fetch.generation);
        let current = last.take().filter(|fetch| fetch.is_reusable(last_seen));
        let current =
            current.unwrap_or_else(|| Fetch::start(generation + 1, &self.command, self.time_limit));
        last.insert(current).clone()
    }
}

impl Fetch {
    fn start(generation: u64, command: &str, time_limit: Duration) -> Self {
        let program_label = program_label(command);
        let command = command.to_owned();
        let result = async move {
            let password = password(&command, time_limit).await;
            let password = password
                .map_err(|problem| format!("the password command{program_label} {problem}"));
            FetchResult { fetched_at: Instant::now(), password }
        };
        let result = result.boxed().shared();
        // It goes on when the connection that asked has been given up: the next one wants the answer.
        #[expect(clippy::disallowed_methods, reason = "the command has one runtime")]
        let _task = tokio::spawn(result.clone());
        Self { generation, result }
    }

    fn is_reusable(&self, last_seen: u64) -> bool {
        let is_fresh = |result: &FetchResult| {
            result.fetched_at.elapsed() < MAX_CACHE_AGE && self.generation > last_seen
        };
        self.result.peek().is_none_or(is_fresh)
    }
}

/// The program, as errors name it. The rest of the command may hold secrets.
fn program_label(command: &str) -> String {
    let program = command.split_whitespace().next().unwrap_or_default();
    let is_plain = program.chars().all(|c| c.is_alphanumeric() || "/._-+".contains(c));
    if is_plain { format!(" `{program}`") } else { String::new() }
}

/// What the command prints, or what is wrong with it.
async fn password(command: &str, time_limit: Duration) -> Result<String, String> {
    let _reap_guard = OTHER_CHILDREN.read().await;
    let mut subprocess =
        Subprocess::start(command).map_err(|error| format!("cannot be started: {error}"))?;
    let printed = timeout(time_limit, subprocess.output()).await;
    let printed =
        printed.unwrap_or_else(|_| Err(format!("took longer than {}", short_duration(time_limit))));
    subprocess.kill_and_wait().await;
    let text =
        internals::config::decode(printed?).map_err(|_| "printed something that is not UTF-8")?;
    internals::config::read(&text).map(str::to_owned).ok_or_else(|| "printed nothing".to_owned())
}

/// A command with all that it has started, which is killed when this is dropped.
struct Subprocess {
    child: Child,
    /// None: it has ended by itself.
    group: Option<Pid>,
}

impl Subprocess {
    fn start(command: &str) -> io::Result<Self> {
        // What it complains of is for the user to see.
        let mut shell = Command::new("sh");
        shell.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped());
        let child = shell.process_group(0).spawn()?;
        let group = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok(Self { child, group })
    }

    /// Waits for its end.
    async fn output(&mut self) -> Result<Vec<u8>, String> {
        let mut printed = Vec::new();
        if let Some(output) = self.child.stdout.take() {
            let read = output.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut printed).await;
            read.map_err(|error| format!("cannot be read from: {error}"))?;
        }
        if printed.len() as u64 > MAX_OUTPUT_BYTES {
            return Err("printed more than 64 kB".to_owned());
        }
        let status = self.child.wait().await.map_err(|error| format!("is lost: {error}"))?;
        self.group = None;
        if status.success() { Ok(printed) } else { Err(format!("failed: {status}")) }
    }

    async fn kill_and_wait(&mut self) {
        if self.kill() {
            let _status = self.child.wait().await;
        }
    }

    /// Returns whether there was something to kill.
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
    fn of_a_command_only_the_program_is_named() {
        assert_eq!(program_label("/usr/bin/vault read -token=hunter2"), " `/usr/bin/vault`");
        for command in ["TOKEN=hunter2 vault read", "'hunter2'", "<<<hunter2 cat"] {
            assert_eq!(program_label(command), "", "{command}");
        }
    }
}
