//! Detects a key prefix that was meant, but would not take effect. Such a process uses other locks than a correctly
//! configured one, so both can run the same job.

use std::fmt::{self, Display};

use super::{
    redact_prefix, unexpanded::unexpanded_variable, unknown_variables_with_values, vars::KEY_PREFIX,
};

/// Why the key prefix in effect is probably not the intended one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum LostPrefix {
    /// No prefix is set, but there is an unknown variable with this name.
    Misspelt(String),
    /// The prefix refers to the variable with this name, as [`unexpanded_in_prefix`] returns it.
    Unexpanded(String),
    /// No prefix is set, but the nodes come from an enclosing `redlatch` that has one.
    NotInherited,
}

impl LostPrefix {
    /// Checks the environment. `prefix` is the value of `REDLATCH_KEY_PREFIX`.
    #[must_use]
    pub fn from_env(prefix: Option<&str>) -> Option<Self> {
        if let Some(prefix) = prefix {
            return unexpanded_in_prefix(prefix).map(|name| Self::Unexpanded(name.to_owned()));
        }
        let (name, _) = unknown_variables_with_values().find(|(name, value)| {
            name.to_ascii_uppercase().contains("PREFIX") && super::read(value).is_some()
        })?;
        Some(Self::Misspelt(name))
    }

    /// What to do. `setter` is the option or the method that overrides the environment.
    #[must_use]
    pub fn advice(&self, setter: &str) -> String {
        let in_effect = match self {
            Self::Unexpanded(_) => "the same unexpanded text",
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
            Self::NotInherited => f.write_str(
                "no key prefix is set, but the servers come from an enclosing redlatch that has one",
            ),
        }
    }
}
