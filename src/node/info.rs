//! Fetches a node's configuration, clock and ACL permissions for the preflight checks, which report whether the node is
//! suitable for locks. Nothing is written to the node.

use std::collections::HashMap;

use redis::{Cmd, FromRedisValue, RedisError, Value, cmd, from_redis_value};

use super::{
    aof_replay::{self, ReplayRisk},
    missing_masters::{self, MissingMasters},
};
use crate::{
    connection::{ManagedConnection, quarantine::parse_run_id},
    error::NodeError,
    protocol::{
        error::{self, Failure, TurnKeyError},
        script::CHECK_ACL,
    },
    rt::clock::wall_micros,
    types::key::Key,
};

/// Error codes of a server that rejects writes from all users.
const WRITE_ERROR_CODES: [&str; 4] = ["MISCONF", "NOREPLICAS", "OOM", "READONLY"];
/// Error codes of a cluster server that does not serve the keys of a command.
const CLUSTER_ROUTING_CODES: [&str; 4] = ["MOVED", "ASK", "TRYAGAIN", "CROSSSLOT"];

/// What to fetch from a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InfoRequest<'a> {
    /// A key like that of a real lock, for checking ACL permissions.
    pub(crate) sample_key: &'a Key,
    /// Whether the connection for release notices logs in as the same user, who then needs permission to subscribe.
    pub(crate) needs_subscribe: bool,
    /// Whether to fetch the `appendfsync` setting.
    pub(crate) include_fsync: bool,
}

