//! A simulated Redis server that runs the crate's commands and can hang, crash and lose its data.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;

use super::{
    chaos::ONE_HOUR_MS,
    network::Conn,
    oracle::Oracle,
    plan::Role,
    process::{Process, WALL_MICROS, now},
    readers::{Lease, LeaseChange, leases},
    resp::Value,
    world::Sim,
};
use crate::{
    claim::command::{Command, Conflict, KeepMarked, Notice, Precedence, Response, TouchMode},
    node::memory::keyspace::{Keyspace, LockTarget},
    protocol::{Delivery, message::RECHECK, scripts},
    rt::lock,
    types::{
        attempt_id::AttemptId,
        key::{FencingConfig, Key},
        token::{Mark, OwnerToken},
    },
};

const ONE_HOUR_AHEAD: u64 = WALL_MICROS + 3_600_000_000;
/// A waiter that is refused with more than this TTL has no reason to retry soon, so the oracle counts such refusals.
const LONG_TTL: Duration = Duration::from_secs(10);
/// A turn that lasts longer than this belongs to a waiter that cannot take the lock yet. Such refusals are counted too.
const TURN_GRACE: Duration = Duration::from_millis(300);
/// The position of shared.lua in [`scripts`].
const SHARED_SCRIPT: usize = 5;
/// The uptime reported by a server that has never restarted.
const INITIAL_UPTIME_SECS: u64 = 1_000_000;

pub(crate) struct Server {
    pub(crate) name: String,
    pub(super) sim: Arc<Sim>,
    /// The speed of the server's clock relative to simulated time.
    clock_rate: f64,
    start: Instant,
    /// How far the server's clock is ahead, in milliseconds.
    clock_offset: AtomicU64,
    /// The sub-second part of the server's wall clock at the start.
    phase: Duration,
    pub(super) state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) is_down: bool,
    pub(super) is_hung: bool,
    /// The time of the last restart, by the server's own clock.
    restarted: Option<Instant>,
    restarts: u32,
    keyspace: Keyspace,
    /// The hashes of the cached scripts.
    script_cache: BTreeSet<String>,
    pub(super) conns: BTreeMap<u64, Arc<Conn>>,
    pub(super) next_conn: u64,
    /// The commands that a cluster connection has resent. They may arrive after later commands.
    resent: BTreeSet<Vec<Vec<u8>>>,
    /// Pairs of channel and connection ID.
    subscribers: BTreeSet<(String, u64)>,
}

/// A parsed lock command.
struct Call {
    /// The hash of the script, or `None` for a plain `SET`.
    script: Option<&'static str>,
    lock: String,
    fence: Option<String>,
    has_turn_key: bool,
    is_shared: bool,
    delivery: Delivery,
    is_resent: bool,
    retention: Duration,
    owner: OwnerToken,
    id: AttemptId,
    channel: String,
    message: String,
    command: Command,
}

impl Server {
    pub(super) fn new(name: String, sim: Arc<Sim>, clock_rate: f64) -> Arc<Self> {
        let phase = sim.rng.millis(0..1_000);
        // Start an hour ahead, so that the clock can jump backwards with an unsigned offset.
        let clock_offset = if sim.plan.kind.has_steady_clocks() { 0 } else { ONE_HOUR_MS };
        let (clock_offset, state) = (clock_offset.into(), Mutex::default());
        Arc::new(Self { name, sim, clock_rate, start: now(), clock_offset, phase, state })
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.sim.plan.has_clusters
    }

    /// Reports to the oracle that `process` has sent a command to this server.
    pub(super) fn on_send(&self, args: &[Vec<u8>], process: Option<&Arc<Process>>) {
        if let (Some(owner), Some(process)) = (claimed_by(args), process) {
            self.oracle().on_send(&owner, process);
        }
    }

    /// Records that a cluster connection is about to send a command again.
    pub(super) fn on_resend(&self, args: &[Vec<u8>]) {
        if let Some(call) = parse_call(args) {
            self.sim.trace.log(&self.name, format_args!("resending {call}"));
            lock(&self.state).resent.insert(args.to_vec());
        }
    }

