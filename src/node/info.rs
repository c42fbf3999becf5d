//! Asking a node about itself and about what its user may do. Nothing is written there.
//!
//! What a node tells about itself and the user's rights.

use std::collections::HashMap;

use redis::{Cmd, FromRedisValue, RedisError, Value, cmd, from_redis_value};

use crate::{
    connection::Lane,
    error::NodeError,
    protocol::error::{self, Failure},
    rt::clock::wall_micros,
    types::key::Key,
};

/// How servers begin that take no writes from anybody.
const NO_WRITES: [&str; 4] = ["MISCONF", "NOREPLICAS", "OOM", "READONLY"];
const ELSEWHERE: [&str; 4] = ["MOVED", "ASK", "TRYAGAIN", "CROSSSLOT"];
const RIGHTS: &str = include_str!("../protocol/lua/rights.lua");

/// What is asked of a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Questions<'a> {
    /// A key as a lock's would be.
    pub(crate) sample: &'a Key,
    /// Whether notices are heard as the same user.
    pub(crate) hears: bool,
    /// Whether it matters how safely the node keeps what it stored.
    pub(crate) asks_for_fsync: bool,
}

impl Questions<'_> {
    /// Asks them all at once, within the node timeout, and then what only some nodes must be asked.
    pub(crate) async fn ask(&self, lane: &Lane) -> Result<Facts, NodeError> {
        self.facts(lane).await.map_err(|failure| lane.error(failure))
    }

    async fn facts(&self, lane: &Lane) -> Result<Facts, Failure> {
        let start = wall_micros();
        let is_cluster = lane.is_to_cluster();
        let mut replies = lane.query(&self.commands(is_cluster)).await?.into_vec();
        let end = wall_micros();
        if let Some(rights) = replies.first_mut()
            && let Err(refusal) = rights
            && is_about_keys(refusal)
        {
            let are_forbidden = refusal.code() == Some("NOPERM");
            *rights = self.rights_without_keys(lane, are_forbidden).await;
        }
        let mut facts = self.read(replies, start, end)?;
        if is_cluster {
            for server in facts.servers.iter_mut().filter(|server| server.has_failed_to_save) {
                server.refusal = self.refusal_to_write(lane, server).await;
            }
            let of_many = || Err("the servers of a cluster are not asked one by one".to_owned());
            facts.appendfsync = facts.appendfsync.map(|_| of_many());
        } else if let [server] = &mut facts.servers[..]
            && server.mode.as_deref() == Some("cluster")
        {
            let nodes = one(lane, cmd("CLUSTER").arg("NODES").take()).await;
            server.has_all_slots =
                nodes.and_then(read).ok().map(|nodes: String| has_all_slots(&nodes));
        }
        Ok(facts)
    }

    /// Keys that may not be named in a command may be in what the script is told.
    async fn rights_without_keys(
        &self,
        lane: &Lane,
        are_forbidden: bool,
    ) -> Result<Value, Failure> {
        match one(lane, self.rights(&[])).await {
            // It cannot tell more, or takes no script without keys.
            Ok(Value::BulkString(_)) | Err(_) if are_forbidden => {
                let what = ["", "lock", "fence"].map(|what| Value::SimpleString(what.to_owned()));
                Ok(Value::Array(what.into()))
            }
            reply => reply,
        }
    }

    /// Whether a server of a cluster takes no writes because its last snapshot failed: not if it is to take none.
    async fn refusal_to_write(&self, lane: &Lane, server: &ServerFacts) -> Option<String> {
        // This finds `save` and `stop-writes-on-bgsave-error`.
        let settings = cmd("CONFIG").arg("GET").arg("*save*").take();
        let settings = lane.query_at(server.address.as_deref(), settings).await.and_then(read);
        let settings: HashMap<String, String> = settings.unwrap_or_default();
        let is = |name: &str, value| settings.get(name).is_some_and(|found| found == value);
        let goes_on = is("save", "") || is("stop-writes-on-bgsave-error", "no");
        let failed = || "rdb_last_bgsave_status is err".to_owned();
        server.refusal.clone().or_else(|| (!goes_on).then(failed))
    }

    /// A cluster is asked only what its client can ask of all its masters, or of any.
    fn commands(&self, is_cluster: bool) -> Vec<Cmd> {
        let fence = self.sample.fence_name();
        let keys = [self.sample.lock_name(), fence];
        // Named, as those of locks are: some services refuse a script without keys.
        let keys = if fence.is_empty() { &keys[..1] } else { &keys };
        let mut commands = vec![self.rights(keys), cmd("INFO")];
        if !is_cluster {
            commands.push(cmd("TIME"));
        }
        if self.asks_for_fsync && !is_cluster {
            commands.push(cmd("CONFIG").arg("GET").arg("appendfsync").take());
        }
        commands
    }

    fn rights(&self, keys: &[&str]) -> Cmd {
        let key = self.sample;
        let hears = if self.hears { "subscribe" } else { "" };
        let mut eval = cmd("EVAL").arg(RIGHTS).arg(keys.len()).arg(keys).take();
        eval.arg(key.lock_name()).arg(key.fence_name()).arg(key.channel()).arg(hears).take()
    }

    fn read(
        &self,
        replies: Vec<Result<Value, Failure>>,
        start: u64,
        end: u64,
    ) -> Result<Facts, Failure> {
        let mut replies = replies.into_iter();
        let mut next = || replies.next().unwrap_or(Err(Failure::UnexpectedReply));
        let (rights, refusal) = read_rights(next())?;
        let info = next();
        let (mut servers, silence) = match info.and_then(|info| read_servers(info, start, end)) {
            Ok(servers) => (servers, None),
            Err(failure) => (vec![ServerFacts::default()], Some(failure.to_string())),
        };
        if let ([server], Ok((seconds, micros))) =
            (&mut servers[..], next().and_then(read::<(u64, u64)>))
        {
            let time = seconds.saturating_mul(1_000_000).saturating_add(micros);
            server.clock = Some(ClockOffset::read(time, start, end));
        }
        if let [server] = &mut servers[..] {
            // What it has said just now is more than what it says of before.
            server.refusal = refusal.or_else(|| server.refusal.take());
        }
        let appendfsync = self.asks_for_fsync.then(|| {
            // A list of pairs, or a map.
            let settings = next().and_then(read::<HashMap<String, String>>);
            let setting = settings.map(|mut settings| settings.remove("appendfsync"));
            setting
                .and_then(|found| found.ok_or(Failure::UnexpectedReply))
                .map_err(|failure| failure.to_string())
        });
        Ok(Facts { servers, silence, appendfsync, rights })
    }
}