impl InfoRequest<'_> {
    /// Checks the ACL permissions, sends the common queries as one batch, and then any follow-ups that this node needs.
    pub(super) async fn fetch(
        &self,
        connection: &ManagedConnection,
    ) -> Result<NodeInfo, NodeError> {
        self.node_info(connection).await.map_err(|failure| connection.error(failure))
    }

    async fn node_info(&self, connection: &ManagedConnection) -> Result<NodeInfo, Failure> {
        // The script goes first and alone, because it shows whether locks work. Some proxies, such as twemproxy, close
        // the connection on the other commands, and drop the replies that are still due.
        let (acl_reply, turn_key_error) = self.check_acl(connection).await?;
        let acl = parse_acl_reply(acl_reply)?;
        let is_cluster = connection.is_cluster();
        let commands = self.build_commands(is_cluster);
        let sent_at_micros = wall_micros();
        let replies = match connection.query(&commands).await {
            Ok(replies) => replies.into_vec(),
            Err(failure) if failure.breaks_connection() => vec![Err(failure); commands.len()],
            Err(failure) => return Err(failure),
        };
        let mut node_info = self.parse_replies(acl, replies, sent_at_micros, wall_micros());
        node_info.turn_key_error = turn_key_error;
        if is_cluster {
            let replied = node_info.servers.iter().filter_map(|server| server.address.clone());
            node_info.missing_masters =
                missing_masters::fetch(connection, &replied.collect()).await;
            if node_info.missing_masters.is_some() {
                let error = connection.query_at(None, cmd("PING")).await.err();
                node_info.rejected_masters =
                    error.filter(Failure::is_rejected_server).map(|it| it.to_string());
            }
            for server in node_info.servers.iter_mut().filter(|server| server.last_save_failed) {
                server.write_error = self.fetch_write_error(connection, server).await;
            }
            let unsupported_error =
                || Err("not queried on the individual servers of a cluster".to_owned());
            node_info.appendfsync = node_info.appendfsync.map(|_| unsupported_error());
        } else if let [server] = &mut node_info.servers[..]
            && server.mode.as_deref() == Some("cluster")
        {
            let nodes = query_one(connection, cmd("CLUSTER").arg("NODES").take()).await;
            server.has_all_slots =
                nodes.and_then(decode).ok().map(|nodes: String| has_all_slots(&nodes));
        }
        node_info.replay_risk =
            aof_replay::fetch(connection, &node_info.servers, self.sample_key).await;
        Ok(node_info)
    }

    /// Runs the script that checks ACL permissions. Returns its reply, and why the server rejects the turn key, if it
    /// accepts the other keys. The outer error means that the node did not reply.
    async fn check_acl(
        &self,
        connection: &ManagedConnection,
    ) -> Result<(Result<Value, Failure>, Option<TurnKeyError>), Failure> {
        let check = async |keys: &[&str]| {
            let reply = connection.query(&[self.build_acl_check(keys)]).await?.pop();
            Ok::<_, Failure>(reply.unwrap_or(Err(Failure::UnexpectedReply)))
        };
        let key = self.sample_key;
        let turn = key.turn_name();
        // Declare the keys as the lock scripts do, because some services reject a script without keys.
        let keys = [key.lock_name(), key.fence_name(), turn.as_deref().unwrap_or_default()];
        let mut reply = check(if turn.is_some() { &keys } else { &keys[..1] }).await?;
        let turn_key_error =
            turn.as_ref().and_then(|_| reply.as_ref().err()).and_then(Failure::turn_key_error);
        if turn_key_error.is_some() {
            reply = check(&keys[..2]).await?;
        }
        Ok(match reply {
            Ok(value) => (Ok(value), turn_key_error),
            Err(failure) if is_key_error(&failure) => {
                let keys_denied = failure.code() == Some("NOPERM");
                (self.check_acl_without_keys(connection, keys_denied).await, None)
            }
            Err(failure) => (Err(failure), None),
        })
    }

    /// Repeats the ACL check without declaring keys. The script still receives their names as arguments. `keys_denied`
    /// is whether the first check failed because the user may not access the keys.
    async fn check_acl_without_keys(
        &self,
        connection: &ManagedConnection,
        keys_denied: bool,
    ) -> Result<Value, Failure> {
        match query_one(connection, self.build_acl_check(&[])).await {
            // The server has no `acl_check_cmd` to give details, or rejects scripts without keys. Build the script's
            // reply for "no write error, both keys denied".
            Ok(Value::BulkString(_)) | Err(_) if keys_denied => {
                let denied =
                    ["", "lock", "fence"].map(|denied| Value::SimpleString(denied.to_owned()));
                Ok(Value::Array(denied.into()))
            }
            reply => reply,
        }
    }

    /// Returns why a cluster server rejects writes, given that its last snapshot failed. The failed snapshot is not a
    /// reason if snapshots or `stop-writes-on-bgsave-error` are turned off.
    async fn fetch_write_error(
        &self,
        connection: &ManagedConnection,
        server: &ServerInfo,
    ) -> Option<String> {
        // The pattern matches `save` and `stop-writes-on-bgsave-error`.
        let settings = cmd("CONFIG").arg("GET").arg("*save*").take();
        let settings =
            connection.query_at(server.address.as_deref(), settings).await.and_then(decode);
        let settings: HashMap<String, String> = settings.unwrap_or_default();
        let is_set_to = |name: &str, value| settings.get(name).is_some_and(|found| found == value);
        let accepts_writes =
            is_set_to("save", "") || is_set_to("stop-writes-on-bgsave-error", "no");
        let snapshot_error = || "rdb_last_bgsave_status is err".to_owned();
        server.write_error.clone().or_else(|| (!accepts_writes).then(snapshot_error))
    }

    /// Returns the common queries. For a cluster, these are only commands that redis-rs sends to all
    /// masters, or that any one master can answer.
    fn build_commands(&self, is_cluster: bool) -> Vec<Cmd> {
        let mut commands = vec![cmd("INFO")];
        if !is_cluster {
            commands.push(cmd("TIME"));
        }
        if self.include_fsync && !is_cluster {
            commands.push(cmd("CONFIG").arg("GET").arg("appendfsync").take());
        }
        commands
    }

    /// Builds the call of the script that checks ACL permissions, with `keys` as its declared keys.
    fn build_acl_check(&self, keys: &[&str]) -> Cmd {
        let key = self.sample_key;
        let subscribe_arg = if self.needs_subscribe { "subscribe" } else { "" };
        let mut eval = cmd("EVAL").arg(&CHECK_ACL.text).arg(keys.len()).arg(keys).take();
        eval.arg(key.lock_name()).arg(key.fence_name()).arg(key.turn_name().unwrap_or_default());
        eval.arg(key.channel()).arg(subscribe_arg).take()
    }

    /// Parses the replies to [`Self::build_commands`]. The two times are the local wall clock before the batch was sent
    /// and after it was answered.
    fn parse_replies(
        &self,
        (acl, write_error): (AclStatus, Option<String>),
        replies: Vec<Result<Value, Failure>>,
        sent_at_micros: u64,
        received_at_micros: u64,
    ) -> NodeInfo {
        let mut replies = replies.into_iter();
        let mut next_reply = || replies.next().unwrap_or(Err(Failure::UnexpectedReply));
        let info = next_reply();
        let (mut servers, info_error) =
            match info.and_then(|info| parse_servers(info, sent_at_micros, received_at_micros)) {
                Ok(servers) => (servers, None),
                Err(failure) => (vec![ServerInfo::default()], Some(describe_info_error(&failure))),
            };
        if let ([server], Ok((seconds, micros))) =
            (&mut servers[..], next_reply().and_then(decode::<(u64, u64)>))
        {
            let time = seconds.saturating_mul(1_000_000).saturating_add(micros);
            server.clock = Some(ClockOffset::measure(time, sent_at_micros, received_at_micros));
        }
        if let [server] = &mut servers[..] {
            // The error from the script's test write is more current than the status in `INFO`.
            server.write_error = write_error.or_else(|| server.write_error.take());
        }
        let appendfsync = self.include_fsync.then(|| {
            // The reply is a list of pairs in RESP2, and a map in RESP3.
            let settings = next_reply().and_then(decode::<HashMap<String, String>>);
            let setting = settings.map(|mut settings| settings.remove("appendfsync"));
            setting
                .and_then(|found| found.ok_or(Failure::UnexpectedReply))
                .map_err(|failure| failure.to_string())
        });
        NodeInfo {
            servers,
            info_error,
            appendfsync,
            acl,
            turn_key_error: None,
            missing_masters: None,
            rejected_masters: None,
            replay_risk: None,
        }
    }
}

