//! What `run` and `lead` are told.

use std::{ffi::OsString, time::Duration};

use clap::Args;

use super::{Options, time};
use crate::{exit, owner};

#[derive(Args, Debug)]
pub(crate) struct Run {
    /// Name of the lock
    pub(crate) key: String,

    /// Let up to N hold the lock at a time, 1 to 1024; the same number for all who use it
    ///
    /// Each of them holds one of the locks KEY#0, KEY#1 and so on. REDLATCH_KEY says which.
    #[arg(long, value_name = "N", conflicts_with = "once")]
    pub(crate) permits: Option<usize>,

    /// How long the lock lasts without a renewal: the longest time that a crashed host can block others
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = time::parse)]
    ttl: Duration,

    /// Wait at most this long for the lock, outages included [default: no limit, but see --outage-patience]
    #[arg(long, short, visible_alias = "timeout", value_name = "TIME", value_parser = time::parse)]
    pub(crate) wait: Option<Duration>,

    /// Do not wait: exit with 75 if the lock is held
    #[arg(long, short, visible_alias = "nonblock", alias = "nb", conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Exit with this code, not 75, if the lock is held and was not acquired
    #[arg(long, short = 'E', value_name = "CODE", default_value_t = exit::HELD)]
    pub(crate) conflict_exit_code: u8,

    /// If renewal fails, send TERM to the command this long before the lock expires [default: a third of the TTL]
    ///
    /// KILL follows a quarter of this time, but at most a second, before the lock expires. At most nine tenths of the TTL.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) grace: Option<Duration>,

    /// Keep the lock at least this long, even if the command ends earlier [default: off]
    ///
    /// For a short job that several hosts start at the same minute: it runs once, although their clocks differ. Combine it
    /// with --no-wait.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) min_hold: Option<Duration>,

    /// End the command if it still runs after this time, so that a job that hangs does not block others [default: off]
    ///
    /// It gets TERM the grace time before, and KILL shortly before the time is over. The exit code is then 70. If it is shorter
    /// than the TTL, the TTL is as short.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) max_hold: Option<Duration>,

    /// Run the command only if it has not succeeded within this time, on any host [default: off]
    ///
    /// If it has, the exit code is 0 at once. If it is running elsewhere, the exit code is 75, unless --wait says how long to
    /// wait for it. A command that fails may run again. So may one to which redlatch has forwarded TERM or INT, even if it
    /// exits with 0.
    ///
    /// The time counts from the end of the command. For a schedule, choose the interval minus the longest time that the job
    /// may take, waiting and failed runs included, or less: 12h for a job that runs every night. From 1ms to 30 days. If a host crashes just after the command has succeeded,
    /// the command can run twice.
    #[arg(long, value_name = "TIME", value_parser = time::parse, conflicts_with = "min_hold")]
    pub(crate) once: Option<Duration>,

    #[command(flatten)]
    pub(crate) work: Work,
}

/// What `run` and `lead` have in common.
#[derive(Args, Debug)]
pub(crate) struct Work {
    /// Tell others this name of who holds the lock, not the host's name and the process ID
    #[arg(long, value_name = "NAME")]
    holder: Option<String>,

    /// Remove REDLATCH_NODES, which may hold passwords, from the command's environment
    ///
    /// Without it, the command finds the servers there, unless they were named by a file, and can use `redlatch` itself.
    #[arg(long)]
    hide_nodes: bool,

    /// Give the command the servers of a --nodes-file, too. The others it has unless --hide-nodes is given.
    #[arg(long, hide = true)]
    pass_nodes: bool,

    /// The command and its arguments; a -- before it is optional
    #[arg(trailing_var_arg = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

impl Work {
    /// Under which name the lock is held.
    pub(crate) fn holder(&self) -> String {
        self.holder.clone().unwrap_or_else(owner::name)
    }

    /// The servers as the command is to find them in its environment, if it is.
    pub(crate) fn nodes(&self, options: &Options) -> Option<String> {
        // An operator who keeps passwords in a file does not want them in the environment of every job.
        let is_hidden = self.hide_nodes || options.nodes_file.is_some() && !self.pass_nodes;
        (!is_hidden).then(|| options.nodes.join(","))
    }
}

impl Run {
    /// How long the lock lasts without a renewal: no longer than it may be held at all.
    pub(crate) fn ttl(&self) -> Duration {
        self.max_hold.map_or(self.ttl, |max_hold| max_hold.min(self.ttl))
    }

    /// The locks of which one is wanted, as far as it is told who holds them.
    pub(crate) fn locks(&self) -> Vec<String> {
        let slots = |permits: usize| 0..permits.min(MOST_SHOWN);
        let slots = self.permits.map(|permits| slots(permits).map(|n| format!("{}#{n}", self.key)));
        slots.map_or_else(|| vec![self.key.clone()], Iterator::collect)
    }

    /// How long before the lock's end the command is told to end.
    pub(crate) fn grace(&self) -> Duration {
        self.grace.unwrap_or_else(|| self.ttl() / 3)
    }
}

#[derive(Args, Debug)]
pub(crate) struct Lead {
    /// Name of the election; it is a lock of that name
    pub(crate) name: String,

    /// How long a crashed leader blocks the next one; the same for all who campaign [default: 15s]
    ///
    /// If the lock cannot be renewed, the command is told to end a third of it before the lock expires.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) ttl: Option<Duration>,

    #[command(flatten)]
    pub(crate) work: Work,
}

pub(super) const RUN_EXAMPLES: &str = "\
Examples:
  redlatch run nightly ./report.sh                       wait for the lock, run, release
  redlatch run --wait 5m nightly ./report.sh             wait 5 minutes at most
  redlatch run -n --min-hold 60s nightly ./report.sh     from cron on several hosts: run once
  redlatch run --once 12h --wait 4h nightly ./report.sh  once a night, by the next host if it fails
  redlatch run --permits 3 api ./import.sh               up to 3 at a time";

/// Of a semaphore no more slots than these are looked at to tell who is in the way.
const MOST_SHOWN: usize = 8;