    fn oracle(&self) -> &Oracle {
        &self.sim.oracle
    }

    fn now(&self) -> Instant {
        let clock_offset = Duration::from_millis(self.clock_offset.load(Ordering::Relaxed));
        self.start + (now() - self.start).mul_f64(self.clock_rate) + clock_offset
    }

    pub(super) fn set_clock(&self, clock_offset: Duration) {
        let clock_offset = u64::try_from(clock_offset.as_millis()).expect("fits in u64");
        self.clock_offset.store(clock_offset, Ordering::Relaxed);
    }

    /// The uptime as Redis reports it: the difference of two timestamps truncated to seconds. This is almost a second
    /// too high if the server started late in a second.
    fn uptime_in_seconds(&self) -> u64 {
        let reading = |at: Instant| (at - self.start + self.phase).as_secs();
        let restarted = lock(&self.state).restarted;
        restarted.map_or(INITIAL_UPTIME_SECS, |restarted| {
            reading(self.now()).saturating_sub(reading(restarted))
        })
    }

    /// Sets the fencing counters ahead of all wall clocks, as a client with a wrong clock would have left them.
    pub(super) fn seed_counters_ahead(&self) {
        let owner = OwnerToken::random();
        for key in &self.sim.plan.keys {
            let proposal = ONE_HOUR_AHEAD + self.sim.rng.range(0..4);
            let acquire = Command::Acquire {
                ttl: Duration::from_secs(1),
                proposal,
                precedence: Precedence::Ignore,
            };
            for command in [acquire, Command::Release { release_id: None, keep_marked: None }] {
                self.execute_directly(key, &owner, command);
            }
        }
    }

    /// The value of the lock `key`, and its fencing counter. The counter is 0 if locks are unfenced.
    pub(super) fn value_and_counter(&self, key: &str) -> (Option<OwnerToken>, u64) {
        let owner = OwnerToken::from_stored(b"");
        match self.execute_directly(key, &owner, Command::Inspect) {
            Response::Inspected(state) if self.sim.plan.unfenced => (state.value, 0),
            Response::Inspected(state) => (state.value, state.token),
            response => panic!("unexpected response: {response:?}"),
        }
    }

    /// Runs a command on a fenced lock, without a connection and without the oracle.
    fn execute_directly(&self, key: &str, owner: &OwnerToken, command: Command) -> Response {
        let key = Key::new("", key.to_owned(), FencingConfig::default()).expect("valid key");
        let target = LockTarget {
            lock_name: key.lock_name(),
            fence_name: Some(key.fence_name()),
            retention: Duration::from_secs(86_400),
            owner,
            id: AttemptId::EMPTY,
            is_shared: false,
            delivery: Delivery::AtMostOnce,
        };
        lock(&self.state).keyspace.execute(target, command, self.now()).0
    }

    /// Runs one command received on `conn` and returns the reply.
    pub(super) fn run(&self, conn: &Arc<Conn>, args: &[Vec<u8>]) -> Value {
        let text = |index: usize| String::from_utf8_lossy(&args[index]).into_owned();
        match &*text(0).to_uppercase() {
            "CLIENT" => Value::Ok,
            "INFO" => {
                let run = lock(&self.state).restarts;
                let (name, uptime) = (&self.name, self.uptime_in_seconds());
                Value::Bulk(format!("run_id:{name}.{run}\r\nuptime_in_seconds:{uptime}\r\n"))
            }
            "PING" => Value::Bulk("PONG".into()),
            "HELLO" => Value::Map(vec![Value::Bulk("proto".into()), Value::Integer(3)]),
            "SUBSCRIBE" => {
                lock(&self.state).subscribers.insert((text(1), conn.id));
                Value::Push(vec![
                    Value::Bulk("subscribe".into()),
                    Value::Bulk(text(1)),
                    Value::Integer(1),
                ])
            }
            "UNSUBSCRIBE" => {
                lock(&self.state).subscribers.remove(&(text(1), conn.id));
                let kind = Value::Bulk("unsubscribe".into());
                Value::Push(vec![kind, Value::Bulk(text(1)), Value::Integer(0)])
            }
            "GET" => self.value(&text(1)),
            "MGET" => Value::Array((1..args.len()).map(|index| self.value(&text(index))).collect()),
            "PTTL" => Value::Integer(self.pttl(&text(1))),
            "EVAL" | "EVALSHA" | "SET" => self.call(conn, args),
            other => unreachable!("{other} is not used by the crate"),
        }
    }

