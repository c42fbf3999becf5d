//! Runs seeded sequences of commands against the Lua scripts on a real server and against [`Keyspace`], and compares
//! the replies, the notices and the stored lock and fence. The simulation and the model run only `Keyspace`, so this
//! test links their results to the scripts.
//!
//! It covers fenced and unfenced locks, readers, turns, attempt IDs, adoption, heals, marks, commands that arrive twice
//! or late, and keys that are evicted. It does not cover server errors, values of other programs or a full list of
//! readers.
//!
//! Keys expire by the test's clock (see `clock.lua`), so all times are compared exactly.

mod removals;
mod server;

use std::{assert_matches, sync::Arc, time::Duration};

use tokio::time::Instant;

use self::{
    removals::REMOVALS,
    server::{Mutation, Server},
};
use super::{AttemptState, Keyspace, LockTarget, StoredFence};
use crate::{
    claim::command::{
        Command, Conflict, Identity, KeepMarked, Notice, Precedence, ReleaseReply, Response,
        TouchMode,
    },
    protocol::{Delivery, scripts},
    simulation::Rng,
    types::{
        attempt_id::AttemptId,
        key::{FencingConfig, Key},
        token::{Mark, OwnerToken},
    },
};

const SEEDS: u64 = 80;
const STEPS: u64 = 250;
/// A time in microseconds, from which fencing tokens and the starts of requests are counted.
const EPOCH: u64 = 1_800_000_000_000_000;
const ONE_SECOND: Duration = Duration::from_secs(1);
const ACQUIRE: Command =
    Command::Acquire { ttl: ONE_SECOND, proposal: EPOCH, precedence: Precedence::Ignore };

/// The clients of a seed. Most rules need several commands in a row from the same few clients, so the groups are small.
const GROUPS: [&[Client]; 4] = {
    use Client::{Chosen, Named, Random, Reader, Unfenced};
    [
        &[Reader, Reader, Reader, Random, Random],
        &[Chosen, Chosen, Named],
        &[Random, Unfenced, Chosen],
        &[Reader, Reader, Random, Named, Chosen, Chosen, Unfenced],
    ]
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Reader,
    /// A writer with a generated owner token.
    Random,
    /// The same, with a holder name.
    Named,
    /// One attempt of the owner that all such clients have in common.
    Chosen,
    Unfenced,
}

impl Client {
    fn identity(self, fencing: FencingConfig) -> Identity {
        let retention = fencing.retention.filter(|_| self != Self::Unfenced);
        let key = Key::new("", "k".into(), FencingConfig { retention }).unwrap();
        let key = Arc::new(if self == Self::Reader { key.into_shared() } else { key });
        let (owner, attempt_id) = match self {
            Self::Chosen => (OwnerToken::new("chosen").unwrap(), AttemptId::random()),
            Self::Named => (OwnerToken::for_attempt(Some("name"), None, None), AttemptId::EMPTY),
            Self::Reader | Self::Random | Self::Unfenced => {
                (OwnerToken::random(), AttemptId::EMPTY)
            }
        };
        Identity { key, owner, attempt_id }
    }
}

/// A server and a keyspace that get the same commands.
struct Pair<'a> {
    server: &'a mut Server,
    mutation: Option<Mutation>,
    keyspace: Keyspace,
    start: Instant,
    now_ms: u64,
}

impl<'a> Pair<'a> {
    fn new(server: &'a mut Server, mutation: Option<Mutation>) -> Self {
        server.clear();
        Self { server, mutation, keyspace: Keyspace::default(), start: Instant::now(), now_ms: 0 }
    }

    /// Returns the response and the notice if both sides agree, and otherwise describes the difference.
    fn execute(
        &mut self,
        identity: &Identity,
        command: Command,
        delivery: Delivery,
    ) -> Result<(Response, Option<Notice>), String> {
        let now = self.start + Duration::from_millis(self.now_ms);
        let target = LockTarget { delivery, ..LockTarget::new(identity, command) };
        let mut expected = self.keyspace.execute(target, command, now);
        hash_lock_id(&mut expected.0);
        let actual = self.server.execute(identity, command, delivery, self.now_ms, self.mutation);
        if actual == expected {
            return Ok(actual);
        }
        Err(format!("script {actual:?}, keyspace {expected:?}"))
    }

