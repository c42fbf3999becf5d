//! The scenarios to search, and for each omitted rule a scenario that yields a counterexample.

use redlatch::internals::model::{Counter, Identity, ReleaseMark};

use crate::{
    memo::Memo,
    past::ScriptedStep,
    rules,
    shortcut::OmittedRule,
    world::{Faults, Role, Scenario},
};

/// A random owner, which is used for one attempt.
const fn random_owner(owner: char, proposal: Counter) -> Role {
    Role::Acquirer { name: Identity { owner, id: 0 }, proposal, after: None }
}

/// An attempt with a chosen owner token.
const fn explicit_owner(id: u8, proposal: Counter) -> Role {
    Role::Acquirer { name: Identity { owner: 'a', id }, proposal, after: None }
}

/// A retry by the same request, after the attempt of guard 0.
const fn next_attempt(id: u8) -> Role {
    Role::Acquirer { name: Identity { owner: 'a', id }, proposal: 1, after: Some(0) }
}

const JOINER: Role = Role::Joiner { owner: 'a' };
const ADOPTER: Role = Role::Adopter { source: 0 };

const OWNERS: [Role; 2] = [random_owner('a', 1), random_owner('b', 1)];
const ATTEMPTS: [Role; 2] = [explicit_owner(1, 1), explicit_owner(2, 1)];
const REQUEST: [Role; 2] = [explicit_owner(1, 1), next_attempt(2)];
const SHARED: [Role; 2] = [explicit_owner(1, 1), JOINER];
const SHARED_AND_RIVAL: [Role; 3] = [explicit_owner(1, 1), JOINER, random_owner('b', 1)];
const HANDOVER: [Role; 2] = [explicit_owner(1, 1), ADOPTER];

const NO_FAULTS: Faults =
    Faults { expiry: false, deletion: false, evictions: 0, repeats: 0, delays: 0 };
const EXPIRY: Faults = Faults { expiry: true, ..NO_FAULTS };
const DELETION: Faults = Faults { deletion: true, delays: 1, ..NO_FAULTS };

/// The scenarios that the tests search.
pub fn small() -> Vec<Scenario> {
    vec![
        scenario("two owners", &OWNERS, &[0, 0, 1], NO_FAULTS),
        scenario("two attempts of one owner", &ATTEMPTS, &[0, 0, 1], NO_FAULTS),
        scenario("shared lock", &SHARED, &[0, 0, 1], NO_FAULTS),
        Scenario {
            leaves: vec![ReleaseMark::Nothing, ReleaseMark::Kept],
            ..scenario(
                "lock handed over by ticket, or kept for min_hold",
                &HANDOVER,
                &[0; 3],
                NO_FAULTS,
            )
        },
        deleted_lock("lock deleted from a majority, then renewed and healed", &[]),
        shared_against_rival("shared lock on two nodes, healed while a rival tries", 1),
    ]
}

/// A lock that an operator may delete.
fn deleted_lock(title: &'static str, prefix: &'static [ScriptedStep]) -> Scenario {
    let (roles, leaves) = match prefix {
        [] => (&OWNERS[..1], Vec::new()),
        _ => (&OWNERS[..], vec![ReleaseMark::Nothing]),
    };
    Scenario { renewals: 2, leaves, prefix, ..scenario(title, roles, &[0; 3], DELETION) }
}

/// A shared lock on a bare majority. A rival has moved the counter of the third node, and may still win or fail.
fn shared_against_rival(title: &'static str, renewals: u8) -> Scenario {
    let base = scenario(title, &SHARED_AND_RIVAL, &[0, 0, 1], NO_FAULTS);
    Scenario { renewals, prefix: SHARED_AGAINST_RIVAL, ..base }
}

