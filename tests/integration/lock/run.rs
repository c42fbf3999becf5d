//! `run`: acquires a lock, renews it while the work runs, then releases it.

use std::sync::Arc;

use redlatch::{Error, LossReason, OwnerToken};

use crate::support::{Fixture, MAX_WAIT, Server, everywhere, millis, secs, with_timeout};

everywhere!(
    run_returns_work_output,
    run_holds_lock_during_work,
    run_releases_after_work,
    run_renews_during_work,
    run_cancels_work_when_lock_is_taken,
    run_releases_when_work_panics,
    run_respects_wait_timeout,
    run_returns_lost_when_work_blocks_past_expiry,
    run_drops_output_when_lock_is_lost,
    run_returns_lost_when_lock_is_taken_before_release,
);

async fn run_returns_work_output(fixture: Fixture) {
    let work = async |guard: &redlatch::LockGuard| guard.key().to_owned();
    let value = fixture.manager().lock("k").run(work).await.unwrap();
    assert_eq!(value, "k");
}

async fn run_holds_lock_during_work(fixture: Fixture) {
    let run = fixture.manager().lock("k").run(async |guard| {
        assert!(guard.is_valid());
        (guard.owner_token().as_str().to_owned(), fixture.holder("k").await)
    });
    let (owner, holder) = run.await.unwrap();
    assert_eq!(holder, Some(owner));
}

async fn run_releases_after_work(fixture: Fixture) {
    fixture.manager().lock("k").ttl(secs(600)).run(async |_| ()).await.unwrap();
    let free = fixture.manager().lock("k").try_acquire().await;
    assert!(free.is_ok(), "the key is free when run returns: {free:?}");
}

async fn run_renews_during_work(fixture: Fixture) {
    let ttl = secs(2);
    let run = fixture.manager().lock("k").ttl(ttl).run(async |guard| {
        let start = tokio::time::Instant::now();
        while guard.valid_until() < start + ttl * 2 {
            tokio::time::sleep(millis(20)).await;
        }
    });
    with_timeout(run).await.expect("the lock is held throughout the work");
}

async fn run_cancels_work_when_lock_is_taken(fixture: Fixture) {
    let owner = OwnerToken::random();
    let request = fixture.manager().lock("k").owner(owner.clone());
    let held = Arc::new(());
    let dropped = Arc::downgrade(&held);
    let run = request.auto_renew_every(millis(200)).run(async move |_| {
        let _held = held;
        fixture.steal("k", &owner).await;
        std::future::pending::<()>().await;
    });
    let error = with_timeout(run).await.unwrap_err();
    let taken = matches!(error, Error::Lost { reason: LossReason::Taken, .. });
    assert!(taken && error.is_lost(), "{error:?}");
    assert!(dropped.upgrade().is_none(), "the work is dropped");
}

async fn run_releases_when_work_panics(fixture: Fixture) {
    let manager = fixture.manager();
    let request = manager.lock("k").ttl(secs(600));
    let run = async move { request.run(async |_| panic!("the work fails")).await };
    let panicked = tokio::spawn(run).await;
    assert!(panicked.is_err_and(|error| error.is_panic()));
    fixture.wait_until_empty("k").await;
}

async fn run_respects_wait_timeout(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    let request = fixture.manager().lock("k").wait_timeout(millis(50));
    let error = with_timeout(request.run(async |_| panic!("never held"))).await.unwrap_err();
    assert!(error.is_timeout(), "{error:?}");
}

async fn run_returns_lost_when_work_blocks_past_expiry(fixture: Fixture) {
    let request = fixture.manager_without_stall_check().lock("k").ttl(secs(1));
    let error = request.run(async |_| fixture.block_until_other_acquires("k")).await.unwrap_err();
    let expired = matches!(error, Error::Lost { reason: LossReason::Expired, .. });
    assert!(expired && error.key() == Some("k"), "{error:?}");
    fixture.wait_until_empty("k").await;
}

async fn run_drops_output_when_lock_is_lost(fixture: Fixture) {
    let value = Arc::new(());
    let dropped = Arc::downgrade(&value);
    let run =
        fixture.manager_without_stall_check().lock("k").ttl(millis(200)).run(async move |guard| {
            let start = std::time::Instant::now();
            while guard.is_valid() {
                assert!(start.elapsed() < MAX_WAIT, "the lock does not expire");
                std::thread::sleep(millis(5));
            }
            value
        });
    assert!(with_timeout(run).await.unwrap_err().is_lost());
    assert!(dropped.upgrade().is_none(), "the output is dropped");
}

async fn run_returns_lost_when_lock_is_taken_before_release(fixture: Fixture) {
    let owner = OwnerToken::random();
    let request = fixture.manager().lock("k").owner(owner.clone()).ttl(secs(600));
    let run = request.run(async |guard| {
        fixture.steal("k", &owner).await;
        assert!(guard.is_valid(), "the loss is not detected yet");
    });
    let error = with_timeout(run).await.unwrap_err();
    let taken = matches!(error, Error::Lost { reason: LossReason::Taken, .. });
    assert!(taken && error.key() == Some("k"), "{error:?}");
}

#[tokio::test]
async fn run_returns_output_when_release_is_unconfirmed() {
    let fixture = Fixture::Servers(vec![Server::start()]);
    let builder = fixture.builder().node_timeout(millis(100));
    let manager = builder.release_timeout(millis(300)).build().unwrap();
    let run = manager.lock("k").ttl(secs(600)).run(async |_| {
        fixture.servers()[0].pause();
        42
    });
    assert_eq!(with_timeout(run).await.unwrap(), 42);
    fixture.servers()[0].resume();
    fixture.wait_until_empty("k").await;
}

#[tokio::test]
async fn run_cancels_work_when_validity_ends() {
    let server = Server::start();
    let fixture = Fixture::Servers(vec![server]);
    let manager = fixture.builder().node_timeout(millis(100)).build().unwrap();
    let run = manager.lock("k").ttl(secs(1)).run(async |_| {
        fixture.servers()[0].pause();
        std::future::pending::<()>().await;
    });
    let error = with_timeout(run).await.unwrap_err();
    let expired = matches!(error, Error::Lost { reason: LossReason::Expired, .. });
    assert!(expired, "{error:?}");
    fixture.servers()[0].resume();
}
