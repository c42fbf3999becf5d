//! `redlatch break`: takes a lock away from its holder, after confirmation.
//!
//! Each release names the value and the attempt ID that were inspected, so a later holder is left alone.

use std::{
    fmt::{self, Display},
    io::{IsTerminal, Write, stderr, stdin},
};

use futures_util::future::join_all;
use redlatch::{
    LockManager, LockStatus, Node, NodeVote,
    internals::{delete_marks, is_outage, is_same_lock},
};
use serde::Serialize;

use super::inspect::{LockReport, format_votes, held_permits, prefix_note, try_held_permits};
use crate::{
    args::{Break, Options},
    exit::{self, Failure},
    output::{
        self,
        format::{join_first, printable, shell_argument},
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

/// Breaks the lock that `inspect` finds, but not one that another holder acquires afterwards. With `--holder`, breaks only
/// what that holder has. Returns the exit code.
pub(super) async fn break_lock(
    args: &Break,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let request = Request { args, manager, options };
    match &args.holder {
        Some(name) => request.break_for_holder(&args.key, name).await,
        None => request.break_for_anyone(&args.key).await,
    }
}

struct Request<'a> {
    args: &'a Break,
    manager: &'a LockManager,
    options: &'a Options,
}

impl Request<'_> {
    async fn break_for_anyone(&self, key: &str) -> Result<u8, Failure> {
        let status = self.manager.inspect(key).await?;
        let status = match with_possible_holder(key, status.clone()) {
            // Marks have no holder to protect, so it does not matter which of them has a majority.
            Err(_) if has_only_marks(&status) => status,
            result => result?,
        };
        let outcome = match self.break_whole_lock(key, &status).await? {
            Outcome::NotHeld => self.clear_marks(key, &status).await?,
            outcome => outcome,
        };
        let mut report = Report::new(key, outcome, &status, None);
        if outcome == Outcome::NotHeld {
            let permits = held_permits(key, self.manager).await;
            report.permits = permits.into_iter().map(|(key, _)| key).collect();
        }
        Ok(self.print(report))
    }

    /// Deletes the marks of a free lock. A key that an earlier release left on a minority of the nodes (marked as done, or
    /// kept for a minimum hold time) can still block an acquire.
    async fn clear_marks(&self, key: &str, status: &LockStatus) -> Result<Outcome, Failure> {
        let mut marks = status.votes().iter().filter(|vote| vote.is_done() || vote.is_kept());
        let has_foreign_value = !marks.all(NodeVote::has_lock_evidence);
        let deletes_foreign_value = has_foreign_value && self.args.foreign;
        if deletes_foreign_value && !self.confirm(key, status, "Delete it there?")? {
            return Ok(Outcome::Declined);
        }
        let may_delete =
            if deletes_foreign_value { |_: &_| true } else { NodeVote::has_lock_evidence };
        Ok(match delete_marks(self.manager, key, may_delete).await? {
            0 if has_foreign_value && !self.args.foreign => Outcome::Foreign,
            0 => Outcome::NotHeld,
            _ => Outcome::Cleared,
        })
    }

    /// Breaks the lock, the readers or the semaphore permits that have the holder name `name`.
    ///
    /// The name is part of the owner token, and each release names the token that was read. So a lock that changes
    /// hands after the comparison is left alone.
    async fn break_for_holder(&self, key: &str, name: &str) -> Result<u8, Failure> {
        check_holder_name(name)?;
        let status = inspect(key, self.manager).await?;
        if status.is_held() {
            return Ok(self.print(self.break_if_held_by(key, &status, name).await?));
        }
        let permits = match try_held_permits(key, self.manager).await {
            Err(error) if is_outage(&error) => return Err(error.into()),
            // Any other error means that this user cannot lock a semaphore of that name either.
            permits => permits.unwrap_or_default(),
        };
        let mut code = None;
        for (key, status) in permits.iter().filter(|(_, status)| status.holder() == Some(name)) {
            code = code.max(Some(self.print(self.break_if_held_by(key, status, name).await?)));
        }
        Ok(code.unwrap_or_else(|| {
            let permits = permits.into_iter().map(|(key, _)| key).collect();
            self.print(Report {
                permits,
                ..Report::new(key, Outcome::NotHeld, &status, Some(name))
            })
        }))
    }

    async fn break_if_held_by(
        &self,
        key: &str,
        status: &LockStatus,
        name: &str,
    ) -> Result<Report, Failure> {
        let has_name = |status: &&LockStatus| status.holder() == Some(name);
        let readers: Vec<_> = status.readers().iter().filter(has_name).collect();
        if let Some(first) = readers.first() {
            let question = format!("Release the readers named {name}?");
            let outcome = match self.confirm(key, status, &question)? {
                true => release_each(key, &readers, self.manager).await?,
                false => Outcome::Declined,
            };
            let readers = readers.iter().copied().filter_map(ReaderInfo::from_status).collect();
            return Ok(Report { readers, ..Report::new(key, outcome, first, Some(name)) });
        }
        let outcome = match has_name(&status) {
            true => self.break_whole_lock(key, status).await?,
            false => Outcome::OtherHolder,
        };
        Ok(Report::new(key, outcome, status, Some(name)))
    }

    /// Releases the holder in `status`, or all of its readers.
    async fn break_whole_lock(&self, key: &str, status: &LockStatus) -> Result<Outcome, Failure> {
        if !status.is_held() {
            return Ok(Outcome::NotHeld);
        }
        if !status.has_lock_evidence() && !self.args.foreign {
            return Ok(Outcome::Foreign);
        }
        if !self.confirm(key, status, "Break it?")? {
            return Ok(Outcome::Declined);
        }
        if status.readers().is_empty() {
            return release_holder(key, status, self.manager).await;
        }
        Ok(match self.manager.release_readers(key, status).await? {
            0 => Outcome::Gone,
            _ => Outcome::Broken,
        })
    }

    fn confirm(&self, key: &str, status: &LockStatus, question: &str) -> Result<bool, Failure> {
        let lock = LockReport::new(key, status);
        Ok(self.args.yes || confirm(&format!("{lock}\n{question} {CONSEQUENCE}"))?)
    }

    /// Prints `report`, and returns its exit code.
    fn print(&self, mut report: Report) -> u8 {
        report.prefix_note = prefix_note(&report.key, self.options);
        output::print_report(&report, self.options);
        report.code()
    }
}

