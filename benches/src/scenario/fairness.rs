//! Fairness: four clients behind a delaying proxy acquire and release one key in a loop. Each has its own thread,
//! runtime and connections.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Barrier, Mutex},
    time::{Instant, sleep, timeout_at},
};

use super::{hand_off::jitter, rotation::rotation};
use crate::{
    Outcome,
    contender::{Contender, Kind},
    measure::{all, median, on_own_runtime, show},
    ratio::Ratio,
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let one = Group::with_delay(1, ONE_WAY_DELAY).await?;
    let three = Group::with_delay(3, ONE_WAY_DELAY).await?;
    let mut rows = compare(testbed, &one, "one node", &KINDS).await?;
    rows.extend(compare(testbed, &three, "quorum of three", &QUORUM_KINDS).await?);
    Ok(rows)
}

async fn compare(
    testbed: &Testbed,
    group: &Group,
    nodes: &str,
    kinds: &[Kind],
) -> Outcome<Vec<Row>> {
    let length = Duration::from_millis(testbed.pick(1_800, 700));
    let mut all_series: Vec<_> =
        kinds.iter().map(|&kind| Series { kind, rounds: Vec::new() }).collect();
    for round in 0..testbed.pick(3, 1) {
        for index in rotation(round, all_series.len()) {
            all_series[index].measure(group, length).await?;
        }
    }
    let rslock = all_series.iter().find(|series| series.kind == Kind::Rslock);
    let rslock = rslock.map(Series::rates).unwrap_or_default();
    let ping = show(group.ping(21).await?);
    let title = format!(
        "fairness: 4 clients on their own threads, holds of 5 to 20 ms for {length:?}, {nodes}, PING {ping}"
    );
    Ok(all_series.iter().map(|series| series.row(&title, &rslock)).collect())
}

/// The rounds of one contender.
struct Series {
    kind: Kind,
    rounds: Vec<Round>,
}

impl Series {
    async fn measure(&mut self, group: &Group, length: Duration) -> Outcome<()> {
        let contest = Arc::new(Contest {
            kind: self.kind,
            urls: group.urls(),
            // An acquire that is cancelled at the end of a round may leave its key locked.
            key: format!("fairness:{}:{}", self.kind.name(), self.rounds.len()),
            length,
            connecting: Mutex::new(()),
            start: Barrier::new(CLIENTS),
        });
        let clients = (0..CLIENTS).map(|client| on_own_runtime(contest.clone().compete(client)));
        self.rounds.push(Round::new(&all(clients).await?, length)?);
        Ok(())
    }

    fn rates(&self) -> Vec<f64> {
        self.rounds.iter().map(|round| round.holds_per_second).collect()
    }

    fn row(&self, title: &str, rslock: &[f64]) -> Row {
        // Shares are not summed over the rounds, because each round may starve different clients.
        let all_shares = self.rounds.iter().map(|round| &round.shares);
        let least_even = all_shares.min_by(|one, other| one[0].total_cmp(&other[0]));
        let shares: Vec<_> =
            least_even.into_iter().flatten().rev().map(|share| format!("{share:.0}")).collect();
        let waits = || self.rounds.iter().map(|round| round.longest_wait);
        let longest_wait = waits().max().unwrap_or_default();
        let figure = format!(
            "shares {} %, longest wait {} (best round {}), {:.1} holds/s",
            shares.join(" / "),
            show(longest_wait),
            show(waits().min().unwrap_or_default()),
            median(self.rates()),
        );
        Row::new(title, self.kind, figure).ratio(&Ratio::new(&self.rates(), rslock), "rslock")
    }
}

/// What the clients of one round share.
struct Contest {
    kind: Kind,
    urls: Vec<String>,
    key: String,
    length: Duration,
    /// Clients connect one at a time, because they warm up on the same key.
    connecting: Mutex<()>,
    start: Barrier,
}

impl Contest {
    /// Runs one client until the end of the round.
    async fn compete(self: Arc<Self>, client: usize) -> Outcome<Record> {
        let contender = {
            let _connecting = self.connecting.lock().await;
            Contender::connect(self.kind, &self.urls).await?
        };
        self.start.wait().await;
        let (end, mut record) = (Instant::now() + self.length, Record::default());
        while Instant::now() < end {
            let requested = Instant::now();
            let result = timeout_at(end, contender.acquire(&self.key)).await;
            let acquired = Instant::now();
            record.longest_wait = record.longest_wait.max(acquired - requested);
            let Ok(lock) = result else { break };
            let lock = lock?;
            sleep(MIN_HOLD + jitter(client * 1_000 + record.holds.len(), HOLD_SPREAD_MICROS)).await;
            record.holds.push((acquired, Instant::now()));
            lock.release().await?;
        }
        Ok(record)
    }
}

/// The measurements of one client in one round.
#[derive(Default)]
struct Record {
    /// The beginning and the end of each hold.
    holds: Vec<(Instant, Instant)>,
    /// Includes a wait that was still pending at the end of the round.
    longest_wait: Duration,
}

/// The results of one round.
struct Round {
    /// Each client's percentage of the holds, in ascending order.
    shares: Vec<f64>,
    longest_wait: Duration,
    holds_per_second: f64,
}

impl Round {
    /// Summarises the records of all clients. Fails if two holds overlapped.
    fn new(records: &[Record], length: Duration) -> Outcome<Self> {
        let mut holds: Vec<_> = records.iter().flat_map(|record| &record.holds).collect();
        holds.sort_unstable();
        if holds.windows(2).any(|pair| pair[0].1 > pair[1].0) {
            return Err("two clients held the lock at once".into());
        }
        let share = |record: &Record| record.holds.len() as f64 * 100.0 / holds.len().max(1) as f64;
        let mut shares: Vec<_> = records.iter().map(share).collect();
        shares.sort_unstable_by(f64::total_cmp);
        let longest_wait =
            records.iter().map(|record| record.longest_wait).max().unwrap_or_default();
        let holds_per_second = holds.len() as f64 / length.as_secs_f64();
        Ok(Self { shares, longest_wait, holds_per_second })
    }
}

/// A dropped guard is the hardest case, because the next acquire is sent directly behind its release.
const KINDS: [Kind; 4] = [Kind::Redlatch, Kind::RedlatchDrop, Kind::Rslock, Kind::AsyncRedisLock];
const QUORUM_KINDS: [Kind; 3] = [Kind::Redlatch, Kind::RedlatchDrop, Kind::Rslock];
const CLIENTS: usize = 4;
const ONE_WAY_DELAY: Duration = Duration::from_millis(1);
pub const MIN_HOLD: Duration = Duration::from_millis(5);
pub const HOLD_SPREAD_MICROS: u64 = 15_000;
