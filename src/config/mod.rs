//! Reads settings from `REDLATCH_*` environment variables and from files. The crate and the CLI share this code, so
//! that a service and its cron jobs interpret the same environment in the same way.

mod lost_prefix;
pub(crate) mod parse;
pub(crate) mod redact;
#[cfg(feature = "tls-rustls")]
mod text_file;
pub mod time;
pub(crate) mod unexpanded;
mod url_list;
pub mod vars;

use std::{env, ffi::OsString, path::PathBuf, time::Duration};

#[cfg(feature = "tls-rustls")]
pub use self::text_file::decode;
pub use self::{
    lost_prefix::{LostPrefix, unexpanded_in_prefix},
    parse::read,
    redact::{redact, redact_prefix},
    url_list::{ListSource, urls},
};
use crate::error::{Error, Result};

/// The names of the variables that configure the CLI.
pub const SETTINGS: &[&str] = &[
    vars::NODES.name,
    vars::KEY_PREFIX.name,
    vars::RESTART_QUARANTINE.name,
    vars::NODE_TIMEOUT.name,
    vars::OUTAGE_PATIENCE.name,
    vars::PASSWORD_COMMAND.name,
    vars::PASSWORD_TIMEOUT.name,
    vars::TLS_CA.name,
    vars::TLS_CERT.name,
    vars::TLS_KEY.name,
];

/// Known variables that are not settings: those that the CLI sets for its child command, and those that tests read.
const OTHER_VARIABLES: &[&str] = &[
    "REDLATCH_KEY",
    "REDLATCH_FENCING_TOKEN",
    "REDLATCH_ONCE_ROUNDS",
    "REDLATCH_SEED",
    "REDLATCH_SEEDS",
    "REDLATCH_UPDATE",
];
const TEST_PREFIX: &str = "REDLATCH_TEST_";

/// Reads a variable and normalizes its value with [`read`]. Returns `None` if the variable is unset or empty.
///
/// # Errors
///
/// [`Error::Config`] if the value is not UTF-8.
pub fn variable(name: &str) -> Result<Option<String>> {
    let value = env::var_os(name).map(OsString::into_string).transpose();
    let value = value.map_err(|_| Error::config(format!("{name} is not UTF-8")))?;
    Ok(value.as_deref().and_then(read).map(str::to_owned))
}

/// Describes the problem if a key prefix contains quotes or a line break left over from an env file. Env
/// file parsers treat these differently, so hosts could end up with different prefixes.
#[must_use]
pub fn odd_prefix(prefix: &str) -> Option<&'static str> {
    let quotes = ['"', '\''];
    if prefix.contains(['\r', '\n']) {
        Some("contains a line break")
    } else if lost_prefix::has_comment(prefix) {
        // It is a lost prefix, whatever quotes the comment has.
        None
    } else if prefix.starts_with(quotes) || prefix.ends_with(quotes) {
        Some("begins or ends with a quote")
    } else {
        None
    }
}

/// Reads a variable as a path, which need not be UTF-8.
#[must_use]
pub fn path_variable(name: &str) -> Option<PathBuf> {
    match env::var_os(name)?.into_string() {
        Ok(text) => read(&text).map(PathBuf::from),
        Err(path) => Some(path.into()),
    }
}

/// Reads a variable as a duration.
///
/// # Errors
///
/// [`Error::Config`] if the value is not a valid duration.
pub fn time_variable(name: &str) -> Result<Option<Duration>> {
    let time = variable(name)?.as_deref().map(time::parse).transpose();
    time.map_err(|problem| Error::config(format!("{name}: {problem}")))
}

/// Prefixes the message of a configuration error with the name of the variable that caused it.
pub(crate) fn with_variable_name(name: &str, error: Error) -> Error {
    match error {
        Error::Config { message } => Error::config(format!("{name}: {message}")),
        error => error,
    }
}

/// Returns the unrecognized variables that start with `REDLATCH_`, in any letter case. They deserve a warning, because
/// a misspelt setting has no effect.
#[must_use]
pub fn unknown_variables() -> Vec<String> {
    let names = env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let mut unknown: Vec<_> =
        names.filter(|name| is_unknown_variable(name)).map(|name| redact(&name)).collect();
    unknown.sort();
    unknown
}

fn is_unknown_variable(name: &str) -> bool {
    // If an env file starts with a byte order mark, the mark ends up in the name of the first variable.
    let normalized = name.trim_matches(|c: char| !c.is_ascii_alphanumeric()).to_ascii_uppercase();
    let Some(rest) = normalized.strip_prefix("REDLATCH_") else { return false };
    let is_known = SETTINGS.contains(&name) || OTHER_VARIABLES.contains(&name);
    // Kubernetes injects such variables for a service named `redlatch`.
    let is_service = rest.contains("SERVICE_") || rest.contains("PORT");
    !is_known && !is_service && !name.starts_with(TEST_PREFIX)
}

/// A file path, with the name of the option or variable that supplied it, for error messages.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "tls-rustls"), expect(dead_code, reason = "no file is read without TLS"))]
pub struct NamedFile {
    pub(crate) setting: &'static str,
    pub(crate) path: PathBuf,
}

impl NamedFile {
    /// Pairs `path` with the name of the option or variable that supplied it.
    #[must_use]
    pub const fn new(setting: &'static str, path: PathBuf) -> Self {
        Self { setting, path }
    }

    /// Takes the path from the variable `name`. Returns `None` if the variable is unset or empty.
    #[must_use]
    pub fn of_variable(name: &'static str) -> Option<Self> {
        path_variable(name).map(|path| Self { setting: name, path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_variable_is_unknown() {
        for name in [
            "REDLATCH_PREFIX",
            "redlatch_key_prefix",
            "\u{feff}REDLATCH_NODES",
            "REDLATCH_KEY_PREFIX ",
            "REDLATCH_URL",
        ] {
            assert!(is_unknown_variable(name), "{name:?}");
        }
    }

    #[test]
    fn own_and_unrelated_variables_are_not_unknown() {
        let others = [
            "REDLATCH_TEST_SERVER",
            "REDLATCH_REDIS_SERVICE_HOST",
            "REDLATCH_PORT_6379_TCP",
            "PATH",
        ];
        for name in [SETTINGS, OTHER_VARIABLES, &others].concat() {
            assert!(!is_unknown_variable(name), "{name}");
        }
    }
}
