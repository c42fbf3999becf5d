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

use crate::{output::format::span, process::child::OTHERS};

/// How long the command may take.
const LIMIT: Duration = Duration::from_secs(10);

/// How many bytes it may print.
const MOST: u64 = 64_000;

/// How long an answer waits for a connection that has not had it.
const FRESH: Duration = Duration::from_secs(10);

/// Whom to ask for the password: a shell command, which runs once for all nodes that are connected to at a time.
#[derive(Clone)]
pub(crate) struct Password(Arc<Asker>);

struct Asker {
    command: String,
    limit: Duration,
    last: Mutex<Option<Question>>,
}

/// One run of the command.
#[derive(Clone)]
struct Question {
    number: u64,
    answer: Shared<BoxFuture<'static, Answer>>,
}

#[derive(Clone)]
struct Answer {
    at: Instant,
    password: Result<String, String>,
}

impl Password {
    pub(crate) fn new(command: String, limit: Option<Duration>) -> Self {
        let limit = limit.unwrap_or(LIMIT);
        Self(Arc::new(Asker { command, limit, last: Mutex::default() }))
    }

    /// Asks before anything else is timed: a password may take longer than a server. The first connection to each node gets
    /// the answer, or tells why there is none.
    pub(crate) async fn ask_first(&self) {
        let _known = self.0.question(0).answer.await;
    }

    /// Asks for the connections to a node. None of them gets an answer that another had: the password may have changed since.
    pub(crate) fn for_one_node(
        &self,
    ) -> impl Fn() -> BoxFuture<'static, io::Result<Credentials>> + Send + Sync + 'static {
        let asker = self.0.clone();
        let known = Arc::new(AtomicU64::new(0));
        move || {
            let asker = asker.clone();
            let known = known.clone();
            let given = async move {
                let question = asker.question(known.load(Ordering::Relaxed));
                let answer = question.answer.await;
                known.fetch_max(question.number, Ordering::Relaxed);
                let password = answer.password.map_err(io::Error::other)?;
                Ok(Credentials::new("", password))
            };
            given.boxed()
        }
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Password").finish_non_exhaustive()
    }
}

impl Asker {
    /// The question that is open for those who know the answers up to this number.
    fn question(&self, known: u64) -> Question {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let number = last.as_ref().map_or(0, |question| question.number);
        let open = last.take().filter(|question| question.is_open(known));
        let open = open.unwrap_or_else(|| Question::ask(number + 1, &self.command, self.limit));
        last.insert(open).clone()
    }
}

impl Question {
    fn ask(number: u64, command: &str, limit: Duration) -> Self {
        let name = name(command);
        let command = command.to_owned();
        let answer = async move {
            let password = password(&command, limit).await;
            let password =
                password.map_err(|problem| format!("the password command{name} {problem}"));
            Answer { at: Instant::now(), password }
        };
        let answer = answer.boxed().shared();
        // It goes on when the connection that asked has been given up: the next one wants the answer.
        #[expect(clippy::disallowed_methods, reason = "the command has one runtime")]
        let _task = tokio::spawn(answer.clone());
        Self { number, answer }
    }

    fn is_open(&self, known: u64) -> bool {
        let is_fresh = |answer: &Answer| answer.at.elapsed() < FRESH && self.number > known;
        self.answer.peek().is_none_or(is_fresh)
    }
}

/// The program, as errors name it. The rest of the command may hold secrets.
fn name(command: &str) -> String {
    let program = command.split_whitespace().next().unwrap_or_default();
    let is_plain = program.chars().all(|c| c.is_alphanumeric() || "/._-+".contains(c));
    if is_plain { format!(" `{program}`") } else { String::new() }
}

/// What the command prints, or what is wrong with it.
async fn password(command: &str, limit: Duration) -> Result<String, String> {
    let _waited_for = OTHERS.read().await;
    let mut run = Run::start(command).map_err(|error| format!("cannot be started: {error}"))?;
    let printed = timeout(limit, run.output()).await;
    let printed = printed.unwrap_or_else(|_| Err(format!("took longer than {}", span(limit))));
    run.end().await;
    let text =
        internals::config::decode(printed?).map_err(|_| "printed something that is not UTF-8")?;
    internals::config::read(&text).map(str::to_owned).ok_or_else(|| "printed nothing".to_owned())
}

/// A command with all that it has started, which is killed when this is dropped.
struct Run {
    child: Child,
    /// None: it has ended by itself.
    group: Option<Pid>,
}

impl Run {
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
            let read = output.take(MOST + 1).read_to_end(&mut printed).await;
            read.map_err(|error| format!("cannot be read from: {error}"))?;
        }
        if printed.len() as u64 > MOST {
            return Err("printed more than 64 kB".to_owned());
        }
        let status = self.child.wait().await.map_err(|error| format!("is lost: {error}"))?;
        self.group = None;
        if status.success() { Ok(printed) } else { Err(format!("failed: {status}")) }
    }

    async fn end(&mut self) {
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

impl Drop for Run {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_command_only_the_program_is_named() {
        assert_eq!(name("/usr/bin/vault read -token=hunter2"), " `/usr/bin/vault`");
        for command in ["TOKEN=hunter2 vault read", "'hunter2'", "<<<hunter2 cat"] {
            assert_eq!(name(command), "", "{command}");
        }
    }
}
