//! Combines the options with the environment, warns about likely mistakes, and builds the lock manager with its nodes,
//! password command and certificates.

use std::{path::PathBuf, time::Duration};

use clap::error::{ContextKind, ContextValue};
use redlatch::{
    LockManager, Node,
    internals::{
        Certificates,
        config::{
            ListSource, LostPrefix, NamedFile, SETTINGS, odd_prefix, redact, unexpanded_in_prefix,
            unknown_variables, urls, vars,
        },
    },
};
use rustix::process::Signal;
use tokio::select;

use crate::{
    args::{AuthArgs, Cli, Options, Task},
    enclosing::EnclosingLocks,
    exit::Failure,
    output::{
        format::{exact_duration, printable},
        reporter::Reporter,
    },
    password::Password,
    process::signals::{FORWARDED, Signals},
    standby,
};

pub(crate) const KEY_PREFIX_OPTION: &str = "--key-prefix";
/// A node timeout above this causes a warning.
const LONG_NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// The byte order mark and the zero-width space, which are neither white space nor control characters.
const INVISIBLE_CHARS: [char; 2] = ['\u{feff}', '\u{200b}'];

/// Words in the names that other tools use for what `REDLATCH_NODES` holds.
const NODES_SYNONYMS: [&str; 4] = ["URL", "URLS", "HOST", "HOSTS"];
/// The last words in the names of variables that hold a password for other tools.
const PASSWORD_SYNONYMS: [&str; 4] = ["PASSWORD", "PASSWD", "PASS", "AUTH"];
/// The Jaro-Winkler similarity from which a variable counts as a misspelling of a setting.
const MIN_SIMILARITY: f64 = 0.8;
/// A shorter name is part of a setting's name only by chance.
const MIN_PART_LENGTH: usize = 3;

/// The library's default release timeout, which is the lower bound of the one for `run --once` and `--min-hold`.
pub(crate) const MIN_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

impl Options {
    /// Fills in missing options from the environment. A variable is not read if its option was given.
    pub(crate) fn apply_env(&mut self, reporter: &Reporter) -> Result<(), Failure> {
        self.node_timeout = vars::NODE_TIMEOUT.overridden_by(self.node_timeout)?;
        self.outage_patience = vars::OUTAGE_PATIENCE.overridden_by(self.outage_patience)?;
        self.restart_quarantine =
            vars::RESTART_QUARANTINE.overridden_by(self.restart_quarantine)?;
        let Some(prefix) = &self.key_prefix else {
            self.key_prefix = vars::KEY_PREFIX.read()?;
            self.lost_prefix = LostPrefix::from_env(self.key_prefix.as_deref());
            return self.key_prefix.as_deref().map_or(Ok(()), check_prefix_var);
        };
        check_name(KEY_PREFIX_OPTION, prefix)?;
        if let Some(name) = unexpanded_in_prefix(prefix) {
            let message = format!(
                "{KEY_PREFIX_OPTION} has an unexpanded variable, {name}: hosts that expand it use different locks; stop all \
                 clients of the locks for the longest TTL or minimum hold, and write its value instead; a run-once job \
                 can then run again"
            );
            reporter.warn_about_setting(message);
        }
        Ok(())
    }
}

/// Rejects a name that starts or ends with an invisible character. Such a name looks like the one on other hosts, but
/// refers to a different lock.
pub(crate) fn check_name(label: &str, name: &str) -> Result<(), Failure> {
    let is_invisible =
        |c: char| c.is_whitespace() || c.is_control() || INVISIBLE_CHARS.contains(&c);
    if name.starts_with(is_invisible) || name.ends_with(is_invisible) {
        return Err(invalid_name(
            label,
            name,
            "begins or ends with white space or a control character",
        ));
    }
    Ok(())
}

