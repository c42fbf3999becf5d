//! Configures a manager from the `REDLATCH_*` environment variables.

use super::{LockManager, builder::LockManagerBuilder};
#[cfg(feature = "tls-rustls")]
use crate::{config::NamedFile, node::certificates::Certificates};
use crate::{
    config::{
        odd_prefix, time_variable, unexpanded::unexpanded_variable, unknown_variables, variable,
        with_variable_name,
    },
    error::{Error, Result},
    node::Node,
    targets,
};

const NODES: &str = "REDLATCH_NODES";
const PASSWORD_COMMAND: &str = "REDLATCH_PASSWORD_COMMAND";
const TLS_CA: &str = "REDLATCH_TLS_CA";
const TLS_CERT: &str = "REDLATCH_TLS_CERT";
const TLS_KEY: &str = "REDLATCH_TLS_KEY";

impl LockManager {
    /// Creates a manager from the environment variables that the `redlatch` command reads, so that a service and its
    /// cron jobs share their locks.
    ///
    /// `REDLATCH_NODES` must be set. The guide lists [all variables](crate::guide::configuration#environment). Does no
    /// I/O except reading certificate files, and needs no runtime. For more settings, see
    /// [`LockManagerBuilder::from_env`].
    ///
    /// ```no_run
    /// use redlatch::LockManager;
    ///
    /// // REDLATCH_NODES=redis://10.0.0.1,redis://10.0.0.2,redis://10.0.0.3
    /// let manager = LockManager::from_env()?;
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if `REDLATCH_NODES` is not set, or a variable has an invalid value. The message names the
    /// variable.
    pub fn from_env() -> Result<Self> {
        // The other variables have been validated already, so any remaining error concerns the nodes.
        LockManagerBuilder::from_env()?.build().map_err(|error| with_variable_name(NODES, error))
    }
}

impl LockManagerBuilder {
    /// Creates a builder from the environment variables that the `redlatch` command reads.
    ///
    /// The guide lists [the variables](crate::guide::configuration#environment). Setters called afterwards override
    /// them.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use redlatch::LockManagerBuilder;
    ///
    /// let manager = LockManagerBuilder::from_env()?.ttl(Duration::from_secs(10)).holder("web-7").build()?;
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if `REDLATCH_NODES` is not set, or a variable has an invalid value. The message names the
    /// variable.
    pub fn from_env() -> Result<Self> {
        for variable in unknown_variables() {
            tracing::warn!(target: targets::MANAGER, variable, "unknown environment variable");
        }
        if variable(PASSWORD_COMMAND)?.is_some() {
            return Err(Error::config(format!(
                "{PASSWORD_COMMAND} only works for the command; use `Node::with_credentials`"
            )));
        }
        let nodes = variable(NODES)?.ok_or_else(|| {
            Error::config(format!("{NODES} is not set; write redis://127.0.0.1:6379, for example"))
        })?;
        let nodes = Node::list(&nodes).map_err(|error| with_variable_name(NODES, error))?;
        LockManager::quorum(with_certificates(nodes)?)
            .apply_variable("REDLATCH_KEY_PREFIX", prefix_variable, Self::key_prefix)?
            // No TTL may exceed the quarantine, including the default TTL.
            .apply_variable("REDLATCH_RESTART_QUARANTINE", time_variable, |builder, max_ttl| {
                builder.restart_quarantine(max_ttl).ttl(max_ttl)
            })?
            .apply_variable("REDLATCH_NODE_TIMEOUT", time_variable, Self::node_timeout)?
            .apply_variable("REDLATCH_OUTAGE_PATIENCE", time_variable, Self::outage_patience)
    }

    /// Applies a variable if it is set, and validates the settings right away, so that an error can name the variable.
    fn apply_variable<T>(
        self,
        name: &str,
        read: impl FnOnce(&str) -> Result<Option<T>>,
        set: impl FnOnce(Self, T) -> Self,
    ) -> Result<Self> {
        let Some(value) = read(name)? else { return Ok(self) };
        let builder = set(self, value);
        builder.settings.check().map_err(|error| with_variable_name(name, error))?;
        Ok(builder)
    }
}

/// Reads the key prefix. Like the CLI, rejects leftover env file syntax and warns about unexpanded variables.
fn prefix_variable(name: &str) -> Result<Option<String>> {
    let prefix = variable(name)?;
    if let Some(problem) = prefix.as_deref().and_then(odd_prefix) {
        return Err(Error::config(format!("{name} {problem}")));
    }
    if let Some(unexpanded) = prefix.as_deref().and_then(unexpanded_variable) {
        tracing::warn!(
            target: targets::MANAGER,
            variable = name,
            unexpanded,
            "unexpanded variable in the key prefix"
        );
    }
    Ok(prefix)
}

/// Configures every node with the certificate files named by the `REDLATCH_TLS_*` variables.
#[cfg(feature = "tls-rustls")]
fn with_certificates(nodes: Vec<Node>) -> Result<Vec<Node>> {
    let [ca, cert, key] = [TLS_CA, TLS_CERT, TLS_KEY].map(NamedFile::of_variable);
    let certificates = Certificates::read(ca, cert, key)?;
    nodes.into_iter().map(|node| certificates.of(node)).collect()
}

#[cfg(not(feature = "tls-rustls"))]
fn with_certificates(nodes: Vec<Node>) -> Result<Vec<Node>> {
    for name in [TLS_CA, TLS_CERT, TLS_KEY] {
        if variable(name)?.is_some() {
            return Err(Error::config(format!(
                "{name} needs the feature `tls-rustls` of redlatch"
            )));
        }
    }
    Ok(nodes)
}
