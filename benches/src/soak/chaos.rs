//! Fault injection: suspends, kills and restarts servers, cuts their connections and flushes their scripts.

use std::{
    fmt,
    time::{Duration, Instant},
};

use redlatch_bench::{Outcome, servers::Server};
use tokio::time::sleep;

use crate::{random::Random, worker::MAX_TTL};

/// Injects random faults. At most two servers are suspended or down at a time, so a majority is always running.
pub struct Chaos {
    servers: Vec<Server>,
    random: Random,
    down: Option<Down>,
    stops: usize,
    restarts: usize,
    cuts: usize,
    flushes: usize,
}

/// A killed server. It restarts only after every lock that it voted for has expired. An earlier restart would let it
/// grant such a lock again, which no quorum algorithm can prevent.
struct Down {
    index: usize,
    until: Instant,
}

impl Chaos {
    pub fn new(servers: Vec<Server>) -> Self {
        let random = Random::new(usize::from(u16::MAX));
        Self { servers, random, down: None, stops: 0, restarts: 0, cuts: 0, flushes: 0 }
    }

    /// Injects faults for `length`, and leaves all servers running. Poll this on the main thread, because it starts
    /// servers.
    pub async fn run(&mut self, length: Duration) -> Outcome<()> {
        let started = Instant::now();
        while started.elapsed() < length {
            sleep(self.random.millis(50, 600)).await;
            match self.random.below(10) {
                0..4 => self.stop().await?,
                4..7 => self.cut().await?,
                7..9 => self.flush()?,
                _ if self.down.is_none() => self.kill(),
                _ => {}
            }
            self.restart(Instant::now())?;
        }
        if let Some(down) = &self.down {
            sleep(down.until.saturating_duration_since(Instant::now())).await;
            self.restart(Instant::now())?;
        }
        Ok(())
    }

    /// Suspends one or two servers. The duration ranges from below the node timeout to above the shorter TTLs.
    async fn stop(&mut self) -> Outcome<()> {
        let max_count = if self.down.is_some() { 1 } else { 2 };
        let (count, length) = (1 + self.random.below(max_count), self.random.millis(20, 1_500));
        self.stops += count;
        let first = self.random.below(self.servers.len());
        let stopped: Vec<_> =
            self.running(first, count).map(Server::stop).collect::<Outcome<_>>()?;
        sleep(length).await;
        drop(stopped);
        Ok(())
    }

    /// Kills all client connections on some servers, up to five times in quick succession.
    async fn cut(&mut self) -> Outcome<()> {
        let count = 1 + self.random.below(self.servers.len());
        for _ in 0..=self.random.below(5) {
            for kind in ["normal", "pubsub"] {
                self.send(count, &["CLIENT", "KILL", "TYPE", kind])?;
            }
            self.cuts += count;
            sleep(self.random.millis(1, 40)).await;
        }
        Ok(())
    }

    /// Flushes the script cache of some servers.
    fn flush(&mut self) -> Outcome<()> {
        let count = 1 + self.random.below(self.servers.len());
        self.flushes += count;
        self.send(count, &["SCRIPT", "FLUSH"])
    }

    fn kill(&mut self) {
        let index = self.random.below(self.servers.len());
        self.servers[index].kill();
        self.down = Some(Down { index, until: Instant::now() + MAX_TTL + MARGIN });
    }

    fn restart(&mut self, now: Instant) -> Outcome<()> {
        if let Some(down) = self.down.take_if(|down| down.until <= now) {
            self.servers[down.index].restart()?;
            self.restarts += 1;
        }
        Ok(())
    }

    /// Sends a command to `count` running servers, or to all of them if fewer are running.
    fn send(&mut self, count: usize, command: &[&str]) -> Outcome<()> {
        let first = self.random.below(self.servers.len());
        for server in self.running(first, count) {
            let client = redis::Client::open(server.url())?;
            let mut connection = client.get_connection_with_timeout(Duration::from_secs(5))?;
            redis::cmd(command[0]).arg(&command[1..]).query::<redis::Value>(&mut connection)?;
        }
        Ok(())
    }

    /// Up to `count` consecutive running servers, starting at `first` and wrapping around.
    fn running(&self, first: usize, count: usize) -> impl Iterator<Item = &Server> {
        let down = self.down.as_ref().map(|down| down.index);
        let all = self.servers.iter().enumerate();
        let up = all.filter(move |(index, _)| Some(*index) != down).map(|(_, server)| server);
        let count = count.min(up.clone().count());
        up.cycle().skip(first).take(count)
    }
}

impl fmt::Display for Chaos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { stops, restarts, cuts, flushes, .. } = self;
        write!(f, "{stops} stops, {restarts} restarts empty, ")?;
        write!(f, "{cuts} times all connections of a server cut, {flushes} script flushes")
    }
}

/// Covers the clients' clock drift allowance, with time to spare.
const MARGIN: Duration = Duration::from_secs(1);
