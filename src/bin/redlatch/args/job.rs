//! The arguments of `run` and `lead`. Doc comments on the clap types and their fields are the `--help` texts.

use std::{ffi::OsString, time::Duration};

use clap::{Args, ValueEnum};
use redlatch::internals::config::time;

use super::Options;
use crate::{enclosing::JobNodes, exit, output::holder};

const RUN_EXAMPLES: &str = "\
Examples:
  redlatch run nightly ./report.sh            wait for the lock, run, release
  redlatch run --wait 5m nightly ./report.sh  wait at most 5 minutes
  redlatch run --permits 3 api ./import.sh    up to 3 at a time
  redlatch run -s schema ./report.sh          with other readers, but never with a writer

From cron on several hosts (--max-hold must exceed the job's longest run plus --grace):
  redlatch run -n --min-hold 60s --max-hold 3h nightly ./report.sh     run once
  redlatch run --once 12h --wait 4h --max-hold 3h nightly ./report.sh  retry if a host fails";

/// Maximum number of semaphore permits that are inspected to report a holder while waiting.
const MAX_INSPECTED_SLOTS: usize = 8;

/// Run a command while holding a lock
///
/// redlatch acquires the lock, renews it while the command runs, and releases it. It forwards TERM, INT, HUP,
/// QUIT, USR1, USR2, TTIN and TTOU: see --forward-to. The exit code is the command's, or 128 + n if signal n killed it.
///
/// The command gets the lock's name in the environment variable REDLATCH_KEY, and its fencing token in
/// REDLATCH_FENCING_TOKEN: a number that increases with each holder. The protected resource should reject a token
/// lower than the highest it has seen for the same REDLATCH_KEY, but compare a reader's token (--shared) only with those
/// of writers. The command also gets REDLATCH_NODES, including passwords: see --hide-nodes and --pass-nodes.
///
/// If the lock cannot be renewed in time, redlatch terminates the command before the lock expires: with TERM, then KILL.
/// A deleted key, as after `break`, is detected only at the next renewal, so the next holder can run beside the command
/// until then. The exit code is 70 in both cases. The signals go to its process group and, on Linux, all its descendants
/// except daemons that have their own session and whose parent has exited (setsid -f). After a normal exit, only the
/// processes left in its process group are terminated before the lock is released. If the exit code is 0, they first get
/// up to 10s to finish, or the --grace time if that is shorter.
///
/// Ctrl-Z does not suspend a command that holds a lock. If redlatch itself is killed, a watchdog process kills the
/// command. If redlatch is stopped with SIGSTOP, the command is not terminated in time, and only the fencing token
/// protects the resource.
#[derive(Args, Debug)]
#[command(after_help = RUN_EXAMPLES)]
#[command(after_long_help = [RUN_EXAMPLES, "\n\n", &exit::help()].concat())]
pub(crate) struct Run {
    /// Name of the lock
    pub(crate) key: String,

    /// Share the lock with other readers; a run without this option is a writer, and holds the lock alone
    ///
    /// A waiting writer keeps new readers out, also with --no-wait. Only a reader inside the command of another reader
    /// goes first.
    #[arg(long, short, conflicts_with_all = ["permits", "once", "min_hold"])]
    pub(crate) shared: bool,

    /// Hold the lock alone, which is the default; of -s and -x, the last one applies
    #[arg(long, short = 'x', short_alias = 'e', overrides_with_all = ["shared", "exclusive"])]
    exclusive: bool,

    /// Allow up to N holders at a time, 1 to 1024; all users of the lock must pass the same number
    ///
    /// Each holder takes one of the locks KEY#0, KEY#1 and so on. REDLATCH_KEY contains its name. A run without
    /// --permits locks KEY itself, and does not exclude these holders.
    #[arg(long, value_name = "N", conflicts_with = "once")]
    pub(crate) permits: Option<usize>,

    /// How long the lock lasts without a renewal: the longest time that a crashed host can block others [default: 30s]
    ///
    /// The default is reduced to the restart quarantine if that is shorter.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    ttl: Option<Duration>,

    /// Wait at most this long for the lock, including outages [default: no limit, but see --outage-patience]
    #[arg(long, short, visible_alias = "timeout", value_name = "TIME", value_parser = time::parse)]
    pub(crate) wait: Option<Duration>,

    /// Do not wait for a holder: exit with 75 if the lock is held. An outage is still retried: see --outage-patience
    ///
    /// After an outage, a held lock is retried for a second too. So a job that takes less than the outage patience plus a
    /// second can run on two hosts in turn. A --min-hold of more than twice the node timeout prevents that, because no
    /// retry starts after half of its time.
    #[arg(long, short, visible_alias = "nonblock", aliases = ["nb", "nonblocking"], conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Exit with this code instead of 75 if the lock is held and was not acquired
    ///
    /// The exit code is still 78 for a lock or a mark of redlatch that has no expiry.
    #[arg(long, short = 'E', value_name = "CODE", default_value_t = exit::HELD)]
    pub(crate) conflict_exit_code: u8,

    /// If renewal fails, or with --max-hold, send TERM to the command this long before the lock expires [default: a third of the TTL]
    ///
    /// Can be at most nine tenths of the TTL. KILL is sent when a quarter of this time, but at most one second, is left
    /// before the lock expires.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) grace: Option<Duration>,

    /// Keep the lock at least this long, even if the command ends earlier [default: off]
    ///
    /// Makes a short job that several hosts start in the same minute run only once, even if their clocks differ.
    /// Combine it with --no-wait. It can be at most as long as a restart quarantine. If redlatch is killed with
    /// KILL, the lock expires after its TTL instead.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) min_hold: Option<Duration>,

    /// Hold the lock at most this long; the command gets TERM the --grace time before that [default: off]
    ///
    /// Keeps a hung job from blocking others. With --max-hold 30s and the default TTL and grace time, TERM is sent
    /// after 20s, and KILL shortly before the limit. The exit code is then 70. If the limit is shorter than the TTL,
    /// the TTL is reduced to match. A longer --min-hold still keeps the lock beyond the limit.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) max_hold: Option<Duration>,

    /// Run the command only if it has not succeeded within this time, on any host [default: off]
    ///
    /// If it has, redlatch exits with 0 immediately. If it is running elsewhere, the exit code is 75, unless --wait
    /// sets a time to wait for it. A command that fails may run again. So may a command to which redlatch forwarded
    /// TERM, INT or QUIT: if it exits with 0, the exit code is 128 + n for that signal.
    ///
    /// A success marks the key as done, not the command, so each job needs its own key. The mark lasts for the --once
    /// time of the run that set it. A skipped run warns if the mark has over 5s more time left than its own --once.
    /// It exits with 78 if the marked run is known to have ended longer ago than --once, or if the mark has no expiry.
    ///
    /// The time, from 1ms to 30 days, counts from the end of the command. For a scheduled job, use less than the shortest
    /// interval minus the job's longest duration, including waiting and failed runs: for example, 12h for a nightly job.
    /// The day on which summer time begins has only 23 hours. redlatch warns if it skips a run with less than a tenth of
    /// the time left. If a host crashes just after the command succeeds, the command can run twice.
    #[arg(long, value_name = "TIME", value_parser = time::parse, conflicts_with = "min_hold")]
    pub(crate) once: Option<Duration>,

    #[command(flatten)]
    pub(crate) job_args: JobArgs,
}

// Arguments shared by `run` and `lead`. A doc comment here would replace their descriptions in `--help`.
#[derive(Args, Debug)]
pub(crate) struct JobArgs {
    /// Holder name shown to other clients [default: HOSTNAME-PID]
    ///
    /// A name has at most 64 characters and no slash (/), which branch names often contain.
    #[arg(long, value_name = "NAME")]
    holder: Option<String>,

    /// Which processes get the signals that redlatch forwards
    ///
    /// Choose `command` for a service that shuts down or reloads its own workers. It can also help behind a program that
    /// forwards TERM itself, such as `uv run`, `npm run`, `make`, `sudo`, `su` or `runuser`. The lock is renewed until the
    /// command has exited, and the processes that are left are terminated then. A lost lock always terminates all, and so
    /// does `run --max-hold`.
    #[arg(long, value_name = "WHICH", value_enum, default_value_t = ForwardTo::Job)]
    pub(crate) forward_to: ForwardTo,

    /// Remove REDLATCH_NODES, which may contain passwords, from the command's environment
    ///
    /// By default, the command gets the server URLs in that variable, unless they came from --nodes-file, so that it
    /// can call `redlatch` itself. Other options, such as --key-prefix, are not passed on. Set their variables instead.
    #[arg(long)]
    hide_nodes: bool,

    /// Pass the URLs from --nodes-file to the command in REDLATCH_NODES, including their passwords
    ///
    /// URLs from other sources are passed by default. --hide-nodes overrides this option.
    #[arg(long)]
    pass_nodes: bool,

    /// The command and its arguments; a -- before it is optional
    #[arg(trailing_var_arg = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

/// The values of `--forward-to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ForwardTo {
    /// TERM and INT go to the command and its descendants, TTIN and TTOU to its main process, others to its process group
    Job,
    /// All signals go to the command's main process only
    Command,
}

impl JobArgs {
    /// The holder name: `--holder`, or `HOST-PID` by default.
    pub(crate) fn holder(&self) -> String {
        self.holder.clone().unwrap_or_else(holder::default_name)
    }

    pub(crate) fn nodes<'a>(&self, options: &'a Options) -> JobNodes<'a> {
        // An operator who keeps passwords in a file does not want them in the environment of every job.
        let is_hidden = self.hide_nodes || options.nodes_file.is_some() && !self.pass_nodes;
        let has_prefix = options.key_prefix.as_ref().is_some_and(|prefix| !prefix.is_empty());
        JobNodes { urls: &options.nodes, has_prefix, is_passed_on: !is_hidden }
    }
}

