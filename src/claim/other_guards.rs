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
    /// When another call of this manager ended the lock.
    pub(crate) ended_at: Option<LeaseInstant>,
    release_order: ReleaseOrder,
}

/// Keeps a claim's release behind that of the call that has ended its lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ReleaseOrder {
    #[default]
    Unblocked,
    /// That call's release has no result yet.
    Blocked,
    /// The same, and this claim has been withdrawn since.
    Deferred,
}

impl ClaimState {
    /// Records that another call of this manager is about to release the lock: a lease is lost, and an attempt cannot get
    /// one. Has no effect on a claim that has already ended.
    pub(super) fn end_locally(&mut self, now: LeaseInstant) {
        if self.release.is_some() || self.is_ended_locally() || self.status(now).loss().is_some() {
            return;
        }
        self.released_by_other_guard = true;
        self.other_guards.ended_at = Some(now);
        self.other_guards.release_order = ReleaseOrder::Blocked;
        self.mark_lost(LossReason::Taken, now);
    }

    pub(crate) const fn is_ended_locally(&self) -> bool {
        self.other_guards.ended_at.is_some()
    }

    /// Whether the claim is releasing a lock that may have other guards in this manager.
    pub(crate) fn is_releasing_for_others(&self) -> bool {
        self.other_guards.may_exist && self.is_releasing()
    }

    /// Returns `true` if the release of this withdrawn claim is blocked, and is left to the caller of `unblock_release`.
    pub(super) fn defer_release_if_blocked(&mut self) -> bool {
        let is_blocked = self.other_guards.release_order == ReleaseOrder::Blocked;
        if is_blocked {
            self.other_guards.release_order = ReleaseOrder::Deferred;
        }
        is_blocked
    }

    pub(crate) fn is_release_deferred(&self) -> bool {
        self.other_guards.release_order == ReleaseOrder::Deferred
    }

    /// Returns `true` if the release was deferred, so that the caller must send it.
    pub(crate) fn unblock_release(&mut self) -> bool {
        mem::take(&mut self.other_guards.release_order) == ReleaseOrder::Deferred
    }
}