/// A cluster answers with what each of its masters says.
fn read_servers(info: Value, start: u64, end: u64) -> Result<Vec<ServerFacts>, Failure> {
    let server = |info: Value| {
        let info: String = read(info)?;
        let time = info.lines().find_map(|line| line.strip_prefix("server_time_usec:"));
        let time = time.and_then(|time| time.trim().parse().ok());
        let clock = time.map(|time| ClockOffset::read(time, start, end));
        Ok::<_, Failure>(ServerFacts { clock, ..ServerFacts::read(&info) })
    };
    let Value::Map(infos) = info else { return Ok(vec![server(info)?]) };
    let servers = infos
        .into_iter()
        .map(|(address, info)| Ok(ServerFacts { address: Some(read(address)?), ..server(info)? }));
    servers.collect()
}

/// Reads what the script says of the user's rights, and why the server takes no writes. A node that cannot run scripts now is
/// of no use.
fn read_rights(reply: Result<Value, Failure>) -> Result<(Rights, Option<String>), Failure> {
    match reply {
        Ok(Value::Array(found)) => {
            let mut found: Vec<String> = read(Value::Array(found))?;
            let missing = found.split_off(1.min(found.len()));
            let refusal = found.first().and_then(|written| refusal_of(written));
            Ok((Rights::Missing(Missing::read(missing)), refusal))
        }
        Ok(written) => Ok((Rights::TooOld, refusal_of(&read::<String>(written)?))),
        Err(Failure::Redis(error)) => Ok((read_refusal(error)?, None)),
        Err(failure) => Err(failure),
    }
}