    /// Compares the text and the expiry of a fence, of which an inspection shows only a part.
    fn compare_fence(&mut self, name: &str) -> Result<(), String> {
        let expected = self.keyspace.fences.get(name).map(|(fence, expiry)| {
            (fence_text(*fence), u64::try_from((*expiry - self.start).as_millis()).unwrap())
        });
        let expected = expected.filter(|(_, expiry)| *expiry > self.now_ms);
        let actual = self.server.get(name, self.now_ms);
        if actual == expected {
            return Ok(());
        }
        Err(format!("fence of script {actual:?}, of keyspace {expected:?}"))
    }

    fn remove_key(&mut self, name: &str) {
        self.server.remove_key(name);
        self.keyspace.remove_key(name);
    }
}

/// A fence as the scripts store it.
fn fence_text(StoredFence { counter, id, state, has_turn_flag }: StoredFence) -> String {
    let flag = if has_turn_flag { "0" } else { "" };
    let suffix = match (id.to_hex().as_str(), state) {
        ("", AttemptState::Ended) => " ".to_owned(),
        ("", _) => String::new(),
        (id, AttemptState::Started) => format!(" {id}"),
        (id, AttemptState::Held) => format!(" {id}h"),
        (id, AttemptState::Ended) => format!(" {id}x"),
    };
    format!("{flag}{counter}{suffix}")
}

/// Hashes the ID of a blocking lock as holder.lua does. Those of readers and turns are fixed words.
fn hash_lock_id(response: &mut Response) {
    if let Response::Refused { lock_id, .. } = response
        && !["readers", "turn"].contains(&lock_id.as_str())
    {
        *lock_id = redis::Script::new(lock_id).get_hash()[..8].to_owned();
    }
}

#[test]
fn scripts_and_keyspace_agree_on_random_commands() {
    let mut server = Server::start();
    assert_eq!((0..SEEDS).try_for_each(|seed| compare(&mut server, seed, None)), Ok(()));
}

#[test]
fn scripts_and_keyspace_agree_on_strict_lua() {
    let mut server = Server::start().with_strict_lua();
    assert_eq!((0..SEEDS).try_for_each(|seed| compare(&mut server, seed, None)), Ok(()));
}

#[test]
fn comparison_detects_removal_of_each_rule() {
    let mut server = Server::start();
    let is_undetected = |(rule, mutation): &&(&str, Mutation)| {
        assert!(
            scripts().iter().any(|(text, _)| text.contains(mutation.0)),
            "{rule}: no such text"
        );
        (0..SEEDS).all(|seed| compare(&mut server, seed, Some(*mutation)).is_ok())
    };
    let undetected: Vec<_> = REMOVALS.iter().filter(is_undetected).collect();
    assert!(undetected.is_empty(), "{undetected:#?}");
}

#[test]
fn touch_of_done_key_reports_mark_and_holder_name() {
    let touch = Command::Touch { ttl: Some(ONE_SECOND), token: EPOCH, mode: TouchMode::Extend };
    let commands = [ACQUIRE, release(Some(Mark::Done)), touch];
    let (response, _) = last_result(Client::Named, &commands, Delivery::AtMostOnce);
    let Response::Refused { conflict, holder_name, .. } = response else { panic!("{response:?}") };
    assert_eq!((conflict, holder_name.as_deref()), (Conflict::Done, Some("name")));
}

#[test]
fn late_acquire_is_refused_by_key_that_its_attempt_kept() {
    let commands = [ACQUIRE, release(Some(Mark::Kept)), ACQUIRE];
    let (response, _) = last_result(Client::Chosen, &commands, Delivery::AtMostOnce);
    assert_matches!(response, Response::Refused { conflict: Conflict::OtherOwner, .. });
}

#[test]
fn resent_release_succeeds_again_without_second_notice() {
    for client in [Client::Random, Client::Chosen] {
        for mark in [None, Some(Mark::Kept), Some(Mark::Done)] {
            let commands = [ACQUIRE, release(mark), release(mark)];
            assert_eq!(
                last_result(client, &commands, Delivery::AtLeastOnce),
                (Response::Released(ReleaseReply::Deleted), None),
                "{client:?}, {mark:?}"
            );
        }
    }
}

/// The release of the lock that [`ACQUIRE`] takes.
fn release(mark: Option<Mark>) -> Command {
    let keep_marked = mark.map(|mark| KeepMarked { duration: ONE_SECOND, mark });
    Command::Release { release_id: Some(EPOCH), keep_marked }
}

