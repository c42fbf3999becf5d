//! Forwards the library's log events about nodes to the [`Reporter`].
//!
//! Events about locks and elections are dropped, because the subcommands report the same facts in their own words.

use std::fmt::Debug;

use redlatch::internals::NODE_TARGET;
use tracing::{
    Level, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::{DefaultGuard, set_default},
};

use super::{event::Event, format::printable, reporter::Reporter};

/// Forwards the events of this thread, which runs all of the library's tasks, until the guard is dropped. A global
/// subscriber would never drop its reporter, and so would keep the writer thread from finishing.
pub(crate) fn forward_to(reporter: &Reporter) -> DefaultGuard {
    set_default(Forwarder { reporter: reporter.clone() })
}

struct Forwarder {
    reporter: Reporter,
}

impl Subscriber for Forwarder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target() == NODE_TARGET && *metadata.level() <= Level::INFO
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let Fields { node, message, url_part, cause, from, to } = fields;
        let message = match (from, to) {
            (Some(from), Some(to)) => format!("{message} from {from} to {to}"),
            _ => message,
        };
        match (url_part, cause) {
            (Some(part), _) => {
                self.reporter.warn_about_setting(format!("{node}: {message}: {part}"));
            }
            (None, Some(cause)) => {
                self.reporter.emit(&Event::Node { node, message: format!("{message}: {cause}") });
            }
            (None, None) => self.reporter.emit(&Event::Node { node, message }),
        }
    }

    // No span is enabled, so the remaining methods are never called.

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// The fields of an event that are shown.
#[derive(Default)]
struct Fields {
    node: String,
    message: String,
    /// The part of a URL that has no effect. Only the warning about such a part has this field.
    url_part: Option<String>,
    cause: Option<String>,
    /// The addresses of the old and the new master after a failover.
    from: Option<String>,
    to: Option<String>,
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = printable(&format!("{value:?}"));
        match field.name() {
            "node" => self.node = text,
            "message" => self.message = text,
            "part" => self.url_part = Some(text),
            "cause" => self.cause = Some(text),
            "from" => self.from = Some(text),
            "to" => self.to = Some(text),
            _ => {}
        }
    }
}
