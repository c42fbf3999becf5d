//! A real `redis-server` process owned by one test, with helpers to inspect and change its data.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use redlatch::deadpool_redis::redis::{self, FromRedisValue, Value};

use super::server_process::{self, SENTINEL, ServerProcess, connect};
use super::shared_process::{raise_descriptor_limit, uninterrupted};
use super::wait::{MAX_WAIT, block_until};

/// One server on a free loopback port, without persistence, killed when dropped.
#[derive(Debug)]
pub(crate) struct Server {
    process: ServerProcess,
    admin: Mutex<Option<AdminConnection>>,
}

impl Server {
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a server with extra arguments. In `args`, `{dir}` stands for the server's directory and `{tls port}` for
    /// its [`tls_port`](Self::tls_port).
    pub(crate) fn start_with(args: &[&str]) -> Self {
        raise_descriptor_limit();
        let process =
            ServerProcess::start(Self::binary, args).unwrap_or_else(|error| panic!("{error}"));
        Self { process, admin: Mutex::new(None) }
    }

    /// Returns a server that is down. Its port stays reserved, whereas any proxy may take that of a dropped listener.
    pub(crate) fn killed() -> Self {
        let server = Self::start();
        server.kill();
        server
    }

    /// Starts a server that rejects writes because its last `BGSAVE` failed.
    pub(crate) fn start_with_failed_save() -> Self {
        let server = Self::start();
        server.force_save_failure();
        server
    }

    /// Makes a `BGSAVE` fail, after which the server rejects writes.
    pub(crate) fn force_save_failure(&self) {
        std::fs::create_dir(self.path("dump.rdb")).expect("a directory can be created");
        self.command(&["CONFIG", "SET", "save", "3600 1000000"]);
        self.command(&["BGSAVE"]);
        let deadline = Instant::now() + MAX_WAIT;
        while !self.query::<String>(&["INFO", "persistence"]).contains(BGSAVE_FAILED) {
            assert!(Instant::now() < deadline, "BGSAVE did not fail: {}", self.process.log());
            sleep(Duration::from_millis(3));
        }
    }

    /// Makes the server reply with `BUSY` until the script is killed, which ends the returned thread.
    pub(crate) fn start_endless_script(&self) -> JoinHandle<()> {
        self.command(&["CONFIG", "SET", "lua-time-limit", "1"]);
        let client = redis::Client::open(self.url()).expect("the URL is valid");
        let mut connection = client.get_connection().expect("the server accepts connections");
        let script = spawn(move || {
            let result = build_command(&["EVAL", "while true do end", "0"]).exec(&mut connection);
            result.expect_err("the script ends only when it is killed");
        });
        block_until("the server replies BUSY", || {
            self.try_query::<()>(&["PING"]).is_err_and(|error| error.code() == Some("BUSY"))
        });
        script
    }

    /// Starts a Sentinel with this configuration.
    pub(crate) fn start_sentinel(config: &str) -> Self {
        Self::start_with(&[SENTINEL, config])
    }

    /// Starts `n` servers.
    pub(crate) fn start_many(n: usize) -> Vec<Self> {
        std::thread::scope(|scope| {
            let handles: Vec<_> = (0..n).map(|_| scope.spawn(Self::start)).collect();
            let started = handles.into_iter().map(|start| start.join());
            started.map(|server| server.expect("the server starts")).collect()
        })
    }

    pub(crate) fn port(&self) -> u16 {
        self.process.port()
    }

    /// The TLS port of the server whose plain port is `port`. A cluster node also uses a third, higher port for its
    /// bus.
    pub(crate) const fn tls_port(port: u16) -> u16 {
        server_process::tls_port(port)
    }

    /// `host:port`, as the crate names the node.
    pub(crate) fn name(&self) -> String {
        format!("127.0.0.1:{}", self.port())
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://{}", self.name())
    }

    /// The path of a file in the server's own directory.
    pub(crate) fn path(&self, file: &str) -> String {
        self.process.path(file).display().to_string()
    }

    /// Suspends the process with `SIGSTOP` and waits until it has stopped.
    pub(crate) fn pause(&self) {
        self.process.pause().expect("the server can be stopped");
    }

