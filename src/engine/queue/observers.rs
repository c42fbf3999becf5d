//! Observers receive the release notices of a key without entering its wait queue. Election watches use them.
//!
//! A notice carries a *release ID*: the lock's fencing token, or a hash for an unfenced lock or a reader.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Poll, Waker},
};

use super::Queues;
use crate::rt::lock;

/// Maximum number of release IDs buffered for one observer.
const MAX_PENDING_RELEASES: usize = 256;

/// The observers of a manager, by key and ID.
#[derive(Debug, Default)]
pub(super) struct Observers {
    by_key: BTreeMap<Arc<str>, BTreeMap<u64, PendingReleases>>,
    last_id: u64,
}

/// An observer's handle. Dropping it unregisters the observer.
#[derive(Debug)]
pub(crate) struct ReleaseReceiver {
    queues: Arc<Queues>,
    key: Arc<str>,
    id: u64,
}

/// The notices that an observer has not consumed yet.
#[derive(Debug, Default)]
pub(crate) struct PendingReleases {
    /// Whether the lock's state may have changed, in which case the observer should read it from the nodes.
    pub(crate) is_notified: bool,
    /// The release IDs received, oldest first and without duplicates. At most [`MAX_PENDING_RELEASES`] are kept.
    pub(crate) release_ids: Vec<u64>,
    waker: Option<Waker>,
}

impl Queues {
    /// Registers an observer for `key` until the returned value is dropped.
    pub(crate) fn observe(self: &Arc<Self>, key: Arc<str>) -> ReleaseReceiver {
        let Observers { by_key, last_id } = &mut lock(&self.state).observers;
        *last_id += 1;
        by_key.entry(key.clone()).or_default().insert(*last_id, PendingReleases::default());
        ReleaseReceiver { queues: self.clone(), key, id: *last_id }
    }
}

impl ReleaseReceiver {
    /// Waits until a notice is pending. This is cancel safe.
    pub(crate) fn wait(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            self.with_pending(|pending| {
                if pending.is_notified {
                    return Poll::Ready(());
                }
                pending.waker = Some(cx.waker().clone());
                Poll::Pending
            })
        })
    }

    /// Returns the pending notices and clears them.
    pub(crate) fn take(&self) -> PendingReleases {
        self.with_pending(mem::take)
    }

    fn with_pending<T>(&self, f: impl FnOnce(&mut PendingReleases) -> T) -> T {
        let by_key = &mut lock(&self.queues.state).observers.by_key;
        f(by_key.entry(self.key.clone()).or_default().entry(self.id).or_default())
    }
}

impl Drop for ReleaseReceiver {
    fn drop(&mut self) {
        let by_key = &mut lock(&self.queues.state).observers.by_key;
        let Some(observers) = by_key.get_mut(&self.key) else { return };
        observers.remove(&self.id);
        if observers.is_empty() {
            by_key.remove(&self.key);
        }
    }
}

impl Observers {
    /// Wakes the observers of `key`. `release_id` is `None` if no notice arrived but one may have been missed.
    pub(super) fn notify(&mut self, key: &str, release_id: Option<u64>) {
        if let Some(observers) = self.by_key.get_mut(key) {
            observers.values_mut().for_each(|pending| pending.record(release_id));
        }
    }

    /// Wakes the observers of all keys.
    pub(super) fn notify_all(&mut self) {
        self.by_key.values_mut().flatten().for_each(|(_, pending)| pending.record(None));
    }
}

impl PendingReleases {
    fn record(&mut self, release_id: Option<u64>) {
        self.is_notified = true;
        if let Some(id) = release_id.filter(|id| !self.release_ids.contains(id)) {
            // Drop the oldest ID. An observer that is this far behind has missed those locks anyway.
            if self.release_ids.len() == MAX_PENDING_RELEASES {
                self.release_ids.remove(0);
            }
            self.release_ids.push(id);
        }
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn observer_wakes_only_when_notified() {
        let queues = Arc::<Queues>::default();
        let receiver = queues.observe("a".into());
        assert!(receiver.wait().now_or_never().is_none());
        let started = Instant::now();
        let wait = timeout(Duration::from_secs(1), receiver.wait());
        let (woken, ()) = tokio::join!(biased; wait, async { queues.resync("a") });
        assert!(woken.is_ok() && started.elapsed().is_zero());
        assert!(receiver.take().is_notified && receiver.wait().now_or_never().is_none());
    }

    #[test]
    fn release_notifies_observers_of_key_and_close_notifies_all() {
        let queues = Arc::<Queues>::default();
        let [one, other] = ["a", "b"].map(|key| queues.observe(key.into()));
        queues.on_released("a", 7);
        assert_eq!((one.take().release_ids, other.take().is_notified), (vec![7], false));
        queues.close();
        assert!(one.take().is_notified && other.take().is_notified);
    }

    #[test]
    fn dropped_observer_is_unregistered() {
        let queues = Arc::<Queues>::default();
        let [kept, dropped] = ["k"; 2].map(|key| queues.observe(key.into()));
        drop(dropped);
        queues.resync("k");
        assert!(kept.take().is_notified);
        drop(kept);
        assert!(lock(&queues.state).observers.by_key.is_empty());
    }
}
