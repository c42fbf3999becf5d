//! Peeking: what lies under many keys, and for how long. The scripts look at one key each.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redis::{Cmd, Value, cmd};

use crate::{
    connection::Lane,
    protocol::error::Failure,
    types::{Few, key::Key, token::OwnerToken},
};

/// What lies under a key at one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Peek {
    Nothing,
    Value(OwnerToken),
    /// The node could not tell.
    Unclear,
}

/// How a node is asked about many keys.
#[derive(Debug, Default)]
pub(crate) struct Peeking {
    /// One command must not name many keys: the user may not use `MGET`, or the server is one of a cluster.
    is_one_by_one: AtomicBool,
}

impl Peeking {
    /// What lies under each of the keys: one command where that will do.
    pub(crate) async fn values(
        &self,
        lane: &Lane,
        keys: &[Arc<Key>],
    ) -> Result<Vec<Peek>, Failure> {
        let is_one_by_one = lane.is_to_cluster() || self.is_one_by_one.load(Ordering::Relaxed);
        if keys.len() > 1 && !is_one_by_one {
            match ask(lane, &[about("MGET", keys)]).await?.pop() {
                Some(Ok(Value::Array(values))) if values.len() == keys.len() => {
                    return Ok(values.into_iter().map(|value| decode_peek(Ok(value))).collect());
                }
                Some(Err(failure)) if !forbids_many(&failure) => return Err(failure),
                _ => self.is_one_by_one.store(true, Ordering::Relaxed),
            }
        }
        let replies = ask_each(lane, "GET", keys).await?;
        Ok(replies.into_iter().map(decode_peek).collect())
    }
}

/// How long each of the keys still lives. `None`: for ever, or the node could not tell.
pub(crate) async fn lives(
    lane: &Lane,
    keys: &[Arc<Key>],
) -> Result<Vec<Option<Duration>>, Failure> {
    let life = |reply| match reply {
        // The key has gone.
        Ok(Value::Int(-2)) => Some(Duration::ZERO),
        Ok(Value::Int(pttl)) => u64::try_from(pttl).ok().map(Duration::from_millis),
        _ => None,
    };
    Ok(ask_each(lane, "PTTL", keys).await?.into_iter().map(life).collect())
}

async fn ask_each(
    lane: &Lane,
    command: &str,
    keys: &[Arc<Key>],
) -> Result<Few<Result<Value, Failure>>, Failure> {
    let each: Vec<_> = keys.chunks(1).map(|key| about(command, key)).collect();
    ask(lane, &each).await
}

/// Fails if nothing was answered.
async fn ask(lane: &Lane, cmds: &[Cmd]) -> Result<Few<Result<Value, Failure>>, Failure> {
    let mut replies = lane.query(cmds).await?;
    let is_silence =
        |reply: &Result<_, Failure>| reply.as_ref().is_err_and(|failure| failure.code().is_none());
    match replies.pop() {
        Some(last) if is_silence(&last) && replies.iter().all(is_silence) => last.map(|_| replies),
        last => {
            replies.extend(last);
            Ok(replies)
        }
    }
}

fn about(command: &str, keys: &[Arc<Key>]) -> Cmd {
    let mut asks = cmd(command);
    for key in keys {
        asks.arg(key.lock_name());
    }
    asks
}

fn decode_peek(reply: Result<Value, Failure>) -> Peek {
    match reply {
        Ok(Value::Nil) => Peek::Nothing,
        Ok(Value::BulkString(value)) => Peek::Value(OwnerToken::found(&value)),
        _ => Peek::Unclear,
    }
}

fn forbids_many(failure: &Failure) -> bool {
    matches!(failure.code(), Some("NOPERM" | "CROSSSLOT" | "ERR"))
}