    pub(crate) fn resume(&self) {
        self.process.resume().expect("the server can continue");
    }

    /// Kills the process. Without persistence, all its data is lost.
    pub(crate) fn kill(&self) {
        self.process.kill();
        *self.admin() = None;
    }

    /// Starts the server again on its port. Without persistence, it is then empty.
    pub(crate) fn restart(&self) {
        self.kill();
        self.process.restart().unwrap_or_else(|error| panic!("{error}"));
    }

    /// Runs a command on the admin connection, and panics if it fails.
    pub(crate) fn query<T: FromRedisValue>(&self, args: &[&str]) -> T {
        self.try_query(args).unwrap_or_else(|error| panic!("{args:?} on {}: {error}", self.name()))
    }

    pub(crate) fn try_query<T: FromRedisValue>(&self, args: &[&str]) -> redis::RedisResult<T> {
        let mut admin = self.admin();
        if admin.is_none() {
            *admin = Some(AdminConnection(uninterrupted(|| connect(self.port(), MAX_WAIT))?));
        }
        let connection = admin.as_mut().expect("the connection was just opened");
        let result = uninterrupted(|| build_command(args).query(&mut connection.0));
        if result.as_ref().is_err_and(redis::RedisError::is_unrecoverable_error) {
            *admin = None;
        }
        result
    }

    /// The server binary: the path in `REDLATCH_TEST_SERVER`, or `redis-server` by default.
    pub(crate) fn binary() -> Command {
        let server = std::env::var_os("REDLATCH_TEST_SERVER");
        Command::new(server.unwrap_or_else(|| "redis-server".into()))
    }

    /// The major and minor Redis version. Valkey reports the Redis version that it is compatible with.
    pub(crate) fn version(&self) -> (u32, u32) {
        let info: String = self.query(&["INFO", "server"]);
        let version = info.lines().find_map(|line| line.strip_prefix("redis_version:"));
        let mut numbers = version.expect("INFO contains redis_version").trim().split('.');
        let mut number = || numbers.next().and_then(|number| number.parse().ok());
        number().zip(number()).expect("a version begins with two numbers")
    }

    /// Whether this version can replay its AOF with the ACL permissions of `default`.
    pub(crate) fn has_aof_replay_bug(&self) -> bool {
        let info: String = self.query(&["INFO", "server"]);
        match info.lines().find_map(|line| line.strip_prefix("valkey_version:")) {
            Some(version) => version.split('.').flat_map(str::parse::<u32>).lt([9, 1, 2]),
            None => ((7, 0)..(8, 6)).contains(&self.version()),
        }
    }

    /// If the server is older than `since`, reports the test as skipped for lack of `feature` and returns true.
    pub(crate) fn skip_if_unsupported(&self, feature: &str, since: (u32, u32)) -> bool {
        let (major, minor) = self.version();
        let is_older = (major, minor) < since;
        if is_older {
            let since = format!("new in {}.{}", since.0, since.1);
            Self::skip(&format!("Redis {major}.{minor} lacks {feature}, {since}"));
        }
        is_older
    }

    /// Reports the current test as skipped. The message is also appended to a file for `scripts/test`, because the test
    /// runner hides the output of passing tests.
    pub(crate) fn skip(reason: &str) {
        let thread = std::thread::current();
        let reason = format!("skipped: {}: {reason}\n", thread.name().unwrap_or("a test"));
        std::io::stdout().write_all(reason.as_bytes()).expect("stdout is writable");
        if let Some(path) = std::env::var_os("REDLATCH_TEST_SKIPPED") {
            let mut file = File::options().append(true).open(path).expect("the file can be opened");
            file.write_all(reason.as_bytes()).expect("the file can be written");
        }
    }

    pub(crate) fn command(&self, args: &[&str]) -> Value {
        self.query(args)
    }

    pub(crate) fn get(&self, key: &str) -> Option<String> {
        self.query(&["GET", key])
    }

    pub(crate) fn del(&self, key: &str) {
        self.command(&["DEL", key]);
    }

    /// The remaining TTL of `key`; `None` if the key does not exist or has no expiry.
    pub(crate) fn pttl(&self, key: &str) -> Option<Duration> {
        let millis: i64 = self.query(&["PTTL", key]);
        u64::try_from(millis).ok().map(Duration::from_millis)
    }

