//! A `tracing` subscriber that records spans and events for tests to check.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record as Values};
use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry;

/// Sets the subscriber of this thread until the guard is dropped.
///
/// `tracing` caches for the whole process whether a callsite is enabled. While only one subscriber exists, it takes that
/// from the first thread to reach the callsite, which may be another test's. A second subscriber makes it check them all.
pub(crate) fn set_thread_subscriber(subscriber: impl Subscriber + Send + Sync) -> DefaultGuard {
    static SECOND: OnceLock<Dispatch> = OnceLock::new();
    SECOND.get_or_init(|| Dispatch::new(registry().with(LevelFilter::OFF)));
    tracing::subscriber::set_default(subscriber)
}

/// Records all spans and events on this thread until it is dropped.
pub(crate) struct Trace {
    records: Arc<Mutex<Vec<Record>>>,
    _default: DefaultGuard,
}

/// One span or event and its fields.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    id: Option<u64>,
    pub(crate) name: String,
    pub(crate) level: String,
    pub(crate) fields: BTreeMap<String, String>,
    /// Whether this is a span that has been entered.
    pub(crate) was_entered: bool,
}

impl Trace {
    pub(crate) fn start() -> Self {
        let records = Arc::default();
        let layer = Capture(Arc::clone(&records));
        let subscriber = registry().with(layer);
        let default = set_thread_subscriber(subscriber);
        Self { records, _default: default }
    }

    /// Also records what other threads log. Only for a test in a process of its own.
    pub(crate) fn start_global() -> Self {
        let trace = Self::start();
        let dispatch = tracing::dispatcher::get_default(Dispatch::clone);
        tracing::dispatcher::set_global_default(dispatch).expect("there is no global subscriber");
        trace
    }

    pub(crate) fn spans(&self) -> Vec<Record> {
        let records = lock(&self.records);
        records.iter().filter(|record| record.id.is_some()).cloned().collect()
    }

    pub(crate) fn events(&self) -> Vec<Record> {
        let records = lock(&self.records);
        records.iter().filter(|record| record.id.is_none()).cloned().collect()
    }

    /// The spans whose name contains `substring`.
    pub(crate) fn spans_named(&self, substring: &str) -> Vec<Record> {
        let spans = self.spans().into_iter();
        spans.filter(|span| span.name.contains(substring)).collect()
    }

    /// The `Debug` output of all recorded spans and events.
    pub(crate) fn text(&self) -> String {
        format!("{:?}", lock(&self.records))
    }
}

struct Capture(Arc<Mutex<Vec<Record>>>);

impl Capture {
    fn update_span(&self, id: &Id, update: impl FnOnce(&mut Record)) {
        let mut records = lock(&self.0);
        let is_this_span = |record: &&mut Record| record.id == Some(id.into_u64());
        if let Some(span) = records.iter_mut().rev().find(is_this_span) {
            update(span);
        }
    }
}

impl<S: Subscriber> Layer<S> for Capture {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, _: Context<'_, S>) {
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        let metadata = attributes.metadata();
        lock(&self.0).push(Record {
            id: Some(id.into_u64()),
            name: metadata.name().to_owned(),
            level: metadata.level().to_string(),
            fields: fields.0,
            was_entered: false,
        });
    }

    fn on_record(&self, id: &Id, values: &Values<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        values.record(&mut fields);
        self.update_span(id, |span| span.fields.append(&mut fields.0));
    }

    fn on_enter(&self, id: &Id, _: Context<'_, S>) {
        self.update_span(id, |span| span.was_entered = true);
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        lock(&self.0).push(Record {
            id: None,
            name: event.metadata().target().to_owned(),
            level: event.metadata().level().to_string(),
            fields: fields.0,
            was_entered: false,
        });
    }
}

#[derive(Default)]
struct Fields(BTreeMap<String, String>);

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name().to_owned(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().to_owned(), value.to_owned());
    }
}

fn lock(records: &Mutex<Vec<Record>>) -> MutexGuard<'_, Vec<Record>> {
    records.lock().unwrap_or_else(PoisonError::into_inner)
}