fn describe_info_error(failure: &Failure) -> String {
    const CLOSED: &str = "the connection was closed, perhaps by a proxy that lacks the command";
    match failure {
        Failure::Disconnected(_) => CLOSED.to_owned(),
        Failure::Redis(error) if error.is_connection_dropped() => CLOSED.to_owned(),
        failure => failure.to_string(),
    }
}

/// Parses the reply to `INFO`. For a cluster, that is a map with one entry per master.
fn parse_servers(
    info: Value,
    sent_at_micros: u64,
    received_at_micros: u64,
) -> Result<Vec<ServerInfo>, Failure> {
    let server = |info: Value| {
        let info: String = decode(info)?;
        let time = info.lines().find_map(|line| line.strip_prefix("server_time_usec:"));
        let time = time.and_then(|time| time.trim().parse().ok());
        let clock = time.map(|time| ClockOffset::measure(time, sent_at_micros, received_at_micros));
        Ok::<_, Failure>(ServerInfo { clock, ..ServerInfo::parse(&info) })
    };
    let Value::Map(infos) = info else { return Ok(vec![server(info)?]) };
    let servers = infos
        .into_iter()
        .map(|(address, info)| Ok(ServerInfo { address: Some(decode(address)?), ..server(info)? }));
    servers.collect()
}

/// Parses the ACL script's reply into the user's permissions and the reason why the server rejects writes, if it does.
/// Fails if the node cannot run scripts at the moment, since it is then unusable.
fn parse_acl_reply(reply: Result<Value, Failure>) -> Result<(AclStatus, Option<String>), Failure> {
    match reply {
        Ok(Value::Array(items)) => {
            let mut items: Vec<String> = decode(Value::Array(items))?;
            let missing = items.split_off(1.min(items.len()));
            let write_error = items.first().and_then(|write_reply| parse_write_error(write_reply));
            Ok((AclStatus::Missing(MissingPermissions::parse(missing)), write_error))
        }
        Ok(write_reply) => {
            Ok((AclStatus::ServerTooOld, parse_write_error(&decode::<String>(write_reply)?)))
        }
        Err(Failure::Redis(error)) => Ok((classify_script_error(error)?, None)),
        Err(failure) => Err(failure),
    }
}

/// Derives the ACL status from the error with which the server rejected the script.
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

/// Returns the error message if the reply to the script's deliberately invalid write shows that the server rejects all
/// writes. Redis 6 prefixes the message with the position in the script.
fn parse_write_error(write_reply: &str) -> Option<String> {
    let message =
        write_reply.strip_prefix("@user_script: ").and_then(|rest| rest.split_once(": -"));
    let message = message.map_or(write_reply, |(_line, message)| message);
    let code = message.split(' ').next().unwrap_or_default();
    WRITE_ERROR_CODES.contains(&code).then(|| message.to_owned())
}

