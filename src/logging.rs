//! The event macros of `tracing`, wrapped so that a panic in the application's subscriber has no effect on the library.
//!
//! Events are emitted in the middle of state changes, and from `Drop` during unwinding. The stock subscriber panics at each
//! event if it can write to neither stdout nor stderr, as on a full disk.

use tracing::Span;

use crate::rt::ignore_panic;

/// Emits an event, with the file, line and module of the outermost macro call.
///
/// Clippy rejects `tracing::debug!` and its siblings, and an exception would apply to the whole crate. So this calls
/// `tracing::event!`.
macro_rules! event {
    ($level:ident, target: $target:expr, parent: $parent:expr, $($fields:tt)+) => {
        $crate::rt::ignore_panic(|| {
            tracing::event!(target: $target, parent: $parent, tracing::Level::$level, { $($fields)+ });
        })
    };
    ($level:ident, target: $target:expr, $($fields:tt)+) => {
        $crate::rt::ignore_panic(|| {
            tracing::event!(target: $target, tracing::Level::$level, { $($fields)+ });
        })
    };
}

macro_rules! debug {
    ($($arguments:tt)+) => { $crate::logging::event!(DEBUG, $($arguments)+) };
}

macro_rules! info {
    ($($arguments:tt)+) => { $crate::logging::event!(INFO, $($arguments)+) };
}

// Exported as `warn`, which would be ambiguous with the attribute here.
macro_rules! warning {
    ($($arguments:tt)+) => { $crate::logging::event!(WARN, $($arguments)+) };
}

macro_rules! error {
    ($($arguments:tt)+) => { $crate::logging::event!(ERROR, $($arguments)+) };
}

pub(crate) use {debug, error, event, info, warning as warn};

/// Calls `report` inside `span`, even if the subscriber panics on entering, leaving or closing it.
pub(crate) fn in_span(span: Span, report: impl FnOnce()) {
    // The guard of `Span::enter` would not exist after such a panic, and the span would stay current on this thread.
    ignore_panic(|| span.with_subscriber(|(id, subscriber)| subscriber.enter(id)));
    report();
    ignore_panic(|| span.with_subscriber(|(id, subscriber)| subscriber.exit(id)));
    ignore_panic(|| drop(span));
}
