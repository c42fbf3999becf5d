//! Runs scans of `/proc` on other threads, because reading a process's files can block: `stat` does for as long as the
//! process is stuck in `execve`.
//!
//! If a read takes [`READ_TIMEOUT`], the scan starts again on a new thread, and the first result is used. All scans skip
//! that process until the read has returned, so one stuck process costs one thread and one delay. Meanwhile, that
//! process is signalled only if another process of the job is in its group.
//!
//! If no thread can be started, as at the limit on processes, the scan runs on the caller's thread and can block it.

use std::{
    collections::HashSet,
    fs,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use procfs_core::{FromRead, process::Stat};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use super::{signals::spawn_thread, tag::Tag};

const READ_TIMEOUT: Duration = Duration::from_millis(200);
/// How often to check whether the current read has timed out.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// No scan starts while this many threads have not finished.
const MAX_THREADS: usize = 32;

/// The process whose file a thread is reading, and since when.
type CurrentRead = Mutex<Option<(i32, Instant)>>;

/// The threads that have not finished their scans. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Scanner(Arc<Mutex<Vec<Weak<CurrentRead>>>>);

/// One thread's access to `/proc`.
pub(super) struct Reader {
    current: Arc<CurrentRead>,
    stuck_pids: Vec<i32>,
}

impl Scanner {
    /// Runs `scan`. Returns `None` if too many threads are stuck. Cancel safe.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        scan: impl FnOnce(&Reader) -> T + Clone + Send + 'static,
    ) -> Option<T> {
        let (sender, mut results) = mpsc::unbounded_channel();
        loop {
            let (reader, copy, sender) = (self.new_reader()?, scan.clone(), sender.clone());
            let current = Arc::downgrade(&reader.current);
            if spawn_thread("scan", move || drop(sender.send(copy(&reader)))).is_err() {
                return Some(scan(&self.new_reader()?));
            }
            while stuck_pid(&current).is_none() {
                if let Ok(result) = timeout(POLL_INTERVAL, results.recv()).await {
                    return result;
                }
                if current.strong_count() == 0 {
                    return results.try_recv().ok();
                }
            }
        }
    }

    fn new_reader(&self) -> Option<Reader> {
        let mut threads = lock(&self.0);
        threads.retain(|current| current.strong_count() > 0);
        (threads.len() < MAX_THREADS).then(|| {
            let stuck_pids = threads.iter().filter_map(stuck_pid).collect();
            let current = Arc::default();
            threads.push(Arc::downgrade(&current));
            Reader { current, stuck_pids }
        })
    }
}

fn stuck_pid(current: &Weak<CurrentRead>) -> Option<i32> {
    let current = current.upgrade()?;
    let (pid, started) = (*lock(&current))?;
    (started.elapsed() >= READ_TIMEOUT).then_some(pid)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Reader {
    /// Returns `None` if the process is gone or stuck.
    pub(super) fn stat(&self, pid: i32) -> Option<Stat> {
        self.read(pid, || Stat::from_file(format!("/proc/{pid}/stat")).ok())
    }

    pub(super) fn tag(&self, pid: i32) -> Option<Tag> {
        self.read(pid, || Tag::from_pid(pid))
    }

    pub(super) fn is_stuck(&self, pid: i32) -> bool {
        self.stuck_pids.contains(&pid)
    }

    fn read<T>(&self, pid: i32, read: impl FnOnce() -> Option<T>) -> Option<T> {
        if self.is_stuck(pid) {
            return None;
        }
        *lock(&self.current) = Some((pid, Instant::now()));
        let result = read();
        *lock(&self.current) = None;
        result
    }
}

/// The PIDs of all processes.
pub(super) fn all_pids() -> Vec<i32> {
    numbered_entries("/proc").collect()
}

/// The PIDs of `root` and its descendants. Returns `None` if the kernel does not list the children of a process.
pub(super) fn pids_in_tree(root: i32) -> Option<Vec<i32>> {
    fs::metadata(format!("/proc/{root}/task/{root}/children")).ok()?;
    let mut pids = vec![root];
    // gVisor also lists each thread of a child, and a thread's `task` directory is that of its process.
    let mut read_threads = HashSet::new();
    let mut next = 0;
    while let Some(&pid) = pids.get(next) {
        next += 1;
        if read_threads.contains(&pid) {
            continue;
        }
        for thread in numbered_entries(&format!("/proc/{pid}/task")) {
            read_threads.insert(thread);
            let children = fs::read_to_string(format!("/proc/{pid}/task/{thread}/children"));
            let children = children.unwrap_or_default();
            pids.extend(children.split_whitespace().filter_map(|child| child.parse::<i32>().ok()));
        }
    }
    Some(pids)
}

fn numbered_entries(directory: &str) -> impl Iterator<Item = i32> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}
