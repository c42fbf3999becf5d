//! Thundering herd across processes: four processes of 50 tasks each contend for the same lock.

use std::{process::Stdio, time::Duration};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

use super::{
    herd_child::{Herd, READY, Turn},
    rotation::rotation,
};
use crate::{
    Outcome,
    calls::Calls,
    contender::Kind,
    measure::{machine_time, median, show},
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let one = testbed.pick(Kind::ALL, Kind::QUORUM); // async-redis-lock is too slow for a quick run
    let five = [Kind::Redlatch, Kind::RedlatchDrop, Kind::Rslock];
    let mut rows = compare(testbed, &testbed.one, one, "one node").await?;
    rows.extend(compare(testbed, &testbed.five, &five, "quorum of five").await?);
    Ok(rows)
}

async fn compare(
    testbed: &Testbed,
    group: &Group,
    kinds: &[Kind],
    nodes: &str,
) -> Outcome<Vec<Row>> {
    let mut herds: Vec<_> = kinds.iter().map(|&kind| Processes::new(kind)).collect();
    for round in 0..testbed.pick(5, 2) {
        let with_slow = round < testbed.pick(2, 1);
        for index in rotation(round, herds.len()) {
            let herd = &mut herds[index];
            if with_slow || !matches!(herd.kind, Kind::Rslock | Kind::AsyncRedisLock) {
                herd.measure(testbed, group, round).await?;
            }
        }
    }
    let title = format!("herd: 4 processes x 50 tasks, 1 ms each, {nodes}");
    Ok(herds.iter().map(|herd| herd.row(&title)).collect())
}

struct Processes {
    kind: Kind,
    rounds: Vec<Round>,
    handed_over: u64,
    calls: Calls,
    unfinished: Option<String>,
}

impl Processes {
    fn new(kind: Kind) -> Self {
        Self { kind, rounds: Vec::new(), handed_over: 0, calls: Calls::default(), unfinished: None }
    }

    async fn measure(&mut self, testbed: &Testbed, group: &Group, round: usize) -> Outcome<()> {
        let key = format!("{OWNER}:{}:{round}", self.kind.name());
        let mut members = Vec::new();
        for _ in 0..PROCESSES {
            members.push(Member::start(self.kind, &key, group).await?);
        }
        let before = group.calls().await?;
        let begin = machine_time();
        for member in &mut members {
            member.write("go\n").await?;
        }
        let time_limit = testbed.pick(Duration::from_secs(20), Duration::from_secs(3));
        match timeout(time_limit, all_turns(&mut members)).await {
            Ok(turns) => {
                self.rounds.push(Round::new(&turns?, begin)?);
                group.settle(OWNER).await?;
                self.calls.add(&group.calls().await?.since(&before));
                self.handed_over += (PROCESSES * TASKS) as u64;
            }
            Err(_elapsed) => self.unfinished = Some(format!("not served within {time_limit:?}")),
        }
        Ok(())
    }

    fn row(&self, title: &str) -> Row {
        let per_round = |figure: fn(&Round) -> f64| self.rounds.iter().map(figure);
        let ratio = median(per_round(|round| round.to_ideal));
        let unfairness = per_round(|round| round.unfairness).fold(0.0, f64::max);
        let per_turn = self.calls.sent(self.kind) as f64 / self.handed_over.max(1) as f64;
        let figure = format!(
            "wall {ratio:.2} x ideal (worst round {:.2}), {per_turn:.1} commands a hand-over, slowest process \
             {unfairness:.2} x the mean wait, longest time that nobody held it {}",
            per_round(|round| round.to_ideal).fold(0.0, f64::max),
            show(self.rounds.iter().map(|round| round.longest_gap).max().unwrap_or_default()),
        );
        let row = Row::new(title, self.kind, self.unfinished.clone().unwrap_or(figure));
        row.calls(&self.calls, self.handed_over, self.kind)
    }
}

/// The results of one round.
struct Round {
    /// Wall time divided by the sum of the hold times.
    to_ideal: f64,
    /// Mean wait of the slowest process divided by the overall mean wait.
    unfairness: f64,
    /// The longest time between two holds.
    longest_gap: Duration,
}

impl Round {
    /// Summarises the turns of all processes. Fails if two holds overlapped.
    fn new(turns: &[Vec<Turn>], begin: Duration) -> Outcome<Self> {
        let mut in_order: Vec<Turn> = turns.iter().flatten().copied().collect();
        in_order.sort_unstable_by_key(|turn| turn.acquired);
        let ideal: Duration = in_order.iter().map(Turn::held).sum();
        let wall = in_order.iter().map(|turn| turn.end).max().unwrap_or_default() - begin;
        let mut longest_gap = Duration::ZERO;
        for pair in in_order.windows(2) {
            let gap = pair[1]
                .acquired
                .checked_sub(pair[0].release_started)
                .ok_or("two tasks held the lock at once")?;
            longest_gap = longest_gap.max(gap);
        }
        let mean = |turns: &[Turn]| {
            turns.iter().map(Turn::waited).sum::<Duration>().as_secs_f64() / turns.len() as f64
        };
        let slowest = turns.iter().map(|turns| mean(turns)).fold(0.0, f64::max);
        let to_ideal = wall.as_secs_f64() / ideal.as_secs_f64();
        Ok(Self { to_ideal, unfairness: slowest / mean(&in_order), longest_gap })
    }
}

/// A child process. It is killed on drop, and exits by itself if this process dies.
struct Member {
    _child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Member {
    async fn start(kind: Kind, key: &str, group: &Group) -> Outcome<Self> {
        let herd = Herd { kind, key: key.to_owned(), tasks: TASKS, urls: group.urls() };
        let mut child = Command::new(std::env::current_exe()?)
            .args(herd.to_args())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let stdin = child.stdin.take().ok_or("no pipe to the process")?;
        let stdout = child.stdout.take().ok_or("no pipe from the process")?;
        let mut member = Self { _child: child, stdin, lines: BufReader::new(stdout).lines() };
        match member.read_line().await?.as_str() {
            READY => Ok(member),
            other => Err(format!("unexpected output from child process: {other:?}").into()),
        }
    }

    async fn write(&mut self, line: &str) -> Outcome<()> {
        Ok(self.stdin.write_all(line.as_bytes()).await?)
    }

    async fn read_line(&mut self) -> Outcome<String> {
        self.lines.next_line().await?.ok_or_else(|| "child process exited early".into())
    }
}

/// Reads the turns that each process reports.
async fn all_turns(members: &mut [Member]) -> Outcome<Vec<Vec<Turn>>> {
    let mut turns = Vec::new();
    for member in members {
        let mut member_turns = Vec::new();
        for _ in 0..TASKS {
            let line = member.read_line().await?;
            member_turns.push(Turn::parse(&line).ok_or("malformed timings from child process")?);
        }
        turns.push(member_turns);
    }
    Ok(turns)
}

/// Prefix of this scenario's keys.
const OWNER: &str = "herd";
const PROCESSES: usize = 4;
const TASKS: usize = 50;
