//! Settings that no option gives, and what can hardly be meant.

use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use redlatch::internals::config::{
    SETTINGS, odd_prefix, redact, time_variable, unexpanded_variable, unknown_variables, variable,
};

use crate::{
    args::Options,
    event::Event,
    failure::Failure,
    reporter::Reporter,
    text::{exact, printable},
};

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

const PREFIX: &str = "REDLATCH_KEY_PREFIX";
const PREFIX_OPTION: &str = "--key-prefix";
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// A byte order mark, and a space without a width.
const INVISIBLE: [char; 2] = ['\u{feff}', '\u{200b}'];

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
