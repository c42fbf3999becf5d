//! Detects a key prefix that was meant, but would not take effect. Such a process uses other locks than a correctly
//! configured one, so both can run the same job.

use std::{
    env,
    fmt::{self, Display},
};

use super::{
    is_unknown_variable, read, redact, redact_prefix, unexpanded::unexpanded_variable,
    vars::KEY_PREFIX,
};

/// The names of which a variable may be a misspelling, in upper case and without underscores.
const PREFIX_NAMES: [&str; 2] = ["REDLATCHKEYPREFIX", "REDLATCHPREFIX"];

/// Why the key prefix in effect is probably not the intended one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum LostPrefix {
    /// No prefix is set, but there is an unknown variable with this name.
    Misspelt(String),
    /// The prefix refers to the variable with this name, as [`unexpanded_in_prefix`] returns it.
    Unexpanded(String),
    /// The prefix seems to contain a comment of an env file.
    Comment,
    /// No prefix is set, but an enclosing `redlatch` has one on the same nodes.
    NotInherited,
}

impl LostPrefix {
    /// Checks the environment. `prefix` is the value of `REDLATCH_KEY_PREFIX`.
    #[must_use]
    pub fn from_env(prefix: Option<&str>) -> Option<Self> {
        match prefix {
            Some(prefix) if has_comment(prefix) => Some(Self::Comment),
            Some(prefix) => {
                unexpanded_in_prefix(prefix).map(|name| Self::Unexpanded(name.to_owned()))
            }
            None => env::vars_os().find_map(|(name, value)| {
                let name = name.to_string_lossy();
                let is_lost = is_meant_as_prefix(&name) && read(&value.to_string_lossy()).is_some();
                is_lost.then(|| Self::Misspelt(redact(&name)))
            }),
        }
    }

    /// What to do. `setter` is the option or the method that overrides the environment.
    #[must_use]
    pub fn advice(&self, setter: &str) -> String {
        let in_effect = match self {
            Self::Unexpanded(_) => "the same unexpanded text",
            Self::Comment => "the same text",
            Self::Misspelt(_) | Self::NotInherited => "an empty prefix",
        };
        format!(
            "if the other clients of the locks use the intended prefix, set {} to it. If they share this mistake, keep \
             their locks by passing {in_effect} to {setter}, or stop all of them for the longest TTL or minimum hold \
             before you correct it; a run-once job can then run again",
            KEY_PREFIX.name
        )
    }

    /// The cause, followed by the [advice](Self::advice).
    #[must_use]
    pub fn message(&self, setter: &str) -> String {
        format!("{self}: {}", self.advice(setter))
    }
}

/// Whether `prefix` has a `#` at its start, behind white space, or with white space anywhere after it. Parsers of env files
/// disagree on what they strip there: systemd passes `"app:" #same on all hosts` as `app:#same on all hosts`.
pub(super) fn has_comment(prefix: &str) -> bool {
    prefix.match_indices('#').any(|(index, sign)| {
        let (before, after) = (&prefix[..index], &prefix[index + sign.len()..]);
        before.is_empty()
            || before.ends_with(char::is_whitespace)
            || after.contains(char::is_whitespace)
    })
}

/// Whether `name` is an unknown variable of ours with `PREFIX` in it, or is at most one typo away from one of [`PREFIX_NAMES`].
fn is_meant_as_prefix(name: &str) -> bool {
    let upper_case = name.to_ascii_uppercase();
    let letters = upper_case.replace(|c: char| !c.is_alphanumeric(), "");
    is_unknown_variable(name) && upper_case.contains("PREFIX")
        || PREFIX_NAMES.iter().any(|known| strsim::osa_distance(&letters, known) <= 1)
}

/// The name of an unexpanded variable in `prefix`, for a message. It is `…` if the name may be part of a password.
#[must_use]
pub fn unexpanded_in_prefix(prefix: &str) -> Option<&str> {
    let name = unexpanded_variable(prefix)?;
    Some(if redact_prefix(prefix) == prefix { name } else { "…" })
}

impl Display for LostPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Misspelt(name) => {
                write!(f, "no key prefix is set, and the variable {name:?} has no effect")
            }
            Self::Unexpanded(name) => {
                write!(f, "{} has an unexpanded variable, {name}", KEY_PREFIX.name)
            }
            Self::Comment => {
                write!(f, "{} contains a comment, which needs a line of its own in an env file", KEY_PREFIX.name)
            }
            Self::NotInherited => f.write_str(
                "no key prefix is set, but the variable INSIDE_REDLATCH comes from a redlatch that has one on these servers",
            ),
        }
    }
}