/// The default scenarios, which take less than a minute in total.
pub fn quick() -> Vec<Scenario> {
    let late = Faults { delays: 1, ..NO_FAULTS };
    let mut all = small();
    all.extend([
        deleted_lock("deleted lock that a rival's attempt kept from one node", WON_AGAINST_RIVAL),
        scenario("two owners; one late reply", &OWNERS, &[0, 0, 1], late),
        scenario("two owners; keys expire early", &OWNERS, &[0; 3], EXPIRY),
        scenario("two attempts of one request", &REQUEST, &[0, 0, 1], NO_FAULTS),
        scenario("shared lock; keys expire early", &SHARED, &[0; 3], EXPIRY),
        Scenario {
            renewals: 1,
            prefix: SHARED_BY_TWO,
            ..scenario(
                "shared lock, renewed after both guards hold it",
                &SHARED,
                &[0; 3],
                NO_FAULTS,
            )
        },
        Scenario {
            renewals: 2,
            prefix: MOVED_COUNTER_VERIFIED,
            ..scenario(
                "shared lock that counts a moved counter, and a rival",
                &SHARED_AND_RIVAL,
                &[0, 0, 1],
                NO_FAULTS,
            )
        },
        Scenario {
            leaves: vec![ReleaseMark::Nothing, ReleaseMark::Done],
            ..scenario("two owners; work is marked as done", &OWNERS, &[0; 3], NO_FAULTS)
        },
        Scenario {
            prefix: HELD_ON_THREE,
            ..scenario(
                "two owners on four nodes, after the first has acquired",
                &OWNERS,
                &[0; 4],
                NO_FAULTS,
            )
        },
    ]);
    all
}

/// Larger scenarios. Some of them reach the state limit before the search completes.
pub fn deep() -> Vec<Scenario> {
    let all_faults = Faults { repeats: 1, delays: 1, ..EXPIRY };
    let evictions = Faults { evictions: 1, ..EXPIRY };
    let joined = [explicit_owner(1, 1), explicit_owner(2, 1), JOINER];
    vec![
        scenario(
            "two owners; one late reply, one duplicated command, keys expire early",
            &OWNERS,
            &[0, 0, 1],
            all_faults,
        ),
        scenario("two attempts of one owner; keys expire early", &ATTEMPTS, &[0, 0, 1], EXPIRY),
        scenario(
            "two attempts of one owner; keys expire early, one counter is evicted",
            &ATTEMPTS,
            &[0; 3],
            evictions,
        ),
        Scenario {
            renewals: 2,
            ..scenario("shared lock with two renewals", &SHARED, &[0; 3], NO_FAULTS)
        },
        scenario(
            "two attempts of one owner, and a guard that joins one",
            &joined,
            &[0; 3],
            NO_FAULTS,
        ),
        scenario("two owners on four nodes", &OWNERS, &[0; 4], NO_FAULTS),
        shared_against_rival("shared lock on two nodes, a rival and two renewals", 2),
        Scenario {
            renewals: 2,
            prefix: RENEWED_ON_TWO,
            ..scenario(
                "shared lock, healed after a confirmed renewal, and a rival",
                &SHARED_AND_RIVAL,
                &[0, 0, 1],
                NO_FAULTS,
            )
        },
    ]
}

/// The lock is held on the first three nodes. The acquire has not reached the fourth.
#[rustfmt::skip]
const HELD_ON_THREE: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(0), Run(0, 0), Run(0, 1), Run(0, 2), Decide(0),
    ]
};

/// Two nodes voted with different counters, so the first is being raised. A duplicate of its acquire is in flight.
#[rustfmt::skip]
const RAISED_LATE: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(0), Repeat(0, 0), Run(0, 0), Run(0, 1), Decide(0),
    ]
};

/// The lock is held on the first two nodes.
#[rustfmt::skip]
const HELD_ON_TWO: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(0), Run(0, 0), Run(0, 1), Decide(0),
    ]
};

