//! `redlatch list`: the locks that are held.
//!
//! `redlatch list --watch`: a table of the locks that are held, which renews itself on the terminal.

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
        format::{Since, Size, chain, fitted, printable},
        holder::Holding,
        print,
        reporter::Reporter,
    },
    process::signals::{PASSED_ON, Signals, suspend},
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// What terminals do: change to the second screen, without a cursor and without wrapping long lines; and back.
const OPEN: &[u8] = b"\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &[u8] = b"\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Go to the first line; erase the rest of a line, and of the screen.
const HOME: &str = "\x1b[H";
const END_OF_LINE: &str = "\x1b[K\r\n";
const CLEAR_REST: &str = "\x1b[J";

/// Lists them, and returns the exit code.
pub(crate) async fn list(
    pattern: &str,
    limit: usize,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let locks = held(pattern, limit, manager).await?;
    let width = locks.iter().map(|lock| printable(&lock.key).chars().count()).max();
    for lock in &locks {
        output::answer(&Line { lock, width: width.unwrap_or_default() }, options);
    }
    if !options.json {
        match locks.len() {
            0 => output::answer(&none_like(pattern), options),
            count if count == limit => {
                output::answer(&format!("these are {limit}; there may be more (--limit)"), options);
            }
            _ => {}
        }
    }
    Ok(0)
}

/// Finds the locks that are held, in the order of their names.
pub(crate) async fn held(
    pattern: &str,
    limit: usize,
    manager: &LockManager,
) -> redlatch::Result<Vec<Held>> {
    let locks = manager.list(pattern, limit).await?;
    Ok(locks.iter().map(|(key, status)| Held::new(key, status)).collect())
}

pub(crate) fn none_like(pattern: &str) -> String {
    let names =
        if pattern == "*" { String::new() } else { format!(" like {}", printable(pattern)) };
    format!("no lock{names} is held")
}

/// A lock in the list.
#[derive(Debug, Serialize)]
pub(crate) struct Held {
    pub(crate) key: String,
    #[serde(flatten)]
    pub(crate) holding: Holding,
    fencing_token: Option<u64>,
    /// How many processes wait for it or watch it, as far as the servers tell.
    pub(crate) waiting: Option<u64>,
}

impl Held {
    fn new(key: &str, status: &LockStatus) -> Self {
        Self {
            key: key.to_owned(),
            holding: Holding::of(status).unwrap_or_default(),
            fencing_token: status.fencing_token().map(u64::from),
            waiting: status.waiting(),
        }
    }
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    #[serde(flatten)]
    lock: &'a Held,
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

/// Shows the locks until a signal ends it, and returns the exit code.
pub(crate) async fn watch(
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
    let mut signals = match Signals::catch(&[PASSED_ON, &[Signal::TSTP, Signal::WINCH]].concat()) {
        Ok(signals) => signals,
        Err(error) => return Ok(reporter.os_error(&error)),
    };
    let mut table = Table::new(pattern);
    let mut next = Instant::now();
    let screen = Screen::open();
    loop {
        select! {
            biased;
            signal = signals.next() => match signal {
                Signal::WINCH => table.draw(),
                Signal::TSTP => screen.leave_for(suspend),
                signal => {
                    drop(screen);
                    // What was seen last stays to be read.
                    print(table.text(Size::endless()).as_bytes());
                    return Ok(exit::by_signal(signal));
                }
            },
            locks = async { sleep_until(next).await; held(pattern, limit, manager).await } => {
                match locks {
                    Ok(locks) => table.note(locks),
                    Err(error @ (Error::Config { .. } | Error::Closed)) => return Err(error.into()),
                    Err(error) => table.trouble = Some(chain(&error)),
                }
                table.draw();
                // Where there is much to look through, the servers have other things to do, too.
                next = Instant::now() + LOOK_EVERY.max(next.elapsed() * 4);
            }
        }
    }
}

/// What was seen last.
#[derive(Debug)]
struct Table<'a> {
    pattern: &'a str,
    locks: Vec<Held>,
    /// Of each lock, what it had left when it was last seen to be renewed.
    renewed: HashMap<String, u64>,
    seen: Option<Since>,
    /// Why nothing could be seen since.
    trouble: Option<String>,
}

