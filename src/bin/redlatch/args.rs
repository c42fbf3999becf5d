//! The command line definition. Doc comments on the clap types and their fields are the `--help` texts.

use std::{ffi::OsString, num::NonZeroUsize, path::PathBuf, slice, time::Duration};

use clap::{ArgAction, Args, Parser, Subcommand};
use clap_complete::Shell;
use redlatch::internals::config::time;

use crate::{exit, output::holder};

const EXAMPLES: &str = "\
Examples:
  export REDLATCH_NODES=redis://127.0.0.1:6379
  redlatch run nightly ./report.sh                 wait for the lock, run, release
  redlatch run -n nightly ./report.sh              exit with 75 if the lock is held
  redlatch run --permits 3 api ./import.sh         up to 3 at a time
  redlatch lead scheduler ./scheduler              one leader, the others stand by
  redlatch inspect nightly                         who holds it?
  redlatch list                                    which locks are held?";

const RUN_EXAMPLES: &str = "\
Examples:
  redlatch run nightly ./report.sh                       wait for the lock, run, release
  redlatch run --wait 5m nightly ./report.sh             wait at most 5 minutes
  redlatch run -n --min-hold 60s nightly ./report.sh     from cron on several hosts: run once
  redlatch run --once 12h --wait 4h nightly ./report.sh  once a night; another host retries on failure
  redlatch run --permits 3 api ./import.sh               up to 3 at a time
  redlatch run -s schema ./report.sh                     with other readers, but never with a writer";

/// Maximum number of semaphore permits that are inspected to report a holder while waiting.
const MAX_INSPECTED_SLOTS: usize = 8;

/// Run commands under distributed locks on Redis.
///
/// A lock is a lease on one Redis server, or on a majority of several independent ones (Redlock). It expires after its
/// TTL unless it is renewed, so a machine that crashes does not block others for long.
///
/// All processes that share locks need the same servers, key prefix and restart quarantine. Set them once, in the
/// environment variables listed below.
#[derive(Debug, Parser)]
#[command(name = "redlatch", version)]
#[command(after_help = EXAMPLES, after_long_help = [EXAMPLES, "\n\n", &exit::help()].concat())]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    pub(crate) task: Task,
}

#[derive(Args, Debug)]
#[command(next_help_heading = "Servers and output")]
pub(crate) struct Options {
    /// Redis servers to lock on: one, or several independent ones, of which a majority must agree [env: REDLATCH_NODES]
    ///
    /// Separate URLs with commas, or repeat the option. One server: redis://[user:password@]host:port[/database], or
    /// rediss:// with TLS. A cluster: redis-cluster://[user:password@]host:port,host:port. A master behind Sentinels,
    /// with the master's password: redis-sentinel://[user:password@]host:port,host:port/master-name[/database]. A part
    /// without :// belongs to the preceding URL. Command lines are visible to all users of the machine, so put
    /// passwords in REDLATCH_NODES or a file. In usernames and passwords, write # as %23, / as %2F, ? as %3F, @ as %40.
    #[arg(long, global = true, value_name = "URL,...")]
    pub(crate) nodes: Vec<String>,

    /// Read the server URLs from a file instead: one or more per line, # starts a comment
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) nodes_file: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) access: AuthArgs,

    /// Prefix of every key in Redis; must be the same for all processes that share locks [env: REDLATCH_KEY_PREFIX]
    #[arg(long, global = true, value_name = "PREFIX")]
    pub(crate) key_prefix: Option<String>,

    /// Timeout for each request to a server, including connecting [default: 500ms] [env: REDLATCH_NODE_TIMEOUT]
    #[arg(long, global = true, value_name = "TIME", value_parser = time::parse)]
    pub(crate) node_timeout: Option<Duration>,

    /// Give up if too few servers are available for this long [default: the value of --wait, or 5s] [env: REDLATCH_OUTAGE_PATIENCE]
    ///
    /// The time counts from the start of the outage, or from the start of redlatch if that is later. The exit code is
    /// then 69. `run --no-wait` does not wait for a holder. A wrong password or a missing ACL permission fails immediately.
    /// `lead` keeps retrying through outages.
    #[arg(long, global = true, value_name = "TIME", value_parser = time::parse)]
    pub(crate) outage_patience: Option<Duration>,

    /// Ignore votes of servers that restarted less than this long ago: they may have lost their locks [default: off] [env: REDLATCH_RESTART_QUARANTINE]
    ///
    /// Set it to the longest TTL in use, and to the same value for all processes that share locks. The uptime comes
    /// from INFO.
    #[arg(long, global = true, value_name = "TIME", value_parser = time::parse)]
    pub(crate) restart_quarantine: Option<Duration>,

    /// Print JSON, one object per line
    ///
    /// Results go to standard output. Errors, and the events of `run` and `lead`, go to standard error. Fields that end
    /// in `_ms` are milliseconds. Unknown values are null.
    #[arg(long, global = true)]
    pub(crate) json: bool,

    /// Print only errors and warnings; the exit code reports the result
    #[arg(long, short, global = true)]
    pub(crate) quiet: bool,

    /// Also print a line when a lock is acquired or released, and when a server fails or recovers
    #[arg(long, short, global = true, conflicts_with = "quiet", action = ArgAction::SetTrue)]
    pub(crate) verbose: bool,
}

