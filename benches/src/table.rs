//! The results, formatted as Markdown tables.

use std::fmt;

use crate::{calls::Calls, chart::Bar, contender::Kind, cost::Cost, ratio::Ratio};

#[derive(Default)]
pub struct Table {
    pub rows: Vec<Row>,
    /// One entry for each scenario before which other processes were loading the machine.
    pub warnings: Vec<String>,
}

impl Table {
    /// Whether every scenario finished without an error or timeout.
    pub fn all_succeeded(&self) -> bool {
        !self.rows.iter().any(|row| row.has_failed)
    }

    /// Writes the table of per-cycle costs, if any row has them.
    fn write_costs(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut costs =
            self.rows.iter().filter_map(|row| Some((row, row.cost.as_ref()?))).peekable();
        if costs.peek().is_none() {
            return Ok(());
        }
        writeln!(
            f,
            "\n| per cycle | contender | client's CPU | servers' CPU | allocations | bytes allocated |"
        )?;
        writeln!(f, "|---|---|---|---|---|---|")?;
        for (Row { scenario, contender, .. }, cost) in costs {
            let [client, servers, allocations, bytes] = cost.cells();
            writeln!(
                f,
                "| {scenario} | {contender} | {client} | {servers} | {allocations} | {bytes} |"
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| scenario | contender | figure | ratio | commands per operation |")?;
        writeln!(f, "|---|---|---|---|---|")?;
        for Row { scenario, contender, figure, ratio, calls, .. } in &self.rows {
            writeln!(f, "| {scenario} | {contender} | {figure} | {ratio} | {calls} |")?;
        }
        self.write_costs(f)?;
        write!(f, "\n{NOTES}")?;
        if self.warnings.is_empty() {
            return Ok(());
        }
        write!(f, "\n- **Other work ran on the machine, so do not rely on these figures**: ")?;
        write!(f, "{}.", self.warnings.join("; "))
    }
}

/// The result of one contender in one scenario.
#[derive(Default)]
pub struct Row {
    scenario: String,
    pub contender: String,
    figure: String,
    ratio: String,
    calls: String,
    cost: Option<Cost>,
    /// The row's bar in the chart, if it has one.
    pub bar: Option<Bar>,
    has_failed: bool,
}

impl Row {
    pub fn new(scenario: &str, kind: Kind, figure: String) -> Self {
        let (scenario, contender) = (scenario.to_owned(), kind.name().to_owned());
        Self { scenario, contender, figure, ..Self::default() }
    }

    pub fn failed(scenario: &str, reason: &str) -> Self {
        let figure = format!("**failed**: {reason}");
        Self { scenario: scenario.to_owned(), figure, has_failed: true, ..Self::default() }
    }

    /// Adds a ratio to the reference named `to`.
    pub fn ratio(mut self, ratio: &Ratio, to: &str) -> Self {
        let more = ratio.describe(to);
        self.ratio = if self.ratio.is_empty() { more } else { format!("{}, {more}", self.ratio) };
        self
    }

    pub fn calls(mut self, calls: &Calls, operations: u64, kind: Kind) -> Self {
        self.calls = calls.per(operations, kind);
        self
    }

    pub fn cost(mut self, cost: &Cost) -> Self {
        self.cost = Some(cost.clone());
        self
    }

    pub fn bar(mut self, bar: Bar) -> Self {
        self.bar = Some(bar);
        self
    }
}

const NOTES: &str = "\
- Contenders run in rounds, in an order that rotates. Figures are medians over the rounds. A ratio is the median of the
  per-round ratios, so it may differ from the quotient of the figures. Brackets give the 10th to the 90th percentile,
  which for fewer than ten rounds is the minimum to the maximum.
- Round trips: a proxy delays each direction by 5 ms, and the `PING` passes through the same proxy. A hand-over lasts
  from the start of the release until the waiter, which has waited for 50 to 150 ms, holds the lock.
- Fairness: a proxy delays each direction by 1 ms. The clients are threads of one process, each with its own runtime and
  connections. Shares are those of the round with the smallest share. The longest wait is that of all rounds. A wait
  still pending at the end of a round counts until then, so no wait exceeds a round. The ratio is of holds per second.
- Each task acquires and releases its own key repeatedly. The p50 is the caller's time from the start of the acquire to
  the end of the release or drop. `cycle` is the time of a whole lap, until no key is locked, divided by its cycles, so
  it includes background work. Throughput includes background work too.
- Client CPU time, allocations and bytes cover this whole process, including background work. Server CPU time is summed
  over all servers. Allocations are counted in a separate, untimed lap.
- `bare`: `SET key token NX PX` and `EVALSHA` of a compare-and-delete on one shared multiplexed connection. On a quorum
  it sends to all nodes at once and continues at a majority. It waits by retrying without a delay. All contenders use
  `TCP_NODELAY`, except for `rslock (Nagle)` and `redlatch (pool)`, which have the default socket options of redis-rs.
- `redlatch (pool)`: a deadpool-redis pool with its default settings, so without release notices. All other rows of
  redlatch are for URLs.
- `bare (again)`: a second, identical client. The distance of its ratios from 1 shows the measurement noise.
- spawned: the caller is a task on a multi-threaded runtime; `tokio::main`: it is the main function of that runtime;
  one thread: it is the main function of a current-thread runtime.
- `redlatch (drop)`: the guard is dropped instead of released.
- `redlatch (blocking)`: a plain thread that calls `blocking_acquire` and `blocking_release`.
- Commands are the counts of `INFO commandstats`, summed over all nodes that are not hung and divided by the operations:
  first those sent by clients, then in brackets those called by scripts. Counts per hand-over, per guard or in all
  include only commands sent by clients.
- Readers: the count includes the measured reader, and the others hold the key throughout. The looping readers each have
  their own manager and hold time, so that their holds keep overlapping.
- 8 and 32 tasks: a proxy adds the delay that makes a `PING` take about 0.5 ms.
- Permit waiters: each client has its own manager, and the distant one is behind a proxy that delays each direction by
  1 ms. Its share is the last. A wait still pending at the end counts until then. Of 1,024 permits, either another
  manager holds all but two throughout, or 1,280 tasks of the four clients hold them for 0.5 to 2 s each.
- Managers on one key: each locks it in a loop, and a proxy delays each direction by 1 ms.
- Queued readers: they share a manager, and wait for 300 ms behind a writer. The time lasts from the start of its
  release until the last reader holds the lock.
- A herd's ideal is the sum of the measured hold times, because a 1 ms timer takes longer than 1 ms.";
