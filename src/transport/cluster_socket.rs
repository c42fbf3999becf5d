//! [`CheckedSocket`], a socket of a cluster connection that carries no command until its server has proved to be a member.
//!
//! After a server has gone, another Redis can get its address, and would grant locks that are held. So each new socket sends
//! `CLUSTER SLOTS`, and [`Members`] compares the reply with the known topology. If the server is rejected, the connect fails.
//!
//! Every error rejects the server, except those in [`TEMPORARY_CODES`]. Otherwise another Redis that requires a password would
//! keep the socket, and block the shard even after its failover. After a temporary error, each command repeats the check first, and
//! fails with that error while it lasts. A command that waits for such a check can be overtaken by a later one.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::{FutureExt, future::try_join};
use redis::{
    Arg, AsyncConnectionConfig, Cmd, ErrorKind, IntoConnectionInfo, Pipeline, RedisError,
    RedisFuture, RedisResult, Value,
    aio::{ConnectionLike, MultiplexedConnection},
    cluster_async::Connect,
    cmd,
};

use super::{cluster_members::Members, standalone::Address};
use crate::protocol::error::Failure;

/// The errors with which a member may reply to `CLUSTER SLOTS` for a while.
const TEMPORARY_CODES: [&str; 5] = ["LOADING", "BUSY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN"];

tokio::task_local! {
    /// [`Connect`] has no state, so the DNS hook of the same connect passes the server through this variable.
    static SERVER: OnceLock<Arc<Server>>;
}

/// Sets the address of the current connect's server, and the members against which it is checked. The DNS hook must call this.
pub(super) fn set_server(address: Address, members: Arc<Members>) {
    let server = Arc::new(Server { address, members, is_admitted: AtomicBool::new(false) });
    // Without a connect, there is no socket to check.
    let _has_connect = SERVER.try_with(|slot| drop(slot.set(server)));
}

/// Whether `cmd` consists of exactly these words.
pub(super) fn is_command(cmd: &Cmd, words: &[&str]) -> bool {
    cmd.args_iter().eq(words.iter().map(|word| Arg::Simple(word.as_bytes())))
}

/// One socket of a cluster connection. redis-rs clones it for each command.
#[derive(Clone)]
pub(crate) struct CheckedSocket {
    socket: MultiplexedConnection,
    server: Arc<Server>,
}

struct Server {
    address: Address,
    members: Arc<Members>,
    is_admitted: AtomicBool,
}

/// The result of a check that has not rejected the server.
enum Check {
    Admitted,
    /// The server replied with this error, which has one of the [`TEMPORARY_CODES`].
    Postponed(Value),
}

impl CheckedSocket {
    /// Fails if the server belongs to no cluster or to another.
    async fn check(&self) -> RedisResult<Check> {
        let Server { address, members, is_admitted } = &*self.server;
        let reply = self.socket.clone().send_packed_command(cmd("CLUSTER").arg("SLOTS")).await?;
        let reason = match &reply {
            Value::ServerError(error) if TEMPORARY_CODES.contains(&error.code()) => {
                return Ok(Check::Postponed(reply));
            }
            Value::ServerError(error) => {
                format!("CLUSTER SLOTS failed: {}", Failure::from(RedisError::from(error.clone())))
            }
            slots if members.admit(address, slots) => {
                is_admitted.store(true, Ordering::Relaxed);
                return Ok(Check::Admitted);
            }
            _ => "it lists none of the known servers".to_owned(),
        };
        // redis-rs treats this error like that of a server that is down.
        let description = members.reject(address, &reason);
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, description).into())
    }

    async fn send(&mut self, cmd: &Cmd) -> RedisResult<Value> {
        let Server { members, is_admitted, .. } = &*self.server;
        // Until the topology is known, redis-rs sends only `PING` and `CLUSTER SLOTS`, and only to the seeds.
        if !is_admitted.load(Ordering::Relaxed) && members.is_known() {
            // redis-rs opens each socket with a `PING`, which shares its round trip with the check.
            if is_command(cmd, &["PING"]) {
                let mut socket = self.socket.clone();
                let check_and_ping = try_join(self.check(), socket.send_packed_command(cmd));
                return Ok(Box::pin(check_and_ping).await?.1);
            }
            if let Check::Postponed(error) = Box::pin(self.check()).await? {
                return Ok(error);
            }
        }
        let reply = self.socket.send_packed_command(cmd).await?;
        if let Value::ServerError(error) = &reply {
            members.on_error(&error.clone().into());
        } else if is_command(cmd, &["CLUSTER", "SLOTS"]) && members.update(&reply) {
            is_admitted.store(true, Ordering::Relaxed);
        }
        Ok(reply)
    }
}

impl Connect for CheckedSocket {
    fn connect_with_config<'a, T>(info: T, config: AsyncConnectionConfig) -> RedisFuture<'a, Self>
    where
        T: IntoConnectionInfo + Send + 'a,
    {
        let connect = async {
            let socket = MultiplexedConnection::connect_with_config(info, config).await?;
            let server = SERVER.with(|slot| slot.get().cloned());
            let server = server.ok_or_else(|| cannot_check("redis-rs skipped the DNS hook"))?;
            Ok(Self { socket, server })
        };
        SERVER.scope(OnceLock::new(), connect).boxed()
    }
}

impl ConnectionLike for CheckedSocket {
    fn req_packed_command<'a>(&'a mut self, cmd: &'a Cmd) -> RedisFuture<'a, Value> {
        self.send(cmd).boxed()
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        _pipeline: &'a Pipeline,
        _offset: usize,
        _count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        async { Err(cannot_check("pipelines are not supported")) }.boxed()
    }

    fn get_db(&self) -> i64 {
        self.socket.get_db()
    }
}

/// The error for a use of the socket that breaks an assumption about redis-rs.
fn cannot_check(reason: &str) -> RedisError {
    (ErrorKind::Client, "cannot check a server of the cluster", reason.to_owned()).into()
}

#[cfg(test)]
mod tests {
    use redis::RedisConnectionInfo;
    use tokio::net::TcpListener;

    use super::*;
    use crate::transport::standalone::connection_info;

    #[tokio::test]
    async fn connect_fails_if_dns_hook_did_not_run() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = ("127.0.0.1".to_owned(), listener.local_addr().unwrap().port());
        let without_handshake = RedisConnectionInfo::default().set_skip_set_lib_name();
        let info = connection_info(address, false, without_handshake).unwrap();
        let config = AsyncConnectionConfig::default().set_connection_timeout(None);
        let error = CheckedSocket::connect_with_config(info, config).await.err().unwrap();
        assert!(error.to_string().contains("DNS hook"), "{error}");
    }
}
