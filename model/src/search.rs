//! Runs the breadth-first search of a scenario.

use std::time::Duration;

use stateright::{Checker, HasDiscoveries, Model};
use tokio::time::Instant;

use crate::{rules, world::Scenario};

/// The result of a search.
pub struct SearchReport {
    pub states: usize,
    /// The maximum number of steps to any state.
    pub depth: usize,
    pub elapsed: Duration,
    /// The properties that do not hold.
    pub violated: Vec<&'static str>,
    /// Whether the search finished below the state limit.
    pub is_complete: bool,
    /// Whether some state was reached in which every guard has held the lock. If not, the scenario is vacuous.
    pub all_acquired: bool,
}

/// Visits every reachable state, stopping at the first violation.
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

/// A search stops after generating this many states, which take several GB of memory.
const MAX_STATES: usize = 100_000_000;

/// The shortest trace that violates `property`, if there is one.
pub fn shortest_counterexample(property: &'static str, scenario: &Scenario) -> Option<Vec<String>> {
    let (mut shortest, mut max_depth) = (None, None);
    loop {
        let scenario = scenario.with_empty_memo();
        let mut checker = scenario.checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        if let Some(max_depth) = max_depth {
            checker = checker.target_max_depth(max_depth);
        }
        // The search is breadth-first but reports its last discovery, so repeat it with a lower depth limit.
        let checked = checker.threads(1).spawn_bfs().join();
        let Some(path) = checked.discovery(property) else { return shortest };
        let path = path.into_vec();
        max_depth = Some(path.len());
        shortest = Some(checked.model().format_trace(&path));
    }
}
