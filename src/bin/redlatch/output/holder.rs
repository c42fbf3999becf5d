//! Describes a lock's holder in the same way for all subcommands, and builds this process's own holder name.
//!
//! A *done mark* is what a successful `run --once` leaves under the lock's key, so that the command is not repeated.

use std::{
    fmt::{self, Display},
    time::Duration,
};

use redlatch::{
    LockStatus, NodeVote, OwnerToken,
    internals::{KEPT_SUFFIX, host_and_pid},
};
use serde::Serialize;

use super::{
    format::{self, Timestamp, millis, short_duration},
    readers::{self, ReaderInfo},
};

/// The limits on the length of a holder name.
const MAX_NAME_CHARS: usize = 64;
const MAX_NAME_BYTES: usize = 128;

/// The holder of a lock, or the mark that a release left under its key. In JSON the fields are flattened into the
/// enclosing object. For a shared lock, all fields but `readers` describe the reader whose lease ends last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct HolderInfo {
    /// The text from [`label`], or `None` if the lock is free.
    pub(crate) held_by: Option<String>,
    pub(crate) expires_in_ms: Option<u64>,
    pub(crate) held_since: Option<Timestamp>,
    /// Whether the key holds a done mark instead of a live lock.
    pub(crate) done: bool,
    /// Empty unless the lock is shared.
    pub(crate) readers: Vec<ReaderInfo>,
    #[serde(skip)]
    details: Details,
}

/// Fields that appear in text output, but not in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Details {
    /// The holder name, if one was set.
    name: Option<String>,
    /// When the lock was acquired. Shown for a done mark, as the start of the successful run.
    taken_at: Option<Timestamp>,
    /// Whether renewals are on schedule, if known.
    is_renewed: Option<bool>,
    /// Whether the key holds a lock, and not a mark. Its holder may renew it even if that cannot be detected.
    may_be_renewed: bool,
    /// Whether the key may not be a lock at all: it has no expiry, and `break` refuses it.
    may_be_data: bool,
    /// Whether the scripts take the value for a done mark, even if it may be data.
    acts_as_done_mark: bool,
}

impl HolderInfo {
    /// Returns `None` if the lock is free.
    pub(crate) fn from_status(status: &LockStatus) -> Option<Self> {
        let token = status.owner_token()?;
        let state = HoldState::from_status(status);
        let held_since = status.held_since().map(Timestamp);
        let may_be_renewed = state == HoldState::Held;
        Some(Self {
            held_by: Some(format_label(status.holder(), token, state)),
            expires_in_ms: status.expires_in().map(millis),
            held_since,
            done: state == HoldState::Done,
            readers: readers::from_status(status),
            details: Details {
                name: status.holder().map(str::to_owned),
                taken_at: status.taken_at().map(Timestamp),
                is_renewed: status.is_renewed(),
                may_be_renewed,
                may_be_data: status.may_be_data(),
                acts_as_done_mark: status.is_done(),
            },
        })
    }

    /// Whether readers hold the lock.
    pub(crate) const fn is_shared(&self) -> bool {
        !self.readers.is_empty()
    }

    pub(crate) const fn acts_as_done_mark(&self) -> bool {
        self.details.acts_as_done_mark
    }

    /// Whether `label` is that of the holder, or of one of the readers.
    pub(crate) fn includes(&self, label: Option<&str>) -> bool {
        self.held_by.as_deref() == label
            || self.readers.iter().any(|reader| Some(&*reader.held_by) == label)
    }

    /// The holder's label, or `shared by 2 readers`. Unlike `held_by`, it does not change when readers renew.
    pub(crate) fn summary(&self) -> String {
        match self.readers.len() {
            0 => self.held_by.clone().unwrap_or_default(),
            count => format!("shared by {}", readers::format_count(count)),
        }
    }

    /// Whether the holder renews the lock, and the last renewal was on schedule.
    pub(crate) fn is_renewed(&self) -> bool {
        self.details.is_renewed == Some(true)
    }

    /// The time until the key expires, formatted for display.
    pub(crate) fn format_remaining(&self) -> Option<String> {
        self.expires_in_ms.map(Duration::from_millis).map(short_duration)
    }

    /// Formats `already succeeded on db1-4711, started at 02:00`, omitting the parts that are unknown.
    pub(crate) fn success_message(&self) -> String {
        let host = self.details.name.iter().map(|name| format!(" on {name}"));
        let started =
            self.details.taken_at.iter().map(|taken_at| format!(", started at {taken_at}"));
        ["already succeeded".to_owned()].into_iter().chain(host).chain(started).collect()
    }
}

impl Display for HolderInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remaining = self.format_remaining();
        if self.done {
            write!(f, "done: it {}", self.success_message())?;
            return remaining
                .map_or(Ok(()), |remaining| write!(f, "; it can run again in {remaining}"));
        }
        if self.is_shared() {
            f.write_str(&self.summary())?;
        } else {
            write!(f, "held by {}", self.held_by.as_deref().unwrap_or("nobody"))?;
        }
        if let Some(since) = self.held_since {
            write!(f, " since {since}")?;
        }
        match (self.details.is_renewed, remaining) {
            (Some(true), _) => f.write_str(", renewed"),
            (_, None) if self.details.may_be_data => {
                f.write_str(" with no expiry (it may be application data)")
            }
            (_, None) => f.write_str(" with no expiry"),
            (Some(false), Some(remaining)) => {
                write!(f, ", no recent renewal: it expires in {remaining} unless it is renewed")
            }
            (None, Some(remaining)) if self.details.may_be_renewed => {
                write!(f, " for another {remaining} unless it is renewed")
            }
            (None, Some(remaining)) => write!(f, " for another {remaining}"),
        }
    }
}

