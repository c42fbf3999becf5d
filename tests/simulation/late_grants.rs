//! The oracle's record of late grants: those of commands that a cluster connection has resent behind their release, on the
//! same socket.
//!
//! A manager must send another release after such a grant. The key may stay only if the manager is closed or dropped before
//! the call returns; see "The remaining case" in docs/proofs.md.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
};

use super::{oracle::Oracle, server::claimed_by};
use crate::{LockManager, OwnerToken, engine::Engine, rt::lock};

/// A server, and the arguments of a command that was sent to it.
type SentCommand = (String, Vec<Vec<u8>>);

#[derive(Default)]
pub(super) struct LateGrants {
    managers: Vec<Weak<Engine>>,
    granted: BTreeSet<SentCommand>,
    /// The commands whose call returned after their manager was closed or dropped.
    returned_after_close: BTreeSet<SentCommand>,
}

impl Oracle {
    pub(super) fn register_manager(&self, manager: &LockManager) {
        lock(&self.state).late_grants.managers.push(Arc::downgrade(manager.engine()));
    }

    /// The manager that has an open claim of `owner`.
    pub(super) fn manager_of(&self, owner: &OwnerToken) -> Option<Weak<Engine>> {
        let has_claim = |engine: Arc<Engine>| {
            engine.registry.open_claims().iter().any(|claim| claim.identity.owner == *owner)
        };
        let managers = lock(&self.state).late_grants.managers.clone();
        managers.into_iter().find(|manager| manager.upgrade().is_some_and(has_claim))
    }

    pub(super) fn on_late_grant(&self, server: &str, args: &[Vec<u8>]) {
        lock(&self.state).late_grants.granted.insert((server.to_owned(), args.to_vec()));
    }

    /// Called when a cluster connection returns the result of a command that may have set the key.
    pub(super) fn on_call_return(&self, server: &str, args: &[Vec<u8>], manager: &Weak<Engine>) {
        if manager.upgrade().is_none_or(|engine| engine.check_open().is_err()) {
            lock(&self.state)
                .late_grants
                .returned_after_close
                .insert((server.to_owned(), args.to_vec()));
        }
    }

    pub(super) fn has_late_grant_after_close(&self, server: &str, owner: &OwnerToken) -> bool {
        let grants = &lock(&self.state).late_grants;
        let mut exempt = grants.granted.intersection(&grants.returned_after_close);
        exempt.any(|(name, args)| name == server && claimed_by(args).as_ref() == Some(owner))
    }
}
