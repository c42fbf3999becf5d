//! What a claim records about the other guards that its manager has for the same lock. `engine/registry/other_guards.rs`
//! has the rules that use this.

use std::mem;

use super::state::ClaimState;
use crate::{error::LossReason, rt::clock::LeaseInstant};

#[derive(Debug, Default)]
pub(crate) struct OtherGuards {
    /// Whether this manager has ever had another claim for the lock. If not, the claim ends without a search for others.
    pub(crate) may_exist: bool,
    /// Orders the guards of one lock by when they became valid. It is 0 for the guard that acquired the lock.
    pub(crate) guard_number: u64,
    /// Set once another call of this manager has ended the lock.
    release_order: Option<ReleaseOrder>,
}

/// Keeps a claim's release behind that of the call that has ended its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReleaseOrder {
    /// That call's release is not known to be ahead yet.
    Blocked,
    /// The same, and this claim has been withdrawn since. That call must send its release too.
    Deferred,
    Unblocked,
}

impl ClaimState {
    /// Records that another call of this manager is about to release the lock: a lease is lost, and an attempt cannot get
    /// one. Returns `false` if the claim had already ended. Otherwise the caller must call `unblock_release` later.
    pub(super) fn end_locally(&mut self, now: LeaseInstant) -> bool {
        if self.release.is_some() || self.is_ended_locally() || self.status(now).loss().is_some() {
            return false;
        }
        self.released_by_other_guard = true;
        self.other_guards.release_order = Some(ReleaseOrder::Blocked);
        self.mark_lost(LossReason::Taken, now);
        true
    }

    pub(crate) const fn is_ended_locally(&self) -> bool {
        self.other_guards.release_order.is_some()
    }

    /// Returns `true` if the release of this withdrawn claim is blocked, and is left to the caller of `unblock_release`.
    pub(super) fn defer_release_if_blocked(&mut self) -> bool {
        let order = self.other_guards.release_order.as_mut();
        let blocked = order.filter(|order| **order == ReleaseOrder::Blocked);
        blocked.map(|order| *order = ReleaseOrder::Deferred).is_some()
    }

    /// Returns `true` if the release was deferred, so that the caller must send it.
    pub(crate) fn unblock_release(&mut self) -> bool {
        let order = self.other_guards.release_order.as_mut();
        order.map(|order| mem::replace(order, ReleaseOrder::Unblocked))
            == Some(ReleaseOrder::Deferred)
    }
}