    fn value(&self, name: &str) -> Value {
        let found = lock(&self.state).keyspace.get(name, self.now());
        found.map_or(Value::Null, |(owner, _)| Value::Bulk(owner.as_str().to_owned()))
    }

    fn pttl(&self, name: &str) -> i64 {
        let found = lock(&self.state).keyspace.get(name, self.now());
        found.map_or(-2, |(_, ttl)| ttl.as_millis().try_into().expect("TTL fits in i64"))
    }

    fn call(&self, conn: &Arc<Conn>, args: &[Vec<u8>]) -> Value {
        let Some(mut call) = parse_call(args) else { unreachable!("unexpected command: {args:?}") };
        let mut state = lock(&self.state);
        call.is_resent = state.resent.contains(args);
        if args[0].eq_ignore_ascii_case(b"EVAL") {
            state.script_cache.extend(call.script.map(str::to_owned));
        } else if call.script.is_some_and(|hash| !state.script_cache.contains(hash)) {
            self.sim.trace.log(&self.name, format_args!("{conn} {call} NOSCRIPT"));
            return Value::Error("NOSCRIPT No matching script".into());
        }
        drop(state);
        let response = self.execute(conn, &call);
        if call.is_resent
            && matches!(response, Response::Granted { .. })
            && self.oracle().is_released_on_conn(&self.name, conn, &call.owner)
        {
            self.oracle().on_late_grant(&self.name, args);
        }
        match (&response, call.script) {
            (_, Some(_)) => {
                let request_id = text(args, args.len() - 1).expect("a command is not empty");
                let is_behind_turn =
                    matches!(response, Response::Refused { conflict: Conflict::Yielded, .. });
                if is_behind_turn && !call.has_turn_key {
                    return Value::needs_turn_key(request_id);
                }
                Value::script_reply(request_id, call.command, &response)
            }
            (Response::Granted { .. }, None) => Value::Ok,
            (_, None) => Value::Null,
        }
    }

    /// Executes the command, passes its effects to the oracle and publishes its notice.
    fn execute(&self, conn: &Conn, call: &Call) -> Response {
        let Call { lock: key, owner, command, .. } = call;
        let target = LockTarget {
            lock_name: key,
            fence_name: call.fence.as_deref(),
            retention: call.retention,
            owner,
            id: call.id,
            is_shared: call.is_shared,
            delivery: call.delivery,
        };
        let before = (call.is_shared || self.has_readers(key)).then(|| self.leases(key));
        let stored = || lock(&self.state).keyspace.get(key, self.now());
        let stored_before = (call.delivery == Delivery::AtLeastOnce).then(stored);
        let (response, notice) = lock(&self.state).keyspace.execute(target, *command, self.now());
        // A repeated release succeeds without changing the key, whichever attempt has had it since.
        let is_idle_release = stored_before.is_some_and(|before| before == stored());
        let (oracle, server, shown) = (self.oracle(), &*self.name, DisplayResponse(&response));
        self.sim.trace.log(server, format_args!("{conn} {call} -> {shown}"));
        self.check_order(conn, call, &response);
        oracle.record_term(&response);
        if let Response::Refused { conflict: Conflict::Done, .. } = response {
            oracle.on_refused_as_done(server, key);
        }
        if let Response::Refused { expires_in: Some(ttl), conflict, .. } = response
            && ttl > if conflict == Conflict::Yielded { TURN_GRACE } else { LONG_TTL }
        {
            oracle.record_refusal();
        }
        if let Some(before) = before {
            let change = LeaseChange { server, owner, before, after: self.leases(key) };
            oracle.check_lines(&change, *command, &response);
        } else if !is_idle_release {
            oracle.check_vote(
                server,
                key,
                (owner.as_str().to_owned(), call.id),
                *command,
                &response,
            );
        }
        match notice {
            Some(Notice::Released { .. }) => self.publish(&call.channel, &call.message),
            Some(Notice::Recheck) => self.publish(&call.channel, RECHECK),
            None => {}
        }
        response
    }

