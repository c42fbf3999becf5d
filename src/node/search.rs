//! Finding the locks of a node, in steps that block nobody.

use std::collections::BTreeSet;

use redis::{Cmd, FromRedisValue, RedisError, Value, cmd, from_redis_value};

use super::{memory::Store, survey::is_about_keys};
use crate::{
    connection::Lane,
    error::NodeError,
    protocol::error::Failure,
    types::{
        key::{Fencing, Key},
        token::OwnerToken,
    },
};

/// Which locks are looked for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Search<'a> {
    /// What stands before every key.
    pub(crate) prefix: &'a str,
    /// The rest of the name, as Redis' `SCAN` has patterns.
    pub(crate) pattern: &'a str,
    /// With how many it is enough.
    pub(crate) most: usize,
}

impl Search<'_> {
    /// The keys that a server seems to have locks of, without the prefix.
    pub(crate) async fn of_lane(&self, lane: &Lane) -> Result<BTreeSet<String>, NodeError> {
        self.walk(lane).await.map_err(|failure| lane.error(failure))
    }

    async fn walk(&self, lane: &Lane) -> Result<BTreeSet<String>, Failure> {
        let pattern = self.whole_pattern();
        let mut found = BTreeSet::new();
        for server in servers(lane).await? {
            let mut cursor = 0;
            while found.len() < self.most {
                let mut scan = cmd("SCAN").arg(cursor).arg("MATCH").arg(&pattern).take();
                scan.arg("COUNT").arg(STEP).arg("TYPE").arg("string");
                let reply = lane.query_at(server.as_deref(), scan).await?;
                let (next, names): (u64, Vec<Vec<u8>>) = decode_reply(reply)?;
                found.extend(self.locks(lane, names).await?);
                cursor = next;
                if cursor == 0 {
                    break;
                }
            }
        }
        Ok(found)
    }

    /// Those of the names that are locks, by the beginnings of their values and of the fencing counters beside them.
    async fn locks(&self, lane: &Lane, names: Vec<Vec<u8>>) -> Result<Vec<String>, Failure> {
        let keys: Vec<_> = names.into_iter().filter_map(|name| self.key(name)).collect();
        let start = |name: &str, length: usize| -> Cmd {
            cmd("GETRANGE").arg(name).arg(0).arg(length - 1).take()
        };
        let looks: Vec<_> = keys
            .iter()
            .flat_map(|key| [start(key.lock_name(), LONGEST_OWNER), start(key.fence_name(), 1)])
            .collect();
        if looks.is_empty() {
            return Ok(Vec::new());
        }
        let mut replies = lane.query(&looks).await?.into_iter();
        let mut next = || -> Result<Vec<u8>, Failure> {
            match replies.next().unwrap_or(Err(Failure::Shape)) {
                Ok(value) => decode_reply(value),
                Err(failure) if is_none_of_ours(&failure) => Ok(Vec::new()),
                Err(failure) => Err(failure),
            }
        };
        let mut locks = Vec::new();
        for key in keys {
            let value = next()?;
            let counter = next()?;
            if !value.is_empty() && (!counter.is_empty() || is_owner(&value)) {
                locks.push(key.name.to_string());
            }
        }
        Ok(locks)
    }

    /// The lock that would have this name, unless it is that of a fencing counter or of nothing of ours.
    fn key(&self, name: Vec<u8>) -> Option<Key> {
        let name = String::from_utf8(name).ok()?;
        Key::new(self.prefix, name.strip_prefix(self.prefix)?.to_owned(), Fencing::default()).ok()
    }

    pub(crate) fn of_store(&self, store: &Store) -> BTreeSet<String> {
        let names = store.names_like(&self.whole_pattern()).into_iter();
        names.filter_map(|name| self.key(name.into())).map(|key| key.name.to_string()).collect()
    }

    fn whole_pattern(&self) -> String {
        let escaped = self.prefix.chars().flat_map(|c| {
            let escape = matches!(c, '*' | '?' | '[' | ']' | '\\').then_some('\\');
            escape.into_iter().chain([c])
        });
        escaped.chain(self.pattern.chars()).collect()
    }
}

/// The masters of a cluster, or the one server that there is.
async fn servers(lane: &Lane) -> Result<Vec<Option<String>>, Failure> {
    if !lane.is_to_cluster() {
        return Ok(vec![None]);
    }
    let replies = lane.query(&[cmd("INFO").arg("server").take()]).await?.pop();
    match replies.unwrap_or(Err(Failure::Shape))? {
        Value::Map(infos) => {
            infos.into_iter().map(|(address, _)| decode_reply(address).map(Some)).collect()
        }
        _ => Err(Failure::Shape),
    }
}

/// Whether the key is out of the user's bounds, or has become something else since it was found.
fn is_none_of_ours(refusal: &Failure) -> bool {
    let is_other = |error: &RedisError| error.code() == Some("WRONGTYPE");
    is_about_keys(refusal) || matches!(refusal, Failure::Redis(error) if is_other(error))
}

/// Whether somebody's token lies there, or what one has left behind.
fn is_owner(value: &[u8]) -> bool {
    let value = OwnerToken::found(value);
    value.left_by().unwrap_or(value).looks_random()
}

fn decode_reply<T: FromRedisValue>(reply: Value) -> Result<T, Failure> {
    from_redis_value(reply).map_err(|error| Failure::Redis(error.into()))
}

/// How many keys a server walks past before others have their turn.
const STEP: usize = 500;
/// Enough of a value to tell an owner token: a name, the random part, and marks.
const LONGEST_OWNER: usize = 256;