async fn inspect(key: &str, manager: &LockManager) -> Result<LockStatus, Failure> {
    with_possible_holder(key, manager.inspect(key).await?)
}

/// Counts a key as held if the failed nodes could complete it to a majority, because it blocks an acquire as a held lock
/// does. Fails if the other nodes then show different holders.
pub(super) fn with_possible_holder(key: &str, status: LockStatus) -> Result<LockStatus, Failure> {
    let is_certain = status.is_held();
    let status = status.with_possible_holders();
    let is_holder = |owner| {
        let holders = status.readers().iter().chain([&status]);
        holders.filter_map(LockStatus::owner_token).any(|holder| is_same_lock(holder, owner))
    };
    let has_no_rival = status.votes().iter().filter_map(NodeVote::owner_token).all(is_holder);
    if status.is_held() && !is_certain && !has_no_rival {
        return Err(Failure::UnknownHolder(format!(
            "cannot tell who holds {} while servers are down, so try again when they are back; the key on each node: {}",
            printable(key),
            format_votes(&status)
        )));
    }
    Ok(status)
}

fn has_only_marks(status: &LockStatus) -> bool {
    status
        .votes()
        .iter()
        .all(|vote| vote.is_done() || vote.is_kept() || vote.owner_token().is_none())
}

/// Rejects a name that `run --holder` rejects too, such as an empty one from an unset variable. The library checks the
/// name when it builds a manager.
fn check_holder_name(name: &str) -> redlatch::Result<()> {
    LockManager::quorum([Node::in_memory()]).holder(name).build().map(drop)
}

