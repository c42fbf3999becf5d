//! Blocking work under a lock, when the async handler that started it is cancelled or the lock is lost.

use std::sync::mpsc;

use redlatch::{LockGuard, LockManager, LockRequest};
use tokio::{sync::oneshot, task::spawn_blocking};

use crate::support::{Fixture, LONG_TTL, MAX_WAIT, eventually, millis, on_servers, with_timeout};

on_servers!(
    blocking_run_keeps_lock_when_handler_is_cancelled,
    guard_in_thread_keeps_lock_when_handler_is_cancelled,
    run_releases_lock_beside_thread_when_handler_is_cancelled,
    release_in_thread_reports_key_deleted_between_renewals,
);

type Work = Box<dyn FnOnce() + Send>;

/// Cancels `handler` while its work runs. The work ends when the result is dropped.
async fn cancel_during_work<F: Future<Output: Send> + Send + 'static>(
    manager: &LockManager,
    handler: impl FnOnce(LockRequest, Work) -> F,
) -> mpsc::Sender<()> {
    let (start, started) = oneshot::channel();
    let (end, ended) = mpsc::channel();
    let work = Box::new(move || {
        start.send(()).unwrap();
        _ = ended.recv_timeout(2 * MAX_WAIT);
    });
    let request = manager.lock("k").ttl(LONG_TTL).auto_renew_every(millis(10));
    let handler = tokio::spawn(handler(request, work));
    with_timeout(started).await.unwrap();
    handler.abort();
    assert!(handler.await.is_err_and(|error| error.is_cancelled()));
    end
}

/// A release by the cancelled handler would reach the servers before the `try_acquire` of the same manager.
async fn assert_held_until_work_ends(
    fixture: &Fixture,
    manager: &LockManager,
    end_of_work: mpsc::Sender<()>,
) {
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());
    let server = &fixture.servers()[0];
    server.reset_calls();
    eventually("the lock is still renewed", async || server.calls("pexpire") > 3).await;
    drop(end_of_work);
    drop(with_timeout(manager.lock("k").acquire()).await.unwrap());
}

async fn blocking_run_keeps_lock_when_handler_is_cancelled(fixture: Fixture) {
    let manager = fixture.manager();
    let handler = async |request: LockRequest, work: Work| {
        spawn_blocking(move || request.blocking_run(|_| work())).await
    };
    let end_of_work = cancel_during_work(&manager, handler).await;
    assert_held_until_work_ends(&fixture, &manager, end_of_work).await;
}

async fn guard_in_thread_keeps_lock_when_handler_is_cancelled(fixture: Fixture) {
    let manager = fixture.manager();
    let handler = async |request: LockRequest, work: Work| {
        let guard = request.acquire().await.unwrap();
        let work_and_release = move || {
            work();
            guard.blocking_release()
        };
        spawn_blocking(work_and_release).await
    };
    let end_of_work = cancel_during_work(&manager, handler).await;
    assert_held_until_work_ends(&fixture, &manager, end_of_work).await;
}

/// The form that the guide warns of.
async fn run_releases_lock_beside_thread_when_handler_is_cancelled(fixture: Fixture) {
    let manager = fixture.manager();
    let handler = async |request: LockRequest, work: Work| {
        request.run(async |_: &LockGuard| spawn_blocking(work).await).await
    };
    let end_of_work = cancel_during_work(&manager, handler).await;
    drop(manager.lock("k").try_acquire().await.unwrap());
    assert!(end_of_work.send(()).is_ok(), "the work has already ended");
}

async fn release_in_thread_reports_key_deleted_between_renewals(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(LONG_TTL).auto_renew().await.unwrap();
    fixture.wait_until_set("k").await;
    fixture.delete("k", guard.owner_token()).await;
    assert!(guard.is_valid());
    let released = spawn_blocking(move || guard.blocking_release()).await.unwrap();
    assert!(released.unwrap_err().is_not_held());
}
