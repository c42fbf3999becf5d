//! `redlatch list`: lists the held locks, either once or, with `--watch`, in a table that is updated in place.

use std::{
    collections::HashMap,
    fmt::{self, Display},
    io::{IsTerminal, stdout},
    time::{Duration, SystemTime},
};

use redlatch::{Error, LockManager, LockStatus};
use rustix::{process::Signal, termios::tcgetwinsize};
use serde::Serialize;
use tokio::{
    select,
    time::{Instant, sleep_until},
};

use crate::{
    args::Options,
    exit::{self, Failure},
    output::{
        self,
        event::Event,
        format::{Size, Timestamp, printable, render_table, shell_argument},
        holder::{self, HolderInfo},
        print,
        reporter::Reporter,
    },
    process::signals::{FORWARDED, Signals, suspend},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Longer, because a search that misses a master connects to the whole cluster.
const POLL_INTERVAL_AFTER_ERROR: Duration = Duration::from_secs(10);
const LIMIT_REACHED: &str = "there may be more (--limit)";
/// Switches to the alternate screen, hides the cursor and disables line wrapping.
const ENTER_ALT_SCREEN: &[u8] = b"\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE_ALT_SCREEN: &[u8] = b"\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Moves the cursor to the top left corner.
const CURSOR_HOME: &str = "\x1b[H";
/// Erases the rest of the line, and moves to the next line.
const END_OF_LINE: &str = "\x1b[K\r\n";
/// Erases the screen from the cursor to the bottom.
const CLEAR_REST: &str = "\x1b[J";

/// Prints the held locks, and returns the exit code.
pub(super) async fn list(
    pattern: &str,
    limit: usize,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> Result<u8, Failure> {
    let locks = held_locks(pattern, limit, manager).await.map_err(Failure::List)?;
    let width = locks.iter().map(|lock| printable(&lock.key).chars().count()).max();
    for lock in &locks {
        output::print_report(&Line { lock, width: width.unwrap_or_default() }, options);
    }
    if locks.len() == limit && !options.quiet {
        let message = format!("showing {limit}; {LIMIT_REACHED}");
        if options.json {
            reporter.emit(&Event::Warning { message });
        } else {
            output::print_report(&message, options);
        }
    } else if locks.is_empty() && !options.json {
        output::print_report(&no_locks_message(pattern), options);
    }
    Ok(0)
}

/// Returns the held locks, sorted by key.
async fn held_locks(
    pattern: &str,
    limit: usize,
    manager: &LockManager,
) -> redlatch::Result<Vec<HeldLock>> {
    let locks = manager.list(pattern, limit).await?;
    Ok(locks.iter().map(|(key, status)| HeldLock::new(key, status)).collect())
}

fn no_locks_message(pattern: &str) -> String {
    if pattern == "*" {
        return "no lock is held".to_owned();
    }
    let message = format!("no lock matching {} is held", printable(pattern));
    let has_single_backslash =
        pattern.replace(r"\\", "").replace(r"\[", "").replace(r"\]", "").contains('\\');
    let message = if pattern.contains('\\') {
        message + "; a literal backslash must be doubled"
    } else {
        message
    };
    let pattern = if has_single_backslash {
        // A backslash before a bracket is probably meant as an escape.
        pattern.replace('\\', r"\\").replace(r"\\[", r"\[").replace(r"\\]", r"\]")
    } else {
        pattern.to_owned()
    };
    if !pattern.contains(['*', '?', '[']) {
        let prefix = shell_argument(&format!("{pattern}*"), "PREFIX");
        format!("{message}; to match a prefix, write {prefix}")
    } else if has_single_backslash {
        format!("{message}: write {}", shell_argument(&pattern, "PATTERN"))
    } else {
        message
    }
}

/// A lock in the list.
#[derive(Debug, Serialize)]
struct HeldLock {
    key: String,
    #[serde(flatten)]
    holding: HolderInfo,
    fencing_token: Option<u64>,
    /// How many processes are waiting for the lock or watching it, if the servers report that.
    waiting: Option<u64>,
}

impl HeldLock {
    fn new(key: &str, status: &LockStatus) -> Self {
        Self {
            key: key.to_owned(),
            holding: HolderInfo::from_status(status).unwrap_or_default(),
            fencing_token: holder::fencing_token(status),
            waiting: status.waiting(),
        }
    }
}

/// One line of output. `width` is the width of the key column.
#[derive(Debug, Serialize)]
struct Line<'a> {
    #[serde(flatten)]
    lock: &'a HeldLock,
    #[serde(skip)]
    width: usize,
}

impl Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { lock, width } = self;
        write!(f, "{:width$}  {}", printable(&lock.key), lock.holding)?;
        match lock.waiting {
            None | Some(0) => Ok(()),
            Some(1) => f.write_str("; 1 process waits or watches"),
            Some(waiting) => write!(f, "; {waiting} processes wait or watch"),
        }
    }
}

