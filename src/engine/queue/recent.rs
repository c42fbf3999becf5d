//! Detects duplicate release notices.

use std::collections::VecDeque;

/// How many releases are remembered. The manager reports its own release before the nodes do, so with short holds the
/// notices lag several releases behind.
const CAPACITY: usize = 8;

/// The IDs of a key's latest releases, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentReleases {
    ids: VecDeque<u64>,
    /// Whether the latest release is this manager's. Its next acquire then follows that release on every node, so the
    /// nodes' notices add nothing.
    is_latest_local: bool,
}

/// Where a notice comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Local,
    Node,
}

/// How a notice relates to the earlier ones for its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoticeAge {
    New,
    /// Another notice of the latest release.
    Duplicate,
    /// A notice of a release that a later one has followed, or a node's notice of this manager's own release.
    Stale,
}

impl RecentReleases {
    pub(super) fn record(&mut self, release_id: u64, source: Source) -> NoticeAge {
        if self.ids.back() == Some(&release_id) {
            let is_useless = self.is_latest_local && source == Source::Node;
            return if is_useless { NoticeAge::Stale } else { NoticeAge::Duplicate };
        }
        if self.ids.contains(&release_id) {
            return NoticeAge::Stale;
        }
        if self.ids.len() == CAPACITY {
            self.ids.pop_front();
        }
        self.ids.push_back(release_id);
        self.is_latest_local = source == Source::Local;
        NoticeAge::New
    }
}
