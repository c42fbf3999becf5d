//! Turns missing ACL permissions into findings.
//!
//! Each node was queried for whether the Redis user may access a *sample lock* (`redlatch-preflight` after the
//! manager's key prefix), its fencing counter and its release channel.

use super::{
    EvaluationInput, Finding, NodeReport,
    checks::{
        ACL_PERMISSIONS, ACL_PING, ACL_PUBSUB, ACL_TURNS, ACL_UNCHECKED, KEYS_UNCHECKED,
        MISSING_COMMAND,
    },
};
use crate::{
    node::info::{AclStatus, MissingPermissions},
    types::key::Key,
};

const PUBSUB_COMMANDS: &[&str] = &["PUBLISH", "SUBSCRIBE", "UNSUBSCRIBE"];

/// Returns the findings for the user's ACL permissions on one node.
pub(super) fn evaluate(input: &EvaluationInput, node: &str, status: &AclStatus) -> Vec<Finding> {
    let node = Some(node);
    match status {
        AclStatus::Missing(missing) => evaluate_missing(input, node, missing),
        AclStatus::ServerTooOld => Vec::new(),
        AclStatus::Unknown(reason) => {
            vec![ACL_UNCHECKED.finding(node, format!("ACL permissions not checked: {reason}"))]
        }
        AclStatus::Denied(message) => {
            let finding = ACL_PERMISSIONS
                .finding(node, format!("the server denies the user access: {message}"));
            let advice = "grant the permission in the server's error with ACL SETUSER on each server and replica";
            vec![finding.with_advice(advice.to_owned())]
        }
        AclStatus::UnknownCommand(message) => {
            vec![MISSING_COMMAND.finding(node, message.clone())]
        }
    }
}

fn evaluate_missing(
    input: &EvaluationInput,
    node: Option<&str>,
    missing: &MissingPermissions,
) -> Vec<Finding> {
    // Without a key prefix, the application's keys are unknown, so a denied sample lock proves nothing about them.
    let has_prefix = !input.key_prefix.is_empty();
    let patterns = Patterns::new(input);
    let mut findings = Vec::new();
    let commands = missing
        .commands_matching(|command| !PUBSUB_COMMANDS.contains(&command) && command != "PING");
    if !commands.is_empty() || missing.lacks_keys(has_prefix) {
        let keys = missing.lacks_keys(has_prefix).then_some(&*patterns.keys);
        let finding =
            ACL_PERMISSIONS.finding(node, describe_missing(&commands, keys.and(Some("keys"))));
        findings.push(finding.with_advice(grant_advice(&commands, keys)));
    }
    if missing.is_turn_denied && !missing.is_lock_denied && !missing.is_fence_denied {
        findings.push(turn_finding(input, node));
    }
    let commands = missing.commands_matching(|command| PUBSUB_COMMANDS.contains(&command));
    let channels = (missing.is_channel_denied && has_prefix).then_some(&*patterns.channels);
    if channels.is_some() || !commands.is_empty() && !missing.is_channel_denied {
        let finding =
            ACL_PUBSUB.finding(node, describe_missing(&commands, channels.and(Some("channels"))));
        findings.push(finding.with_advice(grant_advice(&commands, channels)));
    }
    if !missing.commands_matching(|command| command == "PING").is_empty() {
        findings.push(ACL_PING.finding(node, "the user may not run PING".to_owned()));
    }
    if !has_prefix && (missing.is_lock_denied || missing.is_channel_denied) {
        let problem = "the user may only use some keys or channels, and no key prefix is set";
        findings.push(KEYS_UNCHECKED.finding(node, problem.to_owned()));
    }
    findings
}

/// The finding for a user who may access a lock and its fencing counter, but not its turn key.
pub(super) fn turn_finding(input: &EvaluationInput, node: Option<&str>) -> Finding {
    let problem = "the user may not use the key that records the oldest waiter".to_owned();
    let advice = grant_advice(&[], Some(&Patterns::new(input).keys));
    ACL_TURNS.finding(node, problem).with_advice(advice)
}

