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
const MOST_MET: usize = 32;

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
    pub(crate) fn read(info: &str) -> Self {
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
        // Some services that are no single server put zeros there.
        let id = field("run_id:").map(str::trim).filter(|id| id.bytes().any(|byte| byte != b'0'));
        let seconds = field("uptime_in_seconds:").and_then(|it| it.trim().parse::<i64>().ok());
        let at_least = |seconds: i64| u64::try_from(seconds.saturating_sub(1)).unwrap_or_default();
        Self { id: id.map(str::to_owned), uptime: seconds.map(at_least).map(Duration::from_secs) }
    }
}

/// The runs that were met, by the names of their nodes.
#[derive(Debug, Default)]
pub(crate) struct Runs(Mutex<BTreeMap<Arc<str>, Vec<Met>>>);

#[derive(Debug)]
struct Met {
    id: String,
    /// When it was met, and how long it had been up by then: its start may lie before our clock's.
    at: Instant,
    uptime: Duration,
}

/// What a name leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behind {
    /// A server: another run means that it has restarted, or that another has taken its place.
    OneServer,
    /// Servers that take one another's places, and that may have been up for long before.
    Several,
}

impl Runs {
    /// What all managers of this process have met.
    #[cfg(not(test))]
    pub(crate) fn of_this_process() -> Arc<Self> {
        static MET: std::sync::LazyLock<Arc<Runs>> = std::sync::LazyLock::new(Arc::default);
        MET.clone()
    }

    /// In the simulation, each manager is taken for a process of its own.
    #[cfg(test)]
    pub(crate) fn of_this_process() -> Arc<Self> {
        Arc::default()
    }

    /// How long the run must not vote yet, if none may before it is so old. `Err`: it does not tell its age.
    pub(crate) fn quarantine(
        &self,
        node: &Arc<str>,
        behind: Behind,
        run: &Run,
        length: Duration,
    ) -> Result<Option<Instant>, Ageless> {
        let uptime = run.uptime.ok_or(Ageless)?;
        let now = Instant::now();
        let until = |at: Instant, uptime| length.checked_sub(uptime).map(|left| at + left);
        let Some(id) = &run.id else { return Ok(until(now, uptime)) };
        let mut all = lock(&self.0);
        let met = all.entry(node.clone()).or_default();
        if let Some(met) = met.iter().find(|met| met.id == *id) {
            return Ok(until(met.at, met.uptime));
        }
        let has_restarted = behind == Behind::OneServer && !met.is_empty();
        let uptime = if has_restarted { Duration::ZERO } else { uptime };
        if met.len() == MOST_MET {
            met.remove(0);
        }
        met.push(Met { id: id.clone(), at: now, uptime });
        Ok(until(now, uptime))
    }
}

/// That a server does not tell how long it has been up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ageless;

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_secs(60);

    fn run(id: &str, uptime: &str) -> Run {
        Run::read(&format!("# Server\r\nrun_id:{id}\r\nuptime_in_seconds:{uptime}\r\n"))
    }

    /// The seconds for which the run must not vote yet.
    fn left(runs: &Runs, behind: Behind, run: &Run) -> u64 {
        let until = runs.quarantine(&"a:1".into(), behind, run, LENGTH).unwrap();
        until.map_or(0, |until| until.saturating_duration_since(Instant::now()).as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_that_follows_another_counts_from_the_first_connection() {
        let (runs, old, new) = (Runs::default(), run("aa", "9999"), run("bb", "9999"));
        assert_eq!(left(&runs, Behind::OneServer, &old), 0, "it is met for the first time");
        assert_eq!(left(&runs, Behind::OneServer, &new), 60);
        tokio::time::advance(Duration::from_secs(20)).await;
        assert_eq!(left(&runs, Behind::OneServer, &new), 40, "later connections do not matter");
        assert_eq!(
            left(&runs, Behind::OneServer, &old),
            0,
            "behind a load balancer both are there"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_is_set_later_changes_nothing() {
        let runs = Runs::default();
        assert_eq!(left(&runs, Behind::OneServer, &run("aa", "11")), 50);
        assert_eq!(left(&runs, Behind::OneServer, &run("aa", "9999")), 50);
        assert_eq!(left(&runs, Behind::OneServer, &run("aa", "-9999")), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn a_negative_uptime_is_none() {
        assert_eq!(left(&Runs::default(), Behind::OneServer, &run("aa", "-3600")), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_a_masters_place_may_have_been_up_for_long() {
        let runs = Runs::default();
        assert_eq!(left(&runs, Behind::Several, &run("aa", "9999")), 0);
        assert_eq!(left(&runs, Behind::Several, &run("bb", "9999")), 0);
        assert_eq!(left(&runs, Behind::Several, &run("cc", "11")), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn without_an_id_the_uptime_decides_each_time() {
        for id in ["", "0000000000000000000000000000000000000000"] {
            let runs = Runs::default();
            assert_eq!(left(&runs, Behind::OneServer, &run(id, "11")), 50);
            assert_eq!(left(&runs, Behind::OneServer, &run(id, "9999")), 0);
        }
    }

    #[test]
    fn a_server_without_an_uptime_has_no_age() {
        let (runs, run) = (Runs::default(), Run::read("run_id:aa\r\n"));
        let age = runs.quarantine(&"a:1".into(), Behind::OneServer, &run, LENGTH);
        assert_eq!(age.unwrap_err(), Ageless);
    }
}