/// Two guards share a lock on all nodes.
#[rustfmt::skip]
const SHARED_BY_TWO: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(0), Run(0, 0), Run(0, 1), Run(0, 2), Decide(0), Run(0, 0), Adopt(1, 0), Run(1, 0),
        Run(1, 1), Run(1, 2), Decide(1),
    ]
};

/// A shared lock is released, on the third node first. The other guard renews it before it detects the release.
#[rustfmt::skip]
const RENEWED_AFTER_RELEASE: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(0), Run(0, 0), Run(0, 1), Run(0, 2), Decide(0), Run(0, 0), Adopt(1, 0), Run(1, 0),
        Run(1, 1), Run(1, 2), Decide(1), Release(0), Run(0, 2), Run(0, 2), Renew(1), Run(1, 0),
        Run(1, 1), Run(1, 2),
    ]
};

/// A lock on the first two nodes is shared. The second guard's release reaches only the first node, and another owner
/// then acquires the lock on the first and third.
#[rustfmt::skip]
const REACQUIRED_BY_OTHER: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(0), Run(0, 0), Run(0, 1), Decide(0), Run(0, 0), Adopt(1, 0), Run(1, 0), Run(1, 1),
        Decide(1), Release(1), Run(1, 0), Acquire(2), Run(2, 0), Run(2, 2), Decide(2), Release(2),
    ]
};

/// The lock is held on the first two nodes. A rival's attempt has the third, and has not reached the others.
#[rustfmt::skip]
const WON_AGAINST_RIVAL: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(1), Run(1, 2), Acquire(0), Run(0, 0), Run(0, 1), Run(0, 2), Decide(0),
    ]
};

/// Like [`WON_AGAINST_RIVAL`], and a second guard has joined the lock.
#[rustfmt::skip]
const SHARED_AGAINST_RIVAL: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(2), Run(2, 2), Acquire(0), Run(0, 0), Run(0, 1), Run(0, 2), Decide(0), Run(0, 0),
        Run(0, 1), Run(0, 2), Adopt(1, 0), Run(1, 0), Run(1, 1), Run(1, 2), Decide(1),
    ]
};

/// Two guards share a lock on all nodes. The third node has a higher counter, which it reported to the first guard
/// before a majority confirmed that guard's renewal.
#[rustfmt::skip]
const MOVED_COUNTER_VERIFIED: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(0), Run(0, 0), Run(0, 1), Decide(0), Run(0, 2), Run(0, 0), Run(0, 1), Run(0, 2),
        Adopt(1, 0), Run(1, 0), Run(1, 1), Run(1, 2), Decide(1), Renew(0), Run(0, 0), Run(0, 1),
        Run(0, 2),
    ]
};

/// A shared lock is on the first two nodes. The second guard has renewed it there, and found it missing on the third.
#[rustfmt::skip]
const RENEWED_ON_TWO: &[ScriptedStep] = {
    use ScriptedStep::*;
    &[
        Acquire(0), Run(0, 0), Run(0, 1), Decide(0), Run(0, 0), Run(0, 1), Adopt(1, 0), Run(1, 0),
        Run(1, 1), Run(1, 2), Decide(1), Renew(1), Run(1, 0), Run(1, 1), Run(1, 2),
    ]
};

