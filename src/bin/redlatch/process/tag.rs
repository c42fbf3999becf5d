//! A tag is a number that identifies, on Linux, the processes of one job (the user's command and its descendants).
//!
//! Parent PIDs cannot identify them: an orphan is reparented, and redlatch has children that are not the job's. The tag
//! is stored as the soft `RLIMIT_LOCKS`, which Linux has not enforced since 2.4.25. Every descendant inherits it, and
//! `/proc` shows it without privileges. Unlike an environment variable or a file descriptor, it survives `env -i`,
//! `setproctitle` and `closefrom`.
//!
//! If the job resets the limit, or if it could not be set, an orphan outside the job's group can be missed.

use std::{fs, ops::Range};

/// The valid tags. They are above any limit that people configure, and below "unlimited" on 32-bit systems.
const TAGS: Range<u64> = 100_000_001..2_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Tag(pub(crate) u64);

impl Tag {
    pub(super) fn random() -> Self {
        Self(rand::random_range(TAGS))
    }

    /// Reads the tag of a process. Returns `None` if it has none, or if its limits cannot be read.
    pub(super) fn from_pid(pid: i32) -> Option<Self> {
        // Parse only the one line, because each scan of `/proc` calls this for many processes.
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let (_, values) = limits.split_once("Max file locks")?;
        let soft_limit = values.split_whitespace().next()?.parse().ok()?;
        TAGS.contains(&soft_limit).then_some(Self(soft_limit))
    }

    /// Tags the process that `spawn` starts, unless a hard limit or a sandbox prevents that. The tag is set on this
    /// process for the duration of `spawn`, so a process that another thread spawned meanwhile would be tagged too.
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