pub(super) fn decode<T: FromRedisValue>(reply: Value) -> Result<T, Failure> {
    from_redis_value(reply).map_err(|error| Failure::Redis(error.into()))
}

async fn query_one(connection: &ManagedConnection, command: Cmd) -> Result<Value, Failure> {
    connection.query(&[command]).await?.pop().unwrap_or(Err(Failure::UnexpectedReply))
}

/// Whether the command failed because of its keys: the ACL denies them, or they belong to another cluster server.
pub(super) fn is_key_error(failure: &Failure) -> bool {
    let Failure::Redis(error) = failure else { return false };
    match error.code() {
        Some("NOPERM") => is_key_denial(error.detail().unwrap_or_default()),
        // No server serves the key's hash slot. If the whole cluster is down instead, the key is not the cause.
        Some("CLUSTERDOWN") => error.detail().unwrap_or_default().contains("slot"),
        code => code.is_some_and(|code| CLUSTER_ROUTING_CODES.contains(&code)),
    }
}

/// Whether the message of an ACL refusal is about a key.
pub(super) fn is_key_denial(message: &str) -> bool {
    // The message for a denied command names the user, and that name may contain "key".
    message.contains("key") && !message.contains("run the")
}

/// What a node reports about itself, as far as the user's permissions allow.
#[derive(Clone, Debug)]
pub(crate) struct NodeInfo {
    /// The server, or the masters of a cluster.
    pub(crate) servers: Vec<ServerInfo>,
    /// The error message if `INFO` failed.
    pub(crate) info_error: Option<String>,
    /// The `appendfsync` setting, or why it could not be read. `None` if it was not requested.
    pub(crate) appendfsync: Option<Result<String, String>>,
    pub(crate) acl: AclStatus,
    /// Why the server rejects the sample lock's turn key, although it accepts the lock and its fence.
    pub(crate) turn_key_error: Option<TurnKeyError>,
    /// The masters of a cluster that are not in `servers`.
    pub(crate) missing_masters: Option<MissingMasters>,
    /// Names those of the missing masters that may belong to another cluster, with the reasons.
    pub(crate) rejected_masters: Option<String>,
    /// Why the node may not restore the locks from its append-only file.
    pub(crate) replay_risk: Option<ReplayRisk>,
}

impl NodeInfo {
    /// Whether the server is too old to check ACL permissions from a script.
    pub(crate) const fn lacks_acl_check(&self) -> bool {
        matches!(self.acl, AclStatus::ServerTooOld)
    }
}

/// What one server reports about itself. A field is `None` if the server does not report it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerInfo {
    /// The server's address, if the node has several servers.
    pub(crate) address: Option<String>,
    /// Random ID generated at startup.
    pub(crate) run_id: Option<String>,
    pub(crate) redis_version: Option<String>,
    pub(crate) valkey_version: Option<String>,
    /// `standalone`, `cluster` or `sentinel`.
    pub(crate) mode: Option<String>,
    /// `master` or `slave`.
    pub(crate) role: Option<String>,
    /// The address of this replica's master.
    pub(crate) master: Option<String>,
    /// How many replicas are attached.
    pub(crate) replica_count: Option<u64>,
    /// Memory limit in bytes. Zero means no limit.
    pub(crate) maxmemory: Option<u64>,
    pub(crate) maxmemory_policy: Option<String>,
    /// Whether the append-only file is enabled.
    pub(crate) is_aof_enabled: Option<bool>,
    /// Why the server rejects writes: its error message, or the `INFO` field that shows it.
    pub(crate) write_error: Option<String>,
    /// Whether the last snapshot failed. By default the server then rejects writes.
    pub(crate) last_save_failed: bool,
    /// Whether the server owns every hash slot. Set only for a cluster server that is configured as a standalone node.
    pub(crate) has_all_slots: Option<bool>,
    pub(crate) clock: Option<ClockOffset>,
}

/// Bounds on how many microseconds a server's clock is ahead of the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockOffset {
    pub(crate) min: i64,
    pub(crate) max: i64,
}

