//! The actions of a worker that holds a lock: sleeping, extending, releasing, forgetting and handing it over.

use std::pin::{Pin, pin};

use tokio::time::{sleep, timeout};

use super::{
    client::{FOREVER, Worker},
    oracle::{Lock, lease_deadline},
    process::now,
};
use crate::{LockGuard, Lost, claim::ClaimState};

impl Worker {
    /// Performs a few random actions with the lock, then forgets, hands over, drops or releases it.
    pub(super) async fn hold(&self, guard: LockGuard) {
        let rng = &self.sim.rng;
        {
            let mut lost = pin!(guard.lost());
            let mut is_lost = false;
            for _ in 0..rng.range(0..4) {
                is_lost = is_lost || self.random_action(&guard, lost.as_mut()).await;
            }
        }
        let deadline = lease_deadline(guard.claim());
        let (owner, lock) = (guard.owner_token().clone(), Lock::from_guard(&guard));
        match rng.range(0..20) {
            0 if rng.chance(40) => {
                self.log(format_args!("forgets {owner}"));
                self.sim.oracle.exempt(&owner);
                let (key, is_reader) = (guard.key().to_owned(), guard.is_shared());
                guard.forget();
                let manager = self.client().manager();
                self.sim.oracle.on_extend_by_owner(&owner);
                let result = manager.try_extend(key, &owner, self.sim.plan.ttl(rng)).await;
                self.log(format_args!("extends {owner} by key: {result:?}"));
                self.sim.oracle.check_result(&result);
                self.sim.oracle.check(!is_reader || result.is_err(), || {
                    format!("{owner}: a reader was extended by key")
                });
            }
            1 | 2 => self.hand_over(guard),
            3..=9 => {
                self.log(format_args!("drops {owner}"));
                self.sim.oracle.on_release_start(&guard);
                drop(guard);
            }
            _ => {
                self.sim.oracle.on_release_start(&guard);
                let cancel_after = if rng.chance(20) { rng.millis(0..60) } else { FOREVER };
                self.log(format_args!("releases {owner}"));
                let result = timeout(cancel_after, guard.release()).await;
                self.log(format_args!("released {owner}: {result:?}"));
                result.iter().for_each(|result| self.sim.oracle.check_result(result));
                if matches!(result, Ok(Ok(()))) {
                    self.sim.oracle.on_released(lock);
                }
                // Only checked without faults: if a reply is lost, the client cannot know whether it deleted the key.
                if let (Ok(Err(error)), false) = (result, self.sim.plan.kind.has_faults()) {
                    self.sim.oracle.check_not_held_error(&owner, deadline, error.is_not_held());
                }
            }
        }
    }

    /// Sleeps, waits for the lock to expire, or extends it. Returns whether the lock was lost in the meantime.
    async fn random_action(&self, guard: &LockGuard, mut lost: Pin<&mut Lost<'_>>) -> bool {
        let (rng, sim) = (&self.sim.rng, &self.sim);
        let delay = rng.millis(0..400);
        let ttl = sim.plan.ttl(rng);
        let cancel_after = if rng.chance(20) { rng.millis(0..40) } else { FOREVER };
        let choice = rng.range(0..10);
        let action = async {
            match choice {
                0..=3 => sleep(delay).await,
                4 if sim.can_wait_for_loss() => sleep(FOREVER).await,
                _ => {
                    let deadline = lease_deadline(guard.claim());
                    let single_attempt = choice % 2 == 0;
                    let was_released = sim.oracle.is_release_confirmed(&Lock::from_guard(guard));
                    let extend = async {
                        if single_attempt {
                            guard.try_extend(ttl).await
                        } else {
                            guard.extend(ttl).await
                        }
                    };
                    let result = timeout(cancel_after, extend).await;
                    self.log(format_args!(
                        "extends {} by {ttl:?}: {result:?}",
                        guard.owner_token()
                    ));
                    sim.oracle.check(!was_released || !matches!(result, Ok(Ok(()))), || {
                        format!("{}: extended after its release", guard.owner_token())
                    });
                    result.iter().for_each(|result| sim.oracle.check_result(result));
                    if let Ok(Err(error)) = result {
                        let owner = guard.owner_token();
                        sim.oracle.check_not_held_error(owner, deadline, error.is_not_held());
                    }
                    sim.oracle.check_exclusion();
                }
            }
        };
        tokio::select! {
            biased;
            reason = &mut lost => {
                sim.oracle.on_lost(&self.client().process, guard, reason);
                true
            }
            () = action => false,
            () = sim.aborted() => false,
        }
    }

    /// Hands the lock to a random process as a ticket.
    fn hand_over(&self, guard: LockGuard) {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let owner = guard.owner_token().clone();
        let all_replied = guard.claim().read(ClaimState::is_idle_without_overlap);
        let is_reader = guard.is_shared();
        let ticket = guard.into_ticket();
        sim.oracle.exempt(&owner);
        let other = rng.pick(&self.clients).clone();
        let process = other.process.clone();
        self.log(format_args!("hands {owner} to {}", process.name));
        let started = now();
        let cancel_after = if rng.chance(20) { rng.millis(0..60) } else { FOREVER };
        let (sim, receiver) = (sim.clone(), other.process.clone());
        // The adoption runs in the receiving process, so it continues if this one is paused or killed.
        let adoption = async move {
            let adopted = timeout(cancel_after, other.manager().adopt(ticket)).await;
            adopted.iter().for_each(|result| sim.oracle.check_result(result));
            let (trace, name) = (&sim.trace, &receiver.name);
            let Ok(Ok(guard)) = adopted else {
                return trace.log(name, format_args!("{owner} not adopted: {adopted:?}"));
            };
            sim.oracle.check(!is_reader, || format!("{owner}: a reader's ticket was adopted"));
            sim.oracle.acquired(&receiver, &guard, started, true);
            if all_replied {
                sim.oracle.on_adopted(&owner, &receiver);
            }
            sleep(sim.rng.millis(0..100)).await;
            sim.oracle.on_release_start(&guard);
            let result = guard.release().await;
            sim.oracle.check_result(&result);
            trace.log(name, format_args!("released adopted {owner}: {result:?}"));
        };
        self.sim.spawn(process.run(adoption));
    }
}
