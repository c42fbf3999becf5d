//! Detects duplicate release notices.

use std::collections::VecDeque;

/// How many releases are remembered. The manager reports its own release before the nodes do, so with short holds the
/// notices lag several releases behind.
const CAPACITY: usize = 8;

/// The IDs of a key's latest releases, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentReleases(VecDeque<u64>);

/// How a notice relates to the earlier ones for its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoticeAge {
    New,
    /// Another notice of the latest release.
    Duplicate,
    /// A notice of a release that a later one has followed.
    Stale,
}

impl RecentReleases {
    pub(super) fn record(&mut self, release_id: u64) -> NoticeAge {
        if self.0.back() == Some(&release_id) {
            return NoticeAge::Duplicate;
        }
        if self.0.contains(&release_id) {
            return NoticeAge::Stale;
        }
        if self.0.len() == CAPACITY {
            self.0.pop_front();
        }
        self.0.push_back(release_id);
        NoticeAge::New
    }
}