/// Result of checking the user's ACL permissions.
#[derive(Clone, Debug)]
pub(crate) enum AclStatus {
    /// The server is too old to check permissions from a script.
    ServerTooOld,
    /// The check failed with this error.
    Unknown(String),
    /// The user may not run the scripts. Contains the server's message.
    Denied(String),
    /// The server does not support a command that locks need. Contains the server's message.
    UnknownCommand(String),
    /// The check succeeded. Contains the permissions that the user lacks, which may be none.
    Missing(MissingPermissions),
}

/// The ACL permissions that the user lacks.
#[derive(Clone, Debug, Default)]
pub(crate) struct MissingPermissions {
    /// Commands that the user may not run.
    pub(crate) commands: Vec<String>,
    /// Whether access to the sample lock key is denied.
    pub(crate) is_lock_denied: bool,
    /// Whether access to the sample lock's fencing counter is denied.
    pub(crate) is_fence_denied: bool,
    /// Whether access to the sample lock's turn key is denied.
    pub(crate) is_turn_denied: bool,
    /// Whether access to the sample lock's release channel is denied.
    pub(crate) is_channel_denied: bool,
}

impl ServerInfo {
    /// Parses the output of `INFO`.
    fn parse(info: &str) -> Self {
        let field = |name: &str| {
            let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned());
            info.lines().find_map(|line| value(line.trim_end()))
        };
        let number = |name: &str| field(name)?.parse().ok();
        let master = field("master_host").zip(field("master_port"));
        let is_aof_enabled = number("aof_enabled").map(|enabled: u64| enabled != 0);
        let write_errors = [
            ("aof_last_write_status", "err", is_aof_enabled == Some(true)),
            // This field is present only if `min-replicas-to-write` is set.
            ("min_slaves_good_slaves", "0", true),
        ];
        let is_reported = |(name, value, applies): &(&str, &str, bool)| {
            *applies && field(name).is_some_and(|actual| actual == *value)
        };
        let write_error = write_errors.into_iter().find(is_reported);
        Self {
            address: None,
            run_id: parse_run_id(info),
            redis_version: field("redis_version"),
            valkey_version: field("valkey_version"),
            mode: field("redis_mode").or_else(|| field("server_mode")),
            role: field("role"),
            master: master.map(|(host, port)| format!("{host}:{port}")),
            replica_count: number("connected_slaves"),
            maxmemory: number("maxmemory"),
            maxmemory_policy: field("maxmemory_policy"),
            is_aof_enabled,
            write_error: write_error.map(|(name, value, _)| format!("{name} is {value}")),
            last_save_failed: field("rdb_last_bgsave_status").is_some_and(|actual| actual == "err"),
            has_all_slots: None,
            clock: None,
        }
    }
}

/// A server's major, minor and patch version.
pub(crate) type Version = [u32; 3];

/// Parses a version from `INFO`. A minor or patch version that is missing or not a number counts as 0.
pub(crate) fn parse_version(version: &str) -> Option<Version> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    let mut next = || numbers.next().flatten();
    Some([next()?, next().unwrap_or(0), next().unwrap_or(0)])
}

/// Whether the server that returned this `CLUSTER NODES` output owns every hash slot and is not migrating any.
fn has_all_slots(nodes: &str) -> bool {
    let fields = |line: &'_ str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let is_myself = |line: &Vec<String>| {
        line.get(2).is_some_and(|flags| flags.split(',').any(|flag| flag == "myself"))
    };
    let own_line = nodes.lines().map(fields).find(is_myself);
    own_line.is_some_and(|line| line.get(8..).is_some_and(|slots| slots == ["0-16383"]))
}

impl ClockOffset {
    /// Computes the bounds from a server time that was read between the local times `before` and `after`.
    fn measure(server: u64, before: u64, after: u64) -> Self {
        let offset_from = |local: u64| {
            server.saturating_sub(local).cast_signed() - local.saturating_sub(server).cast_signed()
        };
        Self { min: offset_from(after), max: offset_from(before.min(after)) }
    }

    /// Returns a lower bound on how many microseconds this clock is ahead of `other`. Negative if it may be behind.
    pub(crate) const fn min_ahead_of(self, other: Self) -> i64 {
        self.min.saturating_sub(other.max)
    }
}

