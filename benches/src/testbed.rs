//! The servers that scenarios run against, one standalone and a quorum of five, and queries for their statistics.

use std::time::Duration;

use redis::aio::MultiplexedConnection;
use tokio::time::{Instant, sleep};

use crate::{Outcome, calls::Calls, delay::DelayProxy, measure::Samples, servers::Server};

pub struct Testbed {
    quick: bool,
    pub one: Group,
    pub five: Group,
}

impl Testbed {
    pub fn new(quick: bool) -> Outcome<Self> {
        Ok(Self { quick, one: Group::start(1)?, five: Group::start(5)? })
    }

    pub async fn connect(&mut self) -> Outcome<()> {
        self.one.connect().await?;
        self.five.connect().await
    }

    /// Empties all servers.
    pub async fn clear(&self) -> Outcome<()> {
        self.one.clear().await?;
        self.five.clear().await
    }

    /// Returns `quick` under `--quick`, and `full` otherwise.
    pub fn pick<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }
}

/// The servers that a lock is taken on: a single server or a quorum.
pub struct Group {
    pub servers: Vec<Server>,
    /// The URLs that contenders connect to.
    urls: Vec<String>,
    /// One proxy per server, if the contenders connect through proxies.
    proxies: Vec<DelayProxy>,
    /// One connection per server, for statistics and cleanup.
    admin_connections: Vec<MultiplexedConnection>,
}

impl Group {
    fn start(count: usize) -> Outcome<Self> {
        let servers: Vec<_> = (0..count).map(|_| Server::start()).collect::<Outcome<_>>()?;
        let urls = servers.iter().map(Server::url).collect();
        Ok(Self { servers, urls, proxies: Vec::new(), admin_connections: Vec::new() })
    }

    /// Starts servers that the contenders reach over TLS.
    pub async fn with_tls(count: usize) -> Outcome<Self> {
        let mut group = Self::start(count)?;
        group.urls = group.servers.iter().map(Server::open_tls).collect::<Outcome<_>>()?;
        group.connect().await?;
        Ok(group)
    }

    /// Starts servers that the contenders reach through proxies, which delay each direction by `delay`.
    pub async fn with_delay(count: usize, delay: Duration) -> Outcome<Self> {
        let mut group = Self::start(count)?;
        group.set_delay(delay)?;
        group.connect().await?;
        Ok(group)
    }

    /// Starts one server behind a proxy, whose delay is adjusted until a `PING` takes about `round_trip`. The proxy's
    /// threads and timers add some hundred microseconds, depending on the machine.
    pub async fn with_round_trip(round_trip: Duration) -> Outcome<Self> {
        let mut delay = round_trip / 4;
        let mut group = Self::with_delay(1, delay).await?;
        for _ in 0..CALIBRATION_STEPS {
            delay = (delay + round_trip / 2).saturating_sub(group.ping(101).await? / 2);
            group.set_delay(delay)?;
        }
        Ok(group)
    }

    fn set_delay(&mut self, delay: Duration) -> Outcome<()> {
        let proxy = |server: &Server| DelayProxy::start(server.address(), delay);
        self.proxies = self.servers.iter().map(proxy).collect::<Result<_, _>>()?;
        self.urls = self.proxies.iter().map(DelayProxy::url).collect();
        Ok(())
    }

    async fn connect(&mut self) -> Outcome<()> {
        for server in &self.servers {
            let client = redis::Client::open(server.url())?;
            self.admin_connections.push(client.get_multiplexed_async_connection().await?);
        }
        Ok(())
    }

    pub fn urls(&self) -> Vec<String> {
        self.urls.clone()
    }

    /// The median time of `count` `PING`s to the first server, on the path that the contenders use.
    pub async fn ping(&self, count: usize) -> Outcome<Duration> {
        let client = redis::Client::open(self.urls[0].as_str())?;
        let mut connection = client.get_multiplexed_async_connection().await?;
        let mut samples = Samples::default();
        for _ in 0..count {
            let begin = Instant::now();
            redis::cmd("PING").exec_async(&mut connection).await?;
            samples.push(begin.elapsed());
        }
        Ok(samples.p50())
    }

    /// The commands executed so far, summed over the servers that are not suspended.
    pub async fn calls(&self) -> Outcome<Calls> {
        let mut calls = Calls::default();
        for mut connection in self.live_connections() {
            let info: String =
                redis::cmd("INFO").arg("commandstats").query_async(&mut connection).await?;
            calls.add(&Calls::parse(&info));
        }
        Ok(calls)
    }

    /// The CPU time used so far, summed over the servers that are not suspended.
    pub async fn cpu_time(&self) -> Outcome<Duration> {
        let mut total = Duration::ZERO;
        for mut connection in self.live_connections() {
            let info: String = redis::cmd("INFO").arg("cpu").query_async(&mut connection).await?;
            total += parse_cpu_time(&info).ok_or("INFO cpu does not report the CPU time")?;
        }
        Ok(total)
    }

    /// Waits up to `SETTLE_TIMEOUT` for all keys of `owner` to be released. Returns how many are still locked.
    pub async fn settle(&self, owner: &str) -> Outcome<usize> {
        let begin = Instant::now();
        loop {
            let locked = self.locked(owner).await?;
            if locked == 0 || begin.elapsed() >= SETTLE_TIMEOUT {
                return Ok(locked);
            }
            // Background releases count towards the lap's time, so sleeping at once would inflate it.
            if begin.elapsed() >= BUSY_POLL_PERIOD {
                sleep(Duration::from_millis(2)).await;
            }
        }
    }

    /// Counts the keys of `owner`, excluding fencing counters. The owner is the part of the key before the first
    /// colon, usually a contender's name.
    pub async fn locked(&self, owner: &str) -> Outcome<usize> {
        let has_owner = |key: &&String| key.split(':').next() == Some(owner);
        let mut locked = 0;
        for mut connection in self.live_connections() {
            locked += locked_keys(&mut connection).await?.iter().filter(has_owner).count();
        }
        Ok(locked)
    }

    async fn clear(&self) -> Outcome<()> {
        for mut connection in self.live_connections() {
            redis::cmd("FLUSHALL").exec_async(&mut connection).await?;
        }
        Ok(())
    }

    fn live_connections(&self) -> impl Iterator<Item = MultiplexedConnection> {
        let admin_connections = self.servers.iter().zip(&self.admin_connections);
        admin_connections
            .filter(|(server, _)| !server.is_stopped())
            .map(|(_, connection)| connection.clone())
    }
}

fn parse_cpu_time(info: &str) -> Option<Duration> {
    let seconds = |name: &str| {
        let value = info.lines().find_map(|line| line.strip_prefix(name))?;
        Duration::try_from_secs_f64(value.trim().parse().ok()?).ok()
    };
    Some(seconds("used_cpu_sys:")? + seconds("used_cpu_user:")?)
}

async fn locked_keys(connection: &mut MultiplexedConnection) -> Outcome<Vec<String>> {
    let (mut cursor, mut locked) = (0_u64, Vec::new());
    loop {
        let scan = redis::cmd("SCAN").arg(cursor).arg("COUNT").arg(1_000).to_owned();
        let (next, keys): (u64, Vec<String>) = scan.query_async(connection).await?;
        locked.extend(keys.into_iter().filter(|key| !key.ends_with(":fence")));
        if next == 0 {
            return Ok(locked);
        }
        cursor = next;
    }
}

const CALIBRATION_STEPS: usize = 3;
/// Maximum wait for background releases.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long `settle` polls without sleeping. Background releases normally finish within this time.
const BUSY_POLL_PERIOD: Duration = Duration::from_millis(20);
