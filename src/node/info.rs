//! Asking a node about itself and about what its user may do. Nothing is written there.
//!
//! What a node tells about itself and the user's rights.

use std::collections::HashMap;

use redis::{Cmd, FromRedisValue, RedisError, Value, cmd, from_redis_value};

use crate::{
    connection::ManagedConnection,
    error::NodeError,
    protocol::{
        error::{self, Failure},
        script::CHECK_ACL,
    },
    rt::clock::wall_micros,
    types::key::Key,
};

/// How servers begin that take no writes from anybody.
const WRITE_ERROR_CODES: [&str; 4] = ["MISCONF", "NOREPLICAS", "OOM", "READONLY"];
const CLUSTER_ROUTING_CODES: [&str; 4] = ["MOVED", "ASK", "TRYAGAIN", "CROSSSLOT"];

/// What is asked of a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InfoRequest<'a> {
    /// A key as a lock's would be.
    pub(crate) sample_key: &'a Key,
    /// Whether notices are heard as the same user.
    pub(crate) subscribes: bool,
    /// Whether it matters how safely the node keeps what it stored.
    pub(crate) include_fsync: bool,
}

impl InfoRequest<'_> {
    /// Asks them all at once, within the node timeout, and then what only some nodes must be asked.
    pub(crate) async fn fetch(&self, managed: &ManagedConnection) -> Result<NodeInfo, NodeError> {
        self.node_info(managed).await.map_err(|failure| managed.error(failure))
    }

    async fn node_info(&self, managed: &ManagedConnection) -> Result<NodeInfo, Failure> {
        let start = wall_micros();
        let is_cluster = managed.is_cluster();
        let mut replies = managed.query(&self.commands(is_cluster)).await?.into_vec();
        let end = wall_micros();
        if let Some(acl_reply) = replies.first_mut()
            && let Err(failure) = acl_reply
            && is_key_error(failure)
        {
            let keys_denied = failure.code() == Some("NOPERM");
            *acl_reply = self.check_acl_without_keys(managed, keys_denied).await;
        }
        let mut node_info = self.parse_replies(replies, start, end)?;
        if is_cluster {
            for server in node_info.servers.iter_mut().filter(|server| server.last_save_failed) {
                server.write_error = self.fetch_write_error(managed, server).await;
            }
            let unsupported =
                || Err("the servers of a cluster are not asked one by one".to_owned());
            node_info.appendfsync = node_info.appendfsync.map(|_| unsupported());
        } else if let [server] = &mut node_info.servers[..]
            && server.mode.as_deref() == Some("cluster")
        {
            let nodes = query_one(managed, cmd("CLUSTER").arg("NODES").take()).await;
            server.has_all_slots =
                nodes.and_then(decode).ok().map(|nodes: String| has_all_slots(&nodes));
        }
        Ok(node_info)
    }

    /// Keys that may not be named in a command may be in what the script is told.
    async fn check_acl_without_keys(
        &self,
        managed: &ManagedConnection,
        keys_denied: bool,
    ) -> Result<Value, Failure> {
        match query_one(managed, self.acl_check(&[])).await {
            // It cannot tell more, or takes no script without keys.
            Ok(Value::BulkString(_)) | Err(_) if keys_denied => {
                let denied =
                    ["", "lock", "fence"].map(|denied| Value::SimpleString(denied.to_owned()));
                Ok(Value::Array(denied.into()))
            }
            reply => reply,
        }
    }

    /// Whether a server of a cluster takes no writes because its last snapshot failed: not if it is to take none.
    async fn fetch_write_error(
        &self,
        managed: &ManagedConnection,
        server: &ServerInfo,
    ) -> Option<String> {
        // This finds `save` and `stop-writes-on-bgsave-error`.
        let settings = cmd("CONFIG").arg("GET").arg("*save*").take();
        let settings = managed.query_at(server.address.as_deref(), settings).await.and_then(decode);
        let settings: HashMap<String, String> = settings.unwrap_or_default();
        let is_set_to = |name: &str, value| settings.get(name).is_some_and(|found| found == value);
        let accepts_writes =
            is_set_to("save", "") || is_set_to("stop-writes-on-bgsave-error", "no");
        let failed = || "rdb_last_bgsave_status is err".to_owned();
        server.write_error.clone().or_else(|| (!accepts_writes).then(failed))
    }

    /// A cluster is asked only what its client can ask of all its masters, or of any.
    fn commands(&self, is_cluster: bool) -> Vec<Cmd> {
        let fence = self.sample_key.fence_name();
        let keys = [self.sample_key.lock_name(), fence];
        // Named, as those of locks are: some services refuse a script without keys.
        let keys = if fence.is_empty() { &keys[..1] } else { &keys };
        let mut commands = vec![self.acl_check(keys), cmd("INFO")];
        if !is_cluster {
            commands.push(cmd("TIME"));
        }
        if self.include_fsync && !is_cluster {
            commands.push(cmd("CONFIG").arg("GET").arg("appendfsync").take());
        }
        commands
    }

    fn acl_check(&self, keys: &[&str]) -> Cmd {
        let key = self.sample_key;
        let subscribe_arg = if self.subscribes { "subscribe" } else { "" };
        let mut eval = cmd("EVAL").arg(&CHECK_ACL.text).arg(keys.len()).arg(keys).take();
        eval.arg(key.lock_name()).arg(key.fence_name()).arg(key.channel()).arg(subscribe_arg).take()
    }

    fn parse_replies(
        &self,
        replies: Vec<Result<Value, Failure>>,
        start: u64,
        end: u64,
    ) -> Result<NodeInfo, Failure> {
        let mut replies = replies.into_iter();
        let mut next = || replies.next().unwrap_or(Err(Failure::UnexpectedReply));
        let (acl, write_error) = parse_acl_reply(next())?;
        let info = next();
        let (mut servers, info_error) = match info.and_then(|info| parse_servers(info, start, end))
        {
            Ok(servers) => (servers, None),
            Err(failure) => (vec![ServerInfo::default()], Some(failure.to_string())),
        };
        if let ([server], Ok((seconds, micros))) =
            (&mut servers[..], next().and_then(decode::<(u64, u64)>))
        {
            let time = seconds.saturating_mul(1_000_000).saturating_add(micros);
            server.clock = Some(ClockOffset::measure(time, start, end));
        }
        if let [server] = &mut servers[..] {
            // What it has said just now is more than what it says of before.
            server.write_error = write_error.or_else(|| server.write_error.take());
        }
        let appendfsync = self.include_fsync.then(|| {
            // A list of pairs, or a map.
            let settings = next().and_then(decode::<HashMap<String, String>>);
            let setting = settings.map(|mut settings| settings.remove("appendfsync"));
            setting
                .and_then(|found| found.ok_or(Failure::UnexpectedReply))
                .map_err(|failure| failure.to_string())
        });
        Ok(NodeInfo { servers, info_error, appendfsync, acl })
    }
}

