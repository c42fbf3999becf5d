//! Fault injection: suspends, kills and restarts servers, cuts their connections and flushes their scripts. It also
//! degrades nodes, which means that their proxies make them slow, throttled or erroring for several seconds.

use std::{
    fmt,
    time::{Duration, Instant},
};

use redlatch_bench::{Outcome, servers::Server};
use tokio::time::sleep;

use crate::{
    proxy::{Fault, Proxy},
    random::Random,
    survival::{SETUP_TIMEOUT, Survival},
    worker::MAX_TTL,
};

/// Injects random faults. At most two nodes are suspended, down or degraded at a time, so a majority is always healthy.
pub struct Chaos {
    servers: Vec<Server>,
    /// The proxy of each server.
    proxies: Vec<Proxy>,
    random: Random,
    down: Option<Down>,
    /// Set while one node is degraded and the other faults continue.
    degraded_until: Option<Instant>,
    next_stretch: Instant,
    /// Whether the last stretch with degraded nodes excluded all other faults.
    was_alone: bool,
    alone_faults: FaultCycle,
    mixed_faults: FaultCycle,
    stops: usize,
    restarts: usize,
    cuts: usize,
    flushes: usize,
    slow: usize,
    throttled: usize,
    erroring: usize,
}

/// A killed server. It restarts only after every lock that it voted for has expired. An earlier restart would let it
/// grant such a lock again, which no quorum algorithm can prevent.
struct Down {
    index: usize,
    until: Instant,
}

/// Takes the proxy's faults in turn, so that a short run has all of them.
struct FaultCycle(usize);

impl FaultCycle {
    fn next_fault(&mut self) -> Fault {
        self.0 += 1;
        [Fault::Slow, Fault::Throttled, Fault::Erroring][self.0 % 3]
    }
}

impl Chaos {
    pub fn new(servers: Vec<Server>, proxies: Vec<Proxy>) -> Self {
        let mut random = Random::new(usize::from(u16::MAX));
        let first = random.below(3);
        Self {
            servers,
            proxies,
            random,
            down: None,
            degraded_until: None,
            next_stretch: Instant::now(),
            was_alone: false,
            alone_faults: FaultCycle(first),
            mixed_faults: FaultCycle(first + 1),
            stops: 0,
            restarts: 0,
            cuts: 0,
            flushes: 0,
            slow: 0,
            throttled: 0,
            erroring: 0,
        }
    }

    /// Injects faults for `length`, and leaves all servers running. Poll this on the main thread, because it starts
    /// servers.
    pub async fn run(&mut self, length: Duration, survival: &mut Survival) -> Outcome<()> {
        let end = Instant::now() + length;
        while Instant::now() < end {
            self.degrade(end, survival).await;
            sleep(self.random.millis(50, 600)).await;
            match self.random.below(10) {
                0..4 => self.stop().await?,
                4..7 => self.cut().await?,
                7..9 => self.flush()?,
                _ if self.down.is_none() => self.kill().await?,
                _ => {}
            }
            self.restart(Instant::now())?;
            self.recover(Instant::now());
            self.proxies.iter_mut().try_for_each(Proxy::check)?;
        }
        if let Some(down) = &self.down {
            sleep(down.until.saturating_duration_since(Instant::now())).await;
            self.restart(Instant::now())?;
        }
        Ok(())
    }

    /// Starts a stretch with degraded nodes if one is due. At most every second one excludes all other faults.
    async fn degrade(&mut self, end: Instant, survival: &mut Survival) {
        let (now, length) = (Instant::now(), self.random.millis(4_000, 7_000));
        let is_due = self.degraded_until.is_none() && self.next_stretch <= now;
        if !is_due || now + SETUP_TIMEOUT + length + RECOVERY > end {
            return;
        }
        self.was_alone = !self.was_alone && self.down.is_none();
        if self.was_alone {
            self.degrade_alone(length, survival).await;
        } else {
            self.degrade_mixed(length);
        }
    }

    /// Degrades one or two nodes, and checks that auto-renewed locks survive.
    async fn degrade_alone(&mut self, length: Duration, survival: &mut Survival) {
        survival.acquire_before_fault().await;
        let (fault, first) =
            (self.alone_faults.next_fault(), self.random.below(self.servers.len()));
        for offset in 0..=self.random.below(MAX_FAULTY) {
            self.set_fault((first + offset) % self.servers.len(), fault);
        }
        survival.hold(&format!("a minority was {fault:?}"), length).await;
        survival.release();
        self.end_stretch();
    }

    /// Degrades one running node until [`recover`](Self::recover), so that a second one can still be suspended or down.
    fn degrade_mixed(&mut self, length: Duration) {
        let mut index = self.random.below(self.servers.len());
        if self.down.as_ref().is_some_and(|down| down.index == index) {
            index = (index + 1) % self.servers.len();
        }
        let fault = self.mixed_faults.next_fault();
        self.set_fault(index, fault);
        self.degraded_until = Some(Instant::now() + length);
    }

    fn set_fault(&mut self, index: usize, fault: Fault) {
        self.proxies[index].set_fault(Some(fault));
        match fault {
            Fault::Slow => self.slow += 1,
            Fault::Throttled => self.throttled += 1,
            Fault::Erroring => self.erroring += 1,
        }
    }

    fn recover(&mut self, now: Instant) {
        if self.degraded_until.take_if(|until| *until <= now).is_some() {
            self.end_stretch();
        }
    }

    fn end_stretch(&mut self) {
        self.proxies.iter().for_each(|proxy| proxy.set_fault(None));
        self.next_stretch = Instant::now() + self.random.millis(1_000, 6_000);
    }

    /// Suspends up to two servers. The duration ranges from below the node timeout to above the shorter TTLs.
    async fn stop(&mut self) -> Outcome<()> {
        let faulty = usize::from(self.down.is_some()) + usize::from(self.degraded_until.is_some());
        let max_count = MAX_FAULTY - faulty;
        if max_count == 0 {
            return Ok(());
        }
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

    async fn kill(&mut self) -> Outcome<()> {
        let index = self.random.below(self.servers.len());
        self.servers[index].kill();
        self.down = Some(Down { index, until: Instant::now() + MAX_TTL + MARGIN });
        Ok(self.proxies[index].refuse().await?)
    }

    fn restart(&mut self, now: Instant) -> Outcome<()> {
        if let Some(down) = self.down.take_if(|down| down.until <= now) {
            self.servers[down.index].restart()?;
            self.proxies[down.index].listen()?;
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
        let Self { stops, restarts, cuts, flushes, slow, throttled, erroring, .. } = self;
        write!(f, "{stops} stops, {restarts} restarts empty, ")?;
        write!(f, "{cuts} times all connections of a server cut, {flushes} script flushes, ")?;
        write!(f, "{slow} times a node slow, {throttled} throttled, {erroring} erroring")
    }
}

/// The largest minority of the nodes.
const MAX_FAULTY: usize = (crate::NODES - 1) / 2;
/// The time without degraded nodes at the end of a run. Releases that such a node has missed are retried with a
/// back-off, and `close` does not wait for a minority, so their keys would otherwise count as left behind.
const RECOVERY: Duration = Duration::from_secs(4);
/// Covers the clients' clock drift allowance, with time to spare.
const MARGIN: Duration = Duration::from_secs(1);
