//! Observers: who hears of a key's releases without standing in its queue.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Poll, Waker},
};

use super::Queues;
use crate::rt::lock;

const MOST_REMEMBERED: usize = 256;

/// The observers of a manager, by key and by number.
#[derive(Debug, Default)]
pub(super) struct Observers {
    by_key: BTreeMap<Arc<str>, BTreeMap<u64, Heard>>,
    last: u64,
}

/// One observer. Dropping it ends the observation.
#[derive(Debug)]
pub(crate) struct Hearing {
    queues: Arc<Queues>,
    key: Arc<str>,
    number: u64,
}

/// What an observer has heard and not taken note of yet.
#[derive(Debug, Default)]
pub(crate) struct Heard {
    /// Whether there is a reason to look.
    pub(crate) is_any: bool,
    /// The fencing tokens of the locks that were released, as far as they are remembered.
    pub(crate) released: Vec<u64>,
    waker: Option<Waker>,
}

impl Queues {
    /// Hears of a key's releases, as long as the returned value lives.
    pub(crate) fn observe(self: &Arc<Self>, key: Arc<str>) -> Hearing {
        let Observers { by_key, last } = &mut lock(&self.state).observers;
        *last += 1;
        by_key.entry(key.clone()).or_default().insert(*last, Heard::default());
        Hearing { queues: self.clone(), key, number: *last }
    }
}

impl Hearing {
    /// Waits for news. Dropping the future loses none.
    pub(crate) fn wait(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            self.with(|heard| {
                if heard.is_any {
                    return Poll::Ready(());
                }
                heard.waker = Some(cx.waker().clone());
                Poll::Pending
            })
        })
    }

    pub(crate) fn take(&self) -> Heard {
        self.with(mem::take)
    }

    fn with<T>(&self, change: impl FnOnce(&mut Heard) -> T) -> T {
        let by_key = &mut lock(&self.queues.state).observers.by_key;
        change(by_key.entry(self.key.clone()).or_default().entry(self.number).or_default())
    }
}

impl Drop for Hearing {
    fn drop(&mut self) {
        let by_key = &mut lock(&self.queues.state).observers.by_key;
        let Some(of_key) = by_key.get_mut(&self.key) else { return };
        of_key.remove(&self.number);
        if of_key.is_empty() {
            by_key.remove(&self.key);
        }
    }
}

impl Observers {
    /// Tells those who observe a key of the release of a lock, or of a reason to look.
    pub(super) fn tell(&mut self, key: &str, released: Option<u64>) {
        if let Some(of_key) = self.by_key.get_mut(key) {
            of_key.values_mut().for_each(|heard| heard.note(released));
        }
    }

    /// Has all observers look.
    pub(super) fn tell_all(&mut self) {
        self.by_key.values_mut().flatten().for_each(|(_, heard)| heard.note(None));
    }
}

impl Heard {
    fn note(&mut self, released: Option<u64>) {
        self.is_any = true;
        if let Some(token) = released.filter(|token| !self.released.contains(token)) {
            // An observer that does not ask for so long has missed them in any case.
            if self.released.len() == MOST_REMEMBERED {
                self.released.remove(0);
            }
            self.released.push(token);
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
    async fn who_observes_is_woken_by_news_and_not_before() {
        let queues = Arc::<Queues>::default();
        let hearing = queues.observe("a".into());
        assert!(hearing.wait().now_or_never().is_none());
        let began = Instant::now();
        let waits = timeout(Duration::from_secs(1), hearing.wait());
        let (woken, ()) = tokio::join!(biased; waits, async { queues.doubt("a") });
        assert!(woken.is_ok() && began.elapsed().is_zero());
        assert!(hearing.take().is_any && hearing.wait().now_or_never().is_none());
    }

    #[test]
    fn all_are_told_to_look_whatever_they_observe() {
        let queues = Arc::<Queues>::default();
        let [one, other] = ["a", "b"].map(|key| queues.observe(key.into()));
        queues.released("a", 7, || false);
        assert_eq!((one.take().released, other.take().is_any), (vec![7], false));
        queues.close();
        assert!(one.take().is_any && other.take().is_any);
    }

    #[test]
    fn observers_that_have_gone_are_forgotten() {
        let queues = Arc::<Queues>::default();
        let [stays, goes] = ["k"; 2].map(|key| queues.observe(key.into()));
        drop(goes);
        queues.doubt("k");
        assert!(stays.take().is_any);
        drop(stays);
        assert!(lock(&queues.state).observers.by_key.is_empty());
    }
}
