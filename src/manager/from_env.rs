//! Configures a manager from the `REDLATCH_*` environment variables.

use super::{LockManager, builder::LockManagerBuilder};
#[cfg(feature = "tls-rustls")]
use crate::node::certificates::Certificates;
use crate::{
    config::{
        LostPrefix, odd_prefix, unknown_variables,
        vars::{
            KEY_PREFIX, NODE_TIMEOUT, NODES, OUTAGE_PATIENCE, PASSWORD_COMMAND, RESTART_QUARANTINE,
            TLS_CA, TLS_CERT, TLS_KEY,
        },
        with_variable_name,
    },
    error::{Error, Result},
    logging,
    node::Node,
    targets,
};

impl LockManager {
    /// Creates a manager from the environment variables that the `redlatch` command reads, so that a service and its
    /// cron jobs share their locks.
    ///
    /// `REDLATCH_NODES` must be set. The guide describes [the variables](crate::guide::configuration#environment). Does no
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
    /// [`Error::Config`] if `REDLATCH_NODES` is not set, a variable has an invalid value, or
    /// [the key prefix is lost](crate::guide::configuration#a-lost-key-prefix). The message names the variable.
    pub fn from_env() -> Result<Self> {
        let builder = LockManagerBuilder::from_env()?;
        builder.check_lost_prefix()?;
        // The other variables have been validated already, so any remaining error concerns the nodes.
        builder.build().map_err(|error| with_variable_name(NODES.name, error))
    }
}

impl LockManagerBuilder {
    /// Creates a builder from the environment variables that the `redlatch` command reads.
    ///
    /// The guide describes [the variables](crate::guide::configuration#environment). Setters called afterwards override
    /// them.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use redlatch::LockManagerBuilder;
    ///
    /// let manager = LockManagerBuilder::from_env()?.wait_timeout(Duration::from_secs(10)).holder("web-7").build()?;
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if `REDLATCH_NODES` is not set, or a variable has an invalid value. The message names the
    /// variable.
    pub fn from_env() -> Result<Self> {
        for variable in unknown_variables() {
            logging::warn!(target: targets::MANAGER, variable, "unknown environment variable");
        }
        if PASSWORD_COMMAND.read()?.is_some() {
            return Err(Error::config(format!(
                "{} is only supported by the CLI; use `Node::with_credentials`",
                PASSWORD_COMMAND.name
            )));
        }
        let nodes = NODES.read()?.ok_or_else(|| {
            let name = NODES.name;
            Error::config(format!(
                "{name} is not set; set it to a URL such as redis://127.0.0.1:6379"
            ))
        })?;
        let nodes = Node::list(&nodes).map_err(|error| with_variable_name(NODES.name, error))?;
        let mut builder = LockManager::quorum(with_certificates(nodes)?);
        let prefix = KEY_PREFIX.read()?;
        if let Some(prefix) = &prefix {
            if let Some(problem) = odd_prefix(prefix) {
                return Err(Error::config(format!("{} {problem}", KEY_PREFIX.name)));
            }
            builder = builder.key_prefix(prefix).validate_after(KEY_PREFIX.name)?;
        }
        builder.lost_prefix = LostPrefix::from_env(prefix.as_deref());
        if let Some(max_ttl) = RESTART_QUARANTINE.read()? {
            // No TTL may exceed the quarantine, so make the quarantine the default TTL too.
            builder.settings.ttl = max_ttl;
            builder =
                builder.restart_quarantine(max_ttl).validate_after(RESTART_QUARANTINE.name)?;
        }
        if let Some(timeout) = NODE_TIMEOUT.read()? {
            builder = builder.node_timeout(timeout).validate_after(NODE_TIMEOUT.name)?;
        }
        if let Some(timeout) = OUTAGE_PATIENCE.read()? {
            builder = builder.outage_patience(timeout).validate_after(OUTAGE_PATIENCE.name)?;
        }
        Ok(builder)
    }

    /// Validates the settings right after `variable` was applied, so that an error can name it.
    fn validate_after(self, variable: &str) -> Result<Self> {
        self.settings.check().map_err(|error| with_variable_name(variable, error))?;
        Ok(self)
    }
}

/// Configures every node with the certificate files named by the `REDLATCH_TLS_*` variables.
#[cfg(feature = "tls-rustls")]
fn with_certificates(nodes: Vec<Node>) -> Result<Vec<Node>> {
    let certificates = Certificates::read(TLS_CA.read()?, TLS_CERT.read()?, TLS_KEY.read()?)?;
    nodes.into_iter().map(|node| certificates.of(node)).collect()
}

/// Rejects the `REDLATCH_TLS_*` variables, which this build cannot apply.
#[cfg(not(feature = "tls-rustls"))]
fn with_certificates(nodes: Vec<Node>) -> Result<Vec<Node>> {
    for name in [TLS_CA.name, TLS_CERT.name, TLS_KEY.name] {
        if crate::config::variable(name)?.is_some() {
            return Err(Error::config(format!(
                "{name} needs the feature `tls-rustls` of redlatch"
            )));
        }
    }
    Ok(nodes)
}