impl MissingPermissions {
    /// Parses the script's list of denied items: command names, or `lock`, `fence`, `turn` and `channel`.
    fn parse(denied_items: Vec<String>) -> Self {
        let mut missing = Self::default();
        for item in denied_items {
            match &*item {
                "lock" => missing.is_lock_denied = true,
                "fence" => missing.is_fence_denied = true,
                "turn" => missing.is_turn_denied = true,
                "channel" => missing.is_channel_denied = true,
                _ if missing.commands.contains(&item) => {}
                _ => missing.commands.push(item),
            }
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn version_is_parsed_despite_unreadable_patch([major, minor, patch] in any::<Version>(), text in "[^0-9]*") {
            let parse = |patch: &str| parse_version(&format!("{major}.{minor}.{patch}"));
            prop_assert_eq!(parse(&patch.to_string()), Some([major, minor, patch]));
            prop_assert_eq!(parse(&text), Some([major, minor, 0]));
            prop_assert_eq!(parse_version(&text), None);
        }
    }

    #[test]
    fn server_info_parses_fields() {
        let info = "# Server\r\nredis_version:7.2.4\r\nvalkey_version:8.0.1\r\nserver_mode:standalone\r\n\
            run_id:ab\r\n# Replication\r\nrole:slave\r\nmaster_host:10.0.0.1\r\nmaster_port:6379\r\n\
            connected_slaves:0\r\nmaxmemory:1000\r\nmaxmemory_human:1000B\r\n\
            maxmemory_policy:allkeys-lru\r\naof_enabled:1\r\n";
        let server = ServerInfo::parse(info);
        assert_eq!(server.valkey_version.as_deref(), Some("8.0.1"));
        assert_eq!(server.mode.as_deref(), Some("standalone"));
        assert_eq!(server.master.as_deref(), Some("10.0.0.1:6379"));
        assert_eq!(
            (server.maxmemory, server.replica_count, server.is_aof_enabled),
            (Some(1000), Some(0), Some(true))
        );
        assert_eq!(server.maxmemory_policy.as_deref(), Some("allkeys-lru"));
    }

    #[test]
    fn server_info_ignores_empty_run_id_and_run_id_of_zeros() {
        for (reported, expected) in [("", None), ("0000", None), ("00a0", Some("00a0"))] {
            let server = ServerInfo::parse(&format!("# Server\r\nrun_id:{reported}\r\n"));
            assert_eq!(server.run_id.as_deref(), expected, "{reported:?}");
        }
    }

    #[test]
    fn server_info_detects_write_errors() {
        for (info, write_error) in [
            (
                "aof_enabled:1\r\naof_last_write_status:err\r\n",
                Some("aof_last_write_status is err"),
            ),
            ("min_slaves_good_slaves:0\r\n", Some("min_slaves_good_slaves is 0")),
            // The append-only file has been disabled since the error.
            ("aof_enabled:0\r\naof_last_write_status:err\r\n", None),
            ("aof_enabled:1\r\naof_last_write_status:ok\r\nmin_slaves_good_slaves:1\r\n", None),
        ] {
            assert_eq!(ServerInfo::parse(info).write_error.as_deref(), write_error, "{info}");
        }
        assert!(ServerInfo::parse("rdb_last_bgsave_status:err\r\n").last_save_failed);
    }

    #[test]
    fn server_info_leaves_missing_or_malformed_fields_unknown() {
        let server = ServerInfo::parse("garbage\r\nrole\r\nmaxmemory:much\r\n");
        assert!(
            server.role.is_none() && server.maxmemory.is_none() && server.is_aof_enabled.is_none()
        );
    }

    #[test]
    fn has_all_slots_requires_full_range_on_own_line() {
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
    fn clock_offset_is_bounded_by_round_trip() {
        let clock = ClockOffset::measure(5_000, 1_000, 1_600);
        assert_eq!(clock, ClockOffset { min: 3_400, max: 4_000 });
        let behind = ClockOffset::measure(1_000, 5_000, 5_600);
        assert_eq!(behind, ClockOffset { min: -4_600, max: -4_000 });
        assert_eq!(clock.min_ahead_of(behind), 7_400);
    }

    #[test]
    fn missing_permissions_lists_each_command_once() {
        let found = ["SET", "fence", "SET", "DEL"].map(str::to_owned);
        let missing = MissingPermissions::parse(found.into());
        assert_eq!(missing.commands, ["SET", "DEL"]);
        assert!(missing.is_fence_denied && !missing.is_lock_denied && !missing.is_channel_denied);
    }
}
