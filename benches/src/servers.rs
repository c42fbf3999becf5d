//! `redis-server` child processes for the benchmark, the soak test and the interoperability tests.

use std::{
    net::{Ipv4Addr, SocketAddr},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
};

use crate::{
    Outcome, certificate,
    server_process::{ServerProcess, next_port},
};

/// One server on a free loopback port, without persistence. It is killed when dropped, and when this process ends.
pub struct Server {
    process: ServerProcess,
    stopped: AtomicBool,
}

impl Server {
    /// Starts a server. Call this on the main thread: the kernel kills the server when the spawning thread exits.
    pub fn start() -> Outcome<Self> {
        Ok(Self { process: ServerProcess::start(program, &[])?, stopped: AtomicBool::new(false) })
    }

    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.process.port()).into()
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    /// Opens a second port, with TLS. Returns its URL.
    pub fn open_tls(&self) -> Outcome<String> {
        let file = self.process.path("tls.pem");
        std::fs::write(&file, certificate::pem()?)?;
        let path = file.to_string_lossy();
        let port = next_port().0.to_string();
        let mut connection = redis::Client::open(self.url())?.get_connection()?;
        for setting in [
            ("tls-cert-file", &*path),
            ("tls-key-file", &path),
            ("tls-auth-clients", "no"),
            ("tls-port", &port),
        ] {
            redis::cmd("CONFIG").arg("SET").arg(setting).exec(&mut connection)?;
        }
        Ok(format!("rediss://127.0.0.1:{port}"))
    }

    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// Suspends the process with SIGSTOP until the returned guard is dropped.
    pub fn stop(&self) -> Outcome<Stopped<'_>> {
        self.process.pause()?;
        self.stopped.store(true, Ordering::Relaxed);
        Ok(Stopped(self))
    }

    /// Kills the process, which loses all its data.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Restarts a killed server on the same port, with no data. Call this on the main thread, like
    /// [`start`](Self::start).
    pub fn restart(&mut self) -> Outcome<()> {
        Ok(self.process.restart()?)
    }
}

/// Resumes a suspended server when dropped.
pub struct Stopped<'a>(&'a Server);

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        // Resuming fails only if the server has exited.
        drop(self.0.process.resume());
        self.0.stopped.store(false, Ordering::Relaxed);
    }
}

fn program() -> Command {
    let mut command = Command::new("redis-server");
    kill_on_parent_exit(&mut command);
    command
}

/// Makes the kernel kill the server if this process dies without running its destructors.
#[cfg(target_os = "linux")]
fn kill_on_parent_exit(command: &mut Command) {
    use std::os::unix::process::CommandExt;

    use rustix::process::{Signal, getppid, set_parent_process_death_signal};

    let parent = rustix::process::getpid();
    let set_death_signal = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have exited before the signal was registered.
        if getppid() == Some(parent) { Ok(()) } else { Err(std::io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: the closure runs between fork and exec, where it only makes system calls and does not allocate.
    unsafe { command.pre_exec(set_death_signal) };
}

#[cfg(not(target_os = "linux"))]
fn kill_on_parent_exit(_: &mut Command) {}