    /// Checks mutual exclusion, and the order of the commands on `conn` as far as the crate controls it.
    fn check_order(&self, conn: &Conn, call: &Call, response: &Response) {
        let (oracle, owner) = (self.oracle(), &call.owner);
        if !(call.is_resent && call.command.may_set_key()) {
            return oracle.on_command(&self.name, conn, owner, call.command, response);
        }
        oracle.check_exclusion();
        // This is the exception of promise 6: the client may no longer be waiting for the reply.
        let is_granted = matches!(response, Response::Granted { .. });
        if is_granted && oracle.is_released_on_other_conn(&self.name, conn, owner) {
            oracle.exempt(owner);
        }
    }

    fn publish(&self, channel: &str, message: &str) {
        let state = lock(&self.state);
        let subscribers: Vec<_> = state
            .subscribers
            .iter()
            .filter(|(subscribed, _)| subscribed == channel)
            .filter_map(|(_, id)| state.conns.get(id).cloned())
            .collect();
        drop(state);
        let args = ["message", channel, message].map(|arg| Value::Bulk(arg.to_owned()));
        for conn in subscribers {
            if !self.sim.randomly_drop_notice() {
                conn.reply(&Value::Push(args.to_vec()));
            }
        }
    }

    /// The locks that have not expired, and their owners. A shared lock is listed once for each live reader.
    pub(super) fn locks(&self) -> Vec<(String, OwnerToken)> {
        let locks = lock(&self.state).keyspace.locks(self.now());
        let owners = |(key, _): (String, _)| {
            self.leases(&key).into_iter().map(move |(owner, _)| (key.clone(), owner))
        };
        locks.into_iter().flat_map(owners).collect()
    }

    fn leases(&self, key: &str) -> Vec<Lease> {
        lock(&self.state).keyspace.get(key, self.now()).map(leases).unwrap_or_default()
    }

    fn has_readers(&self, key: &str) -> bool {
        let found = lock(&self.state).keyspace.get(key, self.now());
        found.is_some_and(|(value, _)| value.is_reader_list())
    }

    /// Whether the server is responsive and no holder of `key` on it excludes a request in this role.
    pub(super) fn is_free(&self, key: &str, role: Role) -> bool {
        let is_shareable = role == Role::Reader && self.has_readers(key);
        let state = lock(&self.state);
        let is_reachable = !state.is_down && !state.is_hung;
        is_reachable && (is_shareable || !state.keyspace.is_held(key, self.now()))
    }

    pub(super) fn set_hung(&self, is_hung: bool) {
        lock(&self.state).is_hung = is_hung;
        self.wake_all();
    }

    /// Crashes the server, which breaks every connection. With `amnesia`, all keys are lost too.
    pub(super) fn crash(&self, amnesia: bool) {
        let conns: Vec<_> = lock(&self.state).conns.values().cloned().collect();
        conns.iter().for_each(|conn| conn.disconnect(0));
        let mut state = lock(&self.state);
        state.is_down = true;
        state.is_hung = false;
        state.script_cache.clear();
        state.subscribers.clear();
        if amnesia {
            state.keyspace = Keyspace::default();
        }
    }

    pub(super) fn flush_scripts(&self) {
        lock(&self.state).script_cache.clear();
    }

    pub(super) fn start(&self) {
        let mut state = lock(&self.state);
        if std::mem::replace(&mut state.is_down, false) {
            state.restarted = Some(self.now());
            state.restarts += 1;
        }
    }

    pub(super) fn conns(&self) -> Vec<Arc<Conn>> {
        lock(&self.state).conns.values().cloned().collect()
    }

