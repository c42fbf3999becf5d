//! A subscriber that panics in a span callback has no effect on locks.

use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::{assert_matches, future::pending};

use futures_util::FutureExt;
use redlatch::{LockManager, LossReason, Once};
use tokio::time::{sleep, timeout};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Span, Subscriber};
use tracing_core::span::Current;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Layered, SubscriberExt};
use tracing_subscriber::{Registry, registry, registry::LookupSpan};

use crate::support::{Events, LONG_TTL, secs, set_thread_subscriber, with_timeout};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Callback {
    New,
    Clone,
    Enter,
    Exit,
    Close,
}

/// While it is armed, panics in one callback for the spans of one name. A `Layer` has no callback for clones.
struct Panicking {
    inner: Layered<LevelFilter, Registry>,
    fault: (&'static str, Callback),
    is_armed: AtomicBool,
    has_panicked: AtomicBool,
}

impl Panicking {
    fn name(&self, id: &Id) -> &'static str {
        self.inner.span(id).expect("the span is open").name()
    }

    fn panic_if_chosen(&self, name: &str, callback: Callback) {
        if (name, callback) == self.fault && self.is_armed.load(SeqCst) {
            self.has_panicked.store(true, SeqCst);
            resume_unwind(Box::new("the disk is full"));
        }
    }
}

impl Subscriber for Panicking {
    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        self.panic_if_chosen(attributes.metadata().name(), Callback::New);
        self.inner.new_span(attributes)
    }

    fn clone_span(&self, id: &Id) -> Id {
        self.panic_if_chosen(self.name(id), Callback::Clone);
        self.inner.clone_span(id)
    }

    fn enter(&self, id: &Id) {
        self.inner.enter(id);
        self.panic_if_chosen(self.name(id), Callback::Enter);
    }

    fn exit(&self, id: &Id) {
        self.inner.exit(id);
        self.panic_if_chosen(self.name(id), Callback::Exit);
    }

    fn try_close(&self, id: Id) -> bool {
        self.panic_if_chosen(self.name(&id), Callback::Close);
        self.inner.try_close(id)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.inner.enabled(metadata)
    }

    fn current_span(&self) -> Current {
        self.inner.current_span()
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &Event<'_>) {}
}

/// Runs `test` in the caller's span `request`, once with a panic in each of the `callbacks` of `span`.
fn with_panics(level: LevelFilter, span: &'static str, callbacks: &[Callback], test: fn()) {
    for &callback in callbacks {
        let subscriber = Arc::new(Panicking {
            inner: registry().with(level),
            fault: (span, callback),
            is_armed: false.into(),
            has_panicked: false.into(),
        });
        let _default = set_thread_subscriber(subscriber.clone());
        let request = tracing::info_span!("request").entered();
        subscriber.is_armed.store(true, SeqCst);
        let result = catch_unwind(test);
        subscriber.is_armed.store(false, SeqCst);
        assert!(result.is_ok(), "{callback:?}: the test failed, or the panic reached it");
        assert!(subscriber.has_panicked.load(SeqCst), "{callback:?} was not called");
        assert_eq!(Span::current().id(), request.id(), "{callback:?}: a span was not left");
    }
}

/// Takes and ends the lock `k` in every way, beside a lock that stays renewed and one that is lost.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn use_locks() {
    let manager = LockManager::in_memory();
    let renewed = |key| manager.lock(key).ttl(secs(3)).auto_renew();
    let events = Events::default();
    let kept = renewed("kept").await.unwrap();
    let _lost = renewed("lost").max_hold(secs(3)).on_renewal(events.callback()).await.unwrap();

    // If a step left the key behind, the next would fail or time out.
    let request = || manager.lock("k").ttl(LONG_TTL).auto_renew();
    with_timeout(async {
        request().run(async |_| sleep(secs(10)).await).await.unwrap();
        timeout(secs(1), request().run(async |_| pending::<()>().await)).await.unwrap_err();
        drop(request().try_acquire().await.unwrap());
        let ticket = request().await.unwrap().into_ticket();
        timeout(secs(1), request().acquire()).await.unwrap_err();
        let adopted = manager.adopt(ticket).await.unwrap();
        adopted.extend(LONG_TTL).await.unwrap();
        adopted.release().await.unwrap();
        manager.lock_all(["j", "k"]).ttl(LONG_TTL).run(async |_| ()).await.unwrap();
        manager.lock_any(["k"]).ttl(LONG_TTL).run(async |_| ()).await.unwrap();
        manager.election("k").ttl(LONG_TTL).lead(async |_| ControlFlow::Break(())).await.unwrap();
        let failing = request().run(async |_| resume_unwind(Box::new(WorkFailed)));
        assert!(AssertUnwindSafe(failing).catch_unwind().await.unwrap_err().is::<WorkFailed>());
        let once = request().run_once(secs(1), async |_| Ok::<_, ()>(())).await;
        assert_matches!(once, Ok(Once::Ran(())));
    })
    .await;

    assert_eq!(events.losses(), [LossReason::Expired]);
    assert!(kept.is_valid());
}

/// The payload of a panic in the application's work.
struct WorkFailed;

const LIFECYCLE: [Callback; 4] = [Callback::New, Callback::Enter, Callback::Exit, Callback::Close];

#[test]
fn locks_survive_panics_in_wait_span_in_memory() {
    with_panics(LevelFilter::DEBUG, "wait", &LIFECYCLE, use_locks);
}

#[test]
fn locks_survive_panics_in_acquire_span_in_memory() {
    with_panics(LevelFilter::DEBUG, "acquire", &LIFECYCLE, use_locks);
}

#[test]
fn locks_survive_panics_in_hold_span_in_memory() {
    with_panics(LevelFilter::DEBUG, "hold", &LIFECYCLE, use_locks);
    with_panics(LevelFilter::DEBUG, "hold", &[Callback::Clone], use_locks);
}

#[test]
fn locks_survive_panics_in_renew_span_in_memory() {
    with_panics(LevelFilter::DEBUG, "renew", &LIFECYCLE, use_locks);
}

#[test]
fn locks_survive_panics_in_release_span_in_memory() {
    with_panics(LevelFilter::DEBUG, "release", &LIFECYCLE, use_locks);
}

#[test]
fn locks_survive_panics_in_span_of_caller_in_memory() {
    use Callback::{Clone, Close, Enter, Exit};
    with_panics(LevelFilter::DEBUG, "request", &[Clone, Close], use_locks);
    // The caller's span is entered only in place of a disabled `hold`.
    with_panics(LevelFilter::INFO, "request", &[Clone, Enter, Exit, Close], use_locks);
}

#[test]
fn blocking_run_passes_on_panic_of_work_but_not_of_hold_span() {
    with_panics(LevelFilter::DEBUG, "hold", &LIFECYCLE, || {
        let manager = LockManager::in_memory();
        let request = || manager.lock("k").ttl(LONG_TTL);
        assert_eq!(request().blocking_run(|_| 7).unwrap(), 7);
        let failing = || request().blocking_run(|_| resume_unwind(Box::new(WorkFailed)));
        assert!(catch_unwind(AssertUnwindSafe(failing)).unwrap_err().is::<WorkFailed>());
        request().blocking_try_acquire().unwrap().blocking_release().unwrap();
    });
}
