//! Asking a node about itself and about what its user may do. Nothing is written there.

use std::collections::HashMap;

use redis::{Cmd, FromRedisValue, RedisError, Value, cmd, from_redis_value};

use super::facts::{ClockOffset, Facts, Missing, Rights, ServerFacts, has_all_slots};
use crate::{
    connection::Lane,
    error::NodeError,
    protocol::error::{self, Failure},
    rt::clock::wall_micros,
    types::key::Key,
};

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
        let mut next = || replies.next().unwrap_or(Err(Failure::Shape));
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
                .and_then(|found| found.ok_or(Failure::Shape))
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
    lane.query(&[command]).await?.pop().unwrap_or(Err(Failure::Shape))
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

/// How servers begin that take no writes from anybody.
const NO_WRITES: [&str; 4] = ["MISCONF", "NOREPLICAS", "OOM", "READONLY"];
const ELSEWHERE: [&str; 4] = ["MOVED", "ASK", "TRYAGAIN", "CROSSSLOT"];
const RIGHTS: &str = include_str!("../protocol/lua/rights.lua");
