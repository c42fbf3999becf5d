//! A real server that runs the scripts on the test's clock.

use std::{
    process::{Child, Stdio},
    time::Duration,
};

use redis::{Arg, Value};
use tempfile::TempDir;

use crate::{
    claim::command::{Command, Identity, Notice, Response},
    protocol::{
        Delivery, EncodedCommand, Encoding, Route, TurnKey,
        decode::{RequestId, decode},
        message::ReleaseMessage,
    },
};

/// Replaces the first text by the second in every script that has it.
pub(super) type Mutation = (&'static str, &'static str);

pub(super) struct Server {
    connection: redis::Connection,
    /// Lua code that runs between the test's clock and each script.
    prelude: &'static str,
    _process: Process,
    _directory: TempDir,
}

/// Kills the process on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Server {
    /// Starts the program in `REDLATCH_TEST_SERVER`, or `redis-server`, on a Unix socket.
    pub(super) fn start() -> Self {
        let directory = TempDir::new().unwrap();
        let socket = directory.path().join("socket");
        let program = std::env::var_os("REDLATCH_TEST_SERVER");
        let mut command =
            std::process::Command::new(program.unwrap_or_else(|| "redis-server".into()));
        command.args(["--port", "0", "--save", "", "--unixsocket"]).arg(&socket);
        let mut process =
            Process(command.current_dir(&directory).stdout(Stdio::null()).spawn().unwrap());
        let client = redis::Client::open(format!("redis+unix://{}", socket.display())).unwrap();
        let start = tokio::time::Instant::now();
        loop {
            if let Ok(connection) = client.get_connection() {
                return Self { connection, prelude: "", _process: process, _directory: directory };
            }
            assert_eq!(process.0.try_wait().unwrap(), None, "the server has exited");
            assert!(start.elapsed() < Duration::from_secs(30), "the server does not start");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Makes the scripts run as on another Lua interpreter; see `strict_lua.lua`.
    pub(super) fn with_strict_lua(self) -> Self {
        Self { prelude: include_str!("strict_lua.lua"), ..self }
    }

    pub(super) fn clear(&mut self) {
        redis::cmd("FLUSHALL").exec(&mut self.connection).unwrap();
    }

    /// The value of a key and when it expires, unless it is absent at the time `now_ms`.
    pub(super) fn get(&mut self, name: &str, now_ms: u64) -> Option<(String, u64)> {
        let (value, expiry): (Option<String>, Option<u64>) =
            redis::pipe().get(name).hget("expiries", name).query(&mut self.connection).unwrap();
        value.zip(expiry).filter(|(_, expiry)| *expiry > now_ms)
    }

    pub(super) fn remove_key(&mut self, name: &str) {
        redis::cmd("DEL").arg(name).exec(&mut self.connection).unwrap();
    }

    /// Executes a command at the time `now_ms`. Like a connection, repeats it with the turn key if necessary.
    pub(super) fn execute(
        &mut self,
        identity: &Identity,
        command: Command,
        delivery: Delivery,
        now_ms: u64,
        mutation: Option<Mutation>,
    ) -> (Response, Option<Notice>) {
        let mut encoded = EncodedCommand {
            command,
            identity,
            encoding: Encoding::Eval,
            turn_key: TurnKey::for_command(command, false),
            route: Route { delivery, database: None, can_publish: true },
            request_id: RequestId::random(),
        };
        loop {
            let (reply, notice) = self.eval(&encoded, now_ms, mutation);
            match encoded.turn_key.fallback(Ok(&reply)) {
                Some(turn_key) => encoded.turn_key = turn_key,
                None if matches!(command, Command::LeaveTurn { .. }) => {
                    return (Response::LeftTurn, notice);
                }
                None => return (decode(command, &reply).unwrap(), notice),
            }
        }
    }

    fn eval(
        &mut self,
        encoded: &EncodedCommand<'_>,
        now_ms: u64,
        mutation: Option<Mutation>,
    ) -> (Value, Option<Notice>) {
        let cmd = encoded.to_cmd();
        let text = |arg| match arg {
            Arg::Simple(bytes) => str::from_utf8(bytes).ok(),
            _ => None,
        };
        let args: Vec<&str> = cmd.args_iter().filter_map(text).collect();
        let script =
            mutation.map_or_else(|| args[1].to_owned(), |(old, new)| args[1].replace(old, new));
        // Redis keeps a key through its last millisecond, and the script does the same for a reader's lease. The test's
        // clock, like `Keyspace`, ends both at the start of that millisecond.
        let script = script.replace("(value, now - 1)", "(value, now)");
        let mut pipeline = redis::pipe();
        pipeline
            .cmd("EVAL")
            .arg([include_str!("clock.lua"), self.prelude, &script].concat())
            .arg(&args[2..])
            .arg(now_ms);
        let (reply, payload): (Value, Option<String>) =
            pipeline.cmd("LPOP").arg("notices").query(&mut self.connection).unwrap();
        let notice = payload.map(|payload| {
            ReleaseMessage::parse(payload.as_bytes()).map_or(Notice::Recheck, |message| {
                Notice::Released { release_id: message.release_id }
            })
        });
        (reply, notice)
    }
}
