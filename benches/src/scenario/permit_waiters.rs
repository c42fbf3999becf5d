//! Contended semaphores: the shares and the longest wait of four clients, of which one is more distant, and the
//! server commands per permit.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    fairness::{HOLD_SPREAD_MICROS, MIN_HOLD},
    hand_off::jitter,
};
use crate::{
    Outcome,
    calls::Calls,
    contender::{Contender, Held, Kind},
    measure::{Samples, all, show},
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let group = Group::with_delay(1, ONE_WAY_DELAY).await?;
    let length = Duration::from_secs(testbed.pick(5, 3));
    let ping = show(group.ping(21).await?);
    let mut rows = Vec::new();
    for contest in CONTESTS {
        let title = format!(
            "permit waiters: {} for {length:?}, 3 clients on loopback and one at PING {ping}",
            contest.title
        );
        rows.push(contest.measure(&group, length).await?.row(&title));
    }
    Ok(rows)
}

#[derive(Clone, Copy)]
struct Contest {
    title: &'static str,
    /// The semaphore's name. Each contest has its own, because a cancelled acquire may leave a permit taken.
    name: &'static str,
    permits: usize,
    /// How many permits another manager holds throughout.
    held_throughout: usize,
    tasks_per_client: usize,
    /// Multiplies the holds of 5 to 20 ms.
    hold_factor: u32,
}

impl Contest {
    async fn measure(self, group: &Group, length: Duration) -> Outcome<Measurements> {
        let direct = vec![group.servers[0].url()];
        let holder = Contender::connect(Kind::Redlatch, &direct).await?.with_ttl(LONG_TTL);
        let mut held = Vec::new();
        for _ in 0..self.held_throughout {
            held.push(holder.acquire_permit(self.name, self.permits).await?);
        }
        let mut clients = Vec::new();
        for urls in [&direct, &direct, &direct, &group.urls()] {
            clients.push(Contender::connect(Kind::Redlatch, urls).await?);
        }
        let (before, end) = (group.calls().await?, Instant::now() + length);
        let run_client = |(index, client): (usize, &Contender)| {
            let tasks = index * self.tasks_per_client..(index + 1) * self.tasks_per_client;
            all(tasks.map(|task| self.work(client.clone(), task, end)).collect::<Vec<_>>())
        };
        let records = try_join_all(clients.iter().enumerate().map(run_client)).await?;
        let calls = group.calls().await?.since(&before);
        all(held.into_iter().map(Held::release)).await?;
        Ok(Measurements { records, calls })
    }

    async fn work(self, client: Contender, task: usize, end: Instant) -> Outcome<Record> {
        let mut record = Record::default();
        while Instant::now() < end {
            let requested = Instant::now();
            let result = timeout_at(end, client.acquire_permit(self.name, self.permits)).await;
            record.waits.push(requested.elapsed());
            let Ok(permit) = result else { break };
            let permit = permit?;
            record.permits += 1;
            let hold = MIN_HOLD + jitter(task * 1_001 + record.permits, HOLD_SPREAD_MICROS);
            sleep(hold * self.hold_factor).await;
            permit.release().await?;
        }
        Ok(record)
    }
}

/// The measurements of one task.
#[derive(Default)]
struct Record {
    permits: usize,
    /// Includes a wait that was still pending at the end.
    waits: Samples,
}

struct Measurements {
    /// The records of each client's tasks.
    records: Vec<Vec<Record>>,
    calls: Calls,
}

impl Measurements {
    fn row(&self, title: &str) -> Row {
        let count = |tasks: &Vec<Record>| tasks.iter().map(|task| task.permits).sum::<usize>();
        let total = self.records.iter().map(count).sum::<usize>().max(1);
        let share = |tasks| format!("{:.0}", count(tasks) as f64 * 100.0 / total as f64);
        let shares: Vec<_> = self.records.iter().map(share).collect();
        let longest_wait = self.records.iter().flatten().map(|task| task.waits.worst()).max();
        let figure = format!(
            "shares {} % of {total}, longest wait {}, {:.1} scripts and {:.1} commands a permit, those of scripts included",
            shares.join(" / "),
            show(longest_wait.unwrap_or_default()),
            self.calls.scripts() as f64 / total as f64,
            self.calls.all() as f64 / total as f64,
        );
        Row::new(title, Kind::Redlatch, figure).calls(&self.calls, total as u64, Kind::Redlatch)
    }
}

const CONTESTS: [Contest; 3] = [
    Contest {
        title: "2 permits, holds of 5 to 20 ms",
        name: "permit-waiters:two",
        permits: 2,
        held_throughout: 0,
        tasks_per_client: 1,
        hold_factor: 1,
    },
    Contest {
        title: "1,024 permits, 1,022 held throughout, holds of 5 to 20 ms",
        name: "permit-waiters:two-of-many",
        permits: 1_024,
        held_throughout: 1_022,
        tasks_per_client: 1,
        hold_factor: 1,
    },
    Contest {
        title: "1,024 permits, 1,280 tasks, holds of 0.5 to 2 s",
        name: "permit-waiters:many",
        permits: 1_024,
        held_throughout: 0,
        tasks_per_client: 320,
        hold_factor: 100,
    },
];
const ONE_WAY_DELAY: Duration = Duration::from_millis(1);
/// Long enough that the permits held throughout outlive a contest without renewal.
const LONG_TTL: Duration = Duration::from_secs(120);
