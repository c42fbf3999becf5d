//! `redlatch ping`: reports the round-trip time to each server, and fails unless a majority responds.

use std::{
    error::Error,
    fmt::{self, Display},
    time::Duration,
};

use redlatch::{LockManager, NodeHealth};
use serde::Serialize;

use crate::{
    args::Options,
    exit,
    output::{self, format::error_chain},
};

/// Pings all nodes, and returns the exit code.
pub(super) async fn ping(manager: &LockManager, options: &Options) -> u8 {
    let nodes: Vec<Health> = manager.ping().await.iter().map(Health::new).collect();
    for node in &nodes {
        match node.error {
            Some(_) => output::print_problem(node, options),
            None => output::print_report(node, options),
        }
    }
    let alive_count = nodes.iter().filter(|node| node.error.is_none()).count();
    if alive_count > nodes.len() / 2 { 0 } else { exit::UNAVAILABLE }
}

#[derive(Debug, Serialize)]
struct Health {
    node: String,
    round_trip_ms: Option<f64>,
    error: Option<String>,
}

impl Health {
    fn new(node: &NodeHealth) -> Self {
        let round_trip = node.round_trip();
        Self {
            node: node.name().to_owned(),
            round_trip_ms: round_trip.ok().map(|time| f64::from(whole_micros(time)) / 1_000.0),
            error: round_trip
                .err()
                .map(|error| error.source().map_or_else(|| error_chain(error), error_chain)),
        }
    }
}

/// Truncates to whole microseconds, because finer digits are noise.
fn whole_micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

impl Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.error, self.round_trip_ms) {
            (Some(error), _) => write!(f, "{}  {error}", self.node),
            (None, time) => write!(f, "{}  {:.1} ms", self.node, time.unwrap_or_default()),
        }
    }
}
