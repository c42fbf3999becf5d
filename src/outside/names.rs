//! The variables that begin with `REDLATCH_`.

use std::env;

use super::redact::redact;

/// Those that the command reads.
pub const SETTINGS: &[&str] = &[
    "REDLATCH_NODES",
    "REDLATCH_KEY_PREFIX",
    "REDLATCH_RESTART_QUARANTINE",
    "REDLATCH_NODE_TIMEOUT",
    "REDLATCH_OUTAGE_PATIENCE",
    "REDLATCH_PASSWORD_COMMAND",
    "REDLATCH_PASSWORD_TIMEOUT",
    "REDLATCH_TLS_CA",
    "REDLATCH_TLS_CERT",
    "REDLATCH_TLS_KEY",
];

/// The variables that begin with `REDLATCH_`, whatever their case, and that nothing reads: a setting with a slip in its name
/// is none, and a host without the prefix has locks of its own.
#[must_use]
pub fn unknown_variables() -> Vec<String> {
    let names = env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let mut unknown: Vec<_> =
        names.filter(|name| is_unknown(name)).map(|name| redact(&name)).collect();
    unknown.sort();
    unknown
}

fn is_unknown(name: &str) -> bool {
    // A byte order mark at the start of an env file belongs to its first name.
    let plain = name.trim_matches(|c: char| !c.is_ascii_alphanumeric()).to_ascii_uppercase();
    let Some(rest) = plain.strip_prefix("REDLATCH_") else { return false };
    let is_known = SETTINGS.contains(&name) || OTHERS.contains(&name);
    // Kubernetes tells so of a service called redlatch.
    let is_service = rest.contains("SERVICE_") || rest.contains("PORT");
    !is_known && !is_service && !name.starts_with(TESTS)
}

/// What commands are told that run under a lock, and what tests read.
const OTHERS: &[&str] = &[
    "REDLATCH_KEY",
    "REDLATCH_FENCING_TOKEN",
    "REDLATCH_ONCE_ROUNDS",
    "REDLATCH_SEED",
    "REDLATCH_SEEDS",
    "REDLATCH_UPDATE",
];
const TESTS: &str = "REDLATCH_TEST_";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_in_a_name_is_found() {
        for name in [
            "REDLATCH_PREFIX",
            "redlatch_key_prefix",
            "\u{feff}REDLATCH_NODES",
            "REDLATCH_KEY_PREFIX ",
            "REDLATCH_URL",
        ] {
            assert!(is_unknown(name), "{name:?}");
        }
    }

    #[test]
    fn what_redlatch_reads_or_writes_is_known() {
        let others = [
            "REDLATCH_TEST_SERVER",
            "REDLATCH_REDIS_SERVICE_HOST",
            "REDLATCH_PORT_6379_TCP",
            "PATH",
        ];
        for name in [SETTINGS, OTHERS, &others].concat() {
            assert!(!is_unknown(name), "{name}");
        }
    }
}
