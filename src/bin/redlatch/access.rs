//! How the servers let us in, where a URL cannot say it.

use std::path::PathBuf;

use redlatch::{
    Node,
    internals::Certificates,
    internals::config::{NamedFile, time_variable, variable},
};
use rustix::process::Signal;
use tokio::select;

use crate::{
    args::{Access, Task},
    failure::Failure,
    password::Password,
    signals::{PASSED_ON, Signals},
};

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
            named("--tls-ca", &self.tls_ca, "REDLATCH_TLS_CA"),
            named("--tls-cert", &self.tls_cert, "REDLATCH_TLS_CERT"),
            named("--tls-key", &self.tls_key, "REDLATCH_TLS_KEY"),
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

fn named(by: &'static str, path: &Option<PathBuf>, variable: &'static str) -> Option<NamedFile> {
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