    /// Locks `key` as other Redlock clients do: `SET key value NX PX ttl`.
    pub(crate) fn foreign_lock(&self, key: &str, owner: &str, ttl: Duration) -> bool {
        let ttl = ttl.as_millis().to_string();
        let reply: Option<String> = self.query(&["SET", key, owner, "NX", "PX", &ttl]);
        reply.is_some()
    }

    /// Every key that is not a fencing counter.
    pub(crate) fn lock_keys(&self) -> Vec<String> {
        let keys: Vec<String> = self.query(&["KEYS", "*"]);
        keys.into_iter().filter(|key| !key.ends_with(":fence")).collect()
    }

    /// How many connections the server has accepted.
    pub(crate) fn accepted(&self) -> u64 {
        let info: String = self.query(&["INFO", "stats"]);
        let field =
            |line: &str| line.strip_prefix("total_connections_received:")?.trim().parse().ok();
        info.lines().find_map(field).expect("INFO contains total_connections_received")
    }

    /// Every key with its value, serialized by `DUMP`.
    pub(crate) fn dump_all(&self) -> BTreeMap<String, Vec<u8>> {
        let keys: Vec<String> = self.query(&["KEYS", "*"]);
        let dump = |key: String| (key.clone(), self.query(&["DUMP", &key]));
        keys.into_iter().map(dump).collect()
    }

    pub(crate) fn subscriber_count(&self, channel: &str) -> u64 {
        self.query::<(String, u64)>(&["PUBSUB", "NUMSUB", channel]).1
    }

    /// The fencing counter in `key`.
    pub(crate) fn counter(&self, key: &str) -> Option<u64> {
        let text = self.get(key)?;
        let digits = text.split(' ').next().unwrap_or_default();
        Some(digits.parse().expect("a counter begins with a plain number"))
    }

    /// Call counts by command name since the last [`reset_calls`](Self::reset_calls), including calls from scripts.
    pub(crate) fn all_calls(&self) -> BTreeMap<String, u64> {
        let info: String = self.query(&["INFO", "commandstats"]);
        info.lines().filter_map(parse_calls).collect()
    }

    pub(crate) fn calls(&self, command: &str) -> u64 {
        self.all_calls().get(command).copied().unwrap_or_default()
    }

    /// Scripts run so far.
    pub(crate) fn script_calls(&self) -> u64 {
        self.calls("eval") + self.calls("evalsha")
    }

    /// The number of error replies with this code, such as `NOPERM`.
    pub(crate) fn error_count(&self, code: &str) -> u64 {
        let stats: String = self.query(&["INFO", "errorstats"]);
        let prefix = format!("errorstat_{code}:count=");
        let count = stats.lines().find_map(|line| line.strip_prefix(&prefix));
        count.map_or(0, |count| count.trim().parse().expect("a count is a number"))
    }

    pub(crate) fn reset_calls(&self) {
        self.command(&["CONFIG", "RESETSTAT"]);
    }

    /// Creates an ACL user with these rules, and returns a URL that authenticates as that user.
    pub(crate) fn create_user(&self, name: &str, password: &str, rules: &[&str]) -> String {
        let secret = format!(">{password}");
        let mut args = vec!["ACL", "SETUSER", name, "reset", "on", &secret];
        args.extend(rules);
        self.command(&args);
        format!("redis://{name}:{password}@{}", self.name())
    }

    fn admin(&self) -> std::sync::MutexGuard<'_, Option<AdminConnection>> {
        self.admin.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The connection on which the test itself sends commands.
struct AdminConnection(redis::Connection);

impl std::fmt::Debug for AdminConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AdminConnection")
    }
}

fn build_command(args: &[&str]) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    for arg in args {
        command.arg(arg);
    }
    command
}

/// Parses a line of `INFO commandstats`: `cmdstat_evalsha:calls=5,usec=..` becomes `("evalsha", 5)`.
fn parse_calls(line: &str) -> Option<(String, u64)> {
    let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
    let (calls, _) = rest.split_once(',')?;
    Some((name.to_owned(), calls.parse().ok()?))
}

const BGSAVE_FAILED: &str = "rdb_last_bgsave_status:err";
