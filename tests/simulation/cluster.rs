//! A connection that resends commands, as the cluster client of redis-rs does. The cluster has one server.
//!
//! A command is resent on a new socket if the old one breaks, and on the same socket if its reply is overdue. So it may
//! run several times, and after commands that the crate sent later.

use std::{io, sync::Arc, time::Duration};

use redis::{Cmd, ErrorKind, RedisResult, Value, parse_redis_value};
use tokio::{sync::Mutex, time::timeout};

use super::{
    network::SimConnection,
    process::Process,
    resp::take_command,
    server::{Server, claimed_by},
};

/// As in `src/transport/cluster.rs`.
const MAX_RETRIES: u32 = 6;
/// More than a schedule ever has in flight.
const QUEUE_SIZE: usize = 1_024;

#[derive(Clone)]
pub(crate) struct SimClusterConnection {
    server: Arc<Server>,
    node_timeout: Duration,
    /// The mutex is fair, so commands that wait for a reconnect keep their order.
    socket: Arc<Mutex<Option<Arc<SimConnection>>>>,
}

impl SimClusterConnection {
    pub(crate) async fn open(server: &Arc<Server>, node_timeout: Duration) -> RedisResult<Self> {
        let connection = Self { server: server.clone(), node_timeout, socket: Arc::default() };
        connection.socket().await?;
        Ok(connection)
    }

    /// Sends a command until it gets a reply or has no retries left.
    pub(crate) async fn send(&self, cmd: &Cmd) -> RedisResult<Value> {
        let args = take_command(&mut cmd.get_packed_command()).expect("a complete command");
        // From here on, the crate cannot withdraw the command.
        self.server.on_send(&args, Process::current().as_ref());
        let oracle = &self.server.sim.oracle;
        // The claim may no longer be open when the call returns.
        let manager = claimed_by(&args).and_then(|owner| oracle.manager_of(&owner));
        let result = self.send_with_retries(cmd, &args).await;
        if let Some(manager) = manager {
            oracle.on_call_return(&self.server.name, &args, &manager);
        }
        result
    }

    async fn send_with_retries(&self, cmd: &Cmd, args: &[Vec<u8>]) -> RedisResult<Value> {
        let mut result = self.try_send(cmd).await;
        for _ in 0..MAX_RETRIES {
            if result.is_ok() {
                break;
            }
            self.server.on_resend(args);
            if self.server.sim.randomly_reject_resend() {
                // The remaining retries are all rejected, although an earlier try may have run or may still run.
                return parse_redis_value(b"-CLUSTERDOWN The cluster is down\r\n");
            }
            result = self.try_send(cmd).await;
        }
        result
    }

    async fn try_send(&self, cmd: &Cmd) -> RedisResult<Value> {
        let socket = self.socket().await?;
        let mut connection = SimConnection::clone(&socket);
        let reply = timeout(2 * self.node_timeout, connection.send_packed_command(cmd)).await;
        let reply = reply.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        if reply.is_err() {
            self.socket.lock().await.take_if(|current| Arc::ptr_eq(current, &socket));
        }
        reply
    }

    /// Returns the current socket, after connecting if there is none.
    async fn socket(&self) -> RedisResult<Arc<SimConnection>> {
        let mut current = self.socket.lock().await;
        if let Some(socket) = &*current {
            return Ok(socket.clone());
        }
        match timeout(self.node_timeout, self.server.connect(QUEUE_SIZE)).await {
            Ok(Ok(socket)) => Ok(current.insert(Arc::new(socket)).clone()),
            _ => Err((ErrorKind::ClusterConnectionNotFound, "no server is reachable").into()),
        }
    }
}
