//! Records `RenewalEvent`s for tests to check.

use std::error::Error as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use redlatch::{LossReason, NodeError, RenewalEvent};
use tokio::time::Instant;

use super::wait::eventually;

/// An owned, comparable copy of a `RenewalEvent`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordedEvent {
    Renewed { key: String, valid_until: Instant },
    Failed { key: String, nodes: Vec<String>, causes: Vec<String>, remaining: Duration },
    Stopped { key: String, valid_until: Instant },
    Lost { key: String, reason: LossReason },
}

/// Collects the events of one guard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Events(Arc<Mutex<Vec<RecordedEvent>>>);

impl Events {
    /// The callback for `on_renewal`.
    pub(crate) fn callback(&self) -> impl Fn(&RenewalEvent) + Send + Sync + 'static {
        let events = self.clone();
        move |event| events.lock().push(to_recorded(event))
    }

    pub(crate) fn all(&self) -> Vec<RecordedEvent> {
        self.lock().clone()
    }

    pub(crate) fn renewals(&self) -> usize {
        self.count(|event| matches!(event, RecordedEvent::Renewed { .. }))
    }

    pub(crate) fn failures(&self) -> usize {
        self.count(|event| matches!(event, RecordedEvent::Failed { .. }))
    }

    pub(crate) fn losses(&self) -> Vec<LossReason> {
        let all = self.all().into_iter();
        all.filter_map(|event| match event {
            RecordedEvent::Lost { reason, .. } => Some(reason),
            _ => None,
        })
        .collect()
    }

    /// Waits until `additional` more renewals have been recorded.
    pub(crate) async fn wait_for_renewals(&self, additional: usize) {
        let target = self.renewals() + additional;
        eventually("more renewals", async || self.renewals() >= target).await;
    }

    fn count(&self, predicate: impl Fn(&RecordedEvent) -> bool) -> usize {
        self.lock().iter().filter(|event| predicate(event)).count()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<RecordedEvent>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn describe_cause(error: &NodeError) -> String {
    format!("{}: {}", error.node(), error.source().expect("a node error has a source"))
}

fn to_recorded(event: &RenewalEvent) -> RecordedEvent {
    match event {
        RenewalEvent::Renewed { key, valid_until, .. } => {
            RecordedEvent::Renewed { key: key.to_string(), valid_until: *valid_until }
        }
        RenewalEvent::Failed { key, error, remaining, .. } => RecordedEvent::Failed {
            key: key.to_string(),
            nodes: error.node_errors().iter().map(|node| node.node().to_owned()).collect(),
            causes: error.node_errors().iter().map(describe_cause).collect(),
            remaining: *remaining,
        },
        RenewalEvent::Stopped { key, valid_until, .. } => {
            RecordedEvent::Stopped { key: key.to_string(), valid_until: *valid_until }
        }
        RenewalEvent::Lost { key, reason, .. } => {
            RecordedEvent::Lost { key: key.to_string(), reason: *reason }
        }
        other => panic!("an unknown event: {other:?}"),
    }
}
