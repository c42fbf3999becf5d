//! The worlds that are searched, and where each shortcut is refuted.

use redlatch::internals::model::{Count, Leave, Name};

use crate::{
    memo::Memo,
    past::Cue,
    rules,
    shortcut::Shortcut,
    world::{Faults, Role, Scenario},
};

/// A random owner, which is used for one attempt.
const fn random(owner: char, proposal: Count) -> Role {
    Role::Taker { name: Name { owner, id: 0 }, proposal, after: None }
}

/// An attempt of an owner that somebody has chosen.
const fn chosen(id: u8, proposal: Count) -> Role {
    Role::Taker { name: Name { owner: 'a', id }, proposal, after: None }
}

/// The next attempt of the request whose first attempt is the first guard.
const fn next_attempt(id: u8) -> Role {
    Role::Taker { name: Name { owner: 'a', id }, proposal: 1, after: Some(0) }
}

const JOINER: Role = Role::Joiner { owner: 'a' };
const HEIR: Role = Role::Heir { of: 0 };

const OWNERS: [Role; 2] = [random('a', 1), random('b', 1)];
const ATTEMPTS: [Role; 2] = [chosen(1, 1), chosen(2, 1)];
const REQUEST: [Role; 2] = [chosen(1, 1), next_attempt(2)];
const SHARED: [Role; 2] = [chosen(1, 1), JOINER];
const HANDED: [Role; 2] = [chosen(1, 1), HEIR];

const PEACE: Faults = Faults { expiry: false, evictions: 0, repeats: 0, delays: 0 };
const EXPIRY: Faults = Faults { expiry: true, ..PEACE };

/// What the tests search.
pub fn small() -> Vec<Scenario> {
    vec![
        scenario("two owners", &OWNERS, &[0, 0, 1], PEACE),
        scenario("two attempts of one owner", &ATTEMPTS, &[0, 0, 1], PEACE),
        scenario("a lock that is shared", &SHARED, &[0, 0, 1], PEACE),
        Scenario {
            leaves: vec![Leave::Nothing, Leave::Kept],
            ..scenario("a lock that is handed over, or kept for a while", &HANDED, &[0; 3], PEACE)
        },
    ]
}

/// What is searched by default: all of it together takes less than a minute.
pub fn quick() -> Vec<Scenario> {
    let late = Faults { delays: 1, ..PEACE };
    let mut all = small();
    all.extend([
        scenario("two owners; an answer is late", &OWNERS, &[0, 0, 1], late),
        scenario("two owners; keys go early", &OWNERS, &[0; 3], EXPIRY),
        scenario("two attempts of one request", &REQUEST, &[0, 0, 1], PEACE),
        scenario("a lock that is shared; keys go early", &SHARED, &[0; 3], EXPIRY),
        Scenario {
            renewals: 1,
            past: SHARED_BY_TWO,
            ..scenario("a lock that is renewed, once two share it", &SHARED, &[0; 3], PEACE)
        },
        Scenario {
            leaves: vec![Leave::Nothing, Leave::Done],
            ..scenario("work that is done once", &OWNERS, &[0; 3], PEACE)
        },
        Scenario {
            past: HELD_BY_THREE,
            ..scenario(
                "two owners on four nodes, once the first has the lock",
                &OWNERS,
                &[0; 4],
                PEACE,
            )
        },
    ]);
    all
}

/// What takes longer. Not all of it is searched to the end.
pub fn deep() -> Vec<Scenario> {
    let all_faults = Faults { repeats: 1, delays: 1, ..EXPIRY };
    let evictions = Faults { evictions: 1, ..EXPIRY };
    let joined = [chosen(1, 1), chosen(2, 1), JOINER];
    vec![
        scenario(
            "two owners; an answer is late, a command runs twice, keys go early",
            &OWNERS,
            &[0, 0, 1],
            all_faults,
        ),
        scenario("two attempts of one owner; keys go early", &ATTEMPTS, &[0, 0, 1], EXPIRY),
        scenario(
            "two attempts of one owner; keys go early, and a counter",
            &ATTEMPTS,
            &[0; 3],
            evictions,
        ),
        Scenario {
            renewals: 2,
            ..scenario("a lock that is shared and renewed", &SHARED, &[0; 3], PEACE)
        },
        scenario("two attempts of one owner, and a guard that joins one", &joined, &[0; 3], PEACE),
        scenario("two owners on four nodes", &OWNERS, &[0; 4], PEACE),
    ]
}

/// The lock is held on the first three nodes. The fourth has not heard of it.
#[rustfmt::skip]
const HELD_BY_THREE: &[Cue] = {
    use Cue::*;
    &[
        Begin(0), Run(0, 0), Run(0, 1), Run(0, 2), Decide(0),
    ]
};

/// Two nodes have voted with different counters, so that the first is being raised. What was sent to it has a late copy.
#[rustfmt::skip]
const RAISED_LATE: &[Cue] = {
    use Cue::*;
    &[
        Begin(0), Repeat(0, 0), Run(0, 0), Run(0, 1), Decide(0),
    ]
};

