//! `redis-server` processes of the benchmark's own.

use std::{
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
    /// Starts a server. The server ends with the thread that started it, which is to be the main thread.
    pub fn start() -> Outcome<Self> {
        Ok(Self { process: ServerProcess::start(program, &[])?, stopped: AtomicBool::new(false) })
    }

    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.process.port())
    }

    /// Opens a second port, with TLS. Returns its URL.
    pub fn open_tls(&self) -> Outcome<String> {
        let file = self.process.path("tls.pem");
        std::fs::write(&file, certificate::pem()?)?;
        let path = file.to_string_lossy();
        let port = next_port().to_string();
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

    /// Stops the process in its tracks, until the returned value is dropped.
    pub fn stop(&self) -> Outcome<Stopped<'_>> {
        self.process.pause()?;
        self.stopped.store(true, Ordering::Relaxed);
        Ok(Stopped(self))
    }

    /// Kills the process, and with it all that it remembers.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Starts a killed server again, empty, on its old port. To be called on the main thread, as [`start`](Self::start).
    pub fn revive(&mut self) -> Outcome<()> {
        Ok(self.process.restart()?)
    }
}

/// A server that hangs.
pub struct Stopped<'a>(&'a Server);

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        // It fails only if the server has ended.
        drop(self.0.process.resume());
        self.0.stopped.store(false, Ordering::Relaxed);
    }
}

fn program() -> Command {
    let mut command = Command::new("redis-server");
    end_with_this_process(&mut command);
    command
}

/// Has the kernel kill the server, should this process be killed itself.
#[cfg(target_os = "linux")]
fn end_with_this_process(command: &mut Command) {
    use std::os::unix::process::CommandExt;

    use rustix::process::{Signal, getppid, set_parent_process_death_signal};

    let parent = rustix::process::getpid();
    let tie = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // It may have ended before.
        if getppid() == Some(parent) { Ok(()) } else { Err(std::io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: between fork and exec it makes system calls only, and allocates nothing.
    unsafe { command.pre_exec(tie) };
}

#[cfg(not(target_os = "linux"))]
fn end_with_this_process(_: &mut Command) {}