/// Rejects a prefix with an invisible character at either end, or with quotes or a line break from an env file.
fn check_prefix_var(prefix: &str) -> Result<(), Failure> {
    let label = vars::KEY_PREFIX.name;
    check_name(label, prefix)?;
    odd_prefix(prefix).map_or(Ok(()), |problem| Err(invalid_name(label, prefix, problem)))
}

fn invalid_name(label: &str, name: &str, problem: &str) -> Failure {
    Failure::Usage(format!("{label} {problem}: {:?}", redact(name)))
}

/// Removes credentials from the arguments quoted in a clap error.
pub(crate) fn redact_arguments(error: &mut clap::Error) {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand]
    {
        let Some(ContextValue::String(argument)) = error.get(kind) else { continue };
        let redacted = redact(argument);
        if redacted != *argument {
            error.insert(kind, ContextValue::String(redacted));
            // clap's suggestions repeat the argument.
            error.remove(ContextKind::Suggested);
        }
    }
}

/// Warns about unknown `REDLATCH_*` variables, and suggests a known name if one is close.
pub(crate) fn warn_unknown_env_vars(reporter: &Reporter) {
    for name in unknown_variables() {
        let suggestion = match is_meant_as_password(&name) {
            true => Some(format!(
                ": put a password into the URL, as in redis://:PASSWORD@host, or print it with {}",
                vars::PASSWORD_COMMAND.name
            )),
            false => closest_setting(&name).map(|setting| format!(": did you mean {setting}?")),
        };
        let name = printable(&name);
        let message =
            format!("unknown environment variable {name}{}", suggestion.unwrap_or_default());
        reporter.warn_about_setting(message);
    }
}

/// Warns about a node timeout so long that its number was probably meant as milliseconds, but was read as seconds.
pub(crate) fn warn_long_node_timeout(options: &Options, reporter: &Reporter) {
    let timeout = options.node_timeout();
    if timeout > LONG_NODE_TIMEOUT {
        let timeout = exact_duration(timeout);
        let message = format!(
            "the node timeout is {timeout} (REDLATCH_NODE_TIMEOUT or --node-timeout): a number without a unit means \
             seconds"
        );
        reporter.warn_about_setting(message);
    }
}

fn is_meant_as_password(name: &str) -> bool {
    let name = name.to_uppercase();
    let last_word = name.trim_end_matches("_FILE").rsplit('_').next();
    last_word.is_some_and(|word| PASSWORD_SYNONYMS.contains(&word))
}

/// The setting that was probably meant by `name`, if any.
fn closest_setting(name: &str) -> Option<&'static str> {
    let normalize = |name: &str| name.to_uppercase().replace("REDLATCH_", "");
    let typo = normalize(name);
    let has_nodes_synonym = typo.split('_').any(|word| NODES_SYNONYMS.contains(&word));
    if typo.ends_with("FILE") && (has_nodes_synonym || typo.starts_with("NODE")) {
        return Some("the option --nodes-file");
    }
    if has_nodes_synonym {
        return Some(vars::NODES.name);
    }
    let similarity = |setting: &str| {
        let setting = normalize(setting);
        let is_part =
            typo.len() >= MIN_PART_LENGTH && setting.contains(&typo) || typo.contains(&setting);
        f64::from(u8::from(is_part)) + strsim::jaro_winkler(&setting, &typo)
    };
    let close = SETTINGS.iter().copied().filter(|setting| similarity(setting) >= MIN_SIMILARITY);
    close.max_by(|a, b| similarity(a).total_cmp(&similarity(b)))
}