impl Options {
    pub(crate) fn node_timeout(&self) -> Duration {
        self.node_timeout.unwrap_or(Duration::from_millis(500))
    }

    /// Caps a TTL that the user did not choose at the restart quarantine, which no TTL may exceed.
    pub(crate) fn cap_default_ttl(&self, ttl: Duration) -> Duration {
        self.restart_quarantine.map_or(ttl, |quarantine| quarantine.min(ttl))
    }
}

impl Task {
    /// The lock keys or election names in the subcommand's arguments.
    pub(crate) fn keys(&self) -> &[String] {
        match self {
            Self::Run(run) => slice::from_ref(&run.key),
            Self::Lead(lead) => slice::from_ref(&lead.name),
            Self::Leader { name, .. } => slice::from_ref(name),
            Self::Inspect { key } | Self::Break { key, .. } => slice::from_ref(key),
            Self::Watch { keys } => keys,
            _ => &[],
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Run a command while holding a lock
    ///
    /// redlatch acquires the lock, renews it while the command runs, and releases it. It forwards TERM and INT to
    /// the command and its descendants, and HUP, QUIT, USR1 and USR2 to its process group. The exit code is the
    /// command's, or 128 + n if signal n killed it.
    ///
    /// The command gets the lock's name in the environment variable REDLATCH_KEY, and its fencing token in
    /// REDLATCH_FENCING_TOKEN: a number that increases with each holder. The protected resource should reject a token
    /// lower than the highest it has seen. The command also gets REDLATCH_NODES, including passwords, unless
    /// --hide-nodes is given.
    ///
    /// If the lock is lost, or cannot be renewed in time, redlatch terminates the command before the lock expires: with
    /// TERM, then KILL. The exit code is then 70. This covers its process group and, on Linux, all its descendants
    /// except those with their own session (setsid). After a normal exit, only the processes left in its process group
    /// are terminated before the lock is released.
    ///
    /// Ctrl-Z does not suspend a command that holds a lock. If redlatch itself is killed, a watchdog process kills the
    /// command. If redlatch is stopped with SIGSTOP, the command is not terminated in time, and only the fencing token
    /// protects the resource.
    #[command(after_help = RUN_EXAMPLES)]
    #[command(after_long_help = [RUN_EXAMPLES, "\n\n", &exit::help()].concat())]
    Run(Run),
    /// Run a command on one host at a time: campaign, run it while leading, campaign again after a loss
    ///
    /// Start it on every host. One host becomes the leader and runs the command; the others wait. If the leader
    /// crashes, another takes over when the TTL expires. A leader that loses its lock terminates the command, as `run`
    /// does, and campaigns again. `lead` keeps retrying through outages of any length.
    ///
    /// When the command exits, redlatch resigns and exits with the command's code, so run it under a supervisor such as
    /// systemd. On TERM or INT, redlatch terminates the command, resigns and exits. The command gets its term in
    /// REDLATCH_FENCING_TOKEN: a number that increases with each leader.
    #[command(after_long_help = exit::help())]
    Lead(Lead),
    /// Show the current leader
    ///
    /// The exit code is 1 if there is no leader.
    Leader {
        /// Name of the election
        name: String,
        /// Keep running, and print a line whenever the leader changes
        #[arg(long, short)]
        watch: bool,
    },
    /// Show who holds a lock, and until when
    ///
    /// The exit code is 0 if the lock is held, and 1 if it is free. A holder is shown by its name: hostname and process
    /// ID if `redlatch` holds the lock. If it has no name, the start of its owner token is shown. The fencing token is
    /// a plain number without a unit; a later holder has a higher one. A shared lock is shown with its readers.
    Inspect {
        /// Name of the lock
        key: String,
    },
    /// List the locks that are held
    ///
    /// Iterates over the keys of all servers with SCAN, which does not block them, and shows the locks that a majority
    /// agrees on. The Redis user needs the ACL permissions +scan and +getrange. A lock of another library is shown if
    /// its value is 32 hex digits, as with redis-py and npm redlock, or if redlatch has used the same key recently.
    ///
    /// With --watch, shows a live table until you press Ctrl-C: who holds each lock and since when, whether it is being
    /// renewed or when it expires, and how many processes are waiting for it or watching it.
    List {
        /// Glob pattern for lock names: * matches any text, ? any character, [ab] a or b
        #[arg(default_value = "*")]
        pattern: String,
        /// Maximum number of locks to show
        #[arg(long, value_name = "N", default_value = "1000")]
        limit: NonZeroUsize,
        /// Keep running, and show a live table on the terminal
        #[arg(long, short)]
        watch: bool,
    },
    /// Print a line whenever a lock is taken, renewed, released or lost
    ///
    /// Prints the current state of each lock, then runs until interrupted. Releases are reported immediately, other
    /// changes within a second. A lock that is held for only a few milliseconds may be missed. For a shared lock, a line
    /// says which readers have joined, left or expired, within a second.
    Watch {
        /// Names of the locks
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Forcibly release a lock held by another process
    ///
    /// Prompts for confirmation on the terminal, and breaks only the lock that it showed, not one acquired later.
    /// `redlatch run` detects the loss at its next renewal and terminates its command; other holders may not notice.
    /// The exit code is 1 if the lock is free, 75 if it cannot be broken or you decline, and 64 if there is no terminal
    /// for the prompt.
    ///
    /// For a shared lock, it releases the readers that it found. Readers that join later keep the lock.
    Break {
        /// Name of the lock
        key: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Check that every server responds
    ///
    /// The exit code is 0 if a majority responds, otherwise 69.
    Ping,
    /// Check the servers for problems that make locks unsafe: replicas, eviction, missing ACL permissions, clock skew
    ///
    /// Each finding says what can happen and what to do. The exit code is 78 if a finding is critical, 69 if too few
    /// servers respond, otherwise 0.
    Doctor,
    /// Print completions for a shell
    ///
    /// For bash: redlatch completions bash > ~/.local/share/bash-completion/completions/redlatch
    Completions { shell: Shell },
    /// Print the manual page of redlatch or of a subcommand, in roff format
    ///
    /// To read it: redlatch man run | man -l -
    Man { command: Option<String> },
}

#[derive(Args, Debug)]
pub(crate) struct Run {
    /// Name of the lock
    pub(crate) key: String,

    /// Share the lock with other readers; a run without this option is a writer, and holds the lock alone
    ///
    /// Each reader has its own TTL. A waiting writer keeps new readers out, also with --no-wait. So a command that
    /// takes the same shared lock again can deadlock. A reader's fencing token is above those of earlier writers and
    /// below those of later ones, but is neither unique nor ordered among readers.
    #[arg(long, short, conflicts_with_all = ["permits", "once", "min_hold"])]
    pub(crate) shared: bool,

    /// Allow up to N holders at a time, 1 to 1024; all users of the lock must pass the same number
    ///
    /// Each holder takes one of the locks KEY#0, KEY#1 and so on. REDLATCH_KEY contains its name.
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

    /// Do not wait: exit with 75 if the lock is held
    #[arg(long, short, visible_alias = "nonblock", alias = "nb", conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Exit with this code instead of 75 if the lock is held and was not acquired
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
    /// Combine it with --no-wait.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) min_hold: Option<Duration>,

    /// Hold the lock at most this long; the command gets TERM the --grace time before that [default: off]
    ///
    /// Keeps a hung job from blocking others. With --max-hold 30s and the default TTL and grace time, TERM is sent
    /// after 20s, and KILL shortly before the limit. The exit code is then 70. If the limit is shorter than the TTL,
    /// the TTL is reduced to match.
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub(crate) max_hold: Option<Duration>,

    /// Run the command only if it has not succeeded within this time, on any host [default: off]
    ///
    /// If it has, redlatch exits with 0 immediately. If it is running elsewhere, the exit code is 75, unless --wait
    /// sets a time to wait for it. A command that fails may run again. So may a command to which redlatch forwarded
    /// TERM or INT, even if it exits with 0.
    ///
    /// The time, from 1ms to 30 days, counts from the end of the command. For a scheduled job, use at most the interval
    /// minus the job's longest duration, including waiting and failed runs: for example, 12h for a nightly job. If a
    /// host crashes just after the command succeeds, the command can run twice.
    #[arg(long, value_name = "TIME", value_parser = time::parse, conflicts_with = "min_hold")]
    pub(crate) once: Option<Duration>,

    #[command(flatten)]
    pub(crate) job_args: JobArgs,
}

/// Arguments shared by `run` and `lead`.
#[derive(Args, Debug)]
pub(crate) struct JobArgs {
    /// Holder name shown to other clients [default: HOSTNAME-PID]
    #[arg(long, value_name = "NAME")]
    holder: Option<String>,

    /// Remove REDLATCH_NODES, which may contain passwords, from the command's environment
    ///
    /// By default, the command gets the server URLs in that variable, unless they came from --nodes-file, so that it
    /// can call `redlatch` itself.
    #[arg(long)]
    hide_nodes: bool,

    /// Also pass the URLs from --nodes-file to the command. Other URLs are passed unless --hide-nodes is given.
    #[arg(long, hide = true)]
    pass_nodes: bool,

    /// The command and its arguments; a -- before it is optional
    #[arg(trailing_var_arg = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

impl JobArgs {
    /// The holder name: `--holder`, or `HOST-PID` by default.
    pub(crate) fn holder(&self) -> String {
        self.holder.clone().unwrap_or_else(holder::default_name)
    }

    /// The value of `REDLATCH_NODES` for the job, or `None` if the variable is to be removed.
    pub(crate) fn nodes(&self, options: &Options) -> Option<String> {
        // An operator who keeps passwords in a file does not want them in the environment of every job.
        let is_hidden = self.hide_nodes || options.nodes_file.is_some() && !self.pass_nodes;
        (!is_hidden).then(|| options.nodes.join(","))
    }
}

impl Run {
    const DEFAULT_TTL: Duration = Duration::from_secs(30);

    /// Chooses the TTL if `--ttl` was not given.
    pub(crate) fn apply_default_ttl(&mut self, options: &Options) {
        self.ttl.get_or_insert_with(|| options.cap_default_ttl(Self::DEFAULT_TTL));
    }

    /// The effective TTL: `--ttl`, capped at `--max-hold`.
    pub(crate) fn ttl(&self) -> Duration {
        let ttl = self.ttl.unwrap_or(Self::DEFAULT_TTL);
        self.max_hold.map_or(ttl, |max_hold| max_hold.min(ttl))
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

#[derive(Args, Debug)]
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

#[derive(Args, Debug)]
pub(crate) struct AuthArgs {
    /// Run this shell command for new connections, and use its output as the password [env: REDLATCH_PASSWORD_COMMAND]
    ///
    /// For short-lived tokens and rotating passwords. The username comes from the URL, as in redis://USER:@host;
    /// without one, the default user is used. With Sentinel, this is the master's password. The command gets no input,
    /// and may print up to 64 kB. A failure counts as an outage: see --wait and --outage-patience.
    #[arg(long, global = true, value_name = "COMMAND")]
    pub(crate) password_command: Option<String>,

    /// Kill the password command after this long [default: 10s] [env: REDLATCH_PASSWORD_TIMEOUT]
    #[arg(long, global = true, value_name = "TIME", value_parser = time::parse)]
    pub(crate) password_timeout: Option<Duration>,

    /// Verify TLS servers with the CA certificates in this PEM file instead of the system's [env: REDLATCH_TLS_CA]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,

    /// Client certificate for TLS servers, a PEM file [env: REDLATCH_TLS_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,

    /// Private key of the client certificate, a PEM file [env: REDLATCH_TLS_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,
}
