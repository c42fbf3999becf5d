//! Finds and signals the processes of a job (the user's command that runs under the lock), including those that have
//! left its process group.
//!
//! A process is a *member* of the job if it is in redlatch's session and is in the job's group, has the job's [`Tag`]
//! (a number that child processes inherit), or descends from such a process. Without Linux's `/proc`, only the group is
//! signalled. A job can itself run redlatch, which starts a *nested* job with a tag of its own.

use std::{collections::HashSet, fs};

use nix::unistd::{self, getsid};
use procfs_core::{FromRead, process::Stat};
use rustix::{
    io::Errno,
    process::{
        Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group,
        test_kill_process_group, waitpid,
    },
};

use super::tag::Tag;

/// Tracks the members of one job across scans of `/proc`.
#[derive(Debug)]
pub(super) struct Descendants {
    /// The redlatch process that started the job. That process is never a member, although it has the tag while
    /// spawning the job.
    supervisor: Pid,
    /// The job's process group. `None` if the group is unknown or has become empty.
    group: Option<Pid>,
    tag: Tag,
    /// This process's own tag, if it is part of an outer job. The job inherits this tag if setting `tag` failed.
    outer_tag: Option<Tag>,
    /// The tags of the nested jobs found so far.
    nested_tags: HashSet<Tag>,
    /// The PID and start time of each member in the last scan, so that a member without a tag is still found after its
    /// parent exits.
    known_members: HashSet<(i32, u64)>,
}

struct Process {
    stat: Stat,
    tag: Option<Tag>,
}

/// The processes of redlatch's session, split into the job's members and all others.
struct Scan {
    members: Vec<Process>,
    others: Vec<Process>,
}

impl Descendants {
    pub(super) fn new(supervisor: Pid, group: Option<Pid>, tag: Tag) -> Self {
        let outer_tag = Tag::from_pid(getpid().as_raw_pid());
        Self {
            supervisor,
            group,
            tag,
            outer_tag,
            nested_tags: HashSet::new(),
            known_members: HashSet::new(),
        }
    }

    /// Sends the signal to each member once. Returns `false` if permission was denied for the job's own group.
    pub(super) fn signal(&mut self, signal: Signal) -> bool {
        // Scan first: if the signal kills a parent, its children are reparented and can no longer be traced through it.
        let Scan { mut members, others } = self.scan();
        let group_result = self.group.map(|group| kill_process_group(group, signal));
        if ![Signal::KILL, Signal::CONT].contains(&signal) {
            // Skip nested jobs. The nested redlatch forwards the signal to them, and many programs abort their cleanup
            // if they receive the signal twice.
            members.retain(|member| !self.is_nested(member));
        }
        let mut signalled_groups: HashSet<_> = self.group.into_iter().collect();
        for Process { stat, .. } in members {
            let has_non_members = others.iter().any(|other| other.stat.pgrp == stat.pgrp);
            // Prefer to signal the whole group, which also reaches processes forked since the scan. That is unsafe if
            // the group contains non-members, or if its ID is 1, which kill(2) takes to mean all processes.
            let group =
                Pid::from_raw(stat.pgrp).filter(|group| !has_non_members && !group.is_init());
            let _sent = match group {
                Some(group) => {
                    signalled_groups.insert(group).then(|| kill_process_group(group, signal))
                }
                None => Pid::from_raw(stat.pid).map(|pid| kill_process(pid, signal)),
            };
        }
        group_result != Some(Err(Errno::PERM))
    }

    /// Whether any member may still be running. Reaps exited members that are our children, and discards their status.
    pub(super) fn any_running(&mut self) -> bool {
        let mut is_any_running = false;
        for Process { stat, .. } in self.scan().members {
            // A process also shows as a zombie when only its main thread has exited.
            let has_exited = matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1;
            // A child of ours counts as running even if it has just exited: it may have forked during the scan, so the
            // caller must scan again.
            let is_child = Pid::from_raw(stat.pid)
                .is_some_and(|pid| waitpid(Some(pid), WaitOptions::NOHANG).is_ok());
            is_any_running |= !has_exited || is_child;
        }
        is_any_running
    }