/// Shows the table, and keeps it up to date until a signal arrives. Returns the exit code.
pub(super) async fn watch(
    pattern: &str,
    limit: usize,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> Result<u8, Failure> {
    if options.json || !stdout().is_terminal() {
        let message = "--watch needs a terminal: in a script, use `redlatch watch KEY` or `redlatch list --json`";
        return Err(Failure::Usage(message.to_owned()));
    }
    let mut signals = match Signals::catch(&[FORWARDED, &[Signal::TSTP, Signal::WINCH]].concat()) {
        Ok(signals) => signals,
        Err(error) => return Ok(reporter.os_error(&error)),
    };
    let mut table = Table::new(pattern, limit);
    let mut next_poll = Instant::now();
    let screen = AltScreen::enter();
    loop {
        select! {
            biased;
            signal = signals.next() => match signal {
                Signal::WINCH => table.draw(),
                Signal::TSTP => screen.leave_during(suspend),
                signal => {
                    drop(screen);
                    // Leave the last table on the normal screen.
                    print(table.render(Size::unlimited()).as_bytes());
                    return Ok(exit::record_signal(signal));
                }
            },
            locks = async { sleep_until(next_poll).await; held_locks(pattern, limit, manager).await } => {
                let interval = if locks.is_ok() { POLL_INTERVAL } else { POLL_INTERVAL_AFTER_ERROR };
                match locks {
                    Ok(locks) => table.update(locks),
                    Err(error @ (Error::Config { .. } | Error::Closed)) => return Err(error.into()),
                    Err(error) => table.last_error = Some(Failure::List(error).to_string()),
                }
                table.draw();
                // Poll less often if a scan is slow, to limit the load on the servers.
                next_poll = Instant::now() + interval.max(next_poll.elapsed() * 4);
            }
        }
    }
}

/// The table of `--watch`, with the result of the last successful poll.
#[derive(Debug)]
struct Table<'a> {
    pattern: &'a str,
    limit: usize,
    locks: Vec<HeldLock>,
    /// For each key that was seen to be renewed, its remaining time in milliseconds at the last such renewal.
    remaining_ms_at_renewal: HashMap<String, u64>,
    updated_at: Option<Timestamp>,
    /// The error of the last poll, if it failed.
    last_error: Option<String>,
}

impl<'a> Table<'a> {
    fn new(pattern: &'a str, limit: usize) -> Self {
        Self {
            pattern,
            limit,
            locks: Vec::new(),
            remaining_ms_at_renewal: HashMap::new(),
            updated_at: None,
            last_error: None,
        }
    }

