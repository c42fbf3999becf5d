//! What an attempt locks, and where it is sent first.

use std::{sync::Arc, time::Duration};

use tracing::Span;

use crate::{
    claim::{command::Precedence, options::RenewalConfig},
    metrics::Label,
    types::{key::Key, node_set::NodeSet, token::OwnerToken},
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
    /// Whether a failed attempt waits briefly for the replies that distinguish a split vote from a holder or a done mark.
    pub(crate) must_identify_split: bool,
    /// Whether the acquire is only buffered, so that the caller must call `Quorum::flush`.
    pub(crate) is_buffered: bool,
    /// Whether a failure to reach a majority starts the time for which waiters tolerate an outage.
    pub(crate) records_outage: bool,
    /// The nodes that the next attempt leaves out, because they failed in the previous one.
    pub(crate) skipped_nodes: NodeSet,
    /// Whether the next attempt requests, yields to or ignores the turn.
    pub(crate) precedence: Precedence,
    /// The renewal settings, if the request has any.
    pub(crate) renewal: Option<Arc<RenewalConfig>>,
    /// The label of the lock in metrics and logs.
    pub(crate) label: Label,
    /// The parent of the lock's `hold` span.
    pub(crate) caller_span: Span,
}

/// Which nodes an attempt is sent to first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fanout {
    /// All nodes at once. Without contention this takes one round trip.
    All,
    /// Like `All`, but a failed attempt also waits until it is known whether a majority is reachable. With an even
    /// number of nodes, refusals from half of them make the attempt fail before a majority has replied.
    AllWithHealth,
    /// The first node in the key's probe order, and then the others unless that node refuses. All clients probe the
    /// same node, so those that it refuses take no votes away from the winner and have nothing to undo.
    ProbeFirst,
}
