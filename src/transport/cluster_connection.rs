//! [`ClusterConnection`], one type for the redis-rs cluster connections of URLs and of pools.

use std::sync::Arc;

use redis::{
    Cmd, RedisResult, Value,
    aio::ConnectionLike,
    cluster_async,
    cluster_routing::{MultipleNodeRoutingInfo, ResponsePolicy, RoutingInfo},
    cmd,
};

use super::{
    cluster_members::Members,
    cluster_socket::{CheckedSocket, is_command},
};

/// A redis-rs cluster connection.
#[derive(Clone)]
pub(crate) enum ClusterConnection {
    Url(cluster_async::ClusterConnection<CheckedSocket>, Arc<Members>),
    /// deadpool-redis chooses the type of the sockets, so they are not checked.
    #[cfg(feature = "deadpool")]
    Pool(cluster_async::ClusterConnection),
}

impl ClusterConnection {
    /// Sends `cmd` to the given servers.
    pub(super) async fn route_command(&mut self, cmd: Cmd, to: RoutingInfo) -> RedisResult<Value> {
        match self {
            Self::Url(cluster, _) => cluster.route_command(cmd, to).await,
            #[cfg(feature = "deadpool")]
            Self::Pool(cluster) => cluster.route_command(cmd, to).await,
        }
    }

    /// Sends `cmd` as redis-rs routes it. If its server was rejected, the error gives the reason.
    pub(super) async fn send(&mut self, cmd: &Cmd) -> RedisResult<Value> {
        match self {
            Self::Url(cluster, members) => {
                let reply = cluster.req_packed_command(cmd).await;
                let reply = reply.map_err(|error| members.explain(error))?;
                // redis-rs sends `PING` to all masters, but silently skips those to which it has no socket.
                if is_command(cmd, &["PING"]) && members.check_masters().is_err() {
                    Box::pin(update_known_topology(cluster)).await;
                    members.check_masters()?;
                }
                Ok(reply)
            }
            #[cfg(feature = "deadpool")]
            Self::Pool(cluster) => cluster.req_packed_command(cmd).await,
        }
    }

    pub(super) fn get_db(&self) -> i64 {
        match self {
            Self::Url(cluster, _) => cluster.get_db(),
            #[cfg(feature = "deadpool")]
            Self::Pool(cluster) => cluster.get_db(),
        }
    }
}

/// Sends `CLUSTER SLOTS`, whose reply the socket passes to [`Members`]. A manager that only pings would otherwise not find that a
/// rejected master has been replaced. If the query fails, the known topology stays.
async fn update_known_topology(cluster: &mut cluster_async::ClusterConnection<CheckedSocket>) {
    // Not `RandomPrimary`: in place of the rejected master, redis-rs could pick a replica that hangs.
    let masters = (MultipleNodeRoutingInfo::AllMasters, Some(ResponsePolicy::OneSucceeded));
    let query = cmd("CLUSTER").arg("SLOTS").take();
    drop(cluster.route_command(query, RoutingInfo::MultiNode(masters)).await);
}
