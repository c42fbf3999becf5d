//! Items for the `redlatch` command, the model checker in `model/` and the fuzz targets. Not part of the public API.

#[cfg(feature = "model")]
pub mod model;
#[cfg(feature = "model")]
pub mod readers;

#[cfg(feature = "tls-rustls")]
pub use crate::node::certificates::Certificates;

/// The tracing target of the events about nodes.
pub const NODE_TARGET: &str = crate::targets::NODE;

/// The field `part` of the warning about a URL that has a user but no password.
pub const USER_WITHOUT_PASSWORD: &str = crate::transport::url::USER_WITHOUT_PASSWORD;

/// Parsers for environment variables and files.
pub mod config {
    pub use crate::config::*;
}
