//! The environment variables that configure redlatch, each with its name and the function that reads it. The CLI and
//! `LockManagerBuilder::from_env` both read their settings through these constants.

use std::{env, time::Duration};

use super::{NamedFile, time_variable, variable};
use crate::error::Result;

/// The list of node URLs.
pub const NODES: Var<String> = Var::new("REDLATCH_NODES", variable);
/// The key prefix. The caller validates it, because the CLI is stricter than `from_env`.
pub const KEY_PREFIX: Var<String> = Var::new("REDLATCH_KEY_PREFIX", variable);
/// How long a restarted server is excluded from majorities.
pub const RESTART_QUARANTINE: Var<Duration> =
    Var::new("REDLATCH_RESTART_QUARANTINE", time_variable);
/// The time limit for each reply of a node.
pub const NODE_TIMEOUT: Var<Duration> = Var::new("REDLATCH_NODE_TIMEOUT", time_variable);
/// How long an acquire keeps trying during an outage.
pub const OUTAGE_PATIENCE: Var<Duration> = Var::new("REDLATCH_OUTAGE_PATIENCE", time_variable);
/// A shell command that prints the password. Only the CLI supports it.
pub const PASSWORD_COMMAND: Var<String> = Var::new("REDLATCH_PASSWORD_COMMAND", shell_command);
/// The time limit for the password command.
pub const PASSWORD_TIMEOUT: Var<Duration> = Var::new("REDLATCH_PASSWORD_TIMEOUT", time_variable);
/// The PEM file with the trusted CA certificates.
pub const TLS_CA: Var<NamedFile> = Var::file("REDLATCH_TLS_CA");
/// The PEM file with the client certificate.
pub const TLS_CERT: Var<NamedFile> = Var::file("REDLATCH_TLS_CERT");
/// The PEM file with the private key of the client certificate.
pub const TLS_KEY: Var<NamedFile> = Var::file("REDLATCH_TLS_KEY");

/// An environment variable with a value of type `T`.
#[derive(Debug)]
pub struct Var<T> {
    /// The name of the variable.
    pub name: &'static str,
    reader: fn(&'static str) -> Result<Option<T>>,
}

impl<T> Var<T> {
    const fn new(name: &'static str, reader: fn(&'static str) -> Result<Option<T>>) -> Self {
        Self { name, reader }
    }

    /// Reads the variable. Returns `None` if it is unset or empty.
    ///
    /// # Errors
    ///
    /// [`Error::Config`](crate::Error::Config) if the value is invalid. The message names the variable.
    pub fn read(&self) -> Result<Option<T>> {
        (self.reader)(self.name)
    }

    /// Returns `option`, the value from the command line, if it is set. Otherwise reads the variable.
    ///
    /// # Errors
    ///
    /// As for [`Self::read`].
    pub fn overridden_by(&self, option: Option<T>) -> Result<Option<T>> {
        if option.is_some() { Ok(option) } else { self.read() }
    }
}

impl Var<NamedFile> {
    const fn file(name: &'static str) -> Self {
        Self::new(name, |name| Ok(NamedFile::of_variable(name)))
    }
}

/// Like [`variable`], but keeps the outer quotes of `"a b" "c"`, which is two shell words and not one quoted value.
fn shell_command(name: &str) -> Result<Option<String>> {
    let Some(unquoted) = variable(name)? else { return Ok(None) };
    let raw = env::var(name).unwrap_or_default();
    let raw = raw.trim();
    let has_inner_quotes = raw.starts_with(['"', '\'']) && unquoted.contains(&raw[..1]);
    Ok(Some(if has_inner_quotes { raw.to_owned() } else { unquoted }))
}