/// The advice for a node that failed with `message`, if that is the denial of a command that connecting needs. The text is
/// matched, because redis-rs drops the error code for `SELECT` and for clusters.
pub(super) fn denied_connect_advice(message: &str) -> Option<String> {
    let message = message.to_ascii_lowercase();
    // A pool also sends `ROLE` to the Sentinels, and its errors do not name the server.
    if message.contains("master ") && message.contains("no permissions to run the 'role'") {
        return Some(grant_advice(&["ROLE"], None));
    }
    let advice = "grant the permission in the error with ACL SETUSER on each server and replica, or on each Sentinel if a \
                  Sentinel denies it";
    message.contains("no permissions to").then(|| advice.to_owned())
}

/// Returns a note for each node that is too old for the ACL check. These are not findings, as nothing needs fixing.
pub(super) fn notes(input: &EvaluationInput) -> Vec<String> {
    let note_for = |node: &NodeReport| {
        let is_too_old = matches!(&node.info, Some(Ok(info)) if info.lacks_acl_check());
        let note = || {
            format!("{}: ACL permissions not checked: the server is older than Redis 7", node.name)
        };
        is_too_old.then(note)
    };
    input.nodes.iter().filter_map(note_for).collect()
}

impl MissingPermissions {
    fn commands_matching(&self, predicate: impl Fn(&str) -> bool) -> Vec<&str> {
        self.commands.iter().map(String::as_str).filter(|command| predicate(command)).collect()
    }

    /// Whether the user certainly lacks access to keys that the manager will use. A denied sample lock proves this only
    /// if the manager has a key prefix. If the lock is allowed but its fencing counter is denied, the prefix does not
    /// matter.
    const fn lacks_keys(&self, has_prefix: bool) -> bool {
        self.is_fence_denied && !self.is_lock_denied || self.is_lock_denied && has_prefix
    }
}

/// The key and channel patterns that the manager needs, in `ACL SETUSER` syntax.
struct Patterns {
    keys: String,
    channels: String,
}

impl Patterns {
    fn new(input: &EvaluationInput) -> Self {
        let wildcard = Key::new(&input.key_prefix, "*".to_owned(), input.fencing);
        let [fence, channel, lock] = wildcard.map_or_else(
            |_| Default::default(),
            |key| {
                let fence = key.fence.as_ref().map(|_| format!(" ~{}", key.fence_name()));
                [fence.unwrap_or_default(), key.channel().to_owned(), key.lock_name().to_owned()]
            },
        );
        Self { keys: format!("~{lock}{fence}"), channels: format!("&{lock}:released &{channel}") }
    }
}

/// Formats the problem: the denied `commands`, and the denied `objects` ("keys" or "channels").
fn describe_missing(commands: &[&str], objects: Option<&str>) -> String {
    let commands = (!commands.is_empty()).then(|| format!("run {}", commands.join(", ")));
    let objects = objects.map(|objects| format!("use the {objects} of locks"));
    let parts: Vec<String> = commands.into_iter().chain(objects).collect();
    format!("the user may not {}", parts.join(", nor "))
}

/// Formats the advice: the `ACL SETUSER` rules that grant `commands` and `patterns`.
fn grant_advice(commands: &[&str], patterns: Option<&str>) -> String {
    let commands = commands.iter().map(|command| format!("+{}", command.to_lowercase()));
    let rules: Vec<String> = commands.chain(patterns.map(str::to_owned)).collect();
    let condition = if patterns.is_some_and(|patterns| patterns.starts_with("~*")) {
        "~* opens all data, so replace each * with the pattern of the locks' keys, and "
    } else {
        ""
    };
    let rules = rules.join(" ");
    format!("{condition}grant the permissions on each server and replica with ACL SETUSER: {rules}")
}
