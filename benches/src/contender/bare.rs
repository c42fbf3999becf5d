//! The baseline: the minimum Redis commands that a lock needs, sent directly through redis-rs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::stream::{FuturesUnordered, StreamExt};
use redis::{AsyncConnectionConfig, Client, Cmd, Value, aio::MultiplexedConnection};
use tokio::task::unconstrained;

use crate::Outcome;

/// One connection to each server, cloned for each command.
#[derive(Clone)]
pub struct Bare(Arc<Shared>);

struct Shared {
    connections: Vec<MultiplexedConnection>,
    /// SHA-1 of the release script.
    release: String,
}

impl Bare {
    pub async fn connect(clients: Vec<Client>) -> Outcome<Self> {
        let (mut connections, mut release) = (Vec::new(), String::new());
        // No response timeout, so that commands to a slow quorum node still run after the caller has moved on.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        for client in clients {
            let mut connection =
                client.get_multiplexed_async_connection_with_config(&config).await?;
            let load = redis::cmd("SCRIPT").arg("LOAD").arg(COMPARE_AND_DELETE).to_owned();
            release = load.query_async(&mut connection).await?;
            connections.push(connection);
        }
        Ok(Self(Arc::new(Shared { connections, release })))
    }

    /// Acquires the lock. On one server it retries in a tight loop; on a quorum it makes a single attempt.
    pub async fn acquire(&self, key: &str, ttl: Duration) -> Outcome<Held> {
        let token = next_token();
        let mut set = redis::cmd("SET");
        set.arg(key).arg(&token).arg("NX").arg("PX").arg(ttl.as_millis() as u64);
        let held = Held { bare: self.clone(), key: key.to_owned(), token };
        let is_single_node = self.0.connections.len() == 1;
        let is_held = if is_single_node {
            self.spin(&set).await?
        } else {
            self.send_to_all(set, Value::Okay).await
        };
        if is_held { Ok(held) } else { Err("no majority".into()) }
    }

    async fn spin(&self, set: &Cmd) -> Outcome<bool> {
        while self.send_to_one(set).await? != Value::Okay {}
        Ok(true)
    }

    async fn send_to_one(&self, cmd: &Cmd) -> Outcome<Value> {
        let mut connection = self.0.connections[0].clone();
        Ok(connection.send_packed_command(cmd).await?)
    }

    /// Sends `cmd` to all servers concurrently. Returns whether a majority replied with `expected`; the remaining
    /// requests finish in the background.
    async fn send_to_all(&self, cmd: Cmd, expected: Value) -> bool {
        let (cmd, nodes) = (Arc::new(cmd), self.0.connections.len());
        let send = |mut connection: MultiplexedConnection| {
            let cmd = cmd.clone();
            // Otherwise an exhausted tokio coop budget could delay a SET until after its release was sent.
            unconstrained(async move { connection.send_packed_command(&cmd).await })
        };
        let mut calls: FuturesUnordered<_> = self.0.connections.iter().cloned().map(send).collect();
        let (quorum, mut agreed, mut refused) = (nodes / 2 + 1, 0, 0);
        while agreed < quorum && refused <= nodes - quorum {
            match calls.next().await {
                Some(Ok(value)) if value == expected => agreed += 1,
                Some(_) => refused += 1,
                None => break,
            }
        }
        if !calls.is_empty() {
            tokio::spawn(async move { while calls.next().await.is_some() {} });
        }
        agreed >= quorum
    }
}

pub struct Held {
    bare: Bare,
    key: String,
    token: String,
}

impl Held {
    pub async fn release(self) -> Outcome<()> {
        let mut release = redis::cmd("EVALSHA");
        release.arg(&self.bare.0.release).arg(1).arg(&self.key).arg(&self.token);
        let is_single_node = self.bare.0.connections.len() == 1;
        let is_released = if is_single_node {
            self.bare.send_to_one(&release).await? == Value::Int(1)
        } else {
            self.bare.send_to_all(release, Value::Int(1)).await
        };
        if is_released { Ok(()) } else { Err("the lock was gone".into()) }
    }
}

/// Returns a token that is unique across processes.
fn next_token() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("{:08x}-{:016x}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

const COMPARE_AND_DELETE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