/// What it means for the user's rights that the script was refused.
fn read_refusal(error: RedisError) -> Result<Rights, Failure> {
    let words = || error.detail().unwrap_or_default().to_owned();
    match error.code() {
        _ if error::is_unknown_command(&error) => Ok(Rights::NoCommand(words())),
        Some("NOPERM") if words().contains("run the") => {
            Ok(Rights::Missing(Missing::read(vec!["EVAL".to_owned()])))
        }
        Some("NOPERM") => Ok(Rights::Refused(words())),
        Some("ERR") => Ok(Rights::Unknown(error.to_string())),
        _ => Err(Failure::Redis(error)),
    }
}

/// Why a server takes no writes that says this to one that is no good. Redis 6 puts the place in the script before it.
fn refusal_of(written: &str) -> Option<String> {
    let words = written.strip_prefix("@user_script: ").and_then(|rest| rest.split_once(": -"));
    let words = words.map_or(written, |(_line, words)| words);
    let code = words.split(' ').next().unwrap_or_default();
    NO_WRITES.contains(&code).then(|| words.to_owned())
}

fn read<T: FromRedisValue>(reply: Value) -> Result<T, Failure> {
    from_redis_value(reply).map_err(|error| Failure::Redis(error.into()))
}

async fn one(lane: &Lane, command: Cmd) -> Result<Value, Failure> {
    lane.query(&[command]).await?.pop().unwrap_or(Err(Failure::UnexpectedReply))
}

/// Whether the command was refused for its keys: the user may not use them, or another server of a cluster has them.
pub(crate) fn is_about_keys(refusal: &Failure) -> bool {
    let Failure::Redis(error) = refusal else { return false };
    match error.code() {
        Some("NOPERM") => {
            let words = error.detail().unwrap_or_default();
            // A user may be called `key`.
            words.contains("key") && !words.contains("run the")
        }
        // No server has the key now. If the whole cluster is down, that is about more than this key.
        Some("CLUSTERDOWN") => error.detail().unwrap_or_default().contains("slot"),
        code => code.is_some_and(|code| ELSEWHERE.contains(&code)),
    }
}

/// What a node tells, as far as it lets the user know.
#[derive(Clone, Debug)]
pub(crate) struct Facts {
    /// The server, or the masters of a cluster.
    pub(crate) servers: Vec<ServerFacts>,
    /// Why the node did not tell about its servers: the server's words.
    pub(crate) silence: Option<String>,
    /// How often the append-only file is written to disk, or why that is not known; `None` if nobody asked.
    pub(crate) appendfsync: Option<Result<String, String>>,
    pub(crate) rights: Rights,
}

impl Facts {
    pub(crate) const fn is_too_old_to_tell(&self) -> bool {
        matches!(self.rights, Rights::TooOld)
    }
}

/// What one server tells about itself; `None` is what it does not tell.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerFacts {
    /// Where the server is, if the node has several.
    pub(crate) address: Option<String>,
    /// A random number made at the server's start.
    pub(crate) run_id: Option<String>,
    pub(crate) redis_version: Option<String>,
    pub(crate) valkey_version: Option<String>,
    /// `standalone`, `cluster` or `sentinel`.
    pub(crate) mode: Option<String>,
    /// `master` or `slave`.
    pub(crate) role: Option<String>,
    /// Whom the server replicates.
    pub(crate) master: Option<String>,
    /// How many replicas are attached.
    pub(crate) replicas: Option<u64>,
    /// The memory that it may use, in bytes; zero: all there is.
    pub(crate) maxmemory: Option<u64>,
    pub(crate) maxmemory_policy: Option<String>,
    /// Whether it writes an append-only file.
    pub(crate) aof: Option<bool>,
    /// Why it takes no writes: in its own words, or what of `INFO` says so.
    pub(crate) refusal: Option<String>,
    /// Whether its last snapshot failed: by default it takes no writes then.
    pub(crate) has_failed_to_save: bool,
    /// Of a server of a cluster that was asked alone: whether every slot is its own.
    pub(crate) has_all_slots: Option<bool>,
    pub(crate) clock: Option<ClockOffset>,
}

