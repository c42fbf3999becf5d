//! The properties that must hold in every reachable state.

use stateright::Property;

use crate::{
    guard::Stage,
    world::{Actor, Scenario, Violation, World},
};

pub const UNIQUE_TOKENS: &str = "no two locks have the same fencing token";
pub const MONOTONIC_TOKENS: &str = "a lock requested after another was acquired has a higher token";
pub const MUTUAL_EXCLUSION: &str = "at most one lock is held at a time";
pub const NO_FOREIGN_WRITES: &str = "no command modifies another attempt's lock";
pub const MARKS_NOT_REUSED: &str = "no command takes over or deletes a kept or done key";
pub const MAJORITY_GRANT: &str = "every held lock was granted by a majority";
pub const SHARED_LOCK_CONSISTENT: &str =
    "guards that share a lock have the same token, and only a holder can release it";
pub const NO_RENEWAL_AFTER_END: &str = "a lock that has ended is never renewed";
pub const STAYS_DELETED: &str = "a lock that was deleted from every node is never healed";
pub const NO_LOCK_AFTER_DONE: &str = "no other lock is held after the work was reported as done";

pub const ALL: [&str; 10] = [
    MUTUAL_EXCLUSION,
    UNIQUE_TOKENS,
    MONOTONIC_TOKENS,
    MAJORITY_GRANT,
    NO_FOREIGN_WRITES,
    SHARED_LOCK_CONSISTENT,
    NO_RENEWAL_AFTER_END,
    STAYS_DELETED,
    MARKS_NOT_REUSED,
    NO_LOCK_AFTER_DONE,
];

/// Guards against vacuous scenarios: some reachable state must satisfy this.
pub const ALL_ACQUIRE: &str = "every guard acquires the lock";

pub fn properties(scenario: &Scenario) -> Vec<Property<Scenario>> {
    let has_counters = scenario.faults.evictions == 0;
    let has_keys = has_counters && !scenario.faults.expiry && !scenario.faults.deletion;
    let mut all = vec![
        Property::always(NO_FOREIGN_WRITES, |_, world: &World| {
            world.violation != Some(Violation::ForeignWrite)
        }),
        Property::always(MARKS_NOT_REUSED, |_, world: &World| {
            world.violation != Some(Violation::MarkReused)
        }),
        Property::always(SHARED_LOCK_CONSISTENT, |_, world: &World| {
            world.violation != Some(Violation::SharedLockDeleted)
                && all_pairs(world, |a, b| a.lock != b.lock || a.token() == b.token())
        }),
        Property::always(MAJORITY_GRANT, |_, world: &World| {
            world.violation != Some(Violation::NoMajority)
        }),
        Property::always(NO_RENEWAL_AFTER_END, |_, world: &World| {
            !world.actors.iter().any(renews_ended_lock)
        }),
        Property::always(STAYS_DELETED, |_, world: &World| {
            world.violation != Some(Violation::HealedAfterDeletion)
        }),
        Property::sometimes(ALL_ACQUIRE, |scenario: &Scenario, world: &World| {
            world.actors[..scenario.roles.len()].iter().all(|actor| actor.token().is_some())
        }),
    ];
    if has_counters {
        all.push(Property::always(UNIQUE_TOKENS, |_, world: &World| {
            all_pairs(world, |a, b| a.lock == b.lock || a.token() != b.token())
        }));
        all.push(Property::always(MONOTONIC_TOKENS, |_, world: &World| is_ordered(world)));
    }
    if has_keys {
        all.push(Property::always(MUTUAL_EXCLUSION, |_, world: &World| {
            let is_held = |actor: &Actor| is_valid(actor) && !is_released(world, actor.lock);
            all_pairs(world, |a, b| a.lock == b.lock || !is_held(a) || !is_held(b))
        }));
        all.push(Property::always(NO_LOCK_AFTER_DONE, |_, world: &World| {
            let is_done = |actor: &Actor| {
                let release_ok =
                    matches!(actor.stage, Stage::Released { release_ok: Some(true), .. });
                actor.marked_done && release_ok
            };
            all_pairs(world, |a, b| a.lock == b.lock || !is_done(a) || !is_valid(b))
        }));
    }
    all
}

/// Whether `holds` is true for every ordered pair of actors that hold or held a lock.
fn all_pairs(world: &World, holds: impl Fn(&Actor, &Actor) -> bool) -> bool {
    let mut holders = world.actors.iter().filter(|actor| actor.token().is_some());
    holders.all(|a| {
        let mut others = world.actors.iter().filter(|actor| actor.token().is_some());
        others.all(|b| std::ptr::eq(a, b) || holds(a, b))
    })
}

fn is_ordered(world: &World) -> bool {
    world.actors.iter().enumerate().all(|(index, earlier)| {
        let mut later = world.actors.iter().filter(|actor| actor.predecessors >> index & 1 == 1);
        later.all(|later| later.token().is_none_or(|token| Some(token) > earlier.token()))
    })
}

const fn is_valid(actor: &Actor) -> bool {
    matches!(actor.stage, Stage::Held { is_valid: true, .. })
}

/// Whether any guard of `lock` has released it. The other guards only detect that when they renew.
fn is_released(world: &World, lock: u8) -> bool {
    let mut guards = world.actors.iter().filter(|actor| actor.lock == lock);
    guards.any(|actor| matches!(actor.stage, Stage::Released { token: Some(_), .. }))
}

const fn renews_ended_lock(actor: &Actor) -> bool {
    actor.renews_ended
        && matches!(actor.stage, Stage::Held { is_valid: true, is_renewed: true, .. })
}