/// Returns a minimal scenario in which omitting the rule violates a property, and that property.
pub fn counterexample_scenario(omitted: OmittedRule) -> (Scenario, &'static str) {
    use OmittedRule::*;
    let (roles, counters, faults, property): (&[Role], _, _, _) = match omitted {
        ExactRaise => (&OWNERS, [0, 1, 1], Faults { repeats: 1, ..EXPIRY }, rules::UNIQUE_TOKENS),
        AwaitedRaise => (&OWNERS, [0, 1, 0], EXPIRY, rules::UNIQUE_TOKENS),
        RaiseOwn => (&OWNERS, [0, 1, 1], EXPIRY, rules::UNIQUE_TOKENS),
        RaisePresent => (&OWNERS[..1], [0, 1, 1], EXPIRY, rules::MAJORITY_GRANT),
        RaiseAttempt => (&ATTEMPTS, [0, 1, 1], EXPIRY, rules::UNIQUE_TOKENS),
        AttemptId => (&ATTEMPTS, [0, 0, 0], NO_FAULTS, rules::NO_FOREIGN_WRITES),
        RequestId => (&REQUEST, [0, 0, 0], NO_FAULTS, rules::NO_FOREIGN_WRITES),
        EmptyId => (
            &[random_owner('a', 1), explicit_owner(2, 1)],
            [0, 0, 0],
            NO_FAULTS,
            rules::NO_FOREIGN_WRITES,
        ),
        KeptMark => (&HANDOVER, [0, 0, 0], NO_FAULTS, rules::MARKS_NOT_REUSED),
        HeldMark => (&SHARED, [0, 0, 1], NO_FAULTS, rules::SHARED_LOCK_CONSISTENT),
        EndedMark => (&SHARED, [0, 0, 0], NO_FAULTS, rules::NO_RENEWAL_AFTER_END),
        ExactToken => (&SHARED_AND_RIVAL, [0, 0, 1], NO_FAULTS, rules::NO_RENEWAL_AFTER_END),
        AdoptToken => (
            &[explicit_owner(1, 1), explicit_owner(2, 1), ADOPTER],
            [0, 0, 0],
            EXPIRY,
            rules::MAJORITY_GRANT,
        ),
        AdoptAttempt => (
            &[explicit_owner(1, 1), explicit_owner(2, 1), ADOPTER],
            [0, 0, 0],
            NO_FAULTS,
            rules::MAJORITY_GRANT,
        ),
        HealConfirmed => (&OWNERS, [0; 3], DELETION, rules::STAYS_DELETED),
        HealUngranted | UnknownGrant => {
            (&OWNERS[..1], [0; 3], DELETION, rules::NO_RENEWAL_AFTER_END)
        }
        MovedCounter | LaterRound => {
            (&SHARED_AND_RIVAL, [0, 0, 1], NO_FAULTS, rules::NO_RENEWAL_AFTER_END)
        }
    };
    let (leaves, renewals) = match omitted {
        AttemptId | RequestId | EmptyId => (vec![ReleaseMark::Nothing], 0),
        KeptMark => (vec![ReleaseMark::Kept], 0),
        EndedMark => (vec![ReleaseMark::Nothing], 2),
        ExactToken | HealConfirmed | MovedCounter => (vec![ReleaseMark::Nothing], 1),
        HealUngranted | UnknownGrant => (Vec::new(), 1),
        LaterRound => (vec![ReleaseMark::Nothing], 2),
        _ => (Vec::new(), 0),
    };
    let prefix = match omitted {
        ExactRaise => RAISED_LATE,
        AdoptToken => HELD_ON_TWO,
        EndedMark => RENEWED_AFTER_RELEASE,
        ExactToken => REACQUIRED_BY_OTHER,
        HealConfirmed => WON_AGAINST_RIVAL,
        MovedCounter => SHARED_AGAINST_RIVAL,
        LaterRound => RENEWED_ON_TWO,
        _ => &[],
    };
    let memo = Memo::new(counters.len(), Some(omitted));
    let base = scenario("", roles, &counters, faults);
    let omitted = Some(omitted);
    (Scenario { leaves, renewals, omitted, prefix, memo, ..base }, property)
}

fn scenario(title: &'static str, roles: &[Role], counters: &[Counter], faults: Faults) -> Scenario {
    Scenario {
        title,
        roles: roles.to_vec(),
        counters: counters.to_vec(),
        faults,
        renewals: 0,
        leaves: vec![ReleaseMark::Nothing],
        omitted: None,
        prefix: &[],
        memo: Memo::new(counters.len(), None),
    }
}
