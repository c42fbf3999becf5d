//! How one attempt of a request is made.

use tokio::time::Instant;

use super::{any::ScanOptions, spec::LockSpec};
use crate::{claim::command::Precedence, engine::queue::QueueGuard, types::node_set::NodeSet};

/// The parameters of one attempt. On a group, they apply to every lock that the search tries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptParams<'a> {
    /// The number of this attempt within the request, starting at 1. It is recorded in the tracing span.
    pub(crate) attempt_number: u32,
    pub(crate) fanout: Fanout,
    /// Whether the attempt requests, yields to or ignores the turn.
    pub(crate) precedence: Precedence,
    /// When to stop waiting for replies.
    pub(crate) deadline: Option<Instant>,
    /// Whether a failed attempt waits briefly for the replies that distinguish a split vote from a holder or a done mark.
    pub(crate) must_identify_split: bool,
    /// Whether the acquire is only buffered, so that the caller must call `Quorum::flush`.
    pub(crate) is_buffered: bool,
    /// Whether a failure to reach a majority starts the time for which waiters tolerate an outage.
    pub(crate) records_outage: bool,
    /// The nodes that failed in the previous attempt or timed out in a scan. They are left out, except by a probe.
    pub(crate) skipped_nodes: NodeSet,
    /// The caller's entry in the wait queue, if it is queued.
    pub(crate) queue_guard: Option<&'a QueueGuard>,
    pub(crate) scan: ScanOptions,
}

impl AttemptParams<'_> {
    /// The first attempt of a request that does not wait. A reader lets a waiting writer go first even then.
    pub(crate) fn new(spec: &LockSpec, fanout: Fanout) -> Self {
        Self {
            attempt_number: 1,
            fanout,
            precedence: if spec.key.is_shared { Precedence::Yield } else { Precedence::Ignore },
            deadline: None,
            must_identify_split: spec.is_run_once,
            is_buffered: false,
            records_outage: true,
            skipped_nodes: NodeSet::default(),
            queue_guard: None,
            scan: ScanOptions::default(),
        }
    }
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