    /// Stores the result of a poll. A lock counts as renewed if the same holder has more time left than before.
    fn update(&mut self, locks: Vec<HeldLock>) {
        let mut remaining_ms_at_renewal = HashMap::new();
        for lock in &locks {
            let previous = self.locks.iter().find(|previous| {
                previous.key == lock.key
                    && previous.holding.includes(lock.holding.held_by.as_deref())
            });
            let Some((previous, remaining)) = previous.zip(lock.holding.expires_in_ms) else {
                continue;
            };
            let renewed_ms = match previous.holding.expires_in_ms {
                Some(previous_ms) if remaining > previous_ms => Some(remaining),
                _ => self.remaining_ms_at_renewal.get(&lock.key).copied(),
            };
            remaining_ms_at_renewal
                .extend(renewed_ms.map(|renewed_ms| (lock.key.clone(), renewed_ms)));
        }
        (self.locks, self.remaining_ms_at_renewal, self.last_error) =
            (locks, remaining_ms_at_renewal, None);
        #[expect(clippy::disallowed_methods, reason = "wall-clock time is only displayed")]
        let now = SystemTime::now();
        self.updated_at = Some(Timestamp(now));
    }

    fn draw(&self) {
        let size = match tcgetwinsize(stdout()) {
            // Leave the last column empty: the erase-to-end-of-line sequence would delete a character written there.
            Ok(size) if size.ws_col > 1 => {
                Size { columns: usize::from(size.ws_col) - 1, lines: size.ws_row.into() }
            }
            // Some terminals report a size of zero.
            _ => Size::fallback(),
        };
        print(
            [CURSOR_HOME, &self.render(size).replace('\n', END_OF_LINE), CLEAR_REST]
                .concat()
                .as_bytes(),
        );
    }

    fn render(&self, size: Size) -> String {
        let heading = match (&self.last_error, self.updated_at) {
            (Some(last_error), _) => format!("cannot list locks: {last_error}"),
            (None, Some(_)) if self.locks.is_empty() => no_locks_message(self.pattern),
            (None, Some(updated_at)) if self.locks.len() == self.limit => {
                format!("{} held at {updated_at}; {LIMIT_REACHED}", self.limit)
            }
            (None, Some(updated_at)) => format!("{} held at {updated_at}", self.locks.len()),
            (None, None) => String::new(),
        };
        let titles = ["LOCK", "HOLDER", "SINCE", "STATE", "WAITING"].map(str::to_owned);
        let rows = [titles].into_iter().filter(|_| !self.locks.is_empty());
        let rows: Vec<_> =
            rows.chain(self.locks.iter().map(|lock| self.format_row(lock))).collect();
        render_table(&heading, &rows, size)
    }

    fn format_row(&self, lock: &HeldLock) -> [String; 5] {
        let HeldLock { key, holding, waiting, .. } = lock;
        let since = holding.held_since.map(|since| since.to_string());
        let waiting = waiting.map(|waiting| waiting.to_string());
        [
            printable(key),
            holding.summary(),
            since.unwrap_or_else(|| "-".to_owned()),
            self.format_state(lock),
            waiting.unwrap_or_else(|| "-".to_owned()),
        ]
    }

    /// The text of the STATE column: whether the lock is being renewed, or when it expires.
    fn format_state(&self, lock: &HeldLock) -> String {
        let Some(remaining) = lock.holding.format_remaining() else {
            return "no expiry".to_owned();
        };
        let renewed_ms = self.remaining_ms_at_renewal.get(&lock.key);
        // A live holder renews well before half of the TTL has passed, so a lock with less left no longer counts as
        // renewed.
        let recently_renewed =
            renewed_ms.is_some_and(|renewed_ms| lock.holding.expires_in_ms >= Some(renewed_ms / 2));
        if lock.holding.is_renewed() || recently_renewed {
            "renewed".to_owned()
        } else {
            format!("expires in {remaining}")
        }
    }
}

/// Guard for the terminal's alternate screen, which preserves the user's scrollback. Switches back on drop.
#[derive(Debug)]
struct AltScreen;

impl AltScreen {
    fn enter() -> Self {
        print(ENTER_ALT_SCREEN);
        Self
    }

    /// Runs `action` on the normal screen, then switches back to the alternate screen.
    fn leave_during(&self, action: impl FnOnce()) {
        print(LEAVE_ALT_SCREEN);
        action();
        print(ENTER_ALT_SCREEN);
    }
}

impl Drop for AltScreen {
    fn drop(&mut self) {
        print(LEAVE_ALT_SCREEN);
    }
}