/// The holder's fencing token. A lock of another client has none, even if an earlier holder has left a fencing counter.
pub(crate) fn fencing_token(status: &LockStatus) -> Option<u64> {
    status.fencing_token().filter(|_| !status.is_foreign()).map(u64::from)
}

/// The default holder name of this process: `HOST-PID`.
pub(crate) fn default_name() -> String {
    let host = rustix::system::uname();
    let pid = std::process::id();
    sanitized_name(&host.nodename().to_string_lossy(), &format!("-{pid}"))
}

/// Appends `suffix` to `host`, which is sanitized and truncated so that the result is a valid holder name.
fn sanitized_name(host: &str, suffix: &str) -> String {
    let mut name = String::new();
    let chars = host.chars().map(|c| if c.is_control() || c == '/' { '_' } else { c });
    for c in chars.take(MAX_NAME_CHARS.saturating_sub(suffix.len())) {
        if name.len() + c.len_utf8() + suffix.len() > MAX_NAME_BYTES {
            break;
        }
        name.push(c);
    }
    name + suffix
}

/// The state of a lock whose key exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldState {
    Held,
    /// Released, but the key is kept until the minimum hold time is over.
    Kept,
    /// Released, and the key is kept as a done mark.
    Done,
    /// The value may be application data, even if it begins or ends like a mark.
    Data,
}

impl HoldState {
    pub(crate) fn from_status(status: &LockStatus) -> Self {
        match () {
            () if status.may_be_data() => Self::Data,
            () if !status.has_form_of_mark() => Self::Held,
            () if status.is_done() => Self::Done,
            () => Self::Kept,
        }
    }

    pub(crate) fn from_vote(vote: &NodeVote) -> Self {
        match () {
            () if vote.may_be_data() => Self::Data,
            () if !vote.has_form_of_mark() => Self::Held,
            () if vote.is_done() => Self::Done,
            () => Self::Kept,
        }
    }
}

/// Formats a holder for display: its name, or else the first characters of its owner token. Appends ` (released)` or
/// ` (done)` if the lock is no longer held.
pub(crate) fn format_label(holder: Option<&str>, token: &OwnerToken, state: HoldState) -> String {
    let kept_owner = token.as_str().strip_suffix(KEPT_SUFFIX);
    let label = match holder.or_else(|| host_and_pid(kept_owner.unwrap_or(token.as_str()))) {
        Some(name) => format::printable(name),
        None => format::printable(&token.to_string()),
    };
    let state = match state {
        HoldState::Held if kept_owner.is_some() => " (released)",
        HoldState::Held | HoldState::Data => "",
        HoldState::Kept => " (released)",
        HoldState::Done => " (done)",
    };
    format!("{label}{state}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_holder_name_ends_with_pid() {
        let name = default_name();
        assert!(name.ends_with(&format!("-{}", std::process::id())), "{name}");
    }

    #[test]
    fn host_name_is_sanitized_and_truncated() {
        assert_eq!(sanitized_name("db1", "-4711"), "db1-4711");
        assert_eq!(sanitized_name("a/b\n", "-4711"), "a_b_-4711");
        assert_eq!(sanitized_name("", "-4711"), "-4711");
        let long = ["x", "ü", "€", "𝄞"].map(|c| sanitized_name(&c.repeat(200), "-4294967295"));
        for name in long {
            assert!(
                name.len() <= MAX_NAME_BYTES && name.chars().count() <= MAX_NAME_CHARS,
                "{name}"
            );
            assert!(name.ends_with("-4294967295"), "{name}");
        }
    }

    #[test]
    fn label_of_unnamed_holder_shows_eight_token_characters() {
        let token = OwnerToken::random();
        assert_eq!(
            format_label(None, &token, HoldState::Held),
            format!("{}…", &token.as_str()[..8])
        );
        assert_eq!(format_label(Some("db1-4711"), &token, HoldState::Kept), "db1-4711 (released)");
    }

    #[test]
    fn label_of_token_with_host_and_pid_shows_both() {
        let secret = OwnerToken::random();
        let label = |text: &str| {
            let token = OwnerToken::new(text.replace('*', secret.as_str())).unwrap();
            format_label(None, &token, HoldState::Held)
        };
        assert_eq!(label("db-1-4711-*"), "db-1-4711");
        assert_eq!(label("db-1-4711-*:released"), "db-1-4711 (released)");
        for other in ["db-x-*", "-4711-*", "db--*", "db-4711-*0", "4711-*"] {
            assert!(label(other).ends_with('…'), "{other}");
        }
    }

    #[test]
    fn label_replaces_control_characters_in_token() {
        let token = OwnerToken::new("\u{1b}[2J").unwrap();
        assert_eq!(format_label(None, &token, HoldState::Held), "\u{fffd}[2J");
    }
}