/// By how many microseconds a server's clock is ahead of ours: something between the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockOffset {
    pub(crate) least: i64,
    pub(crate) most: i64,
}

/// The rights that the user lacks.
#[derive(Clone, Debug)]
pub(crate) enum Rights {
    /// The server is of a version that cannot tell.
    TooOld,
    /// The server does not tell, for this reason.
    Unknown(String),
    /// The server runs none of our scripts for the user, and says why.
    Refused(String),
    /// The server does not know a command that locks need, and says which.
    NoCommand(String),
    Missing(Missing),
}

/// What the user may not do.
#[derive(Clone, Debug, Default)]
pub(crate) struct Missing {
    /// Commands that the user may not run.
    pub(crate) commands: Vec<String>,
    /// The sample of a lock's key is out of bounds.
    pub(crate) lock: bool,
    /// The fencing counter beside it is.
    pub(crate) fence: bool,
    /// The channel of its release notices is.
    pub(crate) channel: bool,
}

impl ServerFacts {
    /// Reads what `INFO` says.
    pub(crate) fn read(info: &str) -> Self {
        let field = |name: &str| {
            let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned());
            info.lines().find_map(|line| value(line.trim_end()))
        };
        let number = |name: &str| field(name)?.parse().ok();
        let master = field("master_host").zip(field("master_port"));
        let aof = number("aof_enabled").map(|enabled: u64| enabled != 0);
        let refusals = [
            ("aof_last_write_status", "err", aof == Some(true)),
            // There only if some are demanded.
            ("min_slaves_good_slaves", "0", true),
        ];
        let is_said = |(name, value, counts): &(&str, &str, bool)| {
            *counts && field(name).is_some_and(|said| said == *value)
        };
        let refusal = refusals.into_iter().find(is_said);
        Self {
            address: None,
            run_id: field("run_id"),
            redis_version: field("redis_version"),
            valkey_version: field("valkey_version"),
            mode: field("redis_mode").or_else(|| field("server_mode")),
            role: field("role"),
            master: master.map(|(host, port)| format!("{host}:{port}")),
            replicas: number("connected_slaves"),
            maxmemory: number("maxmemory"),
            maxmemory_policy: field("maxmemory_policy"),
            aof,
            refusal: refusal.map(|(name, value, _)| format!("{name} is {value}")),
            has_failed_to_save: field("rdb_last_bgsave_status").is_some_and(|said| said == "err"),
            has_all_slots: None,
            clock: None,
        }
    }
}

/// Whether the server that says this, to `CLUSTER NODES`, has every slot, and gives none away.
pub(crate) fn has_all_slots(nodes: &str) -> bool {
    let fields = |line: &'_ str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let is_own = |line: &Vec<String>| {
        line.get(2).is_some_and(|flags| flags.split(',').any(|flag| flag == "myself"))
    };
    let own = nodes.lines().map(fields).find(is_own);
    own.is_some_and(|line| line.get(8..).is_some_and(|slots| slots == ["0-16383"]))
}

impl ClockOffset {
    /// What the server's clock showed at some moment between two readings of ours.
    pub(crate) fn read(server: u64, before: u64, after: u64) -> Self {
        let ahead = |of: u64| {
            server.saturating_sub(of).cast_signed() - of.saturating_sub(server).cast_signed()
        };
        Self { least: ahead(after), most: ahead(before.min(after)) }
    }

    /// By how much this clock is ahead of another at the least; negative if it may be behind.
    pub(crate) const fn ahead_of(self, other: Self) -> i64 {
        self.least.saturating_sub(other.most)
    }
}

