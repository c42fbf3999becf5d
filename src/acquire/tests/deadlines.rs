//! What a request does and reports when its wait deadline or its outage deadline is near.

use tokio::time::sleep;

use super::*;
use crate::engine::tests::Fixture;

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// A search takes several round trips, and the deadline may fall into any of them.
#[tokio::test(start_paused = true)]
async fn busy_semaphore_reports_timeout_as_contention() {
    for nodes in [1, 3] {
        for half_trips in [3, 5, 7] {
            let fixture = Fixture::new(nodes);
            let other_manager = fixture.other_manager(&[0, 1, 2][..nodes]);
            let permit = async || other_manager.semaphore("s", 2).acquire().await.unwrap();
            let _held = [permit().await, permit().await];
            fixture.faults.iter().for_each(|faults| faults.delay(ROUND_TRIP));
            let request = fixture.manager.semaphore("s", 2);
            let error =
                request.wait_timeout(ROUND_TRIP * half_trips / 2).acquire().await.unwrap_err();
            assert!(error.is_timeout() && error.is_contended(), "{half_trips}: {error:?}");
        }
    }
}

/// Most of these waiters time out in the queue, and make their only attempt afterwards.
#[tokio::test(start_paused = true)]
async fn queued_semaphore_waiters_report_timeout_as_contention() {
    let fixture = Fixture::new(1);
    fixture.faults[0].delay(ROUND_TRIP);
    let managers = [(); 3].map(|()| fixture.other_manager(&[0]));
    let waiter = async |index: u32| {
        sleep(SECOND * index / 180).await;
        for _ in 0..5 {
            let request = managers[index as usize % 3].semaphore("s", 3);
            match request.wait_timeout(SECOND / 2).acquire().await {
                Ok(_permit) => sleep(ROUND_TRIP).await,
                Err(error) => assert!(error.is_timeout() && error.is_contended(), "{error:?}"),
            }
        }
    };
    futures_util::future::join_all((0..90).map(waiter)).await;
}

#[tokio::test(start_paused = true)]
async fn semaphore_on_hung_node_reports_timeout_as_unavailable() {
    let fixture = Fixture::new(1);
    fixture.faults[0].hang();
    let request = fixture.manager.semaphore("s", 2).wait_timeout(SECOND / 2);
    let error = request.acquire().await.unwrap_err();
    assert!(error.is_timeout() && error.is_unavailable(), "{error:?}");
}
