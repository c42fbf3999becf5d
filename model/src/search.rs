//! Searches a scenario, and tells what was found.

use std::time::Duration;

use stateright::{Checker, HasDiscoveries, Model};
use tokio::time::Instant;

use crate::{rules, world::Scenario};

/// What a search has come to.
pub struct SearchReport {
    pub states: usize,
    /// The most steps to a state.
    pub depth: usize,
    pub elapsed: Duration,
    /// The rules that do not hold.
    pub violated: Vec<&'static str>,
    /// Whether that is all there are.
    pub is_complete: bool,
    /// Whether it got to where every guard has had the lock. If not, it shows nothing.
    pub all_acquired: bool,
}

/// Visits every state, unless a rule is broken.
pub fn search(scenario: Scenario, threads: usize) -> SearchReport {
    let started = Instant::now();
    let checker = scenario.checker().threads(threads).finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.target_state_count(MAX_STATES);
    let checked = checker.spawn_bfs().join();
    let (states, depth) = (checked.unique_state_count(), checked.max_depth());
    let mut violated: Vec<_> = checked.discoveries().into_keys().collect();
    let reached = violated.iter().position(|rule| *rule == rules::ALL_ACQUIRE);
    let all_acquired = reached.map(|index| violated.swap_remove(index)).is_some();
    let is_complete = checked.state_count() < MAX_STATES;
    SearchReport { states, depth, elapsed: started.elapsed(), violated, is_complete, all_acquired }
}

/// After so many steps a search ends, which need some gigabytes of memory.
const MAX_STATES: usize = 100_000_000;

/// The shortest way to where a rule is broken, if there is one.
pub fn shortest_counterexample(property: &'static str, scenario: &Scenario) -> Option<Vec<String>> {
    let (mut shortest, mut max_depth) = (None, None);
    loop {
        let scenario = scenario.with_empty_memo();
        let mut checker = scenario.checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        if let Some(max_depth) = max_depth {
            checker = checker.target_max_depth(max_depth);
        }
        // One thread goes from the near to the far, but tells what it has found last.
        let checked = checker.threads(1).spawn_bfs().join();
        let Some(path) = checked.discovery(property) else { return shortest };
        let path = path.into_vec();
        max_depth = Some(path.len());
        shortest = Some(checked.model().format_trace(&path));
    }
}
