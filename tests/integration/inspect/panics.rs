//! A subscriber or recorder that panics has no effect on locks. The stock subscriber does so if its disk is full.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex};

use redlatch::{LockManager, LossReason, Node};
use tracing::span::Id;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::{registry, registry::LookupSpan};

use crate::support::shared_process::in_own_process;
use crate::support::{
    Events, LONG_TTL, MAX_WAIT, Proxy, Server, eventually, millis, secs, set_thread_subscriber,
    with_timeout,
};

/// Panics without calling the panic hook.
fn fail() -> ! {
    resume_unwind(Box::new("the disk is full"))
}

/// Records the metadata of each event, and then panics.
#[derive(Clone, Default)]
struct PanicOnEvent(Arc<Mutex<Vec<&'static Metadata<'static>>>>);

impl PanicOnEvent {
    fn has(&self, level: Level, file: &str) -> bool {
        self.0.lock().unwrap().iter().any(|event| {
            *event.level() == level && event.file().is_some_and(|path| path.ends_with(file))
        })
    }
}

impl<S: Subscriber> Layer<S> for PanicOnEvent {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        self.0.lock().unwrap().push(event.metadata());
        fail();
    }
}

/// Installs a global recorder that panics at every metric.
#[cfg(feature = "metrics")]
fn install_panicking_recorder() {
    use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
    struct Panicking;
    impl metrics::Recorder for Panicking {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
            fail()
        }
        fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
            fail()
        }
        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            fail()
        }
    }
    assert!(metrics::set_global_recorder(Panicking).is_ok());
}

#[test]
fn locks_survive_panic_in_every_event_and_metric() {
    in_own_process(|| {
        let log = PanicOnEvent::default();
        tracing::subscriber::set_global_default(registry().with(log.clone())).unwrap();
        #[cfg(feature = "metrics")]
        install_panicking_recorder();
        tokio::runtime::Runtime::new().unwrap().block_on(keep_lock_through_faults(&log));
        // Each event has the file of its caller, not that of the macro.
        assert!(log.has(Level::DEBUG, "engine/renewal/mod.rs"));
        assert!(log.has(Level::WARN, "engine/events.rs"));
        assert!(log.has(Level::ERROR, "engine/events.rs"));
    });
}

async fn keep_lock_through_faults(log: &PanicOnEvent) {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let builder = LockManager::single(proxy.url()).node_timeout(secs(10)).ttl(LONG_TTL);
    let manager = builder.outage_patience(MAX_WAIT).build().unwrap();
    let renewed = |key| manager.lock(key).auto_renew_every(millis(20));
    let (kept_events, lost_events) = (Events::default(), Events::default());
    let kept = renewed("kept").on_renewal(kept_events.callback()).await.unwrap();
    let _lost = renewed("lost").on_renewal(lost_events.callback()).await.unwrap();
    let _failing_callback = renewed("callback").on_renewal(|_| fail()).await.unwrap();

    server.del("lost");
    eventually("the loss is reported", async || lost_events.losses() == [LossReason::Taken]).await;
    kept_events.wait_for_renewals(2).await;

    proxy.disconnect_on("SETINFO");
    proxy.disconnect_all();
    eventually("the outage is logged", async || log.has(Level::WARN, "connection/context.rs"))
        .await;
    proxy.heal();
    kept_events.wait_for_renewals(2).await;
    eventually("its end is logged", async || log.has(Level::INFO, "connection/context.rs")).await;

    // The drop of an expired guard logs a warning.
    let expired = with_timeout(manager.lock("expired").ttl(millis(500)).acquire()).await.unwrap();
    tokio::time::sleep_until(expired.valid_until() + millis(10)).await;
    let unwound = catch_unwind(AssertUnwindSafe(move || {
        let _guard = expired;
        fail();
    }));
    assert!(unwound.is_err());

    kept_events.wait_for_renewals(2).await;
    with_timeout(kept.release()).await.unwrap();
    assert_eq!(server.get("kept"), None);
}

/// Panics when a `hold` span is entered or left.
struct PanicInHoldSpan;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for PanicInHoldSpan {
    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        if context.metadata(id).is_some_and(|span| span.name() == "hold") {
            fail();
        }
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        self.on_enter(id, context);
    }
}

#[tokio::test(start_paused = true)]
async fn loss_reaches_callback_if_entering_and_leaving_its_span_panics() {
    let _default = set_thread_subscriber(registry().with(PanicInHoldSpan));
    let manager = LockManager::single(Node::in_memory()).ttl(secs(3)).build().unwrap();
    let (kept_events, lost_events) = (Events::default(), Events::default());
    let request = manager.lock("lost").auto_renew().max_hold(secs(3));
    let _lost = request.on_renewal(lost_events.callback()).await.unwrap();
    let _kept = manager.lock("kept").auto_renew().on_renewal(kept_events.callback()).await.unwrap();
    eventually("the loss is reported", async || lost_events.losses() == [LossReason::Expired])
        .await;
    kept_events.wait_for_renewals(2).await;
    assert!(tracing::Span::current().is_none(), "the span was not left");
}
