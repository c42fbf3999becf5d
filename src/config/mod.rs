//! Settings from outside the program: what variables, files and the output of commands say. The library and the command
//! read them here, so that they understand the same.
//!
//! The variables that begin with `REDLATCH_`.
//!
//! Files with settings.

pub(crate) mod parse;
pub(crate) mod redact;
pub mod time;
pub(crate) mod unexpanded;

use std::{
    env,
    ffi::OsString,
    fs::File,
    io::{self, Read},
    path::PathBuf,
    time::Duration,
};

pub use self::{
    parse::{decode, read, urls},
    redact::{redact, redact_trailing},
    unexpanded::unexpanded_variable,
};
use crate::error::{Error, Result};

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

/// What commands are told that run under a lock, and what tests read.
const OTHER_VARIABLES: &[&str] = &[
    "REDLATCH_KEY",
    "REDLATCH_FENCING_TOKEN",
    "REDLATCH_ONCE_ROUNDS",
    "REDLATCH_SEED",
    "REDLATCH_SEEDS",
    "REDLATCH_UPDATE",
];
const TEST_PREFIX: &str = "REDLATCH_TEST_";

const MAX_FILE_BYTES: u64 = 1_000_000;

/// The value of a variable, or `None` if it is not set or empty.
///
/// # Errors
///
/// [`Error::Config`] if it is not UTF-8.
pub fn variable(name: &str) -> Result<Option<String>> {
    let value = env::var_os(name).map(OsString::into_string).transpose();
    let value = value.map_err(|_| Error::config(format!("{name} is not UTF-8")))?;
    Ok(value.as_deref().and_then(read).map(str::to_owned))
}

/// What shows that a key prefix was written for another reader of env files, if anything does.
#[must_use]
pub fn odd_prefix(prefix: &str) -> Option<&'static str> {
    let quotes = ['"', '\''];
    if prefix.contains(['\r', '\n']) {
        Some("has several lines")
    } else if prefix.starts_with(quotes) || prefix.ends_with(quotes) {
        Some("has a quote at an end")
    } else if prefix.contains(" #") {
        Some("has a comment, which not every reader of env files drops")
    } else {
        None
    }
}

/// The path in a variable, which need not be UTF-8.
#[must_use]
pub fn path_variable(name: &str) -> Option<PathBuf> {
    match env::var_os(name)?.into_string() {
        Ok(text) => read(&text).map(PathBuf::from),
        Err(path) => Some(path.into()),
    }
}

/// The time in a variable.
///
/// # Errors
///
/// [`Error::Config`] if it is no time.
pub fn time_variable(name: &str) -> Result<Option<Duration>> {
    let time = variable(name)?.as_deref().map(time::parse).transpose();
    time.map_err(|problem| Error::config(format!("{name}: {problem}")))
}

/// The same error, and which variable it is about.
pub(crate) fn with_variable_name(name: &str, error: Error) -> Error {
    match error {
        Error::Config { message } => Error::config(format!("{name}: {message}")),
        error => error,
    }
}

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
    let normalized = name.trim_matches(|c: char| !c.is_ascii_alphanumeric()).to_ascii_uppercase();
    let Some(rest) = normalized.strip_prefix("REDLATCH_") else { return false };
    let is_known = SETTINGS.contains(&name) || OTHER_VARIABLES.contains(&name);
    // Kubernetes tells so of a service called redlatch.
    let is_service = rest.contains("SERVICE_") || rest.contains("PORT");
    !is_known && !is_service && !name.starts_with(TEST_PREFIX)
}

/// A file, and the option or variable that names it, as errors do.
#[derive(Clone, Debug)]
pub struct NamedFile {
    pub(crate) setting: &'static str,
    pub(crate) path: PathBuf,
}

impl NamedFile {
    /// The file at this path, and what names it.
    #[must_use]
    pub const fn new(setting: &'static str, path: PathBuf) -> Self {
        Self { setting, path }
    }

    /// The file that a variable names.
    #[must_use]
    pub fn of_variable(name: &'static str) -> Option<Self> {
        path_variable(name).map(|path| Self { setting: name, path })
    }

    /// Reads the file as text. It may have 1 MB.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if it cannot be read.
    pub fn read(&self) -> Result<String> {
        decode(self.read_checked()?).map_err(|problem| self.read_error(&problem))
    }

    /// Reads certificates, beside which comments may have any encoding.
    #[cfg(feature = "tls-rustls")]
    pub(crate) fn read_pem(&self) -> Result<String> {
        let bytes = self.read_checked()?;
        // With zeros it is UTF-16.
        if bytes.contains(&0) {
            return decode(bytes).map_err(|problem| self.read_error(&problem));
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn read_checked(&self) -> Result<Vec<u8>> {
        let bytes = self.bytes().map_err(|error| self.read_error(&error.to_string()))?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(self.read_error("it has more than 1 MB"));
        }
        Ok(bytes)
    }

    fn bytes(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        // One more byte tells that there are too many. Some files have no length, and no end.
        File::open(&self.path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn read_error(&self, problem: &str) -> Error {
        let Self { setting, path } = self;
        Error::config(format!(
            "{setting}: cannot read {}: {problem}",
            redact(&path.to_string_lossy())
        ))
    }
}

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
        for name in [SETTINGS, OTHER_VARIABLES, &others].concat() {
            assert!(!is_unknown(name), "{name}");
        }
    }

    #[test]
    fn a_file_that_cannot_be_read_is_named() {
        for (path, expected) in [("/dev/zero", "1 MB"), ("/there/is/none", "")] {
            let message = NamedFile::new("--file", path.into()).read().unwrap_err().to_string();
            assert!(
                ["--file", path, expected].iter().all(|expected| message.contains(expected)),
                "{message}"
            );
        }
    }
}
