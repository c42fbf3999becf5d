use crate::{
    scenarios::{self, counterexample_scenario},
    search::{search, shortest_counterexample},
    shortcut::OmittedRule,
};

#[test]
fn the_rules_hold_in_small_worlds() {
    for scenario in scenarios::small() {
        let title = scenario.title;
        let report = search(scenario, 2);
        assert!(report.violated.is_empty(), "{title}: {:?}", report.violated);
        assert!(report.all_acquired, "{title}: not every guard can get the lock");
    }
}

#[test]
fn no_rule_can_be_spared() {
    for (omitted, name, _) in OmittedRule::ALL {
        let (scenario, property) = counterexample_scenario(omitted);
        let trace = shortest_counterexample(property, &scenario);
        assert!(
            trace.is_some_and(|steps| !steps.is_empty()),
            "without {name}, this holds: {property}"
        );
    }
}
