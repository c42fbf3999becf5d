//! The events and spans of `tracing`, wrapped so that a panic in the application's subscriber has no effect on the library.
//!
//! The subscriber is called in the middle of state changes, and from `Drop` during unwinding. The stock subscriber panics
//! whenever it logs and can write to neither stdout nor stderr, as on a full disk. It can also panic on using the current span,
//! if any task has held `Span::enter` across an await.

use std::{
    mem::{self, DropGuard},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::{Context, Poll},
};

use pin_project::{pin_project, pinned_drop};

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

/// Creates a [`Span`]. Calls `tracing::span!` for the reason given at [`event!`].
macro_rules! debug_span {
    (target: $target:expr, $(parent: $parent:expr,)? $name:literal, $($fields:tt)+) => {
        $crate::logging::Span::new(|| {
            tracing::span!(target: $target, $(parent: $parent,)? tracing::Level::DEBUG, $name, $($fields)+)
        })
    };
}

pub(crate) use {debug, debug_span, error, event, info, warning as warn};

/// A span that ignores the subscriber's panic when it is created, cloned, entered, left or closed.
#[derive(Debug)]
pub(crate) struct Span(tracing::Span);

impl Span {
    /// The span is disabled if `create` panics.
    pub(crate) fn new(create: impl FnOnce() -> tracing::Span) -> Self {
        catch_unwind(AssertUnwindSafe(create)).map_or_else(|_| Self::none(), Self)
    }

    pub(crate) const fn none() -> Self {
        Self(tracing::Span::none())
    }

    #[expect(clippy::disallowed_methods, reason = "`new` catches the panic")]
    pub(crate) fn current() -> Self {
        Self::new(tracing::Span::current)
    }

    pub(crate) fn is_disabled(&self) -> bool {
        self.0.is_disabled()
    }

    /// Calls `work` inside the span. A panic of `work` leaves the span, and is not caught.
    pub(crate) fn in_scope<T>(&self, work: impl FnOnce() -> T) -> T {
        // If `tracing::Span::enter` panicked, its guard would not exist, and the span would stay current on this thread.
        self.0.with_subscriber(|(id, subscriber)| ignore_panic(|| subscriber.enter(id)));
        let _exit = DropGuard::new(&self.0, |span| {
            span.with_subscriber(|(id, subscriber)| ignore_panic(|| subscriber.exit(id)));
        });
        work()
    }
}

impl Clone for Span {
    fn clone(&self) -> Self {
        Self::new(|| self.0.clone())
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        ignore_panic(|| drop(mem::replace(&mut self.0, tracing::Span::none())));
    }
}

/// For the argument `parent` of the macros.
impl From<&Span> for Option<tracing::span::Id> {
    fn from(span: &Span) -> Self {
        span.0.id()
    }
}

/// Replaces `tracing::Instrument`, which leaks the future's output, such as a guard, if leaving or closing the span panics.
pub(crate) trait Instrument: Future + Sized {
    /// Polls and drops the future inside `span`.
    fn instrument(self, span: Span) -> Instrumented<Self> {
        Instrumented { future: Some(self), span }
    }
}

impl<F: Future> Instrument for F {}

#[pin_project(PinnedDrop)]
#[must_use = "futures do nothing unless they are polled"]
pub(crate) struct Instrumented<F> {
    /// An `Option`, so that `drop` can drop the pinned future inside the span.
    #[pin]
    future: Option<F>,
    span: Span,
}

impl<F: Future> Future for Instrumented<F> {
    type Output = F::Output;

    #[expect(clippy::expect_used, reason = "only `drop` removes the future")]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let future = this.future.as_pin_mut().expect("the future has not been dropped");
        this.span.in_scope(|| future.poll(cx))
    }
}

#[pinned_drop]
impl<F> PinnedDrop for Instrumented<F> {
    fn drop(self: Pin<&mut Self>) {
        let mut this = self.project();
        this.span.in_scope(|| this.future.set(None));
    }
}
