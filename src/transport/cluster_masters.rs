//! Detects the failover of a cluster master that has stopped replying.
//!
//! redis-rs keeps sending to such a master, and the replies of other shards keep the connection from being retired for
//! its timeouts. A reconnect or slot refresh before the replica's promotion would wait for the silent master, and stall
//! the healthy shards too. So the connection is retired only once the cluster reports different masters.
//!
//! redis-rs does not expose its slot map, so the comparison is with the masters that this connection saw first. If they have
//! changed since, as after an earlier planned failover, the next timeout retires the connection even before the silent
//! master's replica is promoted. A promotion is missed if it restores those masters before a query has seen others, or if
//! no query succeeded before it.

use std::{collections::BTreeSet, time::Duration};

use redis::{
    Value,
    cluster_async::ClusterConnection,
    cluster_routing::{RoutingInfo, SingleNodeRoutingInfo},
    cmd,
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

/// The node IDs of the masters that serve slots.
type Masters = BTreeSet<Vec<u8>>;

/// Completes when the masters differ from those in the first readable reply.
///
/// Queries them at once, and then whenever `overdue` is notified, but at most once per `node_timeout`.
pub(super) async fn wait_for_change(
    mut cluster: ClusterConnection,
    overdue: &Notify,
    node_timeout: Duration,
) {
    let mut initial = None;
    loop {
        let interval = sleep(node_timeout);
        if let Ok(Some(current)) = timeout(node_timeout, query(&mut cluster)).await
            && *initial.get_or_insert_with(|| current.clone()) != current
        {
            return;
        }
        interval.await;
        overdue.notified().await;
    }
}

/// Queries a random server, which may be the silent one. The command has no key, so it is never redirected.
async fn query(cluster: &mut ClusterConnection) -> Option<Masters> {
    let any_server = RoutingInfo::SingleNode(SingleNodeRoutingInfo::Random);
    parse(&cluster.route_command(cmd("CLUSTER").arg("SLOTS").take(), any_server).await.ok()?)
}

/// Parses a reply to `CLUSTER SLOTS`. An empty one, as from a server that has left the cluster, counts as unreadable.
fn parse(reply: &Value) -> Option<Masters> {
    let master_id = |range: &Value| {
        let [_first_slot, _last_slot, master, ..] = range.as_sequence()? else { return None };
        let [_host, _port, Value::BulkString(id), ..] = master.as_sequence()? else { return None };
        Some(id.clone())
    };
    reply.as_sequence().filter(|ranges| !ranges.is_empty())?.iter().map(master_id).collect()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    /// A slot range on the servers with these IDs, of which the first is the master.
    fn range(ids: &[u8]) -> Value {
        let server = |id: &u8| {
            Value::Array(vec![Value::Nil, Value::Int(7000), Value::BulkString(vec![*id])])
        };
        Value::Array([0, 1].map(Value::Int).into_iter().chain(ids.iter().map(server)).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parse_returns_masters_only_if_every_range_has_one(shards in vec(vec(0..8u8, 0..4), 1..6)) {
            let reply = Value::Array(shards.iter().map(|ids| range(ids)).collect());
            let masters: Option<Masters> = shards.iter().map(|ids| Some(vec![*ids.first()?])).collect();
            prop_assert_eq!(parse(&reply), masters);
        }
    }

    #[test]
    fn parse_rejects_error_empty_reply_and_master_without_id() {
        let without_id = "*1\r\n*3\r\n:0\r\n:1\r\n*2\r\n$1\r\na\r\n:7000\r\n";
        for reply in ["-NOPERM denied\r\n", "*0\r\n", "*-1\r\n", "+OK\r\n", without_id] {
            assert_eq!(
                parse(&redis::parse_redis_value(reply.as_bytes()).unwrap()),
                None,
                "{reply}"
            );
        }
    }
}