impl Run {
    pub(crate) const DEFAULT_TTL: Duration = Duration::from_secs(30);

    /// Chooses the TTL if `--ttl` was not given.
    pub(crate) fn apply_default_ttl(&mut self, options: &Options) {
        self.ttl.get_or_insert_with(|| options.cap_default_ttl(Self::DEFAULT_TTL));
    }

    /// The effective TTL: `--ttl`, capped at `--max-hold`.
    pub(crate) fn ttl(&self) -> Duration {
        let ttl = self.ttl.unwrap_or(Self::DEFAULT_TTL);
        self.max_hold.map_or(ttl, |max_hold| max_hold.min(ttl))
    }

    /// The time of `--min-hold` if it exceeds the TTL. A shorter hold is covered by the key's expiry, even without a release.
    pub(crate) fn min_hold_beyond_ttl(&self) -> Option<Duration> {
        self.min_hold.filter(|min_hold| *min_hold > self.ttl())
    }

    /// The keys whose holders are reported while waiting: the lock itself, or the first slots of a semaphore.
    pub(crate) fn keys_to_inspect(&self) -> Vec<String> {
        let slots = |permits: usize| 0..permits.min(MAX_INSPECTED_SLOTS);
        let slots = self.permits.map(|permits| slots(permits).map(|n| format!("{}#{n}", self.key)));
        slots.map_or_else(|| vec![self.key.clone()], Iterator::collect)
    }

