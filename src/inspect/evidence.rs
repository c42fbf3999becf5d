//! Distinguishes locks and marks from application data, before a value is deleted without its owner token.
//!
//! A lock's key is an ordinary Redis key. With a wrong key prefix, it is often the key of the data that the lock protects.

use super::{LockStatus, NodeVote};
use crate::types::{readers::ReaderList, token::OwnerToken};

/// The end of a kept key in the form `<owner token>:released`, which is only read.
pub const KEPT_SUFFIX: &str = ":released";

impl LockStatus {
    /// Whether there is evidence that the holder's value is a lock or a mark. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn has_lock_evidence(&self) -> bool {
        let Some(holder) = &self.holder else { return false };
        let mut votes = self.votes.iter().filter(|vote| vote.value() == Some(&holder.value));
        !self.readers.is_empty() || votes.any(NodeVote::has_lock_evidence)
    }
}

impl NodeVote {
    /// Whether there is evidence that the value on this node is a lock or a mark. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn has_lock_evidence(&self) -> bool {
        let Some(value) = self.value() else { return self.is_shared() };
        let has_expiry = self.expires_in().is_some();
        // Applications store UUIDs too.
        let is_generated = is_generated_form(value) || value.is_uuid() && has_expiry;
        is_generated
            || self.fencing_token().is_some() && (has_expiry || marked_owner(value).is_some())
    }
}

/// Whether redlatch generates values of this form, or has done so. A bare UUID does not count.
fn is_generated_form(value: &OwnerToken) -> bool {
    let has_name =
        |owner: &OwnerToken| owner.holder().is_some() || host_and_pid(owner.as_str()).is_some();
    let kept_owner = || OwnerToken::new(value.as_str().strip_suffix(KEPT_SUFFIX)?).ok();
    match marked_owner(value).or_else(kept_owner) {
        Some(owner) => owner.is_uuid() || has_name(&owner),
        None => has_name(value) || ReaderList::parse(value).is_some(),
    }
}

/// The owner token in a mark. A first byte of 1 alone is not a mark, because a bitmap can begin with it too.
fn marked_owner(value: &OwnerToken) -> Option<OwnerToken> {
    OwnerToken::new(value.as_str().strip_prefix(value.mark()?.prefix())?).ok()
}

/// Returns `<host>-<pid>` from an owner token in the form `<host>-<pid>-<random>`, which is only read.
#[must_use]
pub fn host_and_pid(token: &str) -> Option<&str> {
    let (name, secret) = token.rsplit_once('-')?;
    let (host, pid) = name.rsplit_once('-')?;
    let is_number = !pid.is_empty() && pid.bytes().all(|byte| byte.is_ascii_digit());
    let is_random = OwnerToken::from_stored(secret.as_bytes()).is_uuid();
    (!host.is_empty() && is_number && is_random).then_some(name)
}
