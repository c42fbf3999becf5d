//! The last poll before the wait deadline, of a waiter that receives no notices.

use std::assert_matches;

use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::*;
use crate::engine::tests::Fixture;

const MILLI: Duration = Duration::from_millis(1);

/// A waiter for any of `names` that receives no notices, and whose retry delay outlasts its wait.
fn polling_waiter(fixture: &Fixture, names: &[String], wait_timeout: Duration) -> Acquire {
    let key = |name: &String| fixture.engine.build_key(name.clone(), FencingConfig::default());
    let keys: Arc<[_]> = names.iter().map(|name| Arc::new(key(name).unwrap())).collect();
    let group = (keys.len() > 1).then(|| AnyOf::new(keys.clone()));
    let retry = Retry::jittered(10 * SECOND, Duration::ZERO).max_retries(1);
    let limits = Limits { retry, ..limits(Some(wait_timeout)) };
    let mut waiter = Acquire::new(fixture.engine.clone(), spec(&keys[0]), group, limits);
    let unreachable = Fixture::new(1);
    unreachable.faults[0].down();
    waiter.subscriptions = Some(unreachable.engine.quorum.subscribe(&keys));
    waiter
}

/// Asserts that a waiter gets one of `key_count` held keys, which is released `free_for` before its deadline.
async fn assert_acquires(
    key_count: usize,
    round_trip: Duration,
    wait: Duration,
    free_for: Duration,
) {
    for node_count in [1, 3] {
        let fixture = Fixture::new(node_count);
        let holder = fixture.other_manager(&[0, 1, 2][..node_count]);
        let names: Vec<_> = (0..key_count).map(|index| index.to_string()).collect();
        let guards = try_join_all(names.iter().map(|name| holder.lock(name).acquire()));
        let mut guards = guards.await.unwrap();
        fixture.faults.iter().for_each(|faults| faults.delay(round_trip));
        let mut waiter = polling_waiter(&fixture, &names, wait);
        let (outcome, ()) = tokio::join!(waiter.run(), async {
            sleep(wait.saturating_sub(free_for)).await;
            drop(guards.pop());
        });
        assert!(outcome.is_ok(), "{node_count} nodes, {round_trip:?}, {wait:?}: {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_freed_shortly_before_deadline_is_acquired() {
    assert_acquires(1, MILLI, 20 * MILLI, 15 * MILLI).await;
    for wait in (60..1_000).step_by(17) {
        assert_acquires(1, MILLI, wait * MILLI, 25 * MILLI).await;
        assert_acquires(1, 30 * MILLI, (200 + wait) * MILLI, 85 * MILLI).await;
    }
}

#[tokio::test(start_paused = true)]
async fn key_of_group_freed_shortly_before_deadline_is_acquired() {
    for wait in (60..1_000).step_by(17) {
        assert_acquires(8, MILLI, wait * MILLI, 40 * MILLI).await;
        assert_acquires(8, 15 * MILLI, (400 + wait) * MILLI, 100 * MILLI).await;
    }
}

#[tokio::test(start_paused = true)]
async fn last_poll_uses_no_retry_and_does_not_change_deadline() {
    let fixture = Fixture::new(1);
    let _held = fixture.other_manager(&[0]).lock("k").await.unwrap();
    let error = polling_waiter(&fixture, &["k".to_owned()], SECOND).run().await.unwrap_err();
    assert_matches!(error, Error::WaitTimeout { attempts: 1, waited: SECOND, .. });
    assert!(error.is_contended());
}