    /// How long before the lock expires the job is sent TERM.
    pub(crate) fn grace(&self) -> Duration {
        self.grace.unwrap_or_else(|| self.ttl() / 3)
    }
}

/// Run a command on one host at a time: campaign, run it while leading, campaign again after a loss
///
/// Start it on every host. One host becomes the leader and runs the command; the others wait. If the leader
/// crashes, another takes over when the TTL expires. A leader that loses its lock terminates the command, as `run`
/// does, and campaigns again. `lead` keeps retrying through outages of any length.
///
/// When the command exits, redlatch resigns and exits with the command's code, so run it under a supervisor such as
/// systemd. redlatch forwards TERM and INT, and resigns only when the command has exited. The command gets its term in
/// REDLATCH_FENCING_TOKEN: a number that increases with each leader.
///
/// A standby ignores USR1, USR2, TTIN and TTOU, and HUP unless it has a terminal.
#[derive(Args, Debug)]
#[command(after_long_help = exit::help())]
pub(crate) struct Lead {
    /// Name of the election, which is also the name of its lock
    pub(crate) name: String,

    /// How long a crashed leader blocks the next one; must be the same for all candidates [default: 15s]
    ///
    /// If the lock cannot be renewed, TERM is sent to the command when a third of the TTL is left.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) ttl: Option<Duration>,

    #[command(flatten)]
    pub(crate) job_args: JobArgs,
}
