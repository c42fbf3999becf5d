//! Who has a lock, since when, and whether it is renewed: as it is told everywhere.
//!
//! Holder names: what `redlatch` calls itself, and how others are shown.

use std::{
    fmt::{self, Display},
    time::Duration,
};

use redlatch::{LockStatus, NodeVote, OwnerToken};
use serde::Serialize;

use super::format::{self, Since, millis, span};

/// What stood behind the owner token in a key that was kept after its release.
const EARLIER_KEPT: &str = ":released";

const MOST_CHARACTERS: usize = 64;
const MOST_BYTES: usize = 128;

/// Why nobody else can have a lock now. In JSON its fields stand among those of what is told.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Holding {
    pub(crate) held_by: Option<String>,
    pub(crate) expires_in_ms: Option<u64>,
    pub(crate) held_since: Option<Since>,
    /// Nobody holds it: what was to be done under it is done.
    pub(crate) done: bool,
    #[serde(skip)]
    details: Details,
}

/// What is put into words only.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Details {
    /// What the holder is called, if it has a name.
    name: Option<String>,
    /// When the work began that is done.
    begun: Option<Since>,
    /// Whether it is renewed in time, if that can be told.
    is_renewed: Option<bool>,
    /// It may be renewed, for all that can be told.
    is_open: bool,
}

impl Holding {
    /// `None`: the lock is free.
    pub(crate) fn of(status: &LockStatus) -> Option<Self> {
        let token = status.owner_token()?;
        let standing = Standing::of(status);
        let held_since = status.held_since().map(Since);
        let is_open = standing == Standing::Held && held_since.is_none();
        Some(Self {
            held_by: Some(shown(status.holder(), token, standing)),
            expires_in_ms: status.expires_in().map(millis),
            held_since,
            done: standing == Standing::Done,
            details: Details {
                name: status.holder().map(str::to_owned),
                begun: status.taken_at().map(Since),
                is_renewed: status.is_renewed(),
                is_open,
            },
        })
    }

    /// Whether its holder renews it, and is not late.
    pub(crate) fn is_renewed(&self) -> bool {
        self.details.is_renewed == Some(true)
    }

    pub(crate) fn left(&self) -> Option<String> {
        self.expires_in_ms.map(Duration::from_millis).map(span)
    }

    /// `has succeeded on db1-4711, begun at 02:00`, as far as that is known.
    pub(crate) fn success(&self) -> String {
        let on = self.details.name.iter().map(|name| format!(" on {name}"));
        let at = self.details.begun.iter().map(|begun| format!(", begun at {begun}"));
        ["has succeeded".to_owned()].into_iter().chain(on).chain(at).collect()
    }
}

impl Display for Holding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let left = self.left();
        if self.done {
            write!(f, "done: it {}", self.success())?;
            return left.map_or(Ok(()), |left| write!(f, "; it can run again in {left}"));
        }
        write!(f, "held by {}", self.held_by.as_deref().unwrap_or("nobody"))?;
        if let Some(since) = self.held_since {
            write!(f, " since {since}")?;
        }
        match (self.details.is_renewed, left) {
            (Some(true), _) => f.write_str(", renewed"),
            (_, None) => f.write_str(" without an end"),
            (Some(false), Some(left)) => write!(f, ", not renewed in time: it ends in {left}"),
            (None, Some(left)) if self.details.is_open => {
                write!(f, " for another {left} unless it is renewed")
            }
            (None, Some(left)) => write!(f, " for another {left}"),
        }
    }
}

/// What this process is called: `host-pid`.
pub(crate) fn name() -> String {
    let host = rustix::system::uname();
    let pid = std::process::id();
    fitted(&host.nodename().to_string_lossy(), &format!("-{pid}"))
}

/// A host's name with `end` behind it, so changed and cut that it may be a holder's.
fn fitted(host: &str, end: &str) -> String {
    let mut name = String::new();
    let fits = host.chars().map(|c| if c.is_control() || c == '/' { '_' } else { c });
    for c in fits.take(MOST_CHARACTERS.saturating_sub(end.len())) {
        if name.len() + c.len_utf8() + end.len() > MOST_BYTES {
            break;
        }
        name.push(c);
    }
    name + end
}

