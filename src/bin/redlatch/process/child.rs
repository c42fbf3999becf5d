//! A command in a process group of its own.

use std::{ffi::OsString, io, os::unix::process::CommandExt, process::Command, time::Duration};

use redlatch::LockGuard;
use rustix::{
    io::Errno,
    process::{
        Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process_group, wait, waitpgid, waitpid,
    },
};
use tokio::{
    signal::unix::{self, SignalKind},
    sync::RwLock,
    time::{Instant, sleep},
};

use super::{descendants::Descendants, tag::Tag, watchdog::Watchdog};
use crate::{exit, output::reporter::Reporter};

/// Read-locked while a child of ours runs whose end is waited for elsewhere.
pub(crate) static OTHER_CHILDREN: RwLock<()> = RwLock::const_new(());

/// How often to look whether a group is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long what was killed may take to be gone.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// On an overloaded host a single scan of `/proc` can outlast that time, and the job forks meanwhile.
const MIN_KILL_ROUNDS: u32 = 20;

/// A command and all that it has started.
#[derive(Debug)]
pub(crate) struct Child {
    group: Pid,
    /// Tells that some child has stopped or ended.
    sigchld: unix::Signal,
    descendants: Descendants,
    watchdog: Watchdog,
}

/// Which of the command's processes an operation covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Its process group.
    Group,
    /// Its process group and, on Linux, all other descendants that are still in its session.
    Descendants,
}

/// What has become of the command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StateChange {
    Stopped { signal: i32 },
    Exited { code: u8 },
    Killed { code: u8 },
}

impl Child {
    /// Starts a command that finds the lock in its environment, and the servers if they are not to be hidden from it.
    pub(crate) fn start(
        command: &[OsString],
        guard: &LockGuard,
        nodes: Option<&str>,
        reporter: &Reporter,
    ) -> io::Result<Self> {
        let [program, arguments @ ..] = command else { return Err(io::ErrorKind::NotFound.into()) };
        adopt_orphans();
        // Before the command is there.
        let sigchld = unix::signal(SignalKind::child())?;
        let mut command = Command::new(program);
        match nodes {
            Some(nodes) => command.env("REDLATCH_NODES", nodes),
            None => command.env_remove("REDLATCH_NODES"),
        };
        command
            .args(arguments)
            .env("REDLATCH_KEY", guard.key())
            .env("REDLATCH_FENCING_TOKEN", guard.fencing_token().to_string())
            .process_group(0);
        let tag = Tag::random();
        // Started first, so that the command never runs without it.
        let mut watchdog = Watchdog::start(tag, reporter);
        let child = tag.apply(|| command.spawn()).inspect_err(|_| watchdog.disarm())?;
        let group = Pid::from_child(&child);
        watchdog.watch(group);
        let descendants = Descendants::new(getpid(), Some(group), tag);
        Ok(Self { group, sigchld, descendants, watchdog })
    }

    /// Lets any remaining processes outlive redlatch.
    pub(crate) fn detach(mut self) {
        self.watchdog.disarm();
    }

    pub(crate) const fn group(&self) -> Pid {
        self.group
    }

    /// Waits until the command stops or ends. Dropping the future loses nothing.
    pub(crate) async fn change(&mut self) -> StateChange {
        loop {
            if let Some(change) = self.reap() {
                return change;
            }
            self.watchdog.restart_if_dead(self.group);
            self.sigchld.recv().await;
        }
    }

    /// Reaps all that has ended: what is left of the group is then running, and orphans that had left it do not pile up
    /// as zombies. Returns what has become of the command, if that is new.
    fn reap(&self) -> Option<StateChange> {
        // By itself first: it may have moved to another group.
        let command = waitpid(Some(self.group), WaitOptions::NOHANG | WaitOptions::UNTRACED);
        let mut latest = command.ok().flatten().and_then(|(_, status)| change(status));
        let exclusive = OTHER_CHILDREN.try_write();
        let next = || match exclusive {
            Ok(_) => wait(WaitOptions::NOHANG),
            Err(_) => waitpgid(self.group, WaitOptions::NOHANG),
        };
        while let Ok(Some((pid, status))) = next() {
            if pid == self.group {
                latest = change(status).or(latest);
            }
        }
        latest
    }

    /// Sends a signal. Returns `false` if permission was denied, because the command runs as another user.
    pub(crate) fn signal(&mut self, scope: Scope, signal: Signal) -> bool {
        match scope {
            Scope::Group => kill_process_group(self.group, signal) != Err(Errno::PERM),
            Scope::Descendants => self.descendants.signal(signal),
        }
    }

    /// Whether any process is left. Discards the command's exit status.
    pub(crate) fn any_alive(&mut self, scope: Scope) -> bool {
        let _change = self.reap();
        self.descendants.group_exists()
            || scope == Scope::Descendants && self.descendants.any_running()
    }

    /// Sends TERM, and KILL at `kill_at`. Returns whether all processes have ended.
    pub(crate) async fn terminate(&mut self, scope: Scope, kill_at: Instant) -> bool {
        self.signal(scope, Signal::TERM);
        // A stopped process handles TERM only once it continues.
        self.signal(scope, Signal::CONT);
        if self.wait_for_exit(scope, kill_at).await {
            return true;
        }
        let deadline = Instant::now() + KILL_TIMEOUT;
        // Repeated, because a process can move to a new group between the scan and the signal.
        let mut rounds = 0;
        while rounds < MIN_KILL_ROUNDS || Instant::now() < deadline {
            self.signal(scope, Signal::KILL);
            sleep(POLL_INTERVAL).await;
            if !self.any_alive(scope) {
                return true;
            }
            rounds += 1;
        }
        false
    }

    async fn wait_for_exit(&mut self, scope: Scope, deadline: Instant) -> bool {
        while self.any_alive(scope) {
            let Some(remaining) = deadline
                .checked_duration_since(Instant::now())
                .filter(|remaining| !remaining.is_zero())
            else {
                return false;
            };
            sleep(remaining.min(POLL_INTERVAL)).await;
        }
        true
    }
}

/// Has what the command leaves behind become our child when its parent ends. Then it is reaped at once, and is not
/// taken for alive, whatever the first process of a container does.
fn adopt_orphans() {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _adopted = rustix::process::set_child_subreaper(Some(getpid()));
}

fn change(status: WaitStatus) -> Option<StateChange> {
    let exited = status.exit_status().and_then(exit::from_status);
    let killed = status.terminating_signal().map(exit::from_raw_signal);
    let stopped = status.stopping_signal().map(|signal| StateChange::Stopped { signal });
    let killed = killed.map(|code| StateChange::Killed { code });
    exited.map(|code| StateChange::Exited { code }).or(killed).or(stopped)
}
