//! `redlatch doctor`: reports problems in the servers' configuration, and the settings that must match on all hosts.

use std::{
    fmt::{self, Display, Write},
    time::Duration,
};

use redlatch::{Finding, LockManager, Node, Severity, internals::config::redact_trailing};
use serde::Serialize;

use crate::{
    args::Options,
    exit,
    output::{
        self,
        event::Event,
        format::{exact_duration, millis, printable},
        reporter::Reporter,
    },
};

/// Runs the preflight checks, and returns the exit code.
pub(super) async fn doctor(manager: &LockManager, options: &Options, reporter: &Reporter) -> u8 {
    let preflight = manager.preflight().await;
    let warnings = reporter.setting_warnings();
    let server_findings = preflight.findings().iter().map(FindingView::new);
    let setting_findings =
        warnings.iter().map(|warning| FindingView::from_setting_warning(warning));
    let findings: Vec<_> = server_findings.chain(setting_findings).collect();
    if options.json {
        let settings = SharedSettings::from_options(options);
        let print_finding =
            |finding| output::print_report(&JsonFinding { finding, settings: &settings }, options);
        findings.into_iter().for_each(print_finding);
        // Each finding includes the settings, but healthy servers produce no findings. So emit them as an event too.
        reporter.emit(&Event::Settings(settings.clone()));
    } else {
        output::print_report(&format_report(&findings, preflight.notes(), options), options);
    }
    // A `no-answer` finding is critical only if the remaining nodes are not a majority.
    let critical_findings =
        || preflight.findings().iter().filter(|finding| finding.severity() == Severity::Critical);
    match critical_findings().any(|finding| finding.check() == "no-answer") {
        true => exit::UNAVAILABLE,
        false if critical_findings().next().is_some() => exit::CONFIG,
        false => 0,
    }
}

/// One line of `--json` output.
#[derive(Debug, Serialize)]
struct JsonFinding<'a> {
    #[serde(flatten)]
    finding: FindingView<'a>,
    settings: &'a SharedSettings,
}

impl Display for JsonFinding<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.finding.fmt(f)
    }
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
            severity: finding.severity().to_string(),
            check: finding.check(),
            node: finding.node(),
            problem: finding.problem(),
            consequence: finding.consequence(),
            advice: finding.advice(),
        }
    }

    fn from_setting_warning(warning: &'a str) -> Self {
        Self {
            severity: Severity::Warning.to_string(),
            check: "setting",
            node: None,
            problem: warning,
            consequence: "this host may not use the locks, the login or the timeout that you intended",
            advice: "correct the setting, or remove it",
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

/// Formats the text report. Findings with the same advice share one explanation, after the last of them.
fn format_report(findings: &[FindingView<'_>], notes: &[String], options: &Options) -> String {
    let mut text =
        format!("{}\n{}", checked_summary(options), SharedSettings::from_options(options));
    for (index, finding) in findings.iter().enumerate() {
        let _written = write!(text, "\n{finding}");
        if !findings[index + 1..].iter().any(|next| finding.has_same_advice(next)) {
            let FindingView { consequence, advice, .. } = finding;
            let _written =
                write!(text, "\n    what can happen: {consequence}\n    what to do: {advice}");
        }
    }
    notes.iter().for_each(|note| text.extend(["\nnote: ", &printable(note)]));
    text.push_str(if findings.is_empty() { "\nno problems found" } else { "" });
    text
}

/// The first line of the report, which lists the nodes and the checks.
fn checked_summary(options: &Options) -> String {
    let nodes = options.nodes.iter().filter_map(|url| Node::open(url).ok());
    let names: Vec<_> = nodes.map(|node| node.name().to_owned()).collect();
    let checks = "version, role, writes, replicas, eviction, persistence, clock, ACL permissions";
    format!("checked {} ({checks})", names.join(", "))
}

/// The settings that must match on all hosts, shown for comparison. Values that may differ, such as passwords, are left
/// out.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SharedSettings {
    nodes: Vec<String>,
    key_prefix: String,
    restart_quarantine_ms: Option<u64>,
    /// Checksum of the other fields, independent of the order of the nodes.
    checksum: String,
}

impl SharedSettings {
    /// `options` must already include the values from the environment and from `--nodes-file`.
    fn from_options(options: &Options) -> Self {
        let nodes = options.nodes.iter().filter_map(|url| Node::open(url).ok());
        let mut nodes: Vec<_> = nodes.map(|node| node.place().to_lowercase()).collect();
        nodes.sort();
        let key_prefix = options.key_prefix.clone().unwrap_or_default();
        let restart_quarantine_ms = options.restart_quarantine.map(millis);
        let canonical = format!("{nodes:?} {key_prefix:?} {restart_quarantine_ms:?}");
        let key_prefix = redact_trailing(&key_prefix);
        Self { nodes, key_prefix, restart_quarantine_ms, checksum: checksum(&canonical) }
    }
}

impl Display for SharedSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, key_prefix, restart_quarantine_ms, checksum } = self;
        let quarantine = restart_quarantine_ms.map(Duration::from_millis).map(exact_duration);
        let quarantine = quarantine.unwrap_or_else(|| "off".to_owned());
        write!(
            f,
            "settings that must match on all hosts: checksum {checksum}\n    nodes: {}\n    key prefix: \"{}\"\n    \
             restart quarantine: {quarantine}",
            printable(&nodes.join(", ")),
            printable(key_prefix)
        )
    }
}

/// 32-bit FNV-1a, which is short and, unlike `DefaultHasher`, stable across versions.
fn checksum(text: &str) -> String {
    let hash = text
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    format!("{hash:08x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_fnv1a_test_vectors() {
        assert_eq!(checksum(""), "811c9dc5");
        assert_eq!(checksum("foobar"), "bf9cf968");
    }
}