impl<'a> Table<'a> {
    fn new(pattern: &'a str) -> Self {
        Self { pattern, locks: Vec::new(), renewed: HashMap::new(), seen: None, trouble: None }
    }

    /// Notes what is held now, and which locks have more time left than before.
    fn note(&mut self, locks: Vec<Held>) {
        let mut renewed = HashMap::new();
        for lock in &locks {
            let before = self.locks.iter().find(|before| {
                before.key == lock.key && before.holding.held_by == lock.holding.held_by
            });
            let Some((before, left)) = before.zip(lock.holding.expires_in_ms) else { continue };
            let most = match before.holding.expires_in_ms {
                Some(had) if left > had => Some(left),
                _ => self.renewed.get(&lock.key).copied(),
            };
            renewed.extend(most.map(|most| (lock.key.clone(), most)));
        }
        (self.locks, self.renewed, self.trouble) = (locks, renewed, None);
        #[expect(clippy::disallowed_methods, reason = "people read it beside their own clock")]
        let now = SystemTime::now();
        self.seen = Some(Since(now));
    }

    fn draw(&self) {
        let size = match tcgetwinsize(stdout()) {
            // In the last column, a terminal would erase what stands there with the rest of the line.
            Ok(size) if size.ws_col > 1 => {
                Size { columns: usize::from(size.ws_col) - 1, lines: size.ws_row.into() }
            }
            // Some do not know.
            _ => Size::usual(),
        };
        print([HOME, &self.text(size).replace('\n', END_OF_LINE), CLEAR_REST].concat().as_bytes());
    }

    fn text(&self, size: Size) -> String {
        let head = match (&self.trouble, self.seen) {
            (Some(trouble), _) => format!("cannot be seen now: {trouble}"),
            (None, Some(_)) if self.locks.is_empty() => none_like(self.pattern),
            (None, Some(seen)) => format!("{} held at {seen}", self.locks.len()),
            (None, None) => String::new(),
        };
        let titles = ["LOCK", "HOLDER", "SINCE", "STATE", "WAITING"].map(str::to_owned);
        let rows = [titles].into_iter().filter(|_| !self.locks.is_empty());
        let rows: Vec<_> = rows.chain(self.locks.iter().map(|lock| self.row(lock))).collect();
        fitted(&head, &rows, size)
    }

    fn row(&self, lock: &Held) -> [String; 5] {
        let Held { key, holding, waiting, .. } = lock;
        let since = holding.held_since.map(|since| since.to_string());
        let waiting = waiting.map(|waiting| waiting.to_string());
        [
            printable(key),
            holding.held_by.clone().unwrap_or_default(),
            since.unwrap_or_else(|| "-".to_owned()),
            self.state(lock),
            waiting.unwrap_or_else(|| "-".to_owned()),
        ]
    }

    /// Whether it is renewed or runs out.
    fn state(&self, lock: &Held) -> String {
        let Some(left) = lock.holding.left() else { return "has no end".to_owned() };
        let most = self.renewed.get(&lock.key);
        // Renewals are due long before half of the time is over.
        let is_kept_up = most.is_some_and(|most| lock.holding.expires_in_ms >= Some(most / 2));
        if lock.holding.is_renewed() || is_kept_up {
            "renewed".to_owned()
        } else {
            format!("ends in {left}")
        }
    }
}

/// The terminal's second screen, on which a table disturbs nothing. Left when dropped.
#[derive(Debug)]
struct Screen;

impl Screen {
    fn open() -> Self {
        print(OPEN);
        Self
    }

    fn leave_for(&self, meanwhile: impl FnOnce()) {
        print(LEAVE);
        meanwhile();
        print(OPEN);
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        print(LEAVE);
    }
}
