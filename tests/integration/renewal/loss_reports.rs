//! Each loss of a renewed lock is logged and passed to `on_renewal` once, also if its holder finds it first.

use std::{future::pending, ops::ControlFlow};

use redlatch::{Faults, LockGuard, LockManager, LockRequest, LossReason, Node};
use tokio::{
    runtime::Builder,
    time::{advance, sleep},
};

use crate::support::{Events, LONG_TTL, Trace, eventually, millis, poll_times, secs};

const TTL: std::time::Duration = secs(10);

struct Setup {
    trace: Trace,
    events: Events,
    manager: LockManager,
    faults: Faults,
}

impl Setup {
    fn new() -> Self {
        let (node, faults) = Node::in_memory_with_faults();
        let manager = LockManager::single(node).ttl(TTL).build().unwrap();
        Self { trace: Trace::start(), events: Events::default(), manager, faults }
    }

    fn request(&self) -> LockRequest {
        self.manager.lock("k").on_renewal(self.events.callback())
    }

    /// Work during which the node is down, and that never ends.
    async fn outage<T>(&self) -> T {
        self.faults.down();
        pending().await
    }

    /// The key and the cause of each logged loss.
    fn logged(&self) -> Vec<(String, Option<String>)> {
        let events = self.trace.events().into_iter();
        events
            .filter(|event| event.level == "WARN" && event.fields["message"] == "lock lost")
            .map(|event| (event.fields["key"].clone(), event.fields.get("cause").cloned()))
            .collect()
    }

    /// Asserts that exactly `keys` are reported as lost. Returns the cause of the first.
    async fn assert_reported(&self, keys: &[&str], reason: LossReason) -> Option<String> {
        self.faults.up();
        self.manager.close().await;
        assert_eq!(self.events.losses(), vec![reason; keys.len()]);
        let (mut logged_keys, mut causes): (Vec<_>, Vec<_>) = self.logged().into_iter().unzip();
        logged_keys.sort();
        assert_eq!(logged_keys, keys);
        causes.remove(0)
    }

    async fn assert_outage_reported(&self, keys: &[&str]) {
        let cause = self.assert_reported(keys, LossReason::Expired).await.unwrap();
        assert!(cause.contains("refused"), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn run_reports_expiry_with_node_error_in_memory() {
    let setup = Setup::new();
    let result = setup.request().run(async |_| setup.outage::<()>().await).await;
    assert!(result.unwrap_err().is_lost());
    setup.assert_outage_reported(&["k"]).await;
}

#[tokio::test(start_paused = true)]
async fn set_reports_expiry_of_each_lock_in_memory() {
    let setup = Setup::new();
    let request = setup.manager.lock_all(["a", "b"]).on_renewal(setup.events.callback());
    assert!(request.run(async |_| setup.outage::<()>().await).await.unwrap_err().is_lost());
    setup.assert_outage_reported(&["a", "b"]).await;
}

#[tokio::test(start_paused = true)]
async fn lead_logs_each_lost_term_in_memory() {
    let (setup, mut terms) = (Setup::new(), 0);
    let work = async |guard: &LockGuard| {
        terms += 1;
        if terms <= 3 {
            guard.stop_renewal();
            pending::<()>().await;
        }
        ControlFlow::Break(())
    };
    setup.manager.election("k").lead(work).await.unwrap();
    let cause = "its renewal was stopped by `stop_renewal`";
    assert_eq!(setup.logged(), vec![("k".to_owned(), Some(cause.to_owned())); 3]);
}

/// The clock jumps past the deadline before the background task can run.
#[tokio::test(start_paused = true)]
async fn every_end_of_guard_reports_stalled_renewal_in_memory() {
    for ending in ["drop", "release", "complete", "forget"] {
        let setup = Setup::new();
        let guard = setup.request().auto_renew().await.unwrap();
        poll_times(1, advance(TTL)).await;
        assert!(guard.while_held(async {}).await.unwrap_err().is_lost());
        match ending {
            "drop" => drop(guard),
            "release" => drop(guard.release().await),
            "complete" => drop(guard.complete(TTL).await),
            _ => guard.forget(),
        }
        let cause = setup.assert_reported(&["k"], LossReason::Expired).await.unwrap();
        assert!(cause.contains("the background task did not run"), "{ending}: {cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn run_reports_unanswered_renewal_in_memory() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).ttl(TTL).node_timeout(2 * TTL).build().unwrap();
    let setup = Setup { manager, faults, ..Setup::new() };
    let work = async |_: &LockGuard| {
        setup.faults.hang();
        pending::<()>().await;
    };
    assert!(setup.request().run(work).await.unwrap_err().is_lost());
    let cause = setup.assert_reported(&["k"], LossReason::Expired).await;
    assert_eq!(cause.as_deref(), Some("its renewal was not answered in time"));
}

/// Either a renewal or the release finds that the key is gone.
#[tokio::test(start_paused = true)]
async fn run_reports_deleted_key_in_memory() {
    for work_time in [TTL, millis(1)] {
        let setup = Setup::new();
        let work = async |_: &LockGuard| {
            setup.faults.lose("k");
            sleep(work_time).await;
        };
        assert!(setup.request().run(work).await.unwrap_err().is_lost());
        assert_eq!(setup.assert_reported(&["k"], LossReason::Taken).await, None);
    }
}

#[test]
fn blocking_run_reports_loss_found_by_extend_in_memory() {
    let setup = Setup::new();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let result = setup.request().ttl(LONG_TTL).blocking_run(|guard| {
        // Once a later lock is renewed, the background task has received this one, and next checks it at its renewal.
        let later_events = Events::default();
        let later = setup.manager.lock("later").on_renewal(later_events.callback());
        let _later = later.auto_renew_every(millis(5)).blocking_acquire().unwrap();
        runtime.block_on(later_events.wait_for_renewals(1));
        setup.faults.lose("k");
        guard.blocking_extend(LONG_TTL).unwrap_err();
    });
    assert!(result.unwrap_err().is_lost());
    let is_reported = async || !setup.events.losses().is_empty();
    runtime.block_on(eventually("on_renewal is called before the manager is closed", is_reported));
    runtime.block_on(setup.assert_reported(&["k"], LossReason::Taken));
}