/// Runs one client's commands on both sides, which must agree, and returns the result of the last.
fn last_result(
    client: Client,
    commands: &[Command],
    delivery: Delivery,
) -> (Response, Option<Notice>) {
    let (mut server, identity) = (Server::start(), client.identity(FencingConfig::default()));
    let mut pair = Pair::new(&mut server, None);
    let results = commands.iter().map(|command| pair.execute(&identity, *command, delivery));
    results.collect::<Result<Vec<_>, _>>().unwrap().pop().unwrap()
}

/// Runs the commands of `seed`, each followed by an inspection. The error describes the first difference.
fn compare(server: &mut Server, seed: u64, mutation: Option<Mutation>) -> Result<(), String> {
    let (mut rng, mut pair) = (Rng::new(seed), Pair::new(server, mutation));
    let group = GROUPS[usize::try_from(seed).unwrap() % GROUPS.len()];
    // With the short retention, the fence expires during the run.
    let fencing =
        [FencingConfig::default(), FencingConfig { retention: Some(ONE_SECOND) }][rng.index(2)];
    let identities: Vec<_> = group.iter().map(|client| client.identity(fencing)).collect();
    // Every request has its own start, and the seed decides which is the oldest.
    let starts: Vec<_> =
        (0..).take(group.len()).map(|tie| EPOCH + 10 * rng.below(50) + tie).collect();
    let inspector = Client::Random.identity(fencing);
    let (mut history, mut counter) = (Vec::new(), 0);
    for step in 0..STEPS {
        // Steps of 100 ms often fall exactly on an expiry.
        pair.now_ms += [0, 0, 0, 0, 100, 100, 200, 700][rng.index(8)];
        match rng.below(100) {
            0 => pair.remove_key(inspector.key.lock_name()),
            1 => pair.remove_key(inspector.key.fence_name()),
            _ => {}
        }
        let (client, command, delivery) = if step >= 4 && rng.below(5) == 0 {
            // A recent command arrives again.
            history[history.len() - [1, 1, 2, 4][rng.index(4)]]
        } else {
            let client = rng.index(group.len());
            // The tokens grow slowly, so that some are above the counter and some below. A holder's equals it.
            let is_holder = counter > 0 && rng.below(2) == 0;
            let token = if is_holder { counter } else { EPOCH + step + rng.below(40) };
            let command = random_command(&mut rng, group[client], token, starts[client]);
            (client, command, [Delivery::AtMostOnce, Delivery::AtLeastOnce][rng.index(2)])
        };
        history.push((client, command, delivery));
        let describe = |difference| {
            let kind = group[client];
            format!(
                "seed {seed}, step {step}, client {client} ({kind:?}), {command:?}, {delivery:?}: {difference}"
            )
        };
        pair.execute(&identities[client], command, delivery).map_err(describe)?;
        pair.compare_fence(inspector.key.fence_name()).map_err(describe)?;
        let inspection = pair.execute(&inspector, Command::Inspect, delivery).map_err(describe)?;
        if let (Response::Inspected(state), _) = inspection {
            counter = state.token;
        }
    }
    Ok(())
}

fn random_command(rng: &mut Rng, client: Client, token: u64, since: u64) -> Command {
    let ttl = Duration::from_millis(100 * (1 + rng.below(20)));
    let acquire = |precedence| Command::Acquire { ttl, proposal: token, precedence };
    let touch = |ttl, mode| Command::Touch { ttl, token, mode };
    let release = |release_id, mark: Option<Mark>| {
        let keep_marked = mark.map(|mark| KeepMarked { duration: ttl, mark });
        Command::Release { release_id, keep_marked }
    };
    let is_writer = client != Client::Reader;
    match rng.below(if is_writer { 21 } else { 17 }) {
        0 => acquire(Precedence::Ignore),
        1..=3 => acquire(Precedence::Yield),
        4..=6 => acquire(Precedence::Request { since }),
        7 => touch(None, TouchMode::Raise),
        8 | 9 => touch(Some(ttl), TouchMode::Extend),
        10 | 11 => touch(Some(ttl), TouchMode::Heal),
        12 => release(None, None),
        13..=15 => release(Some(token), None),
        // An unfenced lock has no turn key.
        16 if client != Client::Unfenced => Command::LeaveTurn { since },
        17 => touch(Some(ttl), TouchMode::Adopt),
        18 => release(Some(token), Some(Mark::Kept)),
        19 => release(Some(token), Some(Mark::Done)),
        _ => touch(None, TouchMode::Extend),
    }
}
