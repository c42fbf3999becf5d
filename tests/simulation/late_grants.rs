//! The oracle's record of late grants: those of commands that a cluster connection has resent behind their release, on the
//! same socket.
//!
//! A manager must send another release after such a grant. The key may stay only if the manager is closed or dropped before
//! the call returns; see "The remaining case" in docs/proofs.md.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
};

use super::oracle::Oracle;
use crate::{LockManager, OwnerToken, engine::Engine, rt::lock};

#[derive(Default)]
pub(super) struct LateGrants {
    managers: Vec<Weak<Engine>>,
    /// The server and owner of each late grant.
    granted: BTreeSet<(String, String)>,
    /// The server and owner of each call that returned after its manager was closed or dropped.
    returned_after_close: BTreeSet<(String, String)>,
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

    pub(super) fn on_late_grant(&self, server: &str, owner: &OwnerToken) {
        lock(&self.state).late_grants.granted.insert(entry(server, owner));
    }

    /// Called when a cluster connection returns the result of a command that may have set the key.
    pub(super) fn on_call_return(&self, server: &str, owner: &OwnerToken, manager: &Weak<Engine>) {
        if manager.upgrade().is_none_or(|engine| engine.check_open().is_err()) {
            lock(&self.state).late_grants.returned_after_close.insert(entry(server, owner));
        }
    }

    pub(super) fn has_late_grant_after_close(&self, server: &str, owner: &OwnerToken) -> bool {
        let (grants, entry) = (&lock(&self.state).late_grants, entry(server, owner));
        grants.granted.contains(&entry) && grants.returned_after_close.contains(&entry)
    }
}

fn entry(server: &str, owner: &OwnerToken) -> (String, String) {
    (server.to_owned(), owner.as_str().to_owned())
}