/// A cluster answers with what each of its masters says.
fn parse_servers(info: Value, start: u64, end: u64) -> Result<Vec<ServerInfo>, Failure> {
    let server = |info: Value| {
        let info: String = decode(info)?;
        let time = info.lines().find_map(|line| line.strip_prefix("server_time_usec:"));
        let time = time.and_then(|time| time.trim().parse().ok());
        let clock = time.map(|time| ClockOffset::measure(time, start, end));
        Ok::<_, Failure>(ServerInfo { clock, ..ServerInfo::parse(&info) })
    };
    let Value::Map(infos) = info else { return Ok(vec![server(info)?]) };
    let servers = infos
        .into_iter()
        .map(|(address, info)| Ok(ServerInfo { address: Some(decode(address)?), ..server(info)? }));
    servers.collect()
}

/// Reads what the script says of the user's rights, and why the server takes no writes. A node that cannot run scripts now is
/// of no use.
fn parse_acl_reply(reply: Result<Value, Failure>) -> Result<(AclStatus, Option<String>), Failure> {
    match reply {
        Ok(Value::Array(found)) => {
            let mut found: Vec<String> = decode(Value::Array(found))?;
            let missing = found.split_off(1.min(found.len()));
            let write_error = found.first().and_then(|write_reply| parse_write_error(write_reply));
            Ok((AclStatus::Missing(MissingPermissions::parse(missing)), write_error))
        }
        Ok(write_reply) => {
            Ok((AclStatus::TooOld, parse_write_error(&decode::<String>(write_reply)?)))
        }
        Err(Failure::Redis(error)) => Ok((classify_script_error(error)?, None)),
        Err(failure) => Err(failure),
    }
}