/// Builds the manager without connecting. Also normalizes `cli.options.nodes` to one URL per node.
pub(crate) fn build_manager(cli: &mut Cli, login: &Login) -> Result<LockManager, Failure> {
    let options = &mut cli.options;
    let nodes = load_nodes(options)?.into_iter().map(|node| login.apply_to(node));
    let builder = LockManager::quorum(nodes.collect::<Result<Vec<_>, _>>()?)
        .key_prefix(options.key_prefix.as_deref().unwrap_or_default())
        .node_timeout(options.node_timeout())
        // Nothing blocks the command's runtime, and its signals and log lines must stay on the main thread.
        .without_stall_check();
    let builder = match options.outage_patience {
        Some(timeout) => builder.outage_patience(timeout),
        None => builder,
    };
    let builder = match &cli.task {
        // With `--once` or `--min-hold`, the release writes a mark. Losing that mark would let the command run again, so
        // keep retrying the release for as long as the lock can last.
        Task::Run(run) if run.once.is_some() || run.min_hold_beyond_ttl().is_some() => {
            builder.release_timeout(run.ttl().max(MIN_RELEASE_TIMEOUT))
        }
        _ => builder,
    };
    Ok(match options.restart_quarantine {
        Some(quarantine) => builder.restart_quarantine(quarantine).build()?,
        None => builder.build()?,
    })
}

/// Where the node URLs came from, for error messages.
enum UrlSource {
    File(String),
    Option,
    Variable,
}

/// Parses the nodes from either `--nodes-file` or `--nodes`, or else from `REDLATCH_NODES`, and stores their
/// URLs in `options.nodes`. An error identifies the URL by its line or position.
fn load_nodes(options: &mut Options) -> Result<Vec<Node>, Failure> {
    check_node_options(options)?;
    let (text, source) = match &options.nodes_file {
        Some(path) => {
            let text = NamedFile::new("--nodes-file", path.clone()).read()?;
            (text, UrlSource::File(path.display().to_string()))
        }
        None if !options.nodes.is_empty() => (options.nodes.join(","), UrlSource::Option),
        None => (vars::NODES.read()?.unwrap_or_default(), UrlSource::Variable),
    };
    let (list_source, setting) = match &source {
        UrlSource::File(file) => (ListSource::File, file.as_str()),
        UrlSource::Option => (ListSource::Value, "--nodes"),
        UrlSource::Variable => (ListSource::Value, vars::NODES.name),
    };
    let urls =
        urls(&text, list_source).map_err(|error| Failure::Usage(format!("{setting}: {error}")))?;
    if urls.is_empty() {
        return Err(Failure::Usage(no_nodes_message(&source)));
    }
    let total = urls.len();
    let open = |(index, (line, url)): (usize, &(usize, String))| {
        let location = match &source {
            UrlSource::File(file) => format!("{file}, line {line}: "),
            _ if total > 1 => format!("node {} of {total}: ", index + 1),
            _ => String::new(),
        };
        Node::open(url).map_err(|error| match source {
            UrlSource::Variable => {
                Failure::Usage(format!("{}: {location}{error}", vars::NODES.name))
            }
            _ => Failure::Usage(format!("{location}{error}")),
        })
    };
    let nodes = urls.iter().enumerate().map(open).collect();
    options.nodes = urls.into_iter().map(|(_, url)| url).collect();
    if options.key_prefix.is_none() && EnclosingLocks::from_env().has_prefix_for(&options.nodes) {
        options.lost_prefix.get_or_insert(LostPrefix::NotInherited);
    }
    nodes
}

/// Rejects a command line that names servers which would not be used. clap compares options only on one side of the subcommand.
fn check_node_options(options: &Options) -> Result<(), Failure> {
    let problem = if options.nodes_file.is_some() && !options.nodes.is_empty() {
        "--nodes cannot be combined with --nodes-file"
    } else if options.has_replaced_nodes() {
        "the servers before and after the subcommand differ"
    } else {
        return Ok(());
    };
    Err(Failure::Usage(format!(
        "{problem}: name the servers in one place, and the same as on the other hosts"
    )))
}

fn no_nodes_message(source: &UrlSource) -> String {
    if let UrlSource::File(file) = source {
        return format!(
            "there is no URL in {file}: write one per line, as in redis://127.0.0.1:6379"
        );
    }
    let mut text =
        "no Redis server is configured: set REDLATCH_NODES or --nodes, as in redis://127.0.0.1:6379"
            .to_owned();
    if std::env::var_os("REDLATCH_KEY").is_some() {
        text.push_str(" (`redlatch run --hide-nodes` removes REDLATCH_NODES)");
    }
    text
}

