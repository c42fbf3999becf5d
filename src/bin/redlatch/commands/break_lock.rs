//! `redlatch break`: takes a lock away from its holder, after confirmation.
//!
//! It builds a ticket from the lock's stored owner token, *adopts* the lock with it (obtains a guard for the existing
//! lock), and releases that guard. Readers cannot be adopted, nor can a lock whose fencing counters differ between the
//! servers. Those are released directly.

use std::{
    fmt::{self, Display},
    io::{IsTerminal, Write, stderr, stdin},
    time::Duration,
};

use redlatch::{LockManager, LockStatus, LockTicket};
use serde::Serialize;

use super::inspect::{LockReport, held_permits};
use crate::{
    args::Options,
    exit::{self, Failure},
    output::{
        self,
        format::{join_first, printable, shell_quote},
        holder::HolderInfo,
        readers::{self, ReaderInfo},
    },
};

/// Part of the confirmation prompt. It describes both `redlatch run` and other holders, because the stored value does
/// not reliably show which kind holds the lock.
const CONSEQUENCE: &str = "If `redlatch run` holds it, its command is terminated at the next renewal. Other holders \
                           may not notice.";

/// How many of a semaphore's permits are named.
const MAX_LISTED_PERMITS: usize = 8;

/// TTL of the adopted lock. It limits how long the key remains if the release fails.
const ADOPT_TTL: Duration = Duration::from_secs(5);

/// Breaks the lock that `inspect` finds, but not one that another holder acquires afterwards. Returns the exit code.
pub(super) async fn break_lock(
    key: &str,
    is_confirmed: bool,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let status = manager.inspect(key).await?;
    let outcome = match status.ticket(key, options.cap_default_ttl(ADOPT_TTL)) {
        // The lock is free, but a key that an earlier release left on a minority of the nodes (marked as done, or kept
        // for a minimum hold time) can still block an acquire.
        None if manager.forget_marks(key).await? > 0 => Outcome::Cleared,
        None => Outcome::NotHeld,
        Some(_) if !is_confirmed && !confirm_break(key, &status)? => Outcome::Declined,
        Some(_) if !status.readers().is_empty() => {
            match manager.release_readers(key, &status).await? {
                0 => Outcome::Gone,
                _ => Outcome::Broken,
            }
        }
        Some(ticket) => adopt_and_release(ticket, manager).await?,
    };
    let holder = HolderInfo::from_status(&status).unwrap_or_default();
    let may_be_data = holder.may_be_data();
    let HolderInfo { held_by, readers, .. } = holder;
    let permits = match outcome {
        Outcome::NotHeld => {
            held_permits(key, manager).await.into_iter().map(|(key, _)| key).collect()
        }
        _ => Vec::new(),
    };
    let report = Report { key: key.to_owned(), outcome, held_by, readers, may_be_data, permits };
    output::print_report(&report, options);
    Ok(outcome.code())
}

fn confirm_break(key: &str, status: &LockStatus) -> Result<bool, Failure> {
    let lock = LockReport::new(key, status);
    confirm(&format!("{lock}\nBreak it? {CONSEQUENCE}"))
}

/// Adopts the lock and releases it. Adoption fails if the lock has changed hands since the ticket was made.
async fn adopt_and_release(ticket: LockTicket, manager: &LockManager) -> Result<Outcome, Failure> {
    let key = ticket.key().to_owned();
    let owner = ticket.owner_token().clone();
    let token = ticket.fencing_token();
    match manager.adopt(ticket).await {
        Ok(guard) => match guard.release().await {
            Err(error) if !error.is_not_held() => Err(error.into()),
            _ => Ok(Outcome::Broken),
        },
        Err(error) if error.is_not_held() => {
            let status = manager.inspect(key.clone()).await?;
            let current = status.ticket(key.clone(), ADOPT_TTL);
            match current.filter(|current| *current.owner_token() == owner) {
                None => Ok(Outcome::Gone),
                Some(current) if current.fencing_token() != token || status.is_foreign() => {
                    Ok(Outcome::Unbreakable)
                }
                Some(_) => match manager.release(key, &owner).await {
                    Ok(()) => Ok(Outcome::Broken),
                    Err(error) if error.is_not_held() => Ok(Outcome::Unbreakable),
                    Err(error) => Err(error.into()),
                },
            }
        }
        Err(error) => Err(error.into()),
    }
}

#[derive(Debug, Serialize)]
struct Report {
    key: String,
    outcome: Outcome,
    held_by: Option<String>,
    /// The readers that were found, if the lock is shared.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    readers: Vec<ReaderInfo>,
    /// See [`HolderInfo::may_be_data`].
    #[serde(skip)]
    may_be_data: bool,
    /// The keys of the held permits, if `key` is the name of a semaphore.
    #[serde(skip)]
    permits: Vec<String>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Outcome {
    Broken,
    /// The user did not confirm.
    Declined,
    NotHeld,
    /// The lock was not held, but marks left on some nodes by a release were deleted.
    Cleared,
    /// The lock expired or was released before it could be broken.
    Gone,
    /// The lock is still held, but the nodes disagree about its holder or fencing counter.
    Unbreakable,
}

impl Outcome {
    const fn code(self) -> u8 {
        match self {
            Self::Broken | Self::Cleared => 0,
            Self::NotHeld | Self::Gone => exit::FREE,
            Self::Declined | Self::Unbreakable => exit::HELD,
        }
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = printable(&self.key);
        let holder = self.held_by.as_deref().unwrap_or("nobody");
        let names = readers::format_reader_names(&self.readers);
        match self.outcome {
            Outcome::Broken if !self.readers.is_empty() => {
                write!(
                    f,
                    "broke {key}, shared by {}: {names}",
                    readers::format_count(self.readers.len())
                )
            }
            Outcome::Gone if !self.readers.is_empty() => {
                write!(f, "{key} is no longer held by {names}; nothing was broken")
            }
            Outcome::Broken if self.may_be_data => write!(
                f,
                "broke {key}, held by {holder} with no expiry (not written by redlatch; it may have been application \
                 data)"
            ),
            Outcome::Broken => write!(f, "broke {key}, held by {holder}"),
            Outcome::Declined => write!(f, "left {key} as it was"),
            Outcome::NotHeld => match self.permits.first() {
                Some(first) => write!(
                    f,
                    "{key} is a semaphore, so nothing was broken; permits taken: {}; to break one: redlatch break {}",
                    printable(&join_first(&self.permits, MAX_LISTED_PERMITS)),
                    shell_quote(first)
                ),
                None => write!(f, "{key} is free: there is nothing to break"),
            },
            Outcome::Cleared => {
                write!(f, "{key} was not held; removed the leftovers of an incomplete release")
            }
            Outcome::Gone => {
                write!(f, "{holder} no longer holds {key}; nothing was broken")
            }
            Outcome::Unbreakable => write!(
                f,
                "{key} cannot be broken: the servers disagree about its holder {holder} and its fencing counter. Wait until it \
                 expires, or delete the key on each server"
            ),
        }
    }
}

/// Prompts for confirmation. Fails if stdin is not a terminal.
fn confirm(question: &str) -> Result<bool, Failure> {
    if !stdin().is_terminal() {
        let message = "cannot prompt for confirmation without a terminal: use --yes";
        return Err(Failure::Usage(message.to_owned()));
    }
    let mut answer = String::new();
    let result =
        write!(stderr(), "{question} [y/N] ").and_then(|()| stdin().read_line(&mut answer));
    Ok(result.is_ok() && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