/// What it means for the user's rights that the script was refused.
fn classify_script_error(error: RedisError) -> Result<AclStatus, Failure> {
    let message = || error.detail().unwrap_or_default().to_owned();
    match error.code() {
        _ if error::is_unknown_command(&error) => Ok(AclStatus::UnknownCommand(message())),
        Some("NOPERM") if message().contains("run the") => {
            Ok(AclStatus::Missing(MissingPermissions::parse(vec!["EVAL".to_owned()])))
        }
        Some("NOPERM") => Ok(AclStatus::Denied(message())),
        Some("ERR") => Ok(AclStatus::Unknown(error.to_string())),
        _ => Err(Failure::Redis(error)),
    }
}

/// Why a server takes no writes that says this to one that is no good. Redis 6 puts the place in the script before it.
fn parse_write_error(write_reply: &str) -> Option<String> {
    let message =
        write_reply.strip_prefix("@user_script: ").and_then(|rest| rest.split_once(": -"));
    let message = message.map_or(write_reply, |(_line, message)| message);
    let code = message.split(' ').next().unwrap_or_default();
    WRITE_ERROR_CODES.contains(&code).then(|| message.to_owned())
}

fn decode<T: FromRedisValue>(reply: Value) -> Result<T, Failure> {
    from_redis_value(reply).map_err(|error| Failure::Redis(error.into()))
}

async fn query_one(managed: &ManagedConnection, command: Cmd) -> Result<Value, Failure> {
    managed.query(&[command]).await?.pop().unwrap_or(Err(Failure::UnexpectedReply))
}

/// Whether the command was refused for its keys: the user may not use them, or another server of a cluster has them.
pub(crate) fn is_key_error(failure: &Failure) -> bool {
    let Failure::Redis(error) = failure else { return false };
    match error.code() {
        Some("NOPERM") => {
            let message = error.detail().unwrap_or_default();
            // A user may be called `key`.
            message.contains("key") && !message.contains("run the")
        }
        // No server has the key now. If the whole cluster is down, that is about more than this key.
        Some("CLUSTERDOWN") => error.detail().unwrap_or_default().contains("slot"),
        code => code.is_some_and(|code| CLUSTER_ROUTING_CODES.contains(&code)),
    }
}

/// What a node tells, as far as it lets the user know.
#[derive(Clone, Debug)]
pub(crate) struct NodeInfo {
    /// The server, or the masters of a cluster.
    pub(crate) servers: Vec<ServerInfo>,
    /// Why the node did not tell about its servers: the server's words.
    pub(crate) info_error: Option<String>,
    /// How often the append-only file is written to disk, or why that is not known; `None` if nobody asked.
    pub(crate) appendfsync: Option<Result<String, String>>,
    pub(crate) acl: AclStatus,
}

impl NodeInfo {
    pub(crate) const fn lacks_acl_check(&self) -> bool {
        matches!(self.acl, AclStatus::TooOld)
    }
}

/// What one server tells about itself; `None` is what it does not tell.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerInfo {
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
    pub(crate) write_error: Option<String>,
    /// Whether its last snapshot failed: by default it takes no writes then.
    pub(crate) last_save_failed: bool,
    /// Of a server of a cluster that was asked alone: whether every slot is its own.
    pub(crate) has_all_slots: Option<bool>,
    pub(crate) clock: Option<ClockOffset>,
}

/// By how many microseconds a server's clock is ahead of ours: something between the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockOffset {
    pub(crate) min: i64,
    pub(crate) max: i64,
}

/// The rights that the user lacks.
#[derive(Clone, Debug)]
pub(crate) enum AclStatus {
    /// The server is of a version that cannot tell.
    TooOld,
    /// The server does not tell, for this reason.
    Unknown(String),
    /// The server runs none of our scripts for the user, and says why.
    Denied(String),
    /// The server does not know a command that locks need, and says which.
    UnknownCommand(String),
    Missing(MissingPermissions),
}

/// What the user may not do.
#[derive(Clone, Debug, Default)]
pub(crate) struct MissingPermissions {
    /// Commands that the user may not run.
    pub(crate) commands: Vec<String>,
    /// The sample of a lock's key is out of bounds.
    pub(crate) lock: bool,
    /// The fencing counter beside it is.
    pub(crate) fence: bool,
    /// The channel of its release notices is.
    pub(crate) channel: bool,
}

