//! Tracing targets. Users filter on them, so they do not follow the module paths.

pub(crate) const ACQUIRE: &str = "redlatch::acquire";
pub(crate) const ELECTION: &str = "redlatch::election";
pub(crate) const LOCK: &str = "redlatch::lock";
pub(crate) const MANAGER: &str = "redlatch::manager";
pub(crate) const NODE: &str = "redlatch::node";
