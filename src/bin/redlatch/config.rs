//! Settings that no option gives, and what can hardly be meant.
//!
//! The servers to lock on.
//!
//! How the servers let us in, where a URL cannot say it.

use std::{path::PathBuf, time::Duration};

use clap::error::{ContextKind, ContextValue};
use redlatch::{
    LockManager, Node,
    internals::{
        Certificates,
        config::{
            NamedFile, SETTINGS, odd_prefix, redact, time_variable, unexpanded_variable,
            unknown_variables, urls, variable,
        },
    },
};
use rustix::process::Signal;
use tokio::select;

use crate::{
    args::{Access, Cli, Options, Task},
    exit::Failure,
    output::{
        event::Event,
        format::{exact, printable},
        reporter::Reporter,
    },
    password::Password,
    process::signals::{PASSED_ON, Signals},
};

const PREFIX: &str = "REDLATCH_KEY_PREFIX";
const PREFIX_OPTION: &str = "--key-prefix";
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// A byte order mark, and a space without a width.
const INVISIBLE: [char; 2] = ['\u{feff}', '\u{200b}'];

const VARIABLE: &str = "REDLATCH_NODES";

/// How long a release may take at least.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

impl Options {
    /// Takes from the environment what no option says.
    pub(crate) fn complete(&mut self, reporter: &Reporter) -> Result<(), Failure> {
        complete(&mut self.node_timeout, "REDLATCH_NODE_TIMEOUT")?;
        complete(&mut self.outage_patience, "REDLATCH_OUTAGE_PATIENCE")?;
        complete(&mut self.restart_quarantine, "REDLATCH_RESTART_QUARANTINE")?;
        let setting = match &self.key_prefix {
            Some(prefix) => {
                check(PREFIX_OPTION, prefix)?;
                PREFIX_OPTION
            }
            None => {
                self.key_prefix = variable(PREFIX)?;
                self.key_prefix.as_deref().map_or(Ok(()), check_variable)?;
                PREFIX
            }
        };
        if let Some(name) = self.key_prefix.as_deref().and_then(unexpanded_variable) {
            let message = format!(
                "{setting} has an unexpanded variable, {name}: hosts that expand it use different locks; write its value instead"
            );
            reporter.say(&Event::Warning { message });
        }
        Ok(())
    }
}

fn complete(time: &mut Option<Duration>, variable: &str) -> Result<(), Failure> {
    if time.is_none() {
        *time = time_variable(variable)?;
    }
    Ok(())
}

/// Refuses a name with something at an end that nobody sees: it would be the name of another lock than on other hosts.
pub(crate) fn check(what: &str, name: &str) -> Result<(), Failure> {
    let is_unseen = |c: char| c.is_whitespace() || c.is_control() || INVISIBLE.contains(&c);
    if name.starts_with(is_unseen) || name.ends_with(is_unseen) {
        return Err(odd(what, name, "begins or ends with white space or a control character"));
    }
    Ok(())
}

/// Refuses a prefix that was written for another reader of env files.
fn check_variable(prefix: &str) -> Result<(), Failure> {
    check(PREFIX, prefix)?;
    odd_prefix(prefix).map_or(Ok(()), |problem| Err(odd(PREFIX, prefix, problem)))
}

fn odd(what: &str, name: &str, problem: &str) -> Failure {
    Failure::Usage(format!("{what} {problem}: {:?}", redact(name)))
}

/// Removes credentials from the arguments that an error of clap quotes.
pub(crate) fn redact_arguments(error: &mut clap::Error) {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand]
    {
        let Some(ContextValue::String(argument)) = error.get(kind) else { continue };
        let redacted = redact(argument);
        if redacted != *argument {
            error.insert(kind, ContextValue::String(redacted));
            // Tips repeat the argument.
            error.remove(ContextKind::Suggested);
        }
    }
}

/// Warns of variables that look like settings and are none.
pub(crate) fn warn_of_slips(reporter: &Reporter) {
    for name in unknown_variables() {
        let meant = nearest(&name);
        let name = printable(&name);
        let message = format!("nothing reads the variable {name}: did you mean {meant}?");
        reporter.say(&Event::Warning { message });
    }
}