impl ServerInfo {
    /// Reads what `INFO` says.
    pub(crate) fn parse(info: &str) -> Self {
        let field = |name: &str| {
            let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned());
            info.lines().find_map(|line| value(line.trim_end()))
        };
        let number = |name: &str| field(name)?.parse().ok();
        let master = field("master_host").zip(field("master_port"));
        let aof = number("aof_enabled").map(|enabled: u64| enabled != 0);
        let write_errors = [
            ("aof_last_write_status", "err", aof == Some(true)),
            // There only if some are demanded.
            ("min_slaves_good_slaves", "0", true),
        ];
        let is_reported = |(name, value, applies): &(&str, &str, bool)| {
            *applies && field(name).is_some_and(|actual| actual == *value)
        };
        let write_error = write_errors.into_iter().find(is_reported);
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
            write_error: write_error.map(|(name, value, _)| format!("{name} is {value}")),
            last_save_failed: field("rdb_last_bgsave_status").is_some_and(|actual| actual == "err"),
            has_all_slots: None,
            clock: None,
        }
    }
}

/// Whether the server that says this, to `CLUSTER NODES`, has every slot, and gives none away.
pub(crate) fn has_all_slots(nodes: &str) -> bool {
    let fields = |line: &'_ str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let is_myself = |line: &Vec<String>| {
        line.get(2).is_some_and(|flags| flags.split(',').any(|flag| flag == "myself"))
    };
    let own = nodes.lines().map(fields).find(is_myself);
    own.is_some_and(|line| line.get(8..).is_some_and(|slots| slots == ["0-16383"]))
}

impl ClockOffset {
    /// What the server's clock showed at some moment between two readings of ours.
    pub(crate) fn measure(server: u64, before: u64, after: u64) -> Self {
        let offset_from = |local: u64| {
            server.saturating_sub(local).cast_signed() - local.saturating_sub(server).cast_signed()
        };
        Self { min: offset_from(after), max: offset_from(before.min(after)) }
    }

    /// By how much this clock is ahead of another at the least; negative if it may be behind.
    pub(crate) const fn min_ahead_of(self, other: Self) -> i64 {
        self.min.saturating_sub(other.max)
    }
}

impl MissingPermissions {
    /// Reads what the script found: names of commands, or what is out of bounds.
    pub(crate) fn parse(found: Vec<String>) -> Self {
        let mut missing = Self::default();
        for item in found {
            match &*item {
                "lock" => missing.lock = true,
                "fence" => missing.fence = true,
                "channel" => missing.channel = true,
                _ if missing.commands.contains(&item) => {}
                _ => missing.commands.push(item),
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
        let server = ServerInfo::parse(info);
        assert_eq!(server.valkey_version.as_deref(), Some("8.0.1"));
        assert_eq!(server.mode.as_deref(), Some("standalone"));
        assert_eq!(server.master.as_deref(), Some("10.0.0.1:6379"));
        assert_eq!(
            (server.maxmemory, server.replicas, server.aof),
            (Some(1000), Some(0), Some(true))
        );
        assert_eq!(server.maxmemory_policy.as_deref(), Some("allkeys-lru"));
    }

    #[test]
    fn what_keeps_a_server_from_writing_is_read() {
        for (info, write_error) in [
            (
                "aof_enabled:1\r\naof_last_write_status:err\r\n",
                Some("aof_last_write_status is err"),
            ),
            ("min_slaves_good_slaves:0\r\n", Some("min_slaves_good_slaves is 0")),
            // The file is written no longer.
            ("aof_enabled:0\r\naof_last_write_status:err\r\n", None),
            ("aof_enabled:1\r\naof_last_write_status:ok\r\nmin_slaves_good_slaves:1\r\n", None),
        ] {
            assert_eq!(ServerInfo::parse(info).write_error.as_deref(), write_error, "{info}");
        }
        assert!(ServerInfo::parse("rdb_last_bgsave_status:err\r\n").last_save_failed);
    }

    #[test]
    fn what_info_does_not_say_is_unknown() {
        let server = ServerInfo::parse("garbage\r\nrole\r\nmaxmemory:much\r\n");
        assert!(server.role.is_none() && server.maxmemory.is_none() && server.aof.is_none());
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
        let clock = ClockOffset::measure(5_000, 1_000, 1_600);
        assert_eq!(clock, ClockOffset { min: 3_400, max: 4_000 });
        let behind = ClockOffset::measure(1_000, 5_000, 5_600);
        assert_eq!(behind, ClockOffset { min: -4_600, max: -4_000 });
        assert_eq!(clock.min_ahead_of(behind), 7_400);
    }

    #[test]
    fn a_missing_command_is_named_once() {
        let found = ["SET", "fence", "SET", "DEL"].map(str::to_owned);
        let missing = MissingPermissions::parse(found.into());
        assert_eq!(missing.commands, ["SET", "DEL"]);
        assert!(missing.fence && !missing.lock && !missing.channel);
    }
}
