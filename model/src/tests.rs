use crate::{
    scenarios::{self, counterexample_scenario},
    search::{search, shortest_counterexample},
    shortcut::OmittedRule,
};

#[test]
fn properties_hold_in_small_scenarios() {
    for scenario in scenarios::small() {
        let title = scenario.title;
        let report = search(scenario, 2);
        assert!(report.violated.is_empty(), "{title}: {:?}", report.violated);
        assert!(report.all_acquired, "{title}: not every guard can get the lock");
    }
}

#[test]
fn omitting_any_rule_yields_counterexample() {
    for (omitted, name, _) in OmittedRule::ALL {
        let (scenario, property) = counterexample_scenario(omitted);
        let trace = shortest_counterexample(property, &scenario);
        assert!(
            trace.is_some_and(|steps| !steps.is_empty()),
            "no counterexample without {name} for: {property}"
        );
    }
}