/// How a lock stands to whom it is known by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Held,
    /// Released, and left to nobody for a while.
    Kept,
    /// The same, since what was to be done is done.
    Done,
}

impl Standing {
    pub(crate) fn of(status: &LockStatus) -> Self {
        match () {
            () if status.is_done() => Self::Done,
            () if status.is_kept() => Self::Kept,
            () => Self::Held,
        }
    }

    pub(crate) fn at(vote: &NodeVote) -> Self {
        match () {
            () if vote.is_done() => Self::Done,
            () if vote.is_kept() => Self::Kept,
            () => Self::Held,
        }
    }
}

/// A holder's name, or the first characters of an owner token that has none.
pub(crate) fn shown(holder: Option<&str>, token: &OwnerToken, standing: Standing) -> String {
    let shown = match holder.or_else(|| earlier_name(token)) {
        Some(name) => format::printable(name),
        None => format::printable(&token.to_string()),
    };
    let standing = match standing {
        Standing::Held if token.as_str().ends_with(EARLIER_KEPT) => " (released)",
        Standing::Held => "",
        Standing::Kept => " (released)",
        Standing::Done => " (done)",
    };
    format!("{shown}{standing}")
}

/// `db1-4711` of `db1-4711-0f3c..`, as this command wrote it before b898d96.
fn earlier_name(token: &OwnerToken) -> Option<&str> {
    let token = token.as_str();
    let (name, secret) = token.strip_suffix(EARLIER_KEPT).unwrap_or(token).rsplit_once('-')?;
    let (host, pid) = name.rsplit_once('-')?;
    let is_secret = secret.len() == 32 && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_number = !pid.is_empty() && pid.bytes().all(|byte| byte.is_ascii_digit());
    (!host.is_empty() && is_number && is_secret).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_called_by_host_and_pid() {
        let name = name();
        assert!(name.ends_with(&format!("-{}", std::process::id())), "{name}");
    }

    #[test]
    fn whatever_a_host_is_called_its_name_is_made_to_fit() {
        assert_eq!(fitted("db1", "-4711"), "db1-4711");
        assert_eq!(fitted("a/b\n", "-4711"), "a_b_-4711");
        assert_eq!(fitted("", "-4711"), "-4711");
        let long = ["x", "ü", "€", "𝄞"].map(|c| fitted(&c.repeat(200), "-4294967295"));
        for name in long {
            assert!(name.len() <= MOST_BYTES && name.chars().count() <= MOST_CHARACTERS, "{name}");
            assert!(name.ends_with("-4294967295"), "{name}");
        }
    }

    #[test]
    fn of_a_holder_without_a_name_eight_characters_are_shown() {
        let token = OwnerToken::random();
        assert_eq!(shown(None, &token, Standing::Held), format!("{}…", &token.as_str()[..8]));
        assert_eq!(shown(Some("db1-4711"), &token, Standing::Kept), "db1-4711 (released)");
    }

    #[test]
    fn a_holder_of_an_earlier_version_is_shown_by_host_and_pid() {
        let secret = OwnerToken::random();
        let shown = |text: &str| {
            let token = OwnerToken::new(text.replace('*', secret.as_str())).unwrap();
            shown(None, &token, Standing::Held)
        };
        assert_eq!(shown("db-1-4711-*"), "db-1-4711");
        assert_eq!(shown("db-1-4711-*:released"), "db-1-4711 (released)");
        for other in ["db-x-*", "-4711-*", "db--*", "db-4711-*0", "4711-*"] {
            assert!(shown(other).ends_with('…'), "{other}");
        }
    }

    #[test]
    fn a_token_cannot_write_to_the_terminal() {
        let token = OwnerToken::new("\u{1b}[2J").unwrap();
        assert_eq!(shown(None, &token, Standing::Held), "\u{fffd}[2J");
    }
}
