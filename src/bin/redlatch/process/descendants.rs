//! Finds and signals the processes of a job (the user's command that runs under the lock), including those that have
//! left its process group.
//!
//! A process is a *member* of the job if any of these holds:
//!
//! - It is in the job's group, its parent is a member, or it was a member in the previous scan.
//! - It shares a session other than redlatch's with a member. Only a descendant of the job can have created that session.
//! - It has the job's [`Tag`], and is in redlatch's session or in one that had a member in the previous scan.
//!
//! So a daemon is not a member if it has left the session and its parent has exited before a scan finds it. Without
//! Linux's `/proc`, only the group is signalled. A job can itself run redlatch, which starts a *nested* job with a tag
//! of its own.

use std::{
    collections::{HashMap, HashSet},
    fs,
};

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
#[derive(Clone, Debug)]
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
    /// The members in the last scan, so that they are still found after their parents exit.
    known_members: HashSet<ProcessId>,
    /// The sessions of those members.
    known_sessions: HashSet<i32>,
}

/// Identifies a process even if its PID is reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ProcessId {
    pub(super) pid: i32,
    pub(super) start_time: u64,
}

struct Process {
    stat: Stat,
    /// Read only for members, and in the sessions in which a tag makes a process a member.
    tag: Option<Tag>,
}

impl Process {
    const fn id(&self) -> ProcessId {
        ProcessId { pid: self.stat.pid, start_time: self.stat.starttime }
    }
}

/// The result of a scan of `/proc`.
#[derive(Default)]
pub(super) struct Scan {
    own_session: i32,
    members: Vec<Process>,
    /// The process groups that contain a process which is not a member.
    foreign_groups: HashSet<i32>,
}

impl Scan {
    /// The members outside redlatch's session. Once their parents have exited, they look like daemons.
    pub(super) fn members_in_other_sessions(&self) -> impl Iterator<Item = ProcessId> {
        self.members
            .iter()
            .filter(|member| member.stat.session != self.own_session)
            .map(Process::id)
    }

    /// Whether any member may still be running. Reaps exited members that are our children, and discards their status.
    pub(super) fn any_running(&self) -> bool {
        let mut is_any_running = false;
        for Process { stat, .. } in &self.members {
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
            known_sessions: HashSet::new(),
        }
    }

    /// Adds a member that another scan has found.
    pub(super) fn add_member(&mut self, member: ProcessId) {
        self.known_members.insert(member);
    }

    /// Sends the signal to each member once. Returns `false` if permission was denied for the job's own group.
    pub(super) fn signal(&self, scan: Scan, signal: Signal) -> bool {
        let Scan { mut members, foreign_groups, .. } = scan;
        let group_result = self.group.map(|group| kill_process_group(group, signal));
        if ![Signal::KILL, Signal::CONT].contains(&signal) {
            // Skip nested jobs. The nested redlatch forwards the signal to them, and many programs abort their cleanup
            // if they receive the signal twice.
            members.retain(|member| !self.is_nested(member));
        }
        let mut signalled_groups: HashSet<_> = self.group.into_iter().collect();
        for Process { stat, .. } in members {
            let has_non_members = foreign_groups.contains(&stat.pgrp);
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

    /// Finds the job's members, and remembers them. Call it before sending any signal: if the signal ends a parent, its
    /// children are reparented and can no longer be traced through it.
    pub(super) fn scan(&mut self) -> Scan {
        self.forget_empty_group();
        let Some(own_session) = own_session() else { return Scan::default() };
        self.known_sessions.insert(own_session);
        let mut others = self.read_processes();
        let mut members: Vec<Process> = Vec::new();
        let mut tags_by_pid = HashMap::new();
        let mut sessions = HashSet::new();
        // Each pass adds the processes that are related to the members found so far, until a pass finds none.
        loop {
            let is_member = |process: &mut Process| {
                let Stat { pid, ppid, session, .. } = process.stat;
                let is_related = tags_by_pid.contains_key(&ppid)
                    || session != own_session && sessions.contains(&session);
                pid != self.supervisor.as_raw_pid() && (is_related || self.is_known(process))
            };
            let found: Vec<_> = others.extract_if(.., is_member).collect();
            if found.is_empty() {
                break;
            }
            for mut process in found {
                let Stat { pid, ppid, session, .. } = process.stat;
                // `su` resets the tag. Its children still belong to the same job, which may be a nested one.
                process.tag = (process.tag)
                    .or_else(|| Tag::from_pid(pid))
                    .or_else(|| *tags_by_pid.get(&ppid)?);
                self.nested_tags.extend(self.other_tag(&process));
                tags_by_pid.insert(pid, process.tag);
                sessions.insert(session);
                members.push(process);
            }
        }
        self.known_members = members.iter().map(Process::id).collect();
        self.known_sessions = sessions;
        let foreign_groups = others.iter().map(|other| other.stat.pgrp).collect();
        Scan { own_session, members, foreign_groups }
    }

    /// Lists all processes, newest first, to catch short-lived ones before they fork and exit.
    fn read_processes(&self) -> Vec<Process> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids: Vec<i32> =
            entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        let read = |pid| {
            let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
            let tag = self.known_sessions.contains(&stat.session).then(|| Tag::from_pid(pid));
            Some(Process { stat, tag: tag.flatten() })
        };
        pids.into_iter().rev().filter_map(read).collect()
    }

    /// Whether `process` belongs to the job regardless of its parent.
    fn is_known(&self, process: &Process) -> bool {
        let Process { stat, tag } = process;
        *tag == Some(self.tag)
            || self.is_nested(process)
            // An orphan of a nested job, now our child. Its redlatch may have exited before any scan found it.
            || stat.ppid == self.supervisor.as_raw_pid() && self.other_tag(process).is_some()
            || self.group.is_some_and(|group| group.as_raw_pid() == stat.pgrp)
            || self.known_members.contains(&process.id())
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

/// This process's session. Returns `None` if there is no `/proc`, or if it belongs to another PID namespace, because its
/// PIDs would then refer to different processes in ours.
fn own_session() -> Option<i32> {
    let stat = Stat::from_file("/proc/self/stat").ok()?;
    (stat.pid == getpid().as_raw_pid()).then_some(stat.session)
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
        assert!(!job.scan().any_running());
        unrelated.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        unrelated.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

        let scan = job.scan();
        job.signal(scan, Signal::KILL);

        assert_eq!(unrelated.wait().unwrap().code(), Some(0));
    }
}
