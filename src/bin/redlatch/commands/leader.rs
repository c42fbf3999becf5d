//! `redlatch leader`: who leads.

use std::{
    fmt::{self, Display},
    time::Duration,
};

use redlatch::LockManager;
use serde::Serialize;
use tokio::{select, time::sleep};

use crate::{
    args::Options,
    exit::{self, Failure},
    output::{self, format::printable},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Tells who leads. Returns the exit code.
pub(crate) async fn leader(
    name: &str,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let current = LeaderReport::new(name, manager.election(name).leader().await?);
    output::report(&current, options);
    Ok(if current.term.is_some() { 0 } else { exit::FREE })
}

/// Tells who leads, and each change of that.
pub(crate) async fn watch(
    name: &str,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let election = manager.election(name);
    let current = LeaderReport::new(name, election.leader().await?);
    output::report(&current, options);
    let mut changes = election.observe();
    let mut last_reported = current;
    loop {
        // It tells of no vacancy before it has told of a leader, who may have resigned before it began.
        let is_vacant = changes.current().is_none();
        let next = select! {
            biased;
            change = changes.changed() => change?,
            () = sleep(POLL_INTERVAL), if is_vacant => match election.leader().await {
                Ok(leader) => leader,
                // An outage changes nothing.
                Err(_) => continue,
            },
        };
        let next = LeaderReport::new(name, next);
        // It begins with the leader that is known already.
        if next != last_reported {
            output::report(&next, options);
            last_reported = next;
        }
    }
}

/// A leader as it can be shown.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct LeaderReport {
    election: String,
    leader: Option<String>,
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
                write!(f, "{election} is led by somebody without a name, term {term}")
            }
            (_, None) => write!(f, "{election} has no leader"),
        }
    }
}
