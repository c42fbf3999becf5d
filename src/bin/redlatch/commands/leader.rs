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

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Tells who leads. Returns the exit code.
pub(crate) async fn leader(
    name: &str,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let now = Leader::new(name, manager.election(name).leader().await?);
    output::answer(&now, options);
    Ok(if now.term.is_some() { 0 } else { exit::FREE })
}

/// Tells who leads, and each change of that.
pub(crate) async fn watch(
    name: &str,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let election = manager.election(name);
    let now = Leader::new(name, election.leader().await?);
    output::answer(&now, options);
    let mut changes = election.observe();
    let mut told = now;
    loop {
        // It tells of no vacancy before it has told of a leader, who may have resigned before it began.
        let is_vacant = changes.current().is_none();
        let next = select! {
            biased;
            change = changes.changed() => change?,
            () = sleep(LOOK_EVERY), if is_vacant => match election.leader().await {
                Ok(leader) => leader,
                // An outage changes nothing.
                Err(_) => continue,
            },
        };
        let next = Leader::new(name, next);
        // It begins with the leader that is known already.
        if next != told {
            output::answer(&next, options);
            told = next;
        }
    }
}

/// A leader as it can be shown.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Leader {
    election: String,
    leader: Option<String>,
    term: Option<u64>,
}

impl Leader {
    fn new(election: &str, leader: Option<redlatch::Leader>) -> Self {
        Self {
            election: election.to_owned(),
            leader: leader.as_ref().and_then(|leader| leader.name().map(str::to_owned)),
            term: leader.map(|leader| leader.term().get()),
        }
    }
}

impl Display for Leader {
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