/// Releases each of `readers` by its owner token.
async fn release_each(
    key: &str,
    readers: &[&LockStatus],
    manager: &LockManager,
) -> Result<Outcome, Failure> {
    let owners = readers.iter().filter_map(|reader| reader.owner_token());
    let mut outcome = Outcome::Gone;
    for result in join_all(owners.map(|owner| manager.release(key, owner))).await {
        match result {
            Ok(()) => outcome = Outcome::Broken,
            Err(error) if error.is_not_held() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(outcome)
}

/// Releases the exclusive holder in `status`.
async fn release_holder(
    key: &str,
    status: &LockStatus,
    manager: &LockManager,
) -> Result<Outcome, Failure> {
    match manager.release_holder(key, status).await {
        Ok(()) => Ok(Outcome::Broken),
        Err(error) if error.is_not_held() => {
            let current = inspect(key, manager).await?;
            let is_still_held = current.owner_token() == status.owner_token()
                && (current.is_kept(), current.is_done()) == (status.is_kept(), status.is_done());
            Ok(if is_still_held { Outcome::Unbreakable } else { Outcome::Gone })
        }
        Err(error) => Err(error.into()),
    }
}

#[derive(Debug, Serialize)]
struct Report {
    key: String,
    outcome: Outcome,
    held_by: Option<String>,
    /// The readers that were found, if the lock is shared. If some have the name in `--holder`, only those.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    readers: Vec<ReaderInfo>,
    /// Whether the library has replaced invalid UTF-8 in the key's value, so that no release can match it.
    #[serde(skip)]
    is_binary: bool,
    /// The keys of the held permits, if `key` is the name of a semaphore.
    #[serde(skip)]
    permits: Vec<String>,
    /// The value of `--holder`.
    #[serde(skip)]
    only_holder: Option<String>,
    /// See [`prefix_note`].
    #[serde(skip)]
    prefix_note: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Outcome {
    Broken,
    /// The user did not confirm.
    Declined,
    NotHeld,
    /// The lock is held, but not by the holder in `--holder`.
    OtherHolder,
    /// The lock was not held, but marks left on some nodes by a release were deleted.
    Cleared,
    /// The lock expired or was released before it could be broken.
    Gone,
    /// The lock is still held, by the same owner, but the release did not match it.
    Unbreakable,
    /// The value was not deleted, because there is no evidence that it is a lock.
    Foreign,
}

impl Report {
    fn new(key: &str, outcome: Outcome, status: &LockStatus, only_holder: Option<&str>) -> Self {
        let holder = HolderInfo::from_status(status).unwrap_or_default();
        Self {
            key: key.to_owned(),
            outcome,
            is_binary: status
                .owner_token()
                .is_some_and(|owner| owner.as_str().contains(char::REPLACEMENT_CHARACTER)),
            held_by: holder.held_by,
            readers: holder.readers,
            permits: Vec::new(),
            only_holder: only_holder.map(printable),
            prefix_note: "",
        }
    }

    const fn code(&self) -> u8 {
        match self.outcome {
            Outcome::Broken | Outcome::Cleared => 0,
            Outcome::NotHeld | Outcome::Gone if self.only_holder.is_none() => exit::FREE,
            Outcome::NotHeld
            | Outcome::Gone
            | Outcome::OtherHolder
            | Outcome::Declined
            | Outcome::Unbreakable
            | Outcome::Foreign => exit::HELD,
        }
    }

    fn not_held_message(&self) -> String {
        let key = printable(&self.key);
        match (self.permits.first(), &self.only_holder) {
            (None, _) => format!("{key} is free: there is nothing to break{}", self.prefix_note),
            (Some(_), Some(name)) => {
                format!("{name} has no permit of the semaphore {key}; nothing was broken")
            }
            (Some(first), None) => format!(
                "{key} is a semaphore, so nothing was broken; permits taken: {}; to break one, repeat this command with \
                 the permit's key, such as {}",
                printable(&join_first(&self.permits, MAX_LISTED_PERMITS)),
                shell_argument(first, "KEY")
            ),
        }
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = printable(&self.key);
        let holder = self.held_by.as_deref().unwrap_or("nobody");
        let names = readers::format_reader_names(&self.readers);
        let count = readers::format_count(self.readers.len());
        match self.outcome {
            Outcome::Broken if !self.readers.is_empty() => match self.only_holder {
                Some(_) => write!(f, "released {count} of {key}, held by {holder}"),
                None => write!(f, "broke {key}, shared by {count}: {names}"),
            },
            Outcome::OtherHolder => {
                let name = self.only_holder.as_deref().unwrap_or_default();
                match self.readers.len() {
                    0 => write!(f, "{key} is held by {holder}")?,
                    _ => write!(f, "{key} is shared by {count} ({names})")?,
                }
                write!(f, ", not by {name}; nothing was broken")
            }
            Outcome::Gone if !self.readers.is_empty() => {
                write!(f, "{key} is no longer held by {names}; nothing was broken")
            }
            Outcome::Foreign => write!(
                f,
                "{key} was not deleted, because it may be application data. Check the key prefix first (REDLATCH_KEY_PREFIX \
                 or --key-prefix). If you are sure that the key is a lock, such as another library's, add --foreign"
            ),
            Outcome::Broken => write!(f, "broke {key}, held by {holder}"),
            Outcome::Declined => write!(f, "left {key} as it was"),
            Outcome::NotHeld => f.write_str(&self.not_held_message()),
            Outcome::Cleared => {
                write!(f, "{key} was not held; removed the leftovers of an incomplete release")
            }
            Outcome::Gone => {
                write!(f, "{holder} no longer holds {key}; nothing was broken")
            }
            Outcome::Unbreakable if self.is_binary => write!(
                f,
                "{key} cannot be broken, because its value is not UTF-8. To free it, delete the key on each server"
            ),
            Outcome::Unbreakable => write!(
                f,
                "{key} was not broken: {holder} still holds it, and may have acquired it again. Try again, or wait until \
                 it expires"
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