/// Warns of a node timeout that was hardly meant to be in seconds.
pub(crate) fn warn_of_long_timeout(options: &Options, reporter: &Reporter) {
    let timeout = options.node_timeout();
    if timeout > LONG_TIMEOUT {
        let timeout = exact(timeout);
        let message = format!(
            "each server may take {timeout} to answer (REDLATCH_NODE_TIMEOUT or --node-timeout): a number without a unit is seconds"
        );
        reporter.say(&Event::Warning { message });
    }
}

/// The setting whose name is most like this one.
fn nearest(name: &str) -> &'static str {
    let plain = |name: &str| name.to_uppercase().replace("REDLATCH_", "");
    let slip = plain(name);
    let likeness = |setting: &str| {
        let setting = plain(setting);
        let is_part = setting.contains(&slip) || slip.contains(&setting);
        f64::from(u8::from(is_part)) + strsim::jaro_winkler(&setting, &slip)
    };
    let nearest = SETTINGS.iter().max_by(|one, other| likeness(one).total_cmp(&likeness(other)));
    nearest.copied().unwrap_or_default()
}

/// A manager over one node, or over a quorum of several. It connects to nothing yet. The options have one URL a node then.
pub(crate) fn manager(cli: &mut Cli, login: &Login) -> Result<LockManager, Failure> {
    let options = &mut cli.options;
    let nodes = nodes(options)?.into_iter().map(|node| login.of(node));
    let builder = LockManager::quorum(nodes.collect::<Result<Vec<_>, _>>()?)
        .key_prefix(options.key_prefix.as_deref().unwrap_or_default())
        .node_timeout(options.node_timeout());
    let builder = match options.outage_patience {
        Some(patience) => builder.outage_patience(patience),
        None => builder,
    };
    let builder = match &cli.task {
        // Whether it is done must be remembered, as long as there is a lock for it.
        Task::Run(run) if run.once.is_some() => {
            builder.release_timeout(run.ttl().max(RELEASE_TIMEOUT))
        }
        _ => builder,
    };
    Ok(match options.restart_quarantine {
        // The TTL of a manager must not be longer, though every `run` has its own.
        Some(longest) => builder.restart_quarantine(longest).ttl(longest).build()?,
        None => builder.build()?,
    })
}

/// Where the URLs are written.
enum Place {
    File(String),
    Option,
    Variable,
}

/// The nodes, from the file if one is named. Errors say which URL they are about.
fn nodes(options: &mut Options) -> Result<Vec<Node>, Failure> {
    let (text, place) = match &options.nodes_file {
        Some(path) => {
            let text = NamedFile::new("--nodes-file", path.clone()).read()?;
            (text, Place::File(path.display().to_string()))
        }
        None if !options.nodes.is_empty() => (options.nodes.join(","), Place::Option),
        None => (variable(VARIABLE)?.unwrap_or_default(), Place::Variable),
    };
    let urls = urls(&text);
    if urls.is_empty() {
        return Err(Failure::Usage(nowhere(&place)));
    }
    let of = urls.len();
    let open = |(at, (line, url)): (usize, &(usize, String))| {
        let which = match &place {
            Place::File(file) => format!("{file}, line {line}: "),
            _ if of > 1 => format!("node {} of {of}: ", at + 1),
            _ => String::new(),
        };
        Node::open(url).map_err(|error| match place {
            Place::Variable => Failure::Usage(format!("{VARIABLE}: {which}{error}")),
            _ => Failure::Usage(format!("{which}{error}")),
        })
    };
    let nodes = urls.iter().enumerate().map(open).collect();
    options.nodes = urls.into_iter().map(|(_, url)| url).collect();
    nodes
}