    pub(super) fn remove_conn(&self, conn: u64) {
        let mut state = lock(&self.state);
        state.conns.remove(&conn);
        state.subscribers.retain(|(_, id)| *id != conn);
    }

    fn wake_all(&self) {
        self.conns().iter().for_each(|conn| conn.wake());
    }
}

/// The owner token of a command that may set a lock key.
pub(super) fn claimed_by(args: &[Vec<u8>]) -> Option<OwnerToken> {
    let call = parse_call(args)?;
    call.command.may_set_key().then_some(call.owner)
}

/// The owner token of a release command.
pub(super) fn released_by(args: &[Vec<u8>]) -> Option<OwnerToken> {
    let call = parse_call(args)?;
    matches!(call.command, Command::Release { .. }).then_some(call.owner)
}

/// Parses one of the crate's lock commands. Returns `None` for any other command.
fn parse_call(args: &[Vec<u8>]) -> Option<Call> {
    match &*args[0].to_ascii_uppercase() {
        b"SET" => parse_set(args),
        b"EVAL" | b"EVALSHA" => parse_script(args),
        _ => None,
    }
}

fn parse_set(args: &[Vec<u8>]) -> Option<Call> {
    let ttl = Duration::from_millis(text(args, 5)?.parse().ok()?);
    Some(Call {
        script: None,
        lock: text(args, 1)?,
        fence: None,
        has_turn_key: false,
        is_shared: false,
        delivery: Delivery::AtMostOnce,
        is_resent: false,
        retention: Duration::ZERO,
        owner: OwnerToken::from_stored(&args[2]),
        id: AttemptId::EMPTY,
        channel: String::new(),
        message: String::new(),
        command: Command::Acquire { ttl, proposal: 0, precedence: Precedence::Ignore },
    })
}

fn parse_script(args: &[Vec<u8>]) -> Option<Call> {
    let (_request_id, args) = args.split_last()?;
    let (name, keys) = (text(args, 1)?, text(args, 2)?.parse::<usize>().ok()?);
    let script = scripts().into_iter().position(|(text, hash)| name == text || name == hash)?;
    // ARGV follows the keys. That of a reader begins with the name of its command.
    let is_shared = script == SHARED_SCRIPT;
    let first_arg = 3 + keys + usize::from(is_shared);
    let argv = |index: usize| text(args, first_arg + index);
    let (mut channel, mut message, mut id) = Default::default();
    let command = if is_shared {
        parse_reader_command(&text(args, first_arg - 1)?, &argv)?
    } else {
        parse_command(script, keys, &argv)?
    };
    match command {
        Command::Acquire { .. } | Command::Touch { .. } if !is_shared => {
            id = argv(4).unwrap_or_default();
        }
        Command::Release { .. } | Command::LeaveTurn { .. } => {
            (channel, message, id) = (argv(1)?, argv(2)?, argv(3).unwrap_or_default());
        }
        _ => {}
    }
    let may_repeat = command.is_release() && argv(6).is_some_and(|text| text == "again");
    let fence = (keys > 1).then(|| text(args, 4)).flatten();
    let retention = argv(3).filter(|_| command.may_set_key()).and_then(|ms| ms.parse().ok());
    let retention = Duration::from_millis(retention.unwrap_or_default());
    let owner = OwnerToken::from_stored(args.get(first_arg).map_or(b"", |arg| arg));
    let (script, lock, id) = (Some(scripts()[script].1), text(args, 3)?, AttemptId::parse(&id)?);
    Some(Call {
        script,
        lock,
        fence,
        has_turn_key: keys > 2,
        is_shared,
        delivery: if may_repeat { Delivery::AtLeastOnce } else { Delivery::AtMostOnce },
        is_resent: false,
        retention,
        owner,
        id,
        channel,
        message,
        command,
    })
}

