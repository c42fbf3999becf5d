//! What a request locks. It is the same for all attempts of the request.

use std::{sync::Arc, time::Duration};

use crate::{
    claim::options::RenewalConfig,
    logging::Span,
    metrics::Label,
    types::{key::Key, token::OwnerToken},
};

/// The key to lock and the options of the request.
#[derive(Clone)]
pub(crate) struct LockSpec {
    pub(crate) key: Arc<Key>,
    pub(crate) ttl: Duration,
    /// The caller-supplied owner token. If it is `None`, each attempt generates its own.
    pub(crate) owner: Option<OwnerToken>,
    /// The holder name shown to other clients. It is part of a generated owner token, so it is unused if `owner` is
    /// set.
    pub(crate) holder: Option<Arc<str>>,
    /// Whether to join a lock that the owner already holds (`acquire_or_extend`).
    pub(crate) join_existing: bool,
    /// Whether the request is for `run_once`, and so stops waiting if the key is marked as done.
    pub(crate) is_run_once: bool,
    /// The renewal settings, if the request has any.
    pub(crate) renewal: Option<Arc<RenewalConfig>>,
    /// The label of the lock in metrics and logs.
    pub(crate) label: Label,
    /// The parent of the lock's `hold` span.
    pub(crate) caller_span: Span,
}
