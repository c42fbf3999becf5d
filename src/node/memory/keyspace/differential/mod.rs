//! Runs seeded sequences of commands against the Lua scripts on a real server and against [`Keyspace`], and compares
//! the replies, the notices and the stored lock. The simulation runs only `Keyspace`, so this test links its results to
//! the scripts. It covers fenced locks, readers and turns, but not attempt IDs, adoption or marked keys.
//!
//! Keys expire by the test's clock (see `clock.lua`), so all times are compared exactly.

mod server;

use std::{sync::Arc, time::Duration};

use self::server::{Mutation, Server};
use super::{Keyspace, LockTarget};
use crate::{
    claim::command::{Command, Identity, Notice, Precedence, Response, TouchMode},
    protocol::scripts,
    rt::clock,
    simulation::Rng,
    types::{
        attempt_id::AttemptId,
        key::{FencingConfig, Key},
        token::OwnerToken,
    },
};

const SEEDS: u64 = 20;
const STEPS: u64 = 250;
/// A time in microseconds, from which fencing tokens and the starts of requests are counted.
const EPOCH: u64 = 1_800_000_000_000_000;

/// Each entry removes one rule from the scripts.
#[rustfmt::skip]
const REMOVALS: [(&str, Mutation); 20] = [
    ("a writer refuses a reader",
        ("if is_exclusive then", "if is_exclusive and mode == 'acquire' then value = false elseif is_exclusive then")),
    ("a writer refuses a heal",
        ("if is_exclusive then", "if is_exclusive and mode == 'heal' then value = false elseif is_exclusive then")),
    ("a release needs its own line",
        ("if not own_end then return {request_id, is_exclusive",
            "own_end = own_end or 0 if false then return {0, nil")),
    ("a release keeps the other lines", ("if lines == '' then", "if true then")),
    ("the key lasts as long as the last lease", ("new_end < last_end(lines) and", "false and")),
    ("the key lasts no longer", ("lock_key) + shift", "lock_key) + math.max(shift, 0)")),
    ("expired lines are dropped", ("first_line_after(value, now - 1)", "first_line_after(value, 0)")),
    ("an extend never shortens", ("math.max(own_end or 0, now + ttl)", "mode == 'raise' and own_end or now + ttl")),
    ("an extend never adds a line",
        ("mode == 'raise' or mode == 'extend'", "mode == 'raise' or mode == 'extend' and not value")),
    ("a token is above the floor", ("floor + 1", "floor + 0")),
    ("a heal raises the floor", ("math.max(floor, token - 1)", "floor")),
    ("a reader raises the counter", ("'%.0f', math.max(counter, token)", "'%.0f', counter")),
    ("a reader never lowers the counter", ("'%.0f', math.max(counter, token)", "'%.0f', token")),
    ("writers yield", ("check_turn(turn_key, since, 'w', true)", "nil, turn_flag, false")),
    ("readers yield", ("check_turn(turn_key, since, 'r', not value)", "nil, turn_flag, false")),
    ("the fence is flagged", ("'0' .. fence", "fence")),
    ("a writer's renewal keeps the flag", ("'0' .. new_fence", "new_fence")),
    ("a reader keeps the flag", ("new_fence = turn_flag .. string", "new_fence = string")),
    ("only an older waiter takes the turn over", ("tonumber(since) <= tonumber(first)", "true")),
    ("an unused turn is shortened", ("pttl <= GRACE_MS or not is_free", "true")),
];

#[test]
fn scripts_and_keyspace_agree_on_random_commands() {
    let mut server = Server::start();
    assert_eq!((0..SEEDS).find_map(|seed| find_difference(&mut server, seed, None)), None);
}

#[test]
fn comparison_detects_removal_of_each_rule() {
    let mut server = Server::start();
    let is_undetected = |(rule, mutation): &(&str, Mutation)| {
        assert!(
            scripts().iter().any(|(text, _)| text.contains(mutation.0)),
            "{rule}: no such text"
        );
        (0..SEEDS).all(|seed| find_difference(&mut server, seed, Some(*mutation)).is_none())
    };
    assert_eq!(REMOVALS.into_iter().filter(is_undetected).collect::<Vec<_>>(), []);
}

/// Runs the commands of `seed`, each followed by an inspection, and describes the first difference.
fn find_difference(server: &mut Server, seed: u64, mutation: Option<Mutation>) -> Option<String> {
    server.clear();
    let (mut rng, mut keyspace) = (Rng::new(seed), Keyspace::default());
    let clients = [true, true, true, false, false].map(identity);
    let (start, mut now_ms) = (clock::now(), 0);
    for step in 0..STEPS {
        // Steps of 100 ms often fall exactly on an expiry.
        now_ms += [0, 0, 0, 0, 100, 100, 200, 700][rng.index(8)];
        let client = rng.index(clients.len());
        let identity = &clients[client];
        // Every request has its own start, and the seed decides which is the oldest.
        let since = EPOCH + (client as u64 + seed) * (1 + seed % 4) % 5;
        let command = random_command(&mut rng, step, since);
        for call in [command, Command::Inspect] {
            let now = start + Duration::from_millis(now_ms);
            let expected = comparable(keyspace.execute(LockTarget::new(identity, call), call, now));
            let actual = comparable(server.execute(identity, call, now_ms, mutation));
            if actual != expected {
                return Some(format!(
                    "seed {seed}, step {step}, client {client}, {command:?}: script {actual:?}, keyspace {expected:?}"
                ));
            }
        }
    }
    None
}

fn identity(is_reader: bool) -> Identity {
    let key = Key::new("", "k".into(), FencingConfig::default()).unwrap();
    let key = Arc::new(if is_reader { key.into_shared() } else { key });
    Identity { key, owner: OwnerToken::random(), attempt_id: AttemptId::EMPTY }
}

fn random_command(rng: &mut Rng, step: u64, since: u64) -> Command {
    let ttl = Duration::from_millis(100 * (1 + rng.below(20)));
    // The tokens grow slowly, so that some are above the counter and some below.
    let token = EPOCH + step + rng.below(40);
    let acquire = |precedence| Command::Acquire { ttl, proposal: token, precedence };
    let touch = |ttl, mode| Command::Touch { ttl, token, mode };
    match rng.below(16) {
        0 => acquire(Precedence::Ignore),
        1..=3 => acquire(Precedence::Yield),
        4..=6 => acquire(Precedence::Request { since }),
        7 => touch(None, TouchMode::Raise),
        8 | 9 => touch(Some(ttl), TouchMode::Extend),
        10 => touch(Some(ttl), TouchMode::Heal),
        11 => Command::Release { release_id: None, keep_marked: None },
        12..=14 => Command::Release { release_id: Some(token), keep_marked: None },
        _ => Command::LeaveTurn { since },
    }
}

/// Removes the ID of a blocking lock, which is opaque and which only the scripts hash.
fn comparable(mut result: (Response, Option<Notice>)) -> (Response, Option<Notice>) {
    if let Response::Refused { lock_id, .. } = &mut result.0 {
        lock_id.clear();
    }
    result
}
