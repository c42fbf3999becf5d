//! Helpers for `cargo test`, which runs all tests of a binary as threads of one process.

use std::path::Path;
use std::process::Command;

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS can refuse a higher soft limit, although its hard limit is unlimited.
const DESCRIPTOR_LIMIT: u64 = 10_240;

/// Raises the soft limit of file descriptors, which is only 256 on macOS. Never lowers it.
pub(crate) fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let allowed = limit.maximum.map_or(DESCRIPTOR_LIMIT, |hard| hard.min(DESCRIPTOR_LIMIT));
    if limit.current.is_some_and(|soft| soft < allowed) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(allowed), ..limit })
            .expect("the soft limit of file descriptors can be raised");
    }
    if allowed < DESCRIPTOR_LIMIT {
        eprintln!(
            "the hard limit of {allowed} file descriptors may be too low for parallel tests; \
             raise `ulimit -Hn` to {DESCRIPTOR_LIMIT}, set RUST_TEST_THREADS=1, or install cargo-nextest"
        );
    }
}

/// Runs `test`, the body of the current test, in a process without other tests.
pub(crate) fn in_own_process(test: impl FnOnce()) {
    const IS_CHILD: &str = "REDLATCH_TEST_OWN_PROCESS";
    if std::env::var_os(IS_CHILD).is_some() {
        return test();
    }
    let thread = std::thread::current();
    let name = thread.name().expect("the thread is named after its test");
    let mut child = Command::new(std::env::current_exe().expect("the test's own path is known"));
    let output = child.args(["--exact", name]).env(IS_CHILD, "1").output().expect("it starts");
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(out.contains("test result: ok. 1 passed"), "{out}{err}");
}

/// Counts the threads of this process that have this name.
#[cfg(target_os = "linux")]
pub(crate) fn thread_count(name: &str) -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").expect("this is Linux");
    let names = tasks.flatten().flat_map(|task| std::fs::read_to_string(task.path().join("comm")));
    names.filter(|found| found.trim() == name).count()
}

/// Writes an executable file from a child process. If this process opened the file, another test's fork could inherit
/// the descriptor, and running the file would fail with `ETXTBSY`.
pub(crate) fn write_executable(path: &Path, text: &str) {
    let source = tempfile::NamedTempFile::new().expect("a temporary file is created");
    std::fs::write(&source, text).expect("the file is written");
    let status = Command::new("install").args(["-m", "755"]).args([source.path(), path]).status();
    assert!(status.expect("`install` starts").success());
}

/// Runs `read` with `SIGCHLD` blocked on this thread. Otherwise the exit of any test's child process can fail a blocking
/// read that has a timeout, because neither the kernel nor redis-rs retries it after `EINTR`.
pub(crate) fn uninterrupted<T>(read: impl FnOnce() -> T) -> T {
    let previous = SigSet::from(Signal::SIGCHLD).thread_swap_mask(SigmaskHow::SIG_BLOCK);
    let output = read();
    previous.and_then(|mask| mask.thread_set_mask()).expect("the signal mask can be changed");
    output
}
