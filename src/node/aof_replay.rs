//! Checks whether a server would restore the locks from its append-only file (AOF).
//!
//! Some versions replay the AOF's transactions with the ACL permissions of the user `default`, and drop the commands that
//! it may not run. A script with several writes is stored as a transaction. See "AOF and the default user" in
//! docs/aof.md.

use redis::{Value, cmd};

use super::info::{ServerInfo, Version, decode, is_key_denial, parse_version};
use crate::{connection::ManagedConnection, protocol::error::Failure, types::key::Key};

const FIRST_AFFECTED_REDIS: Version = [7, 0, 0];
const FIRST_FIXED_REDIS: Version = [8, 6, 0];
const FIRST_FIXED_VALKEY: Version = [9, 1, 2];

/// Why an affected server may not restore the locks.
#[derive(Clone, Debug)]
pub(crate) enum ReplayRisk {
    /// `default` is denied a command or a database. Contains the server's message.
    Denied(String),
    /// `default` is denied only keys of the sample lock. Contains the server's message.
    KeyDenied(String),
    /// `ACL DRYRUN` failed with this message.
    QueryFailed(String),
    /// A cluster is not queried, because each of its servers has its own users.
    Cluster,
}

/// Whether `server` has AOF and a version that can have the bug. `None` if its `INFO` does not show that.
pub(crate) fn is_affected(server: &ServerInfo) -> Option<bool> {
    if server.is_aof_enabled == Some(false) {
        return Some(false);
    }
    // Valkey's `redis_version` is only there for compatibility.
    let has_bug = match &server.valkey_version {
        Some(version) => parse_version(version)? < FIRST_FIXED_VALKEY,
        None => (FIRST_AFFECTED_REDIS..FIRST_FIXED_REDIS)
            .contains(&parse_version(server.redis_version.as_deref()?)?),
    };
    if has_bug { server.is_aof_enabled } else { Some(false) }
}

/// Returns `None` if `default` may write `sample_key`, or, without a query, if none of `servers` is known to be affected.
pub(super) async fn fetch(
    connection: &ManagedConnection,
    servers: &[ServerInfo],
    sample_key: &Key,
) -> Option<ReplayRisk> {
    if !servers.iter().any(|server| is_affected(server) == Some(true)) {
        return None;
    }
    if connection.is_cluster() {
        return Some(ReplayRisk::Cluster);
    }
    match fetch_refusals(connection, sample_key).await {
        Ok(refusals) => match refusals.iter().find(|refusal| !is_key_denial(refusal)) {
            Some(refusal) => Some(ReplayRisk::Denied(refusal.clone())),
            None => refusals.into_iter().next().map(ReplayRisk::KeyDenied),
        },
        Err(failure) => Some(ReplayRisk::QueryFailed(failure.to_string())),
    }
}

/// Returns the server's message for each command that `default` may not run.
async fn fetch_refusals(connection: &ManagedConnection, key: &Key) -> Result<Vec<String>, Failure> {
    let dry_run = |command: &[&str]| cmd("ACL").arg("DRYRUN").arg("default").arg(command).take();
    let mut queries = vec![dry_run(&["SET", key.lock_name(), "x"]), dry_run(&["SELECT", "0"])];
    if key.fence.is_some() {
        queries.push(dry_run(&["SET", key.fence_name(), "x"]));
    }
    let replies = connection.query(&queries).await?.into_iter();
    replies.filter(|reply| !matches!(reply, Ok(Value::Okay))).map(|reply| decode(reply?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redis(version: &str) -> ServerInfo {
        ServerInfo {
            redis_version: Some(version.to_owned()),
            is_aof_enabled: Some(true),
            ..ServerInfo::default()
        }
    }

    #[test]
    fn redis_is_affected_from_7_0_and_before_8_6() {
        for version in ["7.0.0", "7.4.7", "8.5.240"] {
            assert_eq!(is_affected(&redis(version)), Some(true), "{version}");
        }
        for version in ["6.2.21", "8.6", "8.6.0", "8.10.0", "10.0.0"] {
            assert_eq!(is_affected(&redis(version)), Some(false), "{version}");
        }
    }

    #[test]
    fn valkey_is_affected_before_9_1_2() {
        let valkey =
            |version: &str| ServerInfo { valkey_version: Some(version.into()), ..redis("7.2.4") };
        for version in ["7.2.5", "9.0.3", "9.1.1"] {
            assert_eq!(is_affected(&valkey(version)), Some(true), "{version}");
        }
        for version in ["9.1.2", "9.1.10", "9.2.0", "10.0.0"] {
            assert_eq!(is_affected(&valkey(version)), Some(false), "{version}");
        }
    }

    #[test]
    fn missing_field_gives_no_result_unless_other_field_rules_out_bug() {
        for (version, is_aof_enabled, expected) in [
            ("7.0.0", None, None),
            ("8.6.0", None, Some(false)),
            ("unknown", Some(true), None),
            ("unknown", Some(false), Some(false)),
        ] {
            let server = ServerInfo { is_aof_enabled, ..redis(version) };
            assert_eq!(is_affected(&server), expected, "{server:?}");
        }
    }
}
