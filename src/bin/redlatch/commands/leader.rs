//! `redlatch leader`: shows the leader of an election.

use std::{
    fmt::{self, Display},
    mem,
    time::Duration,
};

use redlatch::LockManager;
use serde::Serialize;
use tokio::{select, time::sleep};

use crate::{
    args::Options,
    exit::{self, Failure},
    output::{
        self,
        event::Event,
        format::{error_chain, printable},
        reporter::Reporter,
    },
};

/// The time between queries while there is no leader.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between queries while there is a leader. These only detect an outage.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Prints the current leader, and returns the exit code.
pub(super) async fn leader(
    name: &str,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let current = LeaderReport::new(name, manager.election(name).leader().await?);
    output::print_report(&current, options);
    Ok(if current.term.is_some() { 0 } else { exit::FREE })
}

/// Prints the current leader, then each change. Warns once for each outage, during which the last leader printed may be outdated.
pub(super) async fn watch(
    name: &str,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> Result<u8, Failure> {
    let election = manager.election(name);
    let current = LeaderReport::new(name, election.leader().await?);
    output::print_report(&current, options);
    let mut changes = election.observe();
    let (mut last_reported, mut has_warned) = (current, false);
    loop {
        // `changes` reports that there is no leader only after it has reported a leader. If the leader printed above
        // resigned before `changes` started, that would go unnoticed, so also poll while `changes` has no leader.
        let has_no_leader = changes.current().is_none();
        let interval = if has_no_leader { POLL_INTERVAL } else { OUTAGE_CHECK_INTERVAL };
        let next = select! {
            biased;
            change = changes.changed() => change?,
            () = sleep(interval) => {
                let queried = election.leader().await;
                let had_warned = mem::replace(&mut has_warned, queried.is_err());
                match queried {
                    Ok(leader) if has_no_leader => leader,
                    Err(error) if !had_warned => {
                        reporter.emit(&outage_warning(name, &error));
                        continue;
                    }
                    // While `changes` has a leader, a printed result could overtake its next changes.
                    _ => continue,
                }
            }
        };
        // The next line can become outdated too, even before the next query.
        has_warned = false;
        let next = LeaderReport::new(name, next);
        // Skip duplicates: the first item from `changes` is usually the leader that was printed above.
        if next != last_reported {
            output::print_report(&next, options);
            last_reported = next;
        }
    }
}

fn outage_warning(name: &str, error: &redlatch::Error) -> Event {
    let (name, cause) = (printable(name), error_chain(error));
    let message =
        format!("cannot query the leader of {name}, so the last line may be outdated: {cause}");
    Event::Warning { message }
}

/// The leader of an election, as text or JSON.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct LeaderReport {
    election: String,
    leader: Option<String>,
    /// The leader's fencing token, or `None` if there is no leader.
    term: Option<u64>,
}

impl LeaderReport {
    fn new(election: &str, leader: Option<redlatch::Leader>) -> Self {
        Self {
            election: election.to_owned(),
            leader: leader.as_ref().and_then(|leader| leader.name().map(str::to_owned)),
            term: leader.map(|leader| leader.term().get()),
        }
    }
}

impl Display for LeaderReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let election = printable(&self.election);
        match (&self.leader, self.term) {
            (Some(name), Some(term)) => write!(f, "{election} is led by {name}, term {term}"),
            (None, Some(term)) => {
                write!(f, "{election} is led by an unnamed holder, term {term}")
            }
            (_, None) => write!(f, "{election} has no leader"),
        }
    }
}
