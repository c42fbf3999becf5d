//! Counts of the commands that the servers executed.

use std::{collections::BTreeMap, fmt::Write as _};

use crate::contender::Kind;

/// Number of calls per command, including calls made inside scripts.
#[derive(Clone, Debug, Default)]
pub struct Calls(BTreeMap<String, u64>);

impl Calls {
    /// Parses `INFO commandstats`, ignoring the benchmark's own `ADMIN_COMMANDS`.
    pub fn parse(info: &str) -> Self {
        let calls = info.lines().filter_map(parse_line);
        Self(calls.filter(|(name, _)| !ADMIN_COMMANDS.contains(&name.as_str())).collect())
    }

    pub fn add(&mut self, other: &Self) {
        for (name, calls) in &other.0 {
            *self.0.entry(name.clone()).or_default() += calls;
        }
    }

    /// The calls made since the snapshot `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        let before = |name: &String| earlier.0.get(name).copied().unwrap_or_default();
        let more =
            |(name, calls): (&String, &u64)| (name.clone(), calls.saturating_sub(before(name)));
        Self(self.0.iter().map(more).collect())
    }

    /// Number of commands sent by clients, excluding calls made inside scripts.
    pub fn sent(&self, kind: Kind) -> u64 {
        self.0.iter().filter(|(name, _)| is_sent(kind, name)).map(|(_, calls)| calls).sum()
    }

    /// Number of commands, including calls made inside scripts.
    pub fn all(&self) -> u64 {
        self.0.values().sum()
    }

    /// Number of script calls.
    pub fn scripts(&self) -> u64 {
        self.0.iter().filter(|(name, _)| name.starts_with("eval")).map(|(_, calls)| calls).sum()
    }

    /// Formats the calls per operation: first commands sent by clients, then, in brackets, calls made inside scripts.
    pub fn per(&self, operations: u64, kind: Kind) -> String {
        let each = |calls: u64| calls as f64 / operations.max(1) as f64;
        let list = |sent: bool| {
            let calls = self.0.iter().filter(|(name, _)| is_sent(kind, name) == sent);
            let calls = calls.filter(|(_, calls)| each(**calls) >= 0.005);
            let list: Vec<_> =
                calls.map(|(name, calls)| format!("{name} {:.2}", each(*calls))).collect();
            list.join(", ")
        };
        let (mut text, in_scripts) = (list(true), list(false));
        if !in_scripts.is_empty() {
            // Writing to a string cannot fail.
            let _ = write!(text, " [{in_scripts}]");
        }
        if text.is_empty() { "none".to_owned() } else { text.replace('|', " ") }
    }
}

/// Whether the client sends the command directly rather than from a script. Unknown commands count as sent.
fn is_sent(kind: Kind, name: &str) -> bool {
    kind.sends(name) || !IN_SCRIPTS.contains(&name)
}

/// Parses `cmdstat_evalsha:calls=5,usec=..` into `("evalsha", 5)`.
fn parse_line(line: &str) -> Option<(String, u64)> {
    let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
    let (calls, _) = rest.split_once(',')?;
    Some((name.to_owned(), calls.parse().ok()?))
}

/// Commands that only the benchmark's admin connections send.
const ADMIN_COMMANDS: [&str; 4] = ["info", "flushall", "dbsize", "scan"];

/// Commands assumed to run inside scripts, unless [`Kind::sends`] returns true for them.
const IN_SCRIPTS: [&str; 13] = [
    "set", "get", "del", "exists", "incr", "incrby", "expire", "pexpire", "pttl", "publish",
    "setex", "psetex", "unlink",
];
