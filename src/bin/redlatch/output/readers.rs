//! Describes the readers of a shared lock. There can be more than a thousand, so text output names only the first few.

use redlatch::LockStatus;
use serde::Serialize;

use super::{
    format::{join_first, millis},
    holder::{HoldState, format_label},
};

/// How many readers are named within one line.
const MAX_NAMES_PER_LINE: usize = 5;

/// One reader of a shared lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ReaderInfo {
    /// The text from [`format_label`].
    pub(crate) held_by: String,
    pub(crate) expires_in_ms: u64,
}

impl ReaderInfo {
    /// Describes an element of [`LockStatus::readers`], which always has an owner token and an expiry.
    pub(crate) fn from_status(reader: &LockStatus) -> Option<Self> {
        Some(Self {
            held_by: format_label(reader.holder(), reader.owner_token()?, HoldState::Held),
            expires_in_ms: millis(reader.expires_in()?),
        })
    }
}

/// The readers of a lock, starting with the one whose lease ends last. Empty unless the lock is shared.
pub(crate) fn from_status(status: &LockStatus) -> Vec<ReaderInfo> {
    status.readers().iter().filter_map(ReaderInfo::from_status).collect()
}

/// Formats `1 reader` or `2 readers`.
pub(crate) fn format_count(count: usize) -> String {
    if count == 1 { "1 reader".to_owned() } else { format!("{count} readers") }
}

/// Formats `anna, bert`, or `a, b, c, d, e and 995 more`.
pub(crate) fn format_names(names: &[impl AsRef<str>]) -> String {
    join_first(names, MAX_NAMES_PER_LINE)
}

/// Like [`format_names`], for the names of `readers`.
pub(crate) fn format_reader_names(readers: &[ReaderInfo]) -> String {
    format_names(&readers.iter().map(|reader| &reader.held_by).collect::<Vec<_>>())
}
