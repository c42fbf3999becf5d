//! A second process that kills the job (the user's command and its descendants) if redlatch dies.
//!
//! The watchdog is this executable, started with a private argument. It reads a pipe that only redlatch can write to,
//! so it reaches EOF when redlatch exits for any reason. It has its own process group and blocks all signals, in order
//! to survive signals that are sent to redlatch's group or to the job's.
//!
//! Each line in the pipe is `group ID` for the job's process group, or `member PID START_TIME` for one of its processes.
//!
//! The watchdog can miss two kinds of processes. One is a child with a session of its own, however old, if redlatch and
//! the main process are killed together, as by `pkill -9 -f`. The other is an orphan of a nested redlatch that has
//! already exited.

use std::{
    collections::HashSet,
    env, fs,
    io::{self, Write, stdin},
    mem,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use nix::sys::signal::{SigSet, SigmaskHow};
use redlatch::internals::config::vars;
use rustix::{
    io::ioctl_fionbio,
    process::{Pid, Signal, getpid},
};
use tokio::{runtime, time::sleep};

use super::{
    descendants::{Descendants, ProcessId, Recipients, Scan},
    tag::Tag,
};
use crate::output::{event::Event, reporter::Reporter};

/// The watchdog's process name. It does not contain "redlatch", so that `pkill redlatch` spares the watchdog. Tools
/// that match on the executable's path still kill it.
pub(super) const NAME: &str = "job-watchdog";
const ARGUMENT: &str = "--internal-watchdog";
/// How many times a watchdog that has died is replaced.
const MAX_RESTARTS: u32 = 5;
/// The maximum number of times that KILL is sent. It has no effect on another user's process, so the loop needs a
/// bound.
const MAX_KILL_ROUNDS: u32 = 500;
/// How many scans of `/proc` in a row must find no process of the job. A single scan can miss a process whose parent
/// forks it and exits meanwhile.
const REQUIRED_EMPTY_SCANS: u32 = 5;
/// The delay before KILL is sent again.
const KILL_ROUND_DELAY: Duration = Duration::from_millis(10);

/// redlatch's handle on the watchdog. Dropping it without [`Self::disarm`], as in a panic, kills the job.
#[derive(Debug)]
pub(super) struct Watchdog {
    /// `None` if the watchdog could not be started or was disarmed.
    process: Option<Child>,
    tag: Tag,
    /// The members that the watchdog could not find by itself once their parents have exited.
    members: HashSet<ProcessId>,
    restart_count: u32,
    reporter: Reporter,
}

impl Watchdog {
    /// Starts the watchdog. If that fails, emits a warning, and the job runs without a watchdog.
    pub(super) fn start(tag: Tag, reporter: &Reporter) -> Self {
        let mut watchdog = Self {
            process: None,
            tag,
            members: HashSet::new(),
            restart_count: 0,
            reporter: reporter.clone(),
        };
        watchdog.set_process(spawn(tag));
        watchdog
    }

    /// Sends the ID of the job's process group to the watchdog, which until then can find the job only by its [`Tag`].
    pub(super) fn watch(&mut self, group: Pid) {
        self.send(&format!("group {}\n", group.as_raw_pid()));
    }

    /// Makes the watchdog remember the members in `scan`, in case their parents exit.
    pub(super) fn set_members_from(&mut self, scan: &Scan) {
        self.set_members(scan.members_in_other_sessions().collect());
    }

    /// Sends those of `members` that the watchdog does not have yet.
    fn set_members(&mut self, members: HashSet<ProcessId>) {
        for ProcessId { pid, start_time } in members.difference(&self.members) {
            self.send(&format!("member {pid} {start_time}\n"));
        }
        self.members = members;
    }

    fn send(&self, line: &str) {
        if let Some(mut pipe) = self.process.as_ref().and_then(|process| process.stdin.as_ref()) {
            // A short write is atomic. It fails if the watchdog has died, which SIGCHLD reports. The pipe is
            // non-blocking, so that a stopped watchdog cannot keep redlatch from terminating the job.
            let _sent = pipe.write_all(line.as_bytes());
        }
    }

    pub(super) fn restart_if_dead(&mut self, group: Pid) {
        if self.process.as_mut().is_none_or(is_running) {
            return;
        }
        self.restart_count += 1;
        self.set_process(match self.restart_count {
            ..=MAX_RESTARTS => spawn(self.tag),
            _ => Err(io::Error::other("it keeps exiting")),
        });
        self.watch(group);
        let members = mem::take(&mut self.members);
        self.set_members(members);
    }

    /// Ends the watchdog without any effect on the job.
    pub(super) fn disarm(&mut self) {
        if let Some(mut process) = self.process.take()
            && is_running(&mut process)
        {
            let _reaped = process.kill().and_then(|()| process.wait());
        }
    }

    /// Stores the result of spawning the watchdog, and emits a warning if it is an error.
    fn set_process(&mut self, process: io::Result<Child>) {
        if let Err(error) = &process {
            let message = format!(
                "cannot start the watchdog, so the command keeps running if redlatch is killed: {error}"
            );
            self.reporter.emit(&Event::Warning { message });
        }
        self.process = process.ok();
    }
}

/// An error from `try_wait` means that the process has exited and was already reaped along with the job's orphans.
fn is_running(process: &mut Child) -> bool {
    matches!(process.try_wait(), Ok(None))
}

fn spawn(tag: Tag) -> io::Result<Child> {
    // `/proc/self/exe` still works after an upgrade has replaced the executable.
    let link = PathBuf::from("/proc/self/exe");
    let mut command = Command::new(if link.exists() { link } else { env::current_exe()? });
    command
        .arg0(NAME)
        .args([ARGUMENT, &getpid().as_raw_pid().to_string(), &tag.0.to_string()])
        .env_remove(vars::NODES.name)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);
    // Block all signals while spawning. The watchdog inherits the mask, so it is protected from its first instruction.
    let original_mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let process = command.spawn();
    original_mask.thread_set_mask()?;
    let process = process?;
    if let Some(pipe) = &process.stdin {
        let _nonblocking = ioctl_fionbio(pipe, true);
    }
    Ok(process)
}

