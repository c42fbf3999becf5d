//! Settings from outside the program: what variables, files and the output of commands say. The library and the command
//! read them here, so that they understand the same.

pub(crate) mod file;
pub(crate) mod names;
pub(crate) mod redact;
pub(crate) mod text;
pub mod time;
pub(crate) mod unexpanded;
pub(crate) mod urls;

use std::{env, ffi::OsString, path::PathBuf, time::Duration};

pub use self::{
    file::NamedFile,
    names::{SETTINGS, unknown_variables},
    redact::{redact, redact_trailing},
    text::{decode, read},
    unexpanded::unexpanded_variable,
    urls::urls,
};
use crate::error::{Error, Result};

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
pub(crate) fn named(name: &str, error: Error) -> Error {
    match error {
        Error::Config { message } => Error::config(format!("{name}: {message}")),
        error => error,
    }
}