/// The password command and TLS certificates, which are configured outside the node URLs.
#[derive(Debug)]
pub(crate) struct Login {
    password: Option<Password>,
    certificates: Certificates,
}

impl AuthArgs {
    /// Returns the password command from its option, or else from the environment.
    pub(crate) fn read_password_command(&self) -> Result<Option<String>, Failure> {
        Ok(match &self.password_command {
            Some(command) => Some(command.clone()).filter(|command| !command.trim().is_empty()),
            None => vars::PASSWORD_COMMAND.read()?,
        })
    }

    /// Resolves the authentication options, falling back to the environment, and reads the certificate files.
    pub(crate) fn load_login(&self) -> Result<Login, Failure> {
        let command = self.read_password_command()?;
        let timeout = vars::PASSWORD_TIMEOUT.overridden_by(self.password_timeout)?;
        let file = |option, path: &Option<PathBuf>| Some(NamedFile::new(option, path.clone()?));
        let certificates = Certificates::read(
            vars::TLS_CA.overridden_by(file("--tls-ca", &self.tls_ca))?,
            vars::TLS_CERT.overridden_by(file("--tls-cert", &self.tls_cert))?,
            vars::TLS_KEY.overridden_by(file("--tls-key", &self.tls_key))?,
        )?;
        let password = command.map(|command| Password::new(command, timeout));
        Ok(Login { password, certificates })
    }
}

impl Login {
    /// Configures `node` with the password provider and the certificates.
    fn apply_to(&self, node: Node) -> redlatch::Result<Node> {
        let node = match &self.password {
            Some(password) => node.with_credentials(password.provider()),
            None => node,
        };
        self.certificates.of(node)
    }

    /// Runs the password command in advance, so that its run time does not count against the node timeout. Returns the
    /// signal that interrupted the command, if any.
    pub(crate) async fn prefetch_password(
        &self,
        task: &Task,
        reporter: &Reporter,
    ) -> Option<Signal> {
        let password = self.password.as_ref()?;
        // By default these signals would terminate redlatch immediately and orphan the password command.
        let ignored = if matches!(task, Task::Lead(_)) { standby::ignored_signals() } else { &[] };
        let mut signals = Signals::catch(&[FORWARDED, ignored].concat()).ok()?;
        select! {
            biased;
            signal = standby::next_signal(&mut signals, ignored) => return Some(signal),
            () = password.prefetch(reporter) => {}
        }
        // `run`, `lead` and `list --watch` handle signals themselves. The other subcommands need the default actions.
        if !matches!(task, Task::Run(_) | Task::Lead(_) | Task::List { watch: true, .. }) {
            signals.restore_defaults();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closest_setting_suggests_intended_variable() {
        for (typo, expected) in [
            ("REDLATCH_PREFIX", "REDLATCH_KEY_PREFIX"),
            ("redlatch_key_prefix", "REDLATCH_KEY_PREFIX"),
            ("REDLATCH_KEYPREFX", "REDLATCH_KEY_PREFIX"),
            ("REDLATCH_NODE", "REDLATCH_NODES"),
            ("REDLATCH_TIMEOUT", "REDLATCH_NODE_TIMEOUT"),
            ("REDLATCH_QUARANTINE", "REDLATCH_RESTART_QUARANTINE"),
            ("REDLATCH_TLS_CA_FILE", "REDLATCH_TLS_CA"),
        ] {
            assert_eq!(closest_setting(typo), Some(expected), "{typo}");
        }
    }

    #[test]
    fn closest_setting_is_none_for_unrelated_name() {
        for name in ["TTL", "WAIT", "HOLDER", "DEBUG", "LOG", "E", ""] {
            assert_eq!(closest_setting(&format!("REDLATCH_{name}")), None, "{name}");
        }
    }
}
