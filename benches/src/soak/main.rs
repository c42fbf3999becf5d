//! The soak test, on a quorum of five servers. First, each server is restarted in turn while contended locks are renewed.
//! Then managers lock a few dozen keys while the servers are suspended, killed and disconnected, have their scripts
//! flushed, and are made slow, throttled or erroring by a proxy. `scripts/soak` builds and runs it, and its header lists
//! the conditions under which it fails.

mod chaos;
mod checker;
mod leftovers;
mod proxy;
mod random;
#[path = "../../../tests/simulation/rng.rs"]
mod rng;
mod rolling;
mod survival;
mod tally;
mod worker;

use std::{
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use redlatch::LockManager;
use redlatch_bench::{Outcome, servers::Server};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    chaos::Chaos, checker::Checker, proxy::Proxy, survival::Survival, tally::Tally, worker::Worker,
};

fn main() -> ExitCode {
    let seconds = match std::env::args().nth(1).map(|seconds| seconds.parse()) {
        None => 600,
        Some(Ok(seconds)) => seconds,
        Some(Err(_not_a_number)) => {
            eprintln!("usage: soak [SECONDS]");
            return ExitCode::from(64);
        }
    };
    soak(Duration::from_secs(seconds)).unwrap_or_else(|error| {
        eprintln!("soak: {error}");
        ExitCode::FAILURE
    })
}

/// Runs the soak test. The servers are started on this thread, so they are killed however it exits.
fn soak(length: Duration) -> Outcome<ExitCode> {
    let runtime = tokio::runtime::Runtime::new()?;
    let servers = (0..NODES).map(|_| Server::start()).collect::<Outcome<Vec<_>>>()?;
    runtime.block_on(async {
        let mut interrupted = signal(SignalKind::interrupt())?;
        let mut terminated = signal(SignalKind::terminate())?;
        tokio::select! {
            code = run(length, servers) => code,
            _ = interrupted.recv() => Ok(ExitCode::from(130)),
            _ = terminated.recv() => Ok(ExitCode::from(143)),
        }
    })
}

async fn run(length: Duration, mut servers: Vec<Server>) -> Outcome<ExitCode> {
    let urls: Vec<_> = servers.iter().map(Server::url).collect();
    let proxies = servers.iter().map(|server| Proxy::start(server.address()));
    let mut proxies = proxies.collect::<std::io::Result<Vec<_>>>()?;
    let managers =
        (0..MANAGERS).map(|_| manager(&proxies)).collect::<redlatch::Result<Vec<_>>>()?;
    for manager in &managers {
        manager.ping().await; // connects, so that the initial memory figure includes the connections
    }
    let (checker, tally) = (Arc::new(Checker::default()), Arc::new(Tally::default()));
    let memory_at_start = memory("VmRSS:");
    let [mut restarted, mut degraded] =
        [(); 2].map(|()| Survival::new(managers.clone(), checker.clone()));
    rolling::restart_each(&mut servers, &mut proxies, &mut restarted).await?;
    let workers = spawn_workers(&managers, Instant::now() + length, &checker, &tally);
    let mut chaos = Chaos::new(servers, proxies);
    chaos.run(length, &mut degraded).await?;
    join_workers(workers, &checker).await;
    let unreleased = close(&managers).await;
    sleep(worker::MAX_FORGOTTEN_TTL * 2).await;
    let left = leftovers::count(&urls)?;
    if checker.reader_overlaps() == 0 {
        checker.report_violation("no two readers ever held a key together");
    }
    let violations = checker.violations();
    let rows = [
        ("seconds", length.as_secs().to_string()),
        ("acquisitions", tally.acquisitions.to_string()),
        ("acquisitions by readers", tally.readers.to_string()),
        ("readers that overlapped another", checker.reader_overlaps().to_string()),
        ("contended", tally.contended.to_string()),
        ("unavailable", tally.unavailable.to_string()),
        ("too late to be valid", tally.expired.to_string()),
        ("cancelled", tally.cancelled.to_string()),
        ("losses", tally.losses.to_string()),
        ("faults", chaos.to_string()),
        ("renewed locks in the rolling restart", restarted.to_string()),
        ("renewed locks with a degraded minority", degraded.to_string()),
        ("violations", violations.to_string()),
        ("unreleased at close", unreleased.to_string()),
        ("keys left", left.to_string()),
        ("memory at start", memory_at_start),
        ("memory at end", memory("VmRSS:")),
        ("peak memory", memory("VmHWM:")),
    ];
    print_table(&rows);
    Ok(if violations == 0 && left == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print_table(rows: &[(&str, String)]) {
    println!("| figure | value |\n|---|---|");
    for (figure, value) in rows {
        println!("| {figure} | {value} |");
    }
}

fn manager(proxies: &[Proxy]) -> redlatch::Result<LockManager> {
    let urls = proxies.iter().map(Proxy::url);
    LockManager::quorum(urls).key_prefix(PREFIX).node_timeout(NODE_TIMEOUT).build()
}

fn spawn_workers(
    managers: &[LockManager],
    deadline: Instant,
    checker: &Arc<Checker>,
    tally: &Arc<Tally>,
) -> JoinSet<()> {
    let mut workers = JoinSet::new();
    for number in 0..MANAGERS * TASKS {
        let worker = Worker::new(number, managers.to_vec(), checker.clone(), tally.clone());
        workers.spawn(worker.work(deadline));
    }
    workers
}

/// Waits for the workers to finish. A panic is a violation, and so is a hang, because all their waits have timeouts.
async fn join_workers(mut workers: JoinSet<()>, checker: &Checker) {
    let all = async {
        while let Some(end) = workers.join_next().await {
            if let Err(error) = end {
                checker.report_violation(&format!("a worker panicked: {error}"));
            }
        }
    };
    if timeout(Duration::from_secs(60), all).await.is_err() {
        checker.report_violation(&format!("{} workers hang", workers.len()));
        workers.abort_all();
    }
}

/// Closes all managers; returns how many locks they could not release in time.
async fn close(managers: &[LockManager]) -> usize {
    let mut unreleased = 0;
    for manager in managers {
        unreleased += manager.close().await;
    }
    unreleased
}

/// A memory figure of this process, which includes the proxies. `label` starts its line in `/proc/self/status`.
fn memory(label: &str) -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let size = status.lines().find_map(|line| line.strip_prefix(label));
    size.map_or_else(|| "unknown".to_owned(), |size| size.trim().to_owned())
}

const NODES: usize = 5;
const MANAGERS: usize = 4;
/// Per manager.
const TASKS: usize = 16;
const NODE_TIMEOUT: Duration = Duration::from_millis(200);
pub const PREFIX: &str = "soak:";
