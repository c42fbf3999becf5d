//! Distinguishes locks and marks from application data, before a value is deleted without its owner token.
//!
//! A lock's key is an ordinary Redis key. With a wrong key prefix, it is often the key of the data that the lock protects.

use super::{LockStatus, NodeVote};
use crate::types::value_form::{TokenForm, ValueForm};

impl LockStatus {
    /// Whether there is evidence that the holder's value is a lock or a mark. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn has_lock_evidence(&self) -> bool {
        !self.readers.is_empty() || self.holder_votes().any(NodeVote::has_lock_evidence)
    }

    /// Whether the holder's value has no expiry, and there is no evidence that it is a lock or a mark. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn may_be_data(&self) -> bool {
        self.is_held() && self.expires_in().is_none() && !self.has_lock_evidence()
    }

    /// Whether the holder's value is a lock or a mark for which no node has an expiry. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn is_lock_without_expiry(&self) -> bool {
        self.readers.is_empty()
            && self.has_lock_evidence()
            && self.holder_votes().all(|vote| vote.expires_in().is_none())
    }

    /// Whether the holder's value has the form of a kept or done mark, and not only its first bytes. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn has_form_of_mark(&self) -> bool {
        self.holder_votes().any(NodeVote::has_form_of_mark)
    }

    /// The votes that have the holder's value. A shared lock has none.
    pub(super) fn holder_votes(&self) -> impl Iterator<Item = &NodeVote> {
        let value = self.holder.as_ref().map(|holder| &holder.value);
        self.votes
            .iter()
            .filter(move |vote| value.is_some_and(|value| vote.value_of_lock(value).is_some()))
    }
}

impl NodeVote {
    /// Whether there is evidence that the value on this node is a lock or a mark. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn has_lock_evidence(&self) -> bool {
        use TokenForm::{HexDigits, HostAndPid, Named, Other, Uuid};
        use ValueForm::{Marked, PartialReaders, Plain, Readers, Suffixed};

        let Some(value) = self.value() else { return self.is_shared() };
        let has_expiry = self.expires_in().is_some();
        let has_counter = self.fencing_token().is_some();
        match ValueForm::of(value) {
            Readers | Suffixed | Marked(Named | Uuid | HostAndPid) | Plain(Named) => true,
            Plain(Uuid | HostAndPid) => has_expiry,
            Marked(HexDigits | Other) => has_counter,
            PartialReaders | Plain(HexDigits | Other) => has_counter && has_expiry,
        }
    }

    /// Like [`LockStatus::may_be_data`], for this node. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn may_be_data(&self) -> bool {
        self.value().is_some() && self.expires_in().is_none() && !self.has_lock_evidence()
    }

    /// Like [`LockStatus::has_form_of_mark`], for this node. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn has_form_of_mark(&self) -> bool {
        matches!(self.value().map(ValueForm::of), Some(ValueForm::Marked(_)))
    }
}
