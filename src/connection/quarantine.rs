//! The runs of servers: since when each has been up, so that one which has restarted does not vote before all that it
//! may have forgotten has ended.
//!
//! A server says how long it has been up, but that is its wall clock of now minus that of its start. If the machine came
//! up with a clock that was slow and was set right later, the server claims hours in its first second; if the clock was
//! set back, less than nothing. `INFO` has nothing better: its other times are readings of the same clock, the CPU time
//! grows only with work, and `CONFIG RESETSTAT` clears what is counted. Two things are certain all the same:
//!
//! - Each run has a random ID. Where this process has met another run before, the server has restarted since. Then the
//!   time counts by our own clock from the first connection to the new run, whatever the server claims.
//! - What was found out about a run stays, whatever its clock does later.
//!
//! A process that meets a server for the first time has nothing but its claim, and believes it. If it counted by its own
//! clock instead, a command that runs for a second would never get a lock, on any server. So such a process can be
//! deceived by a clock that was set forward after the server had started: a limit that the promises name.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::Instant;

use crate::rt::lock;

/// How many runs are remembered of a node: more than there are servers behind a load balancer, of which each connection
/// may meet another.
const MAX_KNOWN_RUNS: usize = 32;

/// What a server says of its present run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Run {
    /// A random number made at the start. `None`: it does not tell.
    pub(crate) id: Option<String>,
    uptime: Option<Duration>,
}

impl Run {
    /// Reads what `INFO` says.
    ///
    /// The uptime is the difference of two readings in whole seconds, which is almost a second too much if the server came
    /// up late in one. It is negative where the clock was set back: then nobody knows more than that the server is up.
    pub(crate) fn parse(info: &str) -> Self {
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
        // Some services that are no single server put zeros there.
        let id = field("run_id:").map(str::trim).filter(|id| id.bytes().any(|byte| byte != b'0'));
        let seconds =
            field("uptime_in_seconds:").and_then(|value| value.trim().parse::<i64>().ok());
        let lower_bound =
            |seconds: i64| u64::try_from(seconds.saturating_sub(1)).unwrap_or_default();
        Self {
            id: id.map(str::to_owned),
            uptime: seconds.map(lower_bound).map(Duration::from_secs),
        }
    }
}

/// The runs that were met, by the names of their nodes.
#[derive(Debug, Default)]
pub(crate) struct RestartTracker(Mutex<BTreeMap<Arc<str>, Vec<KnownRun>>>);

#[derive(Debug)]
struct KnownRun {
    id: String,
    /// When it was met, and how long it had been up by then: its start may lie before our clock's.
    first_seen: Instant,
    uptime: Duration,
}

/// What a name leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topology {
    /// A server: another run means that it has restarted, or that another has taken its place.
    SingleServer,
    /// Servers that take one another's places, and that may have been up for long before.
    Failover,
}

impl RestartTracker {
    /// What all managers of this process have met.
    #[cfg(not(test))]
    pub(crate) fn global() -> Arc<Self> {
        static GLOBAL: std::sync::LazyLock<Arc<RestartTracker>> =
            std::sync::LazyLock::new(Arc::default);
        GLOBAL.clone()
    }

    /// In the simulation, each manager is taken for a process of its own.
    #[cfg(test)]
    pub(crate) fn global() -> Arc<Self> {
        Arc::default()
    }

    /// How long the run must not vote yet, if none may before it is so old. `Err`: it does not tell its age.
    pub(crate) fn quarantined_until(
        &self,
        node: &Arc<str>,
        topology: Topology,
        run: &Run,
        duration: Duration,
    ) -> Result<Option<Instant>, UptimeUnknown> {
        let uptime = run.uptime.ok_or(UptimeUnknown)?;
        let now = Instant::now();
        let until = |first_seen: Instant, uptime| {
            duration.checked_sub(uptime).map(|remaining| first_seen + remaining)
        };
        let Some(id) = &run.id else { return Ok(until(now, uptime)) };
        let mut by_node = lock(&self.0);
        let known = by_node.entry(node.clone()).or_default();
        if let Some(known) = known.iter().find(|known| known.id == *id) {
            return Ok(until(known.first_seen, known.uptime));
        }
        let has_restarted = topology == Topology::SingleServer && !known.is_empty();
        let uptime = if has_restarted { Duration::ZERO } else { uptime };
        if known.len() == MAX_KNOWN_RUNS {
            known.remove(0);
        }
        known.push(KnownRun { id: id.clone(), first_seen: now, uptime });
        Ok(until(now, uptime))
    }
}

/// That a server does not tell how long it has been up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UptimeUnknown;

#[cfg(test)]
mod tests {
    use super::*;

    const QUARANTINE: Duration = Duration::from_secs(60);

    fn run(id: &str, uptime: &str) -> Run {
        Run::parse(&format!("# Server\r\nrun_id:{id}\r\nuptime_in_seconds:{uptime}\r\n"))
    }

    /// The seconds for which the run must not vote yet.
    fn remaining(tracker: &RestartTracker, topology: Topology, run: &Run) -> u64 {
        let until = tracker.quarantined_until(&"a:1".into(), topology, run, QUARANTINE).unwrap();
        until.map_or(0, |until| until.saturating_duration_since(Instant::now()).as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_that_follows_another_counts_from_the_first_connection() {
        let (tracker, old, new) = (RestartTracker::default(), run("aa", "9999"), run("bb", "9999"));
        assert_eq!(
            remaining(&tracker, Topology::SingleServer, &old),
            0,
            "it is met for the first time"
        );
        assert_eq!(remaining(&tracker, Topology::SingleServer, &new), 60);
        tokio::time::advance(Duration::from_secs(20)).await;
        assert_eq!(
            remaining(&tracker, Topology::SingleServer, &new),
            40,
            "later connections do not matter"
        );
        assert_eq!(
            remaining(&tracker, Topology::SingleServer, &old),
            0,
            "behind a load balancer both are there"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_is_set_later_changes_nothing() {
        let tracker = RestartTracker::default();
        assert_eq!(remaining(&tracker, Topology::SingleServer, &run("aa", "11")), 50);
        assert_eq!(remaining(&tracker, Topology::SingleServer, &run("aa", "9999")), 50);
        assert_eq!(remaining(&tracker, Topology::SingleServer, &run("aa", "-9999")), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn a_negative_uptime_is_none() {
        assert_eq!(
            remaining(&RestartTracker::default(), Topology::SingleServer, &run("aa", "-3600")),
            60
        );
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_a_masters_place_may_have_been_up_for_long() {
        let tracker = RestartTracker::default();
        assert_eq!(remaining(&tracker, Topology::Failover, &run("aa", "9999")), 0);
        assert_eq!(remaining(&tracker, Topology::Failover, &run("bb", "9999")), 0);
        assert_eq!(remaining(&tracker, Topology::Failover, &run("cc", "11")), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn without_an_id_the_uptime_decides_each_time() {
        for id in ["", "0000000000000000000000000000000000000000"] {
            let tracker = RestartTracker::default();
            assert_eq!(remaining(&tracker, Topology::SingleServer, &run(id, "11")), 50);
            assert_eq!(remaining(&tracker, Topology::SingleServer, &run(id, "9999")), 0);
        }
    }

    #[test]
    fn a_server_without_an_uptime_has_no_age() {
        let (tracker, run) = (RestartTracker::default(), Run::parse("run_id:aa\r\n"));
        let result =
            tracker.quarantined_until(&"a:1".into(), Topology::SingleServer, &run, QUARANTINE);
        assert_eq!(result.unwrap_err(), UptimeUnknown);
    }
}
