//! Thundering herd: 200 tasks in one process contend for the same lock.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::poll_immediate;
use tokio::{
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout},
};

use super::rotation::rotation;
use crate::{
    Outcome,
    calls::Calls,
    chart::Bar,
    contender::{Contender, Executor, Kind},
    measure::{median, on_worker},
    table::Row,
    testbed::Testbed,
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let kinds = testbed.pick(Kind::ALL, Kind::QUORUM); // async-redis-lock is too slow for a quick run
    let contenders = Contender::connect_all(Executor::Task, kinds, &testbed.one.urls()).await?;
    let mut herds: Vec<_> = contenders.into_iter().map(Herd::new).collect();
    for round in 0..testbed.pick(5, 2) {
        let is_slow = |kind| matches!(kind, Kind::Rslock | Kind::AsyncRedisLock);
        let with_slow = round < testbed.pick(2, 1);
        for index in rotation(round, herds.len()) {
            let herd = &mut herds[index];
            if with_slow || !is_slow(herd.contender.kind) {
                herd.measure(testbed, round).await?;
            }
        }
    }
    Ok(herds.iter().map(Herd::row).collect())
}

struct Herd {
    contender: Contender,
    /// Wall time divided by the sum of the hold times, one entry per round.
    rounds: Vec<f64>,
    /// The mean hold of each round, in seconds.
    holds: Vec<f64>,
    /// Number of pairs of tasks that acquired the lock out of arrival order.
    inversions: usize,
    handed_over: usize,
    calls: Calls,
    unfinished: Option<String>,
}

impl Herd {
    fn new(contender: Contender) -> Self {
        let (rounds, holds, calls) = Default::default();
        Self { contender, rounds, holds, inversions: 0, handed_over: 0, calls, unfinished: None }
    }

    async fn measure(&mut self, testbed: &Testbed, round: usize) -> Outcome<()> {
        let time_limit = testbed.pick(Duration::from_secs(20), Duration::from_secs(2));
        let key = format!("herd:{}:{round}", self.contender.kind.name());
        let served = Arc::new(AtomicUsize::new(0));
        let before = testbed.one.calls().await?;
        let begin = Instant::now();
        let herd = on_worker(run_tasks(self.contender.clone(), key, served.clone()));
        if let Ok(turns) = timeout(time_limit, herd).await {
            self.add(turns?, begin.elapsed())?;
        } else {
            let served = served.load(Ordering::SeqCst);
            self.unfinished = Some(format!("{served} of {TASKS} served in {time_limit:?}"));
        }
        self.handed_over += served.load(Ordering::SeqCst);
        self.calls.add(&testbed.one.calls().await?.since(&before));
        Ok(())
    }

    /// Records a round. Fails if two holds overlapped.
    fn add(&mut self, mut turns: Vec<Turn>, wall: Duration) -> Outcome<()> {
        turns.sort_unstable_by_key(|turn| turn.begin);
        if turns.windows(2).any(|pair| pair[0].begin + pair[0].held > pair[1].begin) {
            return Err("two tasks held the lock at once".into());
        }
        let ideal: Duration = turns.iter().map(|turn| turn.held).sum();
        self.rounds.push(wall.as_secs_f64() / ideal.as_secs_f64());
        self.holds.push(ideal.as_secs_f64() / turns.len() as f64);
        self.inversions += inversions(&turns);
        Ok(())
    }

    fn row(&self) -> Row {
        let kind = self.contender.kind;
        let (ratio, hold) =
            (median(self.rounds.iter().copied()), median(self.holds.iter().copied()));
        let worst = self.rounds.iter().copied().fold(0.0, f64::max);
        let per_turn = self.calls.sent(kind) as f64 / self.handed_over.max(1) as f64;
        let figure = format!(
            "wall {ratio:.2} x ideal (worst round {worst:.2}, holds of {:.2} ms), {per_turn:.1} commands a hand-over, {} inversions",
            hold * 1e3,
            self.inversions
        );
        let figure = self.unfinished.clone().unwrap_or(figure);
        let row = Row::new("herd: 200 tasks, one key, 1 ms each, one node", kind, figure);
        let row = row.calls(&self.calls, self.handed_over as u64, kind);
        row.bar(Bar::new(
            "Commands per hand-over, 200 tasks on one key (less is better)",
            per_turn,
            format!("{per_turn:.0}"),
        ))
    }
}

/// One task's turn at holding the lock.
struct Turn {
    /// Index in order of arrival.
    arrival: usize,
    /// Index in order of acquisition.
    service: usize,
    begin: Instant,
    held: Duration,
}

async fn run_tasks(
    contender: Contender,
    key: String,
    served: Arc<AtomicUsize>,
) -> Outcome<Vec<Turn>> {
    let mut tasks = JoinSet::new();
    for arrival in 0..TASKS {
        let (contender, key, served) = (contender.clone(), key.clone(), served.clone());
        let mut acquire = Box::pin(async move { contender.acquire(&key).await });
        // A request arrives when it is first polled. Poll it here so that the arrival order is deterministic.
        let early = poll_immediate(&mut acquire).await;
        tasks.spawn(async move {
            let lock = match early {
                Some(lock) => lock?,
                None => acquire.await?,
            };
            let (begin, service) = (Instant::now(), served.fetch_add(1, Ordering::SeqCst));
            sleep(HOLD).await;
            let held = begin.elapsed();
            lock.release().await?;
            Outcome::Ok(Turn { arrival, service, begin, held })
        });
        yield_now().await;
    }
    let mut turns = Vec::with_capacity(TASKS);
    while let Some(turn) = tasks.join_next().await {
        turns.push(turn??);
    }
    Ok(turns)
}

fn inversions(turns: &[Turn]) -> usize {
    let overtaken_by = |first: &Turn| {
        let later = turns.iter().filter(|turn| turn.arrival > first.arrival);
        later.filter(|turn| turn.service < first.service).count()
    };
    turns.iter().map(overtaken_by).sum()
}

const TASKS: usize = 200;
const HOLD: Duration = Duration::from_millis(1);
