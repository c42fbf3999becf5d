//! The settings that `redlatch doctor` shows for comparison between hosts.

use std::{
    fmt::{self, Display},
    time::Duration,
};

use redlatch::{Node, internals::config::redact_prefix};
use serde::Serialize;

use super::format::{exact_duration, millis, printable};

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
    pub(crate) fn new(
        urls: &[String],
        key_prefix: &str,
        restart_quarantine: Option<Duration>,
    ) -> Self {
        let nodes = urls.iter().filter_map(|url| Node::open(url).ok());
        let mut nodes: Vec<_> = nodes.map(|node| node.place().to_lowercase()).collect();
        nodes.sort();
        let restart_quarantine_ms = restart_quarantine.map(millis);
        let canonical = format!("{nodes:?} {key_prefix:?} {restart_quarantine_ms:?}");
        let key_prefix = redact_prefix(key_prefix);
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