impl Missing {
    /// Reads what the script found: names of commands, or what is out of bounds.
    pub(crate) fn read(found: Vec<String>) -> Self {
        let mut missing = Self::default();
        for what in found {
            match &*what {
                "lock" => missing.lock = true,
                "fence" => missing.fence = true,
                "channel" => missing.channel = true,
                _ if missing.commands.contains(&what) => {}
                _ => missing.commands.push(what),
            }
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_info_says_is_read() {
        let info = "# Server\r\nredis_version:7.2.4\r\nvalkey_version:8.0.1\r\nserver_mode:standalone\r\n\
            run_id:ab\r\n# Replication\r\nrole:slave\r\nmaster_host:10.0.0.1\r\nmaster_port:6379\r\n\
            connected_slaves:0\r\nmaxmemory:1000\r\nmaxmemory_human:1000B\r\n\
            maxmemory_policy:allkeys-lru\r\naof_enabled:1\r\n";
        let facts = ServerFacts::read(info);
        assert_eq!(facts.valkey_version.as_deref(), Some("8.0.1"));
        assert_eq!(facts.mode.as_deref(), Some("standalone"));
        assert_eq!(facts.master.as_deref(), Some("10.0.0.1:6379"));
        assert_eq!((facts.maxmemory, facts.replicas, facts.aof), (Some(1000), Some(0), Some(true)));
        assert_eq!(facts.maxmemory_policy.as_deref(), Some("allkeys-lru"));
    }

    #[test]
    fn what_keeps_a_server_from_writing_is_read() {
        for (info, refusal) in [
            (
                "aof_enabled:1\r\naof_last_write_status:err\r\n",
                Some("aof_last_write_status is err"),
            ),
            ("min_slaves_good_slaves:0\r\n", Some("min_slaves_good_slaves is 0")),
            // The file is written no longer.
            ("aof_enabled:0\r\naof_last_write_status:err\r\n", None),
            ("aof_enabled:1\r\naof_last_write_status:ok\r\nmin_slaves_good_slaves:1\r\n", None),
        ] {
            assert_eq!(ServerFacts::read(info).refusal.as_deref(), refusal, "{info}");
        }
        assert!(ServerFacts::read("rdb_last_bgsave_status:err\r\n").has_failed_to_save);
    }

    #[test]
    fn what_info_does_not_say_is_unknown() {
        let facts = ServerFacts::read("garbage\r\nrole\r\nmaxmemory:much\r\n");
        assert!(facts.role.is_none() && facts.maxmemory.is_none() && facts.aof.is_none());
    }

    #[test]
    fn a_server_has_all_slots_where_its_own_line_says_so() {
        let nodes = |own: &str, other: &str| {
            format!(
                "aa 10.0.0.1:6379@16379 master - 0 0 1 connected{other}\n\
                 bb 10.0.0.2:6379@16379,name myself,master - 0 0 2 connected{own}\n"
            )
        };
        assert!(has_all_slots(&nodes(" 0-16383", "")));
        for (own, other) in
            [("", " 0-16383"), (" 0-8191", " 8192-16383"), (" 0-16383 [7->-aa]", ""), ("", "")]
        {
            assert!(!has_all_slots(&nodes(own, other)), "{own:?}");
        }
        assert!(!has_all_slots("garbage"));
    }

    #[test]
    fn a_clock_is_known_to_within_the_round_trip() {
        let clock = ClockOffset::read(5_000, 1_000, 1_600);
        assert_eq!(clock, ClockOffset { least: 3_400, most: 4_000 });
        let behind = ClockOffset::read(1_000, 5_000, 5_600);
        assert_eq!(behind, ClockOffset { least: -4_600, most: -4_000 });
        assert_eq!(clock.ahead_of(behind), 7_400);
    }

    #[test]
    fn a_missing_command_is_named_once() {
        let found = ["SET", "fence", "SET", "DEL"].map(str::to_owned);
        let missing = Missing::read(found.into());
        assert_eq!(missing.commands, ["SET", "DEL"]);
        assert!(missing.fence && !missing.lock && !missing.channel);
    }
}