/// Parses the ARGV of the script at this position in [`scripts`].
fn parse_command(
    script: usize,
    keys: usize,
    argv: &dyn Fn(usize) -> Option<String>,
) -> Option<Command> {
    let number = |index: usize| argv(index)?.parse::<u64>().ok();
    let time = |index: usize| number(index).map(Duration::from_millis);
    Some(match script {
        0 => {
            let precedence = match number(5) {
                Some(0) => Precedence::Ignore,
                Some(since) => Precedence::Request { since },
                None if keys == 1 => Precedence::Ignore,
                None => Precedence::Yield,
            };
            Command::Acquire { ttl: time(1)?, proposal: number(2)?, precedence }
        }
        1 => {
            let mode = match &*argv(5)? {
                "raise" => TouchMode::Raise,
                "heal" => TouchMode::Heal,
                "adopt" => TouchMode::Adopt,
                _ => TouchMode::Extend,
            };
            Command::Touch { ttl: time(1).filter(|ttl| !ttl.is_zero()), token: number(2)?, mode }
        }
        2 => {
            // The notice of a kept key has no release ID, but the options have it.
            let release_id = argv(2)?.split(' ').next().and_then(|token| token.parse().ok());
            let release_id = release_id.or_else(|| number(4));
            let announced = (!argv(1)?.is_empty()).then(|| release_id.unwrap_or_default());
            let mark = [Mark::Kept, Mark::Done]
                .into_iter()
                .find(|mark| argv(7).is_some_and(|text| text == mark.prefix()));
            let time = time(5).filter(|time| !time.is_zero());
            let keep = time.zip(mark).map(|(time, mark)| KeepMarked { duration: time, mark });
            Command::Release { release_id: announced, keep_marked: keep }
        }
        3 => Command::Inspect,
        _ => Command::LeaveTurn { since: number(0)? },
    })
}

/// Parses the ARGV of shared.lua after the command's `name`. It is that of a writer without the attempt ID.
fn parse_reader_command(name: &str, argv: &dyn Fn(usize) -> Option<String>) -> Option<Command> {
    match name {
        "acquire" => parse_command(0, 2, &|index| argv(index.min(4))),
        "release" => parse_command(2, 2, argv),
        mode => {
            parse_command(1, 2, &|index| if index == 5 { Some(mode.into()) } else { argv(index) })
        }
    }
}

fn text(args: &[Vec<u8>], index: usize) -> Option<String> {
    args.get(index).map(|arg| str::from_utf8(arg).expect("the crate sends text").to_owned())
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (lock, owner) = (&self.lock, &self.owner);
        let id = self.id.to_hex().get(..4).map(|id| format!("/{id}")).unwrap_or_default();
        if self.is_shared {
            f.write_str("shared ")?;
        }
        match self.command {
            Command::Acquire { ttl, proposal, precedence } => {
                let proposal = short_token(proposal);
                write!(f, "acquire {lock} {owner}{id} ttl {ttl:?} p {proposal} {precedence:?}")
            }
            Command::Touch { ttl, token, mode } => {
                write!(f, "touch {lock} {owner}{id} ttl {ttl:?} T {} {mode:?}", short_token(token))
            }
            Command::Release { release_id: announced, .. } => {
                write!(f, "release {lock} {owner}{id} as {:?}", announced.map(short_token))
            }
            Command::Inspect => write!(f, "inspect {lock}"),
            Command::LeaveTurn { since } => write!(f, "leave turn {lock} since {since}"),
        }
    }
}

/// Formats a response for the trace.
struct DisplayResponse<'a>(&'a Response);

impl fmt::Display for DisplayResponse<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Response::Granted { token } => write!(f, "granted {}", short_token(*token)),
            Response::AlreadyOwned { token, expires_in } => {
                write!(f, "ours {} {expires_in:?}", short_token(*token))
            }
            Response::Refused { expires_in, lock_id: holder, .. } => {
                write!(f, "refused {} {expires_in:?}", OwnerToken::from_stored(holder.as_bytes()))
            }
            other => write!(f, "{other:?}"),
        }
    }
}

/// Shortens a fencing token for the trace by dropping its leading digits, which rarely change.
pub(super) fn short_token(token: u64) -> u64 {
    token % 10_000_000_000
}
