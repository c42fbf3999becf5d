//! A temporary working directory, through whose files the tests synchronize with their jobs.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use tempfile::TempDir;
use tokio::process::Command;

use crate::support::eventually;

#[derive(Debug)]
pub(crate) struct WorkDir(TempDir);

impl WorkDir {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().expect("the temporary directory is created"))
    }

    pub(crate) fn apply_to<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.current_dir(self.0.path())
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    pub(crate) fn contains(&self, file: &str) -> bool {
        self.path(file).exists()
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap_or_default()
    }

    pub(crate) async fn wait_for_file(&self, file: &str) {
        eventually(&format!("{file} is written"), async || !self.read(file).is_empty()).await;
    }

    /// The Unix time at which a [`heartbeat_script`] last wrote to `file`.
    pub(crate) fn last_heartbeat(&self, file: &str) -> Duration {
        let metadata = fs::metadata(self.path(file)).expect("a heartbeat was written");
        metadata.modified().unwrap().duration_since(UNIX_EPOCH).unwrap()
    }

    /// Waits until the process whose PID is in `file` has exited. An orphan stays a zombie if PID 1 does not reap it, as in
    /// many containers.
    pub(crate) async fn wait_for_exit(&self, file: &str) {
        let pid = self.pid(file);
        eventually("the process exits", async || is_reaped(pid) || is_zombie(pid)).await;
    }

    /// Like [`wait_for_exit`](Self::wait_for_exit), for a process that redlatch must reap.
    pub(crate) async fn wait_until_reaped(&self, file: &str) {
        let pid = self.pid(file);
        eventually("the process is reaped", async || is_reaped(pid)).await;
    }

    pub(crate) fn pid(&self, file: &str) -> Pid {
        let pid = self.read(file).trim().parse().expect("the file contains a PID");
        Pid::from_raw(pid).expect("PID is not 0")
    }
}

fn is_reaped(pid: Pid) -> bool {
    test_kill_process(pid) == Err(Errno::SRCH)
}

/// Always false on systems without `/proc`.
pub(crate) fn is_zombie(pid: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid()));
    stat.is_ok_and(|stat| stat.contains(") Z "))
}

/// Kills the processes that still run in this directory. A script that waits for a file here would never end otherwise.
impl Drop for WorkDir {
    fn drop(&mut self) {
        let Ok(dir) = self.0.path().canonicalize() else { return };
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let pid = entry.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?));
            if let Some(pid) = pid
                && fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd == dir)
            {
                let _killed = kill_process(pid, Signal::KILL);
            }
        }
    }
}

/// Shell code that ignores TERM, writes its PID to `NAME.pid`, and appends lines to `NAME` until it is killed.
pub(crate) fn heartbeat_script(name: &str) -> String {
    format!(
        "(trap '' TERM; exec sh -c 'echo $$ > {name}.pid; while :; do echo >> {name}; sleep 0.02; done')"
    )
}
