//! Finds and signals a job's processes, including those that have left its process group.
//!
//! A process belongs to the job if it is in our session and is in the job's group, has the job's [`Tag`], or descends
//! from such a process. Without Linux's `/proc`, only the group is signalled.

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

#[derive(Debug)]
pub(super) struct Descendants {
    /// The redlatch that started the job. It has the tag itself while it does so.
    supervisor: Pid,
    group: Option<Pid>,
    tag: Tag,
    /// Our own tag, if we run inside another job. This job inherits it if it could not be tagged.
    outer_tag: Option<Tag>,
    /// Tags of the jobs of any redlatch that runs inside this job.
    nested_tags: HashSet<Tag>,
    /// ID and start time of the last scan's members, so that one without a tag is still found after its parent exits.
    known: HashSet<(i32, u64)>,
}

struct Process {
    stat: Stat,
    tag: Option<Tag>,
}

/// The processes of our session.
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
            known: HashSet::new(),
        }
    }

    /// Sends the signal to each process once. Returns `false` if permission was denied for the job's own group.
    pub(super) fn signal(&mut self, signal: Signal) -> bool {
        // Scan first: the signal breaks the links between parents and children.
        let Scan { mut members, others } = self.scan();
        let sent = self.group.map(|group| kill_process_group(group, signal));
        if ![Signal::KILL, Signal::CONT].contains(&signal) {
            // A nested redlatch forwards the signal, and many programs skip their cleanup at a second one.
            members.retain(|member| !self.is_nested(member));
        }
        let mut signalled: HashSet<_> = self.group.into_iter().collect();
        for Process { stat, .. } in members {
            let is_shared = others.iter().any(|other| other.stat.pgrp == stat.pgrp);
            // A signal to a group also reaches processes forked since the scan. To kill(2), group 1 means all
            // processes.
            let group = Pid::from_raw(stat.pgrp).filter(|group| !is_shared && !group.is_init());
            let _sent = match group {
                Some(group) => signalled.insert(group).then(|| kill_process_group(group, signal)),
                None => Pid::from_raw(stat.pid).map(|pid| kill_process(pid, signal)),
            };
        }
        sent != Some(Err(Errno::PERM))
    }

    /// Whether any process may still be running. Reaps those that are our children, and discards their status.
    pub(super) fn any_running(&mut self) -> bool {
        let mut any = false;
        for Process { stat, .. } in self.scan().members {
            // A process also shows as a zombie when only its main thread has exited.
            let has_exited = matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1;
            // A child that has only just exited may have forked during the scan, so it calls for another.
            let is_child = Pid::from_raw(stat.pid)
                .is_some_and(|pid| waitpid(Some(pid), WaitOptions::NOHANG).is_ok());
            any |= !has_exited || is_child;
        }
        any
    }

    /// Whether the job's own group still has a process.
    pub(super) fn group_exists(&mut self) -> bool {
        self.forget_empty_group();
        self.group.is_some()
    }

    /// The ID of an empty group can go to an unrelated process while the job's other groups are still shutting down.
    fn forget_empty_group(&mut self) {
        self.group = self.group.filter(|group| test_kill_process_group(*group) != Err(Errno::SRCH));
    }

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
        self.known =
            members.iter().map(|Process { stat, .. }| (stat.pid, stat.starttime)).collect();
        Scan { members, others }
    }

    fn is_member(&self, process: &Process, parents: &HashSet<i32>) -> bool {
        let Process { stat, tag } = process;
        stat.pid != self.supervisor.as_raw_pid()
            && (*tag == Some(self.tag)
                || self.is_nested(process)
                // An adopted orphan of a nested redlatch, which may have exited before any scan saw it.
                || stat.ppid == self.supervisor.as_raw_pid() && self.other_tag(process).is_some()
                || self.group.is_some_and(|group| group.as_raw_pid() == stat.pgrp)
                || parents.contains(&stat.ppid)
                || self.known.contains(&(stat.pid, stat.starttime)))
    }

    /// The tag of a process, if neither this job nor an outer one has set it.
    fn other_tag(&self, process: &Process) -> Option<Tag> {
        process.tag.filter(|tag| *tag != self.tag && Some(*tag) != self.outer_tag)
    }

    fn is_nested(&self, process: &Process) -> bool {
        process.tag.is_some_and(|tag| self.nested_tags.contains(&tag))
    }
}

/// `None` if there is no `/proc`, or if it belongs to another PID namespace, whose IDs mean other processes here.
fn session_processes() -> Option<Vec<Process>> {
    let own = Stat::from_file("/proc/self/stat").ok();
    let session = own.filter(|own| own.pid == getpid().as_raw_pid())?.session;
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let pids: Vec<i32> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    // Newest first, to catch short-lived processes before they fork and exit.
    let pids = pids.into_iter().rev();
    // Far cheaper than reading `stat`, and most of a host's processes are in other sessions.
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