/// That no server is named, and what to do.
fn nowhere(place: &Place) -> String {
    if let Place::File(file) = place {
        return format!(
            "there is no URL in {file}: write one a line, as in redis://127.0.0.1:6379"
        );
    }
    let mut text =
        "no Redis server is named: set REDLATCH_NODES or --nodes, as in redis://127.0.0.1:6379"
            .to_owned();
    if std::env::var_os("REDLATCH_KEY").is_some() {
        text.push_str(" (`redlatch run --hide-nodes` removes REDLATCH_NODES)");
    }
    text
}

/// What a connection begins with, beside what its URL says.
#[derive(Debug)]
pub(crate) struct Login {
    password: Option<Password>,
    certificates: Certificates,
}

impl Access {
    /// Reads what the options say, or else the variables.
    pub(crate) fn login(&self) -> Result<Login, Failure> {
        let command = match &self.password_command {
            Some(command) => Some(command.clone()).filter(|command| !command.trim().is_empty()),
            None => password_command()?,
        };
        let limit = match self.password_timeout {
            Some(limit) => Some(limit),
            None => time_variable("REDLATCH_PASSWORD_TIMEOUT")?,
        };
        let certificates = Certificates::read(
            with_variable_name("--tls-ca", &self.tls_ca, "REDLATCH_TLS_CA"),
            with_variable_name("--tls-cert", &self.tls_cert, "REDLATCH_TLS_CERT"),
            with_variable_name("--tls-key", &self.tls_key, "REDLATCH_TLS_KEY"),
        )?;
        let password = command.map(|command| Password::new(command, limit));
        Ok(Login { password, certificates })
    }
}

/// The command in the variable. `"a b" "c"` are two words in quotes, and not one text.
fn password_command() -> redlatch::Result<Option<String>> {
    const NAME: &str = "REDLATCH_PASSWORD_COMMAND";
    let Some(read) = variable(NAME)? else { return Ok(None) };
    let written = std::env::var(NAME).unwrap_or_default();
    let written = written.trim();
    let has_more = written.starts_with(['"', '\'']) && read.contains(&written[..1]);
    Ok(Some(if has_more { written.to_owned() } else { read }))
}

fn with_variable_name(
    by: &'static str,
    path: &Option<PathBuf>,
    variable: &'static str,
) -> Option<NamedFile> {
    let typed = path.clone().map(|path| NamedFile::new(by, path));
    typed.or_else(|| NamedFile::of_variable(variable))
}

impl Login {
    /// Has the connections to a node begin so.
    pub(crate) fn of(&self, node: Node) -> redlatch::Result<Node> {
        let node = match &self.password {
            Some(password) => node.with_credentials(password.for_one_node()),
            None => node,
        };
        self.certificates.of(node)
    }

    /// Gets the password before anything else is timed. Returns the signal that came meanwhile and asks to end.
    pub(crate) async fn ask_first(&self, task: &Task) -> Option<Signal> {
        let password = self.password.as_ref()?;
        // They would end us at once, and leave the password command behind.
        let mut signals = Signals::catch(PASSED_ON).ok()?;
        select! {
            biased;
            signal = signals.next() => return Some(signal),
            () = password.ask_first() => {}
        }
        // These go on catching them.
        if !matches!(task, Task::Run(_) | Task::Lead(_) | Task::List { watch: true, .. }) {
            signals.give_back();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_that_was_meant_is_found() {
        for (slip, meant) in [
            ("REDLATCH_PREFIX", "REDLATCH_KEY_PREFIX"),
            ("redlatch_key_prefix", "REDLATCH_KEY_PREFIX"),
            ("REDLATCH_KEYPREFX", "REDLATCH_KEY_PREFIX"),
            ("REDLATCH_NODE", "REDLATCH_NODES"),
            ("REDLATCH_TIMEOUT", "REDLATCH_NODE_TIMEOUT"),
            ("REDLATCH_QUARANTINE", "REDLATCH_RESTART_QUARANTINE"),
            ("REDLATCH_TLS_CA_FILE", "REDLATCH_TLS_CA"),
        ] {
            assert_eq!(nearest(slip), meant, "{slip}");
        }
    }
}
