//! Starts, pauses, kills and restarts a `redis-server` process.
//!
//! The benchmark includes this file too, so it must not import the rest of `support`.

use std::fs::File;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;

/// With the arguments `[SENTINEL, configuration]`, the server starts as a Sentinel.
pub(crate) const SENTINEL: &str = "--sentinel";

const START_TIMEOUT: Duration = Duration::from_secs(30);
const LOG_FILE: &str = "log";

/// Redis 8.12 starts a cluster node without TLS only if this option is `no`, which is safe on loopback. Valkey and most
/// older Redis versions reject the option, so it is passed only after a failed start whose output names it.
const BUS_PROTECTION: &str = "cluster-bus-port-protected-mode";

/// A server on a free loopback port, in a temporary directory, without persistence. It is killed when dropped.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    program: fn() -> Command,
    port: u16,
    _reservation: UdpSocket,
    args: Vec<String>,
    dir: TempDir,
    child: Mutex<Child>,
}

impl ServerProcess {
    /// Starts a server and waits until it replies.
    ///
    /// `program` builds the command for each start and restart, so it can choose the binary or add a `pre_exec` hook.
    /// In `args`, `{dir}` stands for the server's directory and `{tls port}` for its [`tls_port`].
    pub(crate) fn start(program: fn() -> Command, args: &[&str]) -> io::Result<Self> {
        let dir = tempfile::tempdir()?;
        let home = dir.path().display().to_string();
        let deadline = Instant::now() + START_TIMEOUT;
        let mut refused_unprotected_bus = false;
        // Another process can take the port before the server binds it.
        while Instant::now() < deadline {
            let (port, reservation) = next_port();
            let tls_port = tls_port(port).to_string();
            let fill = |arg: &&str| arg.replace("{dir}", &home).replace("{tls port}", &tls_port);
            let mut args: Vec<String> = args.iter().map(fill).collect();
            if refused_unprotected_bus {
                args.extend([format!("--{BUS_PROTECTION}"), "no".to_owned()]);
            }
            if let Some(child) = launch(program(), port, &args, dir.path())? {
                let child = Mutex::new(child);
                return Ok(Self { program, port, _reservation: reservation, args, dir, child });
            }
            refused_unprotected_bus |= read_log(dir.path()).contains(BUS_PROTECTION);
        }
        Err(io::Error::other(format!("redis-server did not start: {}", read_log(dir.path()))))
    }

    /// Kills the server if it is running, and starts it again on the same port.
    pub(crate) fn restart(&self) -> io::Result<()> {
        self.kill();
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(child) = launch((self.program)(), self.port, &self.args, self.dir.path())? {
                *self.child() = child;
                return Ok(());
            }
        }
        Err(io::Error::other(format!("redis-server did not restart: {}", self.log())))
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// The path of a file in the server's directory.
    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    /// The server's output since its last start.
    pub(crate) fn log(&self) -> String {
        read_log(self.dir.path())
    }

    /// Sends `SIGSTOP` and waits until the process has stopped.
    pub(crate) fn pause(&self) -> io::Result<()> {
        let pid = self.pid();
        kill_process(pid, Signal::STOP)?;
        waitpid(Some(pid), WaitOptions::UNTRACED)?;
        Ok(())
    }

    pub(crate) fn resume(&self) -> io::Result<()> {
        Ok(kill_process(self.pid(), Signal::CONT)?)
    }

    /// Sends `SIGKILL`, which also ends a paused process, and waits until it has exited.
    pub(crate) fn kill(&self) {
        kill(&mut self.child());
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child())
    }

    fn child(&self) -> MutexGuard<'_, Child> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The TLS port of the server whose plain port is `port`. The offset keeps it clear of the plain ports.
pub(crate) const fn tls_port(port: u16) -> u16 {
    port + 22_000
}

/// Reserves the next free port: below the ephemeral range, and from a different starting point in each process.
pub(crate) fn next_port() -> (u16, UdpSocket) {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let seed = u64::from(std::process::id()) * 61;
        let step = u64::from(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = 10_000 + (seed + step) % 22_000;
        let port = u16::try_from(port).expect("ports fit");
        match reserve_port(port) {
            Ok(reservation) => return (port, reservation),
            Err(error) => assert!(Instant::now() < deadline, "cannot bind any port: {error}"),
        }
    }
}

/// Reserves a free TCP port among all test processes, by binding the UDP port with the same number. Otherwise another
/// test's server could take the port of a killed one, and reply in its place.
pub(crate) fn reserve_port(port: u16) -> io::Result<UdpSocket> {
    let reservation = UdpSocket::bind(("127.0.0.1", port))?;
    TcpListener::bind(("127.0.0.1", port))?;
    Ok(reservation)
}

/// Opens a blocking connection. The timeout applies to connecting and to each reply.
pub(crate) fn connect(port: u16, timeout: Duration) -> redis::RedisResult<redis::Connection> {
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}"))?;
    let connection = client.get_connection_with_timeout(timeout)?;
    connection.set_read_timeout(Some(timeout))?;
    Ok(connection)
}

/// Spawns a server and waits until it replies. Returns `None` if it exits or times out first.
fn launch(
    mut command: Command,
    port: u16,
    args: &[String],
    dir: &Path,
) -> io::Result<Option<Child>> {
    let log = File::create(dir.join(LOG_FILE))?;
    let args = match args {
        // A Sentinel needs a writable configuration file as its first argument.
        [first, config] if first == SENTINEL => {
            let file = dir.join("sentinel.conf");
            std::fs::write(&file, config)?;
            command.arg(file).arg(SENTINEL);
            &[]
        }
        args => args,
    };
    command
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
        .args(["--save", "", "--appendonly", "no", "--daemonize", "no"])
        .args(["--loglevel", "warning"])
        .args(args)
        .current_dir(dir)
        .stdin(Stdio::null())
        .stderr(log.try_clone()?)
        .stdout(log);
    let mut child = command.spawn().map_err(|error| {
        let program = command.get_program().display();
        io::Error::other(format!("cannot run {program}: {error}; install Redis (see scripts/test)"))
    })?;
    if wait_until_ready(port, &mut child) {
        return Ok(Some(child));
    }
    kill(&mut child);
    Ok(None)
}

/// Waits until `child`, and not some other server, replies on `port`. Returns false if it exits or times out first.
///
/// A server that requires a login must have the user `admin` with the password `admin`.
fn wait_until_ready(port: u16, child: &mut Child) -> bool {
    let deadline = Instant::now() + START_TIMEOUT;
    let own = format!("process_id:{}\r\n", child.id());
    while Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
        let info = connect(port, Duration::from_secs(1)).and_then(|mut connection| {
            let info = redis::cmd("INFO").arg("server").take();
            match info.query::<String>(&mut connection) {
                Err(error) if error.code() == Some("NOAUTH") => {
                    redis::cmd("AUTH").arg("admin").arg("admin").exec(&mut connection)?;
                    info.query(&mut connection)
                }
                reply => reply,
            }
        });
        if info.is_ok_and(|info| info.contains(&own)) {
            return true;
        }
        sleep(Duration::from_millis(3));
    }
    false
}

fn kill(child: &mut Child) {
    // These fail only if the process has already exited.
    drop(child.kill());
    drop(child.wait());
}

fn read_log(dir: &Path) -> String {
    std::fs::read_to_string(dir.join(LOG_FILE)).unwrap_or_default()
}
