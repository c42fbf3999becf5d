//! The *enclosing* locks: those of the `redlatch` processes in whose job this process runs.
//!
//! `run` and `lead` add a *fingerprint* of their lock, a hash of its owner token, to a variable in the job's
//! environment. Owner tokens are random, so a fingerprint matches only that one lock, and only while the servers still
//! have it. Servers, key prefixes and keys need not be compared, and a stale variable has no effect.
//!
//! These fingerprints do not affect mutual exclusion. They only let a reader go before a waiting writer.
//!
//! If a process has a key prefix, it adds a fingerprint of its nodes too, so that a nested process can
//! detect that it lacks the prefix. The prefix itself is not exported, because that would move the locks of a job that uses
//! `from_env`.

use std::env;

use redlatch::{LockGuard, LockStatus, Node, OwnerToken};

/// The fingerprints, outermost first and separated by commas. The name does not start with `REDLATCH_`, because it is not a
/// setting.
const VARIABLE: &str = "INSIDE_REDLATCH";
/// Precedes the fingerprint of the nodes. Only the directly enclosing process's is passed on.
const PREFIXED_NODES: &str = "prefixed:";
/// Keeps the variable from growing without limit if each job starts its successor.
const MAX_DEPTH: usize = 32;
const FINGERPRINT_DIGITS: usize = 16;

/// The nodes of the process that runs a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobNodes<'a> {
    pub(crate) urls: &'a [String],
    /// Whether this process locks on them with a key prefix.
    pub(crate) has_prefix: bool,
    /// Whether the job gets them in `REDLATCH_NODES`. If not, that variable is removed.
    pub(crate) is_passed_on: bool,
}

/// The fingerprints of the enclosing locks.
#[derive(Debug)]
pub(crate) struct EnclosingLocks {
    owners: Vec<String>,
    prefixed_nodes: Option<String>,
}

impl EnclosingLocks {
    pub(crate) fn from_env() -> Self {
        let value = env::var(VARIABLE).unwrap_or_default();
        let owners = value.split(',').filter(|text| text.len() == FINGERPRINT_DIGITS);
        let prefixed_nodes = value.split(',').find_map(|text| text.strip_prefix(PREFIXED_NODES));
        Self {
            owners: owners.map(str::to_owned).collect(),
            prefixed_nodes: prefixed_nodes.map(str::to_owned),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// The name and value of the variable for a job that runs under `guard`.
    pub(crate) fn job_variable(
        &self,
        guard: &LockGuard,
        nodes: JobNodes<'_>,
    ) -> (&'static str, String) {
        let mut entries = self.owners[self.owners.len().saturating_sub(MAX_DEPTH - 1)..].to_vec();
        entries.push(fingerprint(guard.owner_token().as_str()));
        if nodes.has_prefix {
            entries.push(format!("{PREFIXED_NODES}{}", nodes_fingerprint(nodes.urls)));
        }
        (VARIABLE, entries.join(","))
    }

    /// Whether the enclosing process has a key prefix on the same servers and databases as `urls`.
    pub(crate) fn has_prefix_for(&self, urls: &[String]) -> bool {
        self.prefixed_nodes.as_ref().is_some_and(|passed| *passed == nodes_fingerprint(urls))
    }

    /// Whether an enclosing process is one of the readers in `status`.
    pub(crate) fn has_reader(&self, status: &LockStatus) -> bool {
        status.readers().iter().any(|reader| self.has_owner(reader))
    }

    /// Whether an enclosing process holds the lock in `status`, alone or as a reader.
    pub(crate) fn has_holder(&self, status: &LockStatus) -> bool {
        self.has_reader(status) || !status.is_kept() && !status.is_done() && self.has_owner(status)
    }

    fn has_owner(&self, status: &LockStatus) -> bool {
        let is_enclosing = |owner: &OwnerToken| self.owners.contains(&fingerprint(owner.as_str()));
        !self.is_empty() && status.owner_token().is_some_and(is_enclosing)
    }
}

/// Covers the addresses and databases in any order, but not the passwords, which could be guessed from a hash in a log.
fn nodes_fingerprint(urls: &[String]) -> String {
    let nodes = urls.iter().filter_map(|url| Node::open(url).ok());
    let mut places: Vec<_> = nodes.flat_map(|node| node.server_places()).collect();
    places.sort_unstable();
    fingerprint(&places.join(" "))
}

/// The first digits of the text's SHA-1, which redis-rs offers only as the hash of a script. An owner token itself would
/// let the job release the lock.
fn fingerprint(text: &str) -> String {
    redis::Script::new(text).get_hash().chars().take(FINGERPRINT_DIGITS).collect()
}
