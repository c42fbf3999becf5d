//! A child process of the `herd-processes` scenario. It connects, prints `READY`, waits for a line from the parent,
//! runs its tasks, prints their timings, and then waits to be killed.

use std::{
    io::{BufRead, Read},
    process::ExitCode,
    time::Duration,
};

use tokio::{sync::oneshot, time::sleep};

use crate::{
    Outcome,
    contender::{Contender, Kind},
    measure::{all, machine_time},
};

/// The hidden subcommand that starts a child process.
pub const HERD: &str = "herd-child";

/// The arguments of a child process.
#[derive(Debug, PartialEq, Eq)]
pub struct Herd {
    pub kind: Kind,
    pub key: String,
    pub tasks: usize,
    pub urls: Vec<String>,
}

impl Herd {
    /// The inverse of [`parse`](Self::parse), preceded by the subcommand.
    pub fn to_args(&self) -> Vec<String> {
        let (name, tasks) = (self.kind.name().to_owned(), self.tasks.to_string());
        let mut args = vec![HERD.to_owned(), name, self.key.clone(), tasks];
        args.extend(self.urls.iter().cloned());
        args
    }

    pub fn parse(mut args: impl Iterator<Item = String>) -> Option<Self> {
        let (name, key, tasks) = (args.next()?, args.next()?, args.next()?);
        let kind = Kind::ALL.iter().copied().find(|kind| kind.name() == name)?;
        Some(Self { kind, key, tasks: tasks.parse().ok()?, urls: args.collect() })
    }
}

/// Timestamps of one task's turn at holding the lock, from [`machine_time`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    pub requested: Duration,
    pub acquired: Duration,
    pub release_started: Duration,
    pub end: Duration,
}

impl Turn {
    pub fn waited(&self) -> Duration {
        self.acquired - self.requested
    }

    pub fn held(&self) -> Duration {
        self.release_started - self.acquired
    }

    fn to_line(self) -> String {
        let times = [self.requested, self.acquired, self.release_started, self.end];
        times.map(|time| time.as_nanos().to_string()).join(" ")
    }

    pub fn parse(line: &str) -> Option<Self> {
        let nanos = line.split_whitespace().map(|word| word.parse().ok());
        let times: Vec<_> = nanos.map(|nanos| nanos.map(Duration::from_nanos)).collect();
        match times[..] {
            [Some(requested), Some(acquired), Some(release_started), Some(end)] => {
                Some(Self { requested, acquired, release_started, end })
            }
            _ => None,
        }
    }
}

pub fn herd_child(herd: &Herd) -> Outcome<ExitCode> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let contender = Contender::connect(herd.kind, &herd.urls).await?;
        let go = start_signal();
        println!("{READY}");
        go.await?;
        let tasks: Vec<_> =
            (0..herd.tasks).map(|_| take_turn(contender.clone(), herd.key.clone())).collect();
        for turn in all(tasks).await? {
            println!("{}", turn.to_line());
        }
        // Stay alive so that background releases can finish. The parent kills the children once all have reported.
        std::future::pending().await
    })
}

async fn take_turn(contender: Contender, key: String) -> Outcome<Turn> {
    let requested = machine_time();
    let lock = contender.acquire(&key).await?;
    let acquired = machine_time();
    sleep(HOLD).await;
    let release_started = machine_time();
    lock.release().await?;
    Ok(Turn { requested, acquired, release_started, end: machine_time() })
}

/// Resolves on the first line from the parent. Exits this process when the parent closes the pipe or dies.
fn start_signal() -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let (mut stdin, mut line) = (std::io::stdin().lock(), String::new());
        if stdin.read_line(&mut line).is_ok_and(|length| length > 0) {
            // The receiver is gone if setup failed.
            let _ = sender.send(());
        }
        let _ = stdin.read_to_end(&mut Vec::new());
        std::process::exit(1);
    });
    receiver
}

/// The line that a child prints once it has connected.
pub const READY: &str = "ready";
const HOLD: Duration = Duration::from_millis(1);