/// The PID of redlatch and the job's tag, if this process was started as a watchdog.
pub(crate) fn parse_arguments() -> Option<(Pid, Tag)> {
    let mut arguments = env::args_os().skip(1).map_while(|argument| argument.into_string().ok());
    arguments.next().filter(|first| first == ARGUMENT)?;
    Some((parse_pid(&arguments.next()?)?, Tag(arguments.next()?.parse().ok()?)))
}

/// The watchdog's main function: waits until redlatch exits, then kills the job. It sends KILL without a preceding
/// TERM, because nothing renews the lock any more, and its remaining validity is unknown.
pub(crate) fn run(supervisor: Pid, tag: Tag) {
    let _renamed = fs::write("/proc/self/comm", NAME);
    let (group, members) = read_input();
    let mut job = Descendants::new(supervisor, group.filter(|group| !group.is_init()), tag);
    members.into_iter().for_each(|member| job.add_member(member));
    match runtime::Builder::new_current_thread().enable_time().build() {
        Ok(runtime) => runtime.block_on(kill(job)),
        Err(_) => job.signal_group(Signal::KILL),
    }
}

async fn kill(mut job: Descendants) {
    let mut empty_scans = 0;
    for _ in 0..MAX_KILL_ROUNDS {
        let count =
            |scan: &Scan| empty_scans = if scan.any_running() { 0 } else { empty_scans + 1 };
        job.signal(Recipients::Members, &[Signal::KILL], None, count).await;
        if empty_scans == REQUIRED_EMPTY_SCANS {
            return;
        }
        sleep(KILL_ROUND_DELAY).await;
    }
}

/// Reads the job's group and members from the pipe, until redlatch exits.
fn read_input() -> (Option<Pid>, Vec<ProcessId>) {
    let mut group = None;
    let mut members: Vec<ProcessId> = Vec::new();
    for line in stdin().lines().map_while(Result::ok) {
        group = group.or_else(|| parse_pid(line.strip_prefix("group ")?));
        // A service may start workers and get signals for months, so drop the exited ones before the list grows.
        if members.len() == members.capacity() {
            members.retain(|member| Path::new(&format!("/proc/{}", member.pid)).exists());
            members.reserve(members.len());
        }
        members.extend(parse_member(&line));
    }
    (group, members)
}

fn parse_member(line: &str) -> Option<ProcessId> {
    let (pid, start_time) = line.strip_prefix("member ")?.split_once(' ')?;
    Some(ProcessId { pid: pid.parse().ok()?, start_time: start_time.parse().ok()? })
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|pid| *pid > 0)?)
}
