//! What a search asks again, whom it waits for, and when it is worth repeating soon.

use super::*;
use crate::{
    acquire::{
        any::tests::{keys, tactics},
        attempt::AskOrder::Census,
        tests::spec,
    },
    engine::tests::Rig,
};

async fn refusal(rig: &Rig, keys: &[Arc<Key>], slots: Arc<Slots>) -> Refusal {
    let spec = spec(&keys[0]);
    SlotSearch::new(keys, &rig.keeper, &spec, tactics(Census), slots).run().await.unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn a_look_waits_for_no_minority_and_an_outage_is_met_once_for_all_keys() {
    let rig = Rig::of(3);
    let keys = keys(&rig.keeper, &["a", "b"]);
    let began = Instant::now();
    rig.faults[0].hang();
    assert_eq!(look(&rig.keeper, &keys, &tactics(Census)).await.0, [Look::Free, Look::Free]);
    rig.faults[1].hang();
    assert!(refusal(&rig, &keys, Slots::new(&keys)).await.health.is_out());
    assert_eq!(began.elapsed(), rig.keeper.settings.node_timeout);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_was_to_end_soon_is_asked_for_its_end_again() {
    let rig = Rig::of(1);
    let keys = [rig.key.clone()];
    let slots = Slots::new(&keys);
    let guard = rig.manager.lock("k").ttl(SOON / 2).await.unwrap();
    for ttl in [SOON / 2, 9 * SOON] {
        guard.extend(ttl).await.unwrap();
        let error = refusal(&rig, &keys, slots.clone()).await.error;
        assert!(
            matches!(error, Error::AlreadyHeld { retry_after, .. } if retry_after == Some(ttl))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_search_is_repeated_soon_if_it_has_left_a_lock_untried() {
    let rig = Rig::of(1);
    let names = ["a", "b", "c", "d"];
    let _held = rig.stranger(&[0]).lock_all(names).acquire().await.unwrap();
    for (count, unclear, is_brief) in [(3, 3, false), (4, 4, true), (4, 3, true)] {
        let keys = keys(&rig.keeper, &names[..count]);
        let spec = spec(&keys[0]);
        let search = SlotSearch::new(&keys, &rig.keeper, &spec, tactics(Census), Slots::new(&keys));
        let rest = Rest { unclear: (0..unclear).collect(), ..Rest::default() };
        assert_eq!(
            search.conclude(rest).await.unwrap_err().is_brief,
            is_brief,
            "{unclear} of {count}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_stood_aside_waits_for_its_turn_as_long_as_it_has_time() {
    let rig = Rig::of(1);
    let [_head, next] = [rig.place(), rig.place()];
    let until = Instant::now() + SOON;
    await_turn(&next, Some(until)).await;
    assert_eq!(Instant::now(), until);
}
