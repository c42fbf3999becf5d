//! Observers: who hears of a key's releases without standing in its queue.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};

use tokio::sync::Notify;

use crate::host::sync::lock;

/// The observers of a manager, by key.
#[derive(Debug, Default)]
pub(super) struct Observers {
    by_key: Mutex<ByKey>,
}

#[derive(Debug, Default)]
struct ByKey {
    observers: BTreeMap<Arc<str>, Vec<Weak<Hearing>>>,
    /// How many more may come before those that have gone are dropped: as many as there were, so that each costs the same.
    before_sweep: usize,
}

/// What one observer has heard and not taken note of yet.
#[derive(Debug, Default)]
pub(crate) struct Hearing {
    news: Mutex<Heard>,
    woken: Notify,
}

/// What was heard of a key.
#[derive(Debug, Default)]
pub(crate) struct Heard {
    /// Whether there is a reason to look.
    pub(crate) is_any: bool,
    /// The fencing tokens of the locks that were released, as far as they are remembered.
    pub(crate) released: Vec<u64>,
}

impl Hearing {
    /// Waits for news. Dropping the future loses none.
    pub(crate) async fn wait(&self) {
        while !lock(&self.news).is_any {
            self.woken.notified().await;
        }
    }

    pub(crate) fn take(&self) -> Heard {
        std::mem::take(&mut *lock(&self.news))
    }

    fn tell(&self, released: Option<u64>) {
        let mut news = lock(&self.news);
        news.is_any = true;
        if let Some(token) = released.filter(|token| !news.released.contains(token)) {
            // An observer that does not ask for so long has missed them in any case.
            if news.released.len() == MOST_REMEMBERED {
                news.released.remove(0);
            }
            news.released.push(token);
        }
        drop(news);
        self.woken.notify_one();
    }
}

impl Observers {
    /// Hears of a key as long as the returned value lives.
    pub(super) fn observe(&self, key: &Arc<str>) -> Arc<Hearing> {
        let hearing = Arc::new(Hearing::default());
        let mut by_key = lock(&self.by_key);
        if by_key.before_sweep == 0 {
            by_key.sweep();
        }
        by_key.before_sweep -= 1;
        by_key.observers.entry(key.clone()).or_default().push(Arc::downgrade(&hearing));
        hearing
    }

    /// Tells those who observe a key of the release of a lock, or of a reason to look.
    pub(super) fn tell(&self, key: &str, released: Option<u64>) {
        let by_key = lock(&self.by_key);
        let Some(observers) = by_key.observers.get(key) else { return };
        let told: Vec<_> = observers.iter().filter_map(Weak::upgrade).collect();
        drop(by_key);
        told.iter().for_each(|observer| observer.tell(released));
    }

    /// Has all observers look.
    pub(super) fn tell_all(&self) {
        let by_key = lock(&self.by_key);
        let told: Vec<_> = by_key.observers.values().flatten().filter_map(Weak::upgrade).collect();
        drop(by_key);
        told.iter().for_each(|observer| observer.tell(None));
    }
}

impl ByKey {
    fn sweep(&mut self) {
        let mut left = 0;
        self.observers.retain(|_, observers| {
            observers.retain(|observer| observer.strong_count() > 0);
            left += observers.len();
            !observers.is_empty()
        });
        self.before_sweep = left.max(SMALLEST_SWEEP);
    }
}

const SMALLEST_SWEEP: usize = 64;
const MOST_REMEMBERED: usize = 256;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn who_observes_is_woken_by_news_and_not_before() {
        let observers = Observers::default();
        let hearing = observers.observe(&"a".into());
        assert!(hearing.wait().now_or_never().is_none());
        observers.tell("a", None);
        assert!(hearing.wait().now_or_never().is_some());
        assert!(hearing.take().is_any && hearing.wait().now_or_never().is_none());
    }

    #[test]
    fn all_are_told_to_look_whatever_they_observe() {
        let observers = Observers::default();
        let (one, other) = (observers.observe(&"a".into()), observers.observe(&"b".into()));
        observers.tell("a", Some(7));
        assert_eq!((one.take().released, other.take().is_any), (vec![7], false));
        observers.tell_all();
        assert!(one.take().is_any && other.take().is_any);
    }

    /// One that came would cost as much as there are others if each looked through them all.
    #[test]
    fn thousands_of_observers_are_looked_through_a_few_times() {
        const MANY: usize = 10_000;
        let (observers, mut alive, mut steps) = (Observers::default(), Vec::new(), 0);
        for key in 0..MANY {
            let is_sweep = lock(&observers.by_key).before_sweep == 0;
            alive.push(observers.observe(&key.to_string().into()));
            steps += if is_sweep { alive.len() } else { 1 };
        }
        assert!(steps <= 4 * MANY, "{steps} steps");
    }

    #[test]
    fn observers_that_have_gone_are_forgotten() {
        let observers = Observers::default();
        let _stays = observers.observe(&"k".into());
        for key in 0..10_000 {
            drop(observers.observe(&"k".into()));
            drop(observers.observe(&key.to_string().into()));
        }
        let by_key = lock(&observers.by_key);
        let left: usize = by_key.observers.values().map(Vec::len).sum();
        assert!(left <= 2 * SMALLEST_SWEEP, "{left} are left");
    }
}
