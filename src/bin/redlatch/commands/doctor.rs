//! `redlatch doctor`: reports problems in the servers' configuration, and the settings that must match on all hosts.

use std::{
    cmp::Reverse,
    fmt::{self, Display, Write},
};

use redlatch::{Finding, LockManager, Preflight, Severity};
use serde::Serialize;

use crate::{
    args::Options,
    config::KEY_PREFIX_OPTION,
    exit,
    output::{self, event::Event, format::printable, reporter::Reporter, settings::SharedSettings},
};

/// Runs the preflight checks, and returns the exit code.
pub(super) async fn doctor(manager: &LockManager, options: &Options, reporter: &Reporter) -> u8 {
    let preflight = manager.preflight().await;
    let warnings = reporter.setting_warnings();
    let is_shown =
        |finding: &&Finding| !options.quiet || shown_severity(finding) >= Severity::Warning;
    let mut shown: Vec<_> = preflight.findings().iter().filter(is_shown).collect();
    shown.sort_by_key(|finding| Reverse(shown_severity(finding)));
    let server_findings = shown.into_iter().map(FindingView::new);
    let setting_findings =
        warnings.iter().map(|warning| FindingView::from_setting_warning(warning));
    let lost_prefix = options.lost_prefix.as_ref();
    let lost_prefix = lost_prefix.map(|lost| (lost.to_string(), lost.advice(KEY_PREFIX_OPTION)));
    let prefix_finding =
        lost_prefix.iter().map(|(problem, advice)| FindingView::from_lost_prefix(problem, advice));
    let findings: Vec<_> = prefix_finding.chain(server_findings).chain(setting_findings).collect();
    // `options` already includes the values from the environment and from `--nodes-file`.
    let key_prefix = options.key_prefix.as_deref().unwrap_or_default();
    let settings = SharedSettings::new(&options.nodes, key_prefix, options.restart_quarantine);
    // Not `print_report`, which prints nothing with `--quiet`.
    if options.json {
        for finding in findings {
            let line = serde_json::to_string(&JsonFinding { finding, settings: &settings });
            let line = line.unwrap_or_else(|error| error.to_string());
            output::print(format!("{line}\n").as_bytes());
        }
        // Each finding includes the settings, but healthy servers produce no findings. So emit them as an event too.
        reporter.emit(&Event::Settings(settings));
    } else if options.quiet {
        output::print(format_findings(&findings).as_bytes());
    } else {
        output::print(format_report(&findings, &preflight, &settings).as_bytes());
    }
    // A `no-answer` finding is critical only if the remaining nodes are not a majority.
    let critical_findings =
        || preflight.findings().iter().filter(|finding| finding.severity() == Severity::Critical);
    match critical_findings().any(|finding| finding.check() == "no-answer") {
        true => exit::UNAVAILABLE,
        false if critical_findings().next().is_some() || lost_prefix.is_some() => exit::CONFIG,
        false => 0,
    }
}

/// Raises `master-unchecked` to a warning: this manager is new, so an outdated slot map cannot be the cause.
fn shown_severity(finding: &Finding) -> Severity {
    if finding.check() == "master-unchecked" { Severity::Warning } else { finding.severity() }
}

/// One line of `--json` output.
#[derive(Debug, Serialize)]
struct JsonFinding<'a> {
    #[serde(flatten)]
    finding: FindingView<'a>,
    settings: &'a SharedSettings,
}

#[derive(Debug, Serialize)]
struct FindingView<'a> {
    severity: String,
    check: &'a str,
    node: Option<&'a str>,
    problem: &'a str,
    consequence: &'a str,
    advice: &'a str,
}

impl<'a> FindingView<'a> {
    fn new(finding: &'a Finding) -> Self {
        Self {
            severity: shown_severity(finding).to_string(),
            check: finding.check(),
            node: finding.node(),
            problem: finding.problem(),
            consequence: finding.consequence(),
            advice: finding.advice(),
        }
    }

    fn from_lost_prefix(problem: &'a str, advice: &'a str) -> Self {
        Self {
            severity: Severity::Critical.to_string(),
            check: "key-prefix",
            node: None,
            problem,
            consequence: "this host would not share the locks of a host with the intended prefix, so the \
                          subcommands that use keys exit with 64",
            advice,
        }
    }

    fn from_setting_warning(warning: &'a str) -> Self {
        Self {
            severity: Severity::Warning.to_string(),
            check: "setting",
            node: None,
            problem: warning,
            consequence: "this host may not use the locks, the login or the timeout that you intended",
            advice: "correct the setting, or remove it. Before you change the list of servers, the database or the key \
                     prefix, stop all clients of the locks for the longest TTL or minimum hold; a run-once job can then \
                     run again",
        }
    }

    fn has_same_advice(&self, other: &Self) -> bool {
        (&self.severity, self.check, self.advice) == (&other.severity, other.check, other.advice)
    }
}

impl Display for FindingView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node.map(|node| format!("{node}: ")).unwrap_or_default();
        f.write_str(&printable(&format!(
            "{}: {node}{} [{}]",
            self.severity, self.problem, self.check
        )))
    }
}

/// Formats the full text report.
fn format_report(
    findings: &[FindingView<'_>],
    preflight: &Preflight,
    settings: &SharedSettings,
) -> String {
    // The summary can contain addresses that a server has announced.
    let summary: Vec<_> = preflight.coverage_summary().lines().map(printable).collect();
    let mut text = format!("{}\n{settings}\n{}", summary.join("\n"), format_findings(findings));
    preflight.notes().iter().for_each(|note| text.extend(["note: ", &printable(note), "\n"]));
    text.push_str(if findings.is_empty() { "no problems found\n" } else { "" });
    text
}

/// Formats a line for each finding. Findings with the same advice share one explanation, after the last of them.
fn format_findings(findings: &[FindingView<'_>]) -> String {
    let mut text = String::new();
    for (index, finding) in findings.iter().enumerate() {
        let _written = writeln!(text, "{finding}");
        if !findings[index + 1..].iter().any(|next| finding.has_same_advice(next)) {
            let FindingView { consequence, advice, .. } = finding;
            let _written =
                writeln!(text, "    what can happen: {consequence}\n    what to do: {advice}");
        }
    }
    text
}
