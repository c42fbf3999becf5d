//! `redlatch doctor`: what makes locks unsafe.

use std::fmt::{self, Display, Write};

use redlatch::{Finding, LockManager, Node, Severity};
use serde::Serialize;

use crate::{
    args::Options, common::Common, event::Event, exit, output, reporter::Reporter, text::printable,
};

/// Looks, and returns the exit code.
pub(crate) async fn doctor(manager: &LockManager, options: &Options, reporter: &Reporter) -> u8 {
    let preflight = manager.preflight().await;
    let findings = preflight.findings();
    if options.json {
        let settings = Common::of(options);
        let answer = |finding| output::answer(&Answer { finding, settings: &settings }, options);
        findings.iter().map(Shown::new).for_each(answer);
        // Sound servers have no findings, and so no answer that could say it.
        reporter.say(&Event::Settings(settings.clone()));
    } else {
        output::answer(&report(findings, preflight.notes(), options), options);
    }
    // That a node does not answer is critical only where too few others serve.
    let critical = || findings.iter().filter(|finding| finding.severity() == Severity::Critical);
    match critical().any(|finding| finding.check() == "no-answer") {
        true => exit::UNAVAILABLE,
        false if critical().next().is_some() => exit::CONFIG,
        false => 0,
    }
}

/// A finding as programs read it.
#[derive(Debug, Serialize)]
struct Answer<'a> {
    #[serde(flatten)]
    finding: Shown<'a>,
    settings: &'a Common,
}

impl Display for Answer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.finding.fmt(f)
    }
}

#[derive(Debug, Serialize)]
struct Shown<'a> {
    severity: String,
    check: &'a str,
    node: Option<&'a str>,
    problem: &'a str,
    consequence: &'a str,
    advice: &'a str,
}

impl<'a> Shown<'a> {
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
}

impl Display for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node.map(|node| format!("{node}: ")).unwrap_or_default();
        f.write_str(&printable(&format!(
            "{}: {node}{} [{}]",
            self.severity, self.problem, self.check
        )))
    }
}

/// Everything for people: what several servers have in common is explained once.
fn report(findings: &[Finding], notes: &[String], options: &Options) -> String {
    let mut text = format!("{}\n{}", looked_at(options), Common::of(options));
    for (at, finding) in findings.iter().enumerate() {
        let _written = write!(text, "\n{}", Shown::new(finding));
        if !findings[at + 1..].iter().any(|next| is_alike(finding, next)) {
            let consequence = finding.consequence();
            let advice = finding.advice();
            let _written =
                write!(text, "\n    what can happen: {consequence}\n    what to do: {advice}");
        }
    }
    notes.iter().for_each(|note| text.extend(["\nnote: ", &printable(note)]));
    text.push_str(if findings.is_empty() { "\nno problems found" } else { "" });
    text
}

/// Whether the same is to be said of both.
fn is_alike(one: &Finding, other: &Finding) -> bool {
    let of = |finding: &Finding| (finding.severity(), finding.check().to_owned());
    of(one) == of(other) && one.advice() == other.advice()
}

fn looked_at(options: &Options) -> String {
    let nodes = options.nodes.iter().filter_map(|url| Node::open(url).ok());
    let names: Vec<_> = nodes.map(|node| node.name().to_owned()).collect();
    let checks = "version, role, writes, replicas, eviction, persistence, clock, rights";
    format!("checked {} ({checks})", names.join(", "))
}
