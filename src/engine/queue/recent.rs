//! Detects duplicate release notices.

use std::collections::VecDeque;

/// How many releases are remembered. The manager reports its own release before the nodes do, so with short holds the
/// notices lag several releases behind.
const CAPACITY: usize = 8;

/// The IDs of a key's latest releases, oldest first, each with the source of its first notice.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentReleases(VecDeque<(u64, Source)>);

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
    /// Another notice of a known release. It matters even if a later release is known, because each node of a shared
    /// lock can have a different last reader.
    Duplicate,
    /// A node's notice of this manager's own release. The manager's next acquire follows that release on every node, so
    /// the notice adds nothing.
    Stale,
}

impl RecentReleases {
    pub(super) fn record(&mut self, release_id: u64, source: Source) -> NoticeAge {
        match self.0.iter().find(|(id, _)| *id == release_id) {
            Some((_, Source::Local)) if source == Source::Node => NoticeAge::Stale,
            Some(_) => NoticeAge::Duplicate,
            None => {
                if self.0.len() == CAPACITY {
                    self.0.pop_front();
                }
                self.0.push_back((release_id, source));
                NoticeAge::New
            }
        }
    }
}
