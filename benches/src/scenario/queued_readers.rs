//! The time that readers that queued behind a writer take to enter, in round trips.

use std::time::Duration;

use redlatch::LockManager;
use tokio::time::{Instant, sleep, timeout_at};

use super::readers::connect;
use crate::{
    Outcome,
    contender::Kind,
    measure::{Samples, all, show},
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    for (nodes, name) in [(1, "one node"), (3, "quorum of three")] {
        let group = Group::with_delay(nodes, ONE_WAY_DELAY).await?;
        let (writer, readers) = (connect(&group).await?, connect(&group).await?);
        let (mut times, mut fewest) = (Samples::default(), READERS);
        for round in 0..testbed.pick(3, 1) {
            let (entered, time) = measure(&writer, &readers, format!("queued:{round}")).await?;
            times.push(time);
            fewest = fewest.min(entered);
        }
        let (ping, time) = (group.ping(21).await?, times.p50());
        let figure = if fewest == READERS {
            format!("{:.1} round trips, {}", time.div_duration_f64(ping), show(time))
        } else {
            format!("only {fewest} entered within {TIMEOUT:?}")
        };
        let title = format!("{READERS} queued readers enter, {name}, PING {}", show(ping));
        rows.push(Row::new(&title, Kind::Redlatch, figure));
    }
    Ok(rows)
}

/// Returns how many readers entered in time, and how long after the start of the release the last of them did.
async fn measure(
    writer: &LockManager,
    readers: &LockManager,
    key: String,
) -> Outcome<(usize, Duration)> {
    let guard = writer.lock(&key).acquire().await?;
    let deadline = Instant::now() + WRITE + TIMEOUT;
    let read = |_| {
        let acquire = readers.lock(&key).shared().acquire();
        async move {
            let guard = timeout_at(deadline, acquire).await.ok().transpose()?;
            Ok(guard.map(|guard| (Instant::now(), guard)))
        }
    };
    let write = async {
        sleep(WRITE).await;
        let released_at = Instant::now();
        guard.release().await?;
        Ok(released_at)
    };
    let (entries, released_at) = tokio::try_join!(all((0..READERS).map(read)), write)?;
    let (times, guards): (Vec<_>, Vec<_>) = entries.into_iter().flatten().unzip();
    all(guards.into_iter().map(|guard| async { Ok(guard.release().await?) })).await?;
    Ok((times.len(), times.iter().max().map_or(TIMEOUT, |last| *last - released_at)))
}

const READERS: usize = 300;
const ONE_WAY_DELAY: Duration = Duration::from_millis(5);
/// Long enough that all readers have queued and may request the turn.
const WRITE: Duration = Duration::from_millis(300);
/// Longer than one round trip for each reader, and shorter than the TTL of the first.
const TIMEOUT: Duration = Duration::from_secs(5);
