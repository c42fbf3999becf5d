//! Somebody's interest in the releases of a key.

use std::sync::Arc;

use super::{Attendance, SharedSubscriber, SubscriptionState, attend};
use crate::{
    rt::{self, background::Background, lock},
    types::key::Key,
};

/// Somebody listens for the releases of a key.
pub(crate) struct Subscription {
    pub(super) shared: Arc<SharedSubscriber>,
    pub(super) background: Background,
    pub(super) key: Arc<Key>,
}

impl Subscription {
    /// Has the connection tended, unless a task does. It ends with its runtime, which may be another's than that of those
    /// who listen.
    pub(crate) fn keep_up(&self) {
        let mut state = lock(&self.shared.state);
        let needs_task = !state.is_attended && !state.is_ended;
        let runtime = self.background.runtime().filter(|_| needs_task);
        state.is_attended |= runtime.is_some();
        // Unlocked first: a runtime that is ending drops the task, and so its presence, at once.
        drop(state);
        if let Some(runtime) = runtime {
            let attendance = Attendance { shared: self.shared.clone(), is_over: false };
            rt::spawn(&runtime, attend(attendance));
        }
    }

    /// Whether a release is sure to be heard, as far as the connection stands.
    pub(crate) fn is_heard(&self) -> bool {
        let state = lock(&self.shared.state);
        let wanted = state.wanted.get(self.key.channel());
        wanted.is_some_and(|wanted| wanted.subscription == SubscriptionState::Confirmed)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The channel stays subscribed for a while: the next waiter may be about to listen.
        if let Some(wanted) = lock(&self.shared.state).wanted.get_mut(self.key.channel()) {
            wanted.listeners -= 1;
        }
    }
}
