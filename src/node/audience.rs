//! How many connections listen for the release of a lock: those of waiters, and of others who watch it.

use redis::{cmd, from_redis_value};

use crate::{connection::Lane, protocol::error::Failure, types::key::Key};

/// Asks a server, in one step for all these locks. `None`: it cannot tell, as no server of a cluster can alone.
pub(crate) async fn of_lane(lane: &Lane, keys: &[Key]) -> Option<Vec<u64>> {
    if lane.is_to_cluster() || keys.is_empty() {
        return None;
    }
    let mut question = cmd("PUBSUB");
    question.arg("NUMSUB");
    for key in keys {
        question.arg(key.channel());
    }
    let reply = lane.query(&[question]).await.ok()?.pop();
    let counts: Vec<(Vec<u8>, u64)> =
        from_redis_value(reply.unwrap_or(Err(Failure::Shape)).ok()?).ok()?;
    Some(counts.into_iter().map(|(_, count)| count).collect())
}
