//! A number that identifies the processes of one job on Linux.
//!
//! Parent IDs cannot do that: an orphan is reparented, and redlatch has children that are not the job's. The tag is
//! stored as the soft `RLIMIT_LOCKS`, which Linux has not enforced since 2.4.25. Every descendant inherits it, and
//! `/proc` shows it without privileges. Unlike a variable or a descriptor, it survives `env -i`, `setproctitle` and
//! `closefrom`.

use std::{fs, ops::Range};

/// Above the limits that people configure, and below "unlimited" on 32-bit systems.
const TAGS: Range<u64> = 100_000_001..2_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Tag(pub(crate) u64);

impl Tag {
    pub(super) fn random() -> Self {
        Self(rand::random_range(TAGS))
    }

    pub(super) fn from_pid(pid: i32) -> Option<Self> {
        // Only one line is parsed, because each scan calls this for every process of the session.
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let (_, values) = limits.split_once("Max file locks")?;
        let soft_limit = values.split_whitespace().next()?.parse().ok()?;
        TAGS.contains(&soft_limit).then_some(Self(soft_limit))
    }

    /// Tags the process that `spawn` starts, unless a hard limit or a sandbox prevents it. No other thread may spawn a
    /// process meanwhile.
    #[cfg(target_os = "linux")]
    pub(crate) fn apply<T>(self, spawn: impl FnOnce() -> T) -> T {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

        let original = getrlimit(Resource::Locks);
        let _tagged = setrlimit(Resource::Locks, Rlimit { current: Some(self.0), ..original });
        let spawned = spawn();
        let _restored = setrlimit(Resource::Locks, original);
        spawned
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn apply<T>(self, spawn: impl FnOnce() -> T) -> T {
        spawn()
    }
}
