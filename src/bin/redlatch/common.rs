//! The settings that all who share locks must have in common.

use std::{
    fmt::{self, Display},
    time::Duration,
};

use redlatch::{Node, internals::config::redact_trailing};
use serde::Serialize;

use crate::{
    args::Options,
    text::{exact, millis, printable},
};

/// They are shown so that hosts can be compared. What may differ, such as passwords, is not in them.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Common {
    nodes: Vec<String>,
    key_prefix: String,
    restart_quarantine_ms: Option<u64>,
    /// The same for the same settings, whatever the order of the nodes.
    checksum: String,
}

impl Common {
    /// Of options that are complete.
    pub(crate) fn of(options: &Options) -> Self {
        let nodes = options.nodes.iter().filter_map(|url| Node::open(url).ok());
        let mut nodes: Vec<_> = nodes.map(|node| node.place().to_lowercase()).collect();
        nodes.sort();
        let key_prefix = options.key_prefix.clone().unwrap_or_default();
        let restart_quarantine_ms = options.restart_quarantine.map(millis);
        let all = format!("{nodes:?} {key_prefix:?} {restart_quarantine_ms:?}");
        let key_prefix = redact_trailing(&key_prefix);
        Self { nodes, key_prefix, restart_quarantine_ms, checksum: checksum(&all) }
    }
}

impl Display for Common {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, key_prefix, restart_quarantine_ms, checksum } = self;
        let quarantine = restart_quarantine_ms.map(Duration::from_millis).map(exact);
        let quarantine = quarantine.unwrap_or_else(|| "off".to_owned());
        write!(
            f,
            "the same on all hosts? checksum {checksum}\n    nodes: {}\n    key prefix: \"{}\"\n    \
             restart quarantine: {quarantine}",
            printable(&nodes.join(", ")),
            printable(key_prefix)
        )
    }
}

/// FNV-1a, which is short and stays the same from version to version.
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
    fn the_checksum_is_that_of_every_version() {
        assert_eq!(checksum(""), "811c9dc5");
        assert_eq!(checksum("foobar"), "bf9cf968");
    }
}