    /// Whether the job's own group still has a process.
    pub(super) fn group_exists(&mut self) -> bool {
        self.forget_empty_group();
        self.group.is_some()
    }

    /// Clears `group` if it has no processes left. The kernel can then reuse the ID for an unrelated process, which
    /// must not be signalled while the job's other groups are still shutting down.
    fn forget_empty_group(&mut self) {
        self.group = self.group.filter(|group| test_kill_process_group(*group) != Err(Errno::SRCH));
    }

    /// Finds the job's members. Each pass adds the children of the members found so far, until a pass finds none.
    fn scan(&mut self) -> Scan {
        self.forget_empty_group();
        let mut others = session_processes().unwrap_or_default();
        let mut members: Vec<Process> = Vec::new();
        loop {
            let parents = members.iter().map(|member| member.stat.pid).collect();
            let found: Vec<_> =
                others.extract_if(.., |process| self.is_member(process, &parents)).collect();
            if found.is_empty() {
                break;
            }
            let tags: Vec<_> = found.iter().filter_map(|process| self.other_tag(process)).collect();
            self.nested_tags.extend(tags);
            members.extend(found);
        }
        self.known_members =
            members.iter().map(|Process { stat, .. }| (stat.pid, stat.starttime)).collect();
        Scan { members, others }
    }

    /// Whether `process` belongs to the job. `parents` holds the PIDs of the members that this scan has found so far.
    fn is_member(&self, process: &Process, parents: &HashSet<i32>) -> bool {
        let Process { stat, tag } = process;
        stat.pid != self.supervisor.as_raw_pid()
            && (*tag == Some(self.tag)
                || self.is_nested(process)
                // An orphan of a nested job, now our child. Its redlatch may have exited before any scan found it.
                || stat.ppid == self.supervisor.as_raw_pid() && self.other_tag(process).is_some()
                || self.group.is_some_and(|group| group.as_raw_pid() == stat.pgrp)
                || parents.contains(&stat.ppid)
                || self.known_members.contains(&(stat.pid, stat.starttime)))
    }

    /// The tag of `process`, unless it is the tag of this job or of the outer job.
    fn other_tag(&self, process: &Process) -> Option<Tag> {
        process.tag.filter(|tag| *tag != self.tag && Some(*tag) != self.outer_tag)
    }

    /// Whether `process` belongs to a nested job.
    fn is_nested(&self, process: &Process) -> bool {
        process.tag.is_some_and(|tag| self.nested_tags.contains(&tag))
    }
}

/// Lists the processes of our session. Returns `None` if there is no `/proc`, or if it belongs to another PID
/// namespace, because its PIDs would then refer to different processes in ours.
fn session_processes() -> Option<Vec<Process>> {
    let own_stat = Stat::from_file("/proc/self/stat").ok();
    let session = own_stat.filter(|own_stat| own_stat.pid == getpid().as_raw_pid())?.session;
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let pids: Vec<i32> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    // Newest first, to catch short-lived processes before they fork and exit.
    let pids = pids.into_iter().rev();
    // Filter with `getsid` first. It is far cheaper than reading `stat`, and most processes are in other sessions.
    let in_other_session =
        |pid| getsid(Some(unistd::Pid::from_raw(pid))).is_ok_and(|other| other.as_raw() != session);
    let processes = pids.filter(|pid| !in_other_session(*pid)).filter_map(|pid| {
        let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
        (stat.session == session).then(|| Process { stat, tag: Tag::from_pid(pid) })
    });
    Some(processes.collect())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::{
        io::{Read, Write},
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn reused_group_id_is_not_signalled() {
        // No group has this process's ID until it calls setsid, as if the ID had been freed and reused.
        let mut unrelated = Command::new("sh")
            .args(["-c", "read line; exec setsid sh -c 'echo; exec cat'"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut job = Descendants::new(getpid(), Some(Pid::from_child(&unrelated)), Tag::random());
        assert!(!job.any_running());
        unrelated.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        unrelated.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

        job.signal(Signal::KILL);

        assert_eq!(unrelated.wait().unwrap().code(), Some(0));
    }
}