/// The lock is held on the first two nodes.
#[rustfmt::skip]
const HELD_BEFORE: &[Cue] = {
    use Cue::*;
    &[
        Begin(0), Run(0, 0), Run(0, 1), Decide(0),
    ]
};

/// Two guards share a lock on all nodes.
#[rustfmt::skip]
const SHARED_BY_TWO: &[Cue] = {
    use Cue::*;
    &[
        Begin(0), Run(0, 0), Run(0, 1), Run(0, 2), Decide(0), Run(0, 0), Look(1, 0), Run(1, 0),
        Run(1, 1), Run(1, 2), Decide(1),
    ]
};

/// A shared lock is released, on the third node first. The other guard renews it before it hears of that.
#[rustfmt::skip]
const RENEWED_BEHIND: &[Cue] = {
    use Cue::*;
    &[
        Begin(0), Run(0, 0), Run(0, 1), Run(0, 2), Decide(0), Run(0, 0), Look(1, 0), Run(1, 0),
        Run(1, 1), Run(1, 2), Decide(1), Go(0), Run(0, 2), Run(0, 2), Renew(1), Run(1, 0),
        Run(1, 1), Run(1, 2),
    ]
};

/// A lock on the first two nodes is shared. The other guard releases it on the first node alone, and somebody else gets the
/// lock there and on the third.
#[rustfmt::skip]
const BESIDE_ANOTHER: &[Cue] = {
    use Cue::*;
    &[
        Begin(0), Run(0, 0), Run(0, 1), Decide(0), Run(0, 0), Look(1, 0), Run(1, 0), Run(1, 1),
        Decide(1), Go(1), Run(1, 0), Begin(2), Run(2, 0), Run(2, 2), Decide(2), Go(2),
    ]
};

/// Where a shortcut goes wrong, and what does not hold there any more. As little else as possible can happen.
pub fn refutation(without: Shortcut) -> (Scenario, &'static str) {
    use Shortcut::*;
    let (roles, counters, faults, harm): (&[Role], _, _, _) = match without {
        ExactRaise => (&OWNERS, [0, 1, 1], Faults { repeats: 1, ..EXPIRY }, rules::UNIQUE),
        AwaitedRaise => (&OWNERS, [0, 1, 0], EXPIRY, rules::UNIQUE),
        RaiseOwn => (&OWNERS, [0, 1, 1], EXPIRY, rules::UNIQUE),
        RaisePresent => (&OWNERS[..1], [0, 1, 1], EXPIRY, rules::GIVEN),
        RaiseAttempt => (&ATTEMPTS, [0, 1, 1], EXPIRY, rules::UNIQUE),
        AttemptId => (&ATTEMPTS, [0, 0, 0], PEACE, rules::OWN),
        RequestId => (&REQUEST, [0, 0, 0], PEACE, rules::OWN),
        EmptyId => (&[random('a', 1), chosen(2, 1)], [0, 0, 0], PEACE, rules::OWN),
        KeptMark => (&HANDED, [0, 0, 0], PEACE, rules::NOBODYS),
        HeldMark => (&SHARED, [0, 0, 1], PEACE, rules::SHARED),
        EndedMark => (&SHARED, [0, 0, 0], PEACE, rules::ENDED),
        ExactToken => (&[chosen(1, 1), JOINER, random('b', 1)], [0, 0, 1], PEACE, rules::ENDED),
        AdoptToken => (&[chosen(1, 1), chosen(2, 1), HEIR], [0, 0, 0], EXPIRY, rules::GIVEN),
        AdoptAttempt => (&[chosen(1, 1), chosen(2, 1), HEIR], [0, 0, 0], PEACE, rules::GIVEN),
    };
    let (leaves, renewals) = match without {
        AttemptId | RequestId | EmptyId => (vec![Leave::Nothing], 0),
        KeptMark => (vec![Leave::Kept], 0),
        EndedMark => (vec![Leave::Nothing], 2),
        ExactToken => (vec![Leave::Nothing], 1),
        _ => (Vec::new(), 0),
    };
    let past = match without {
        ExactRaise => RAISED_LATE,
        AdoptToken => HELD_BEFORE,
        EndedMark => RENEWED_BEHIND,
        ExactToken => BESIDE_ANOTHER,
        _ => &[],
    };
    let memo = Memo::new(counters.len(), Some(without));
    let all = scenario("", roles, &counters, faults);
    let without = Some(without);
    (Scenario { leaves, renewals, without, past, memo, ..all }, harm)
}

fn scenario(title: &'static str, roles: &[Role], counters: &[Count], faults: Faults) -> Scenario {
    Scenario {
        title,
        roles: roles.to_vec(),
        counters: counters.to_vec(),
        faults,
        renewals: 0,
        leaves: vec![Leave::Nothing],
        without: None,
        past: &[],
        memo: Memo::new(counters.len(), None),
    }
}
