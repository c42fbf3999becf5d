//! The wire protocol, without I/O. This module encodes commands as calls of Lua scripts; its submodules parse replies
//! and classify errors.
//!
//! The *fence* of a lock is a second key that holds its fencing counter; an unfenced lock has none. A *notice* is the
//! pub/sub message that announces a release to waiters.

pub(crate) mod cluster_slots;
pub(crate) mod decode;
pub(crate) mod error;
pub(crate) mod message;
pub(crate) mod resp;
pub(crate) mod script;
mod tls_error;

use std::sync::Arc;

use redis::{Cmd, Value};

use self::{
    decode::{RequestId, needs_turn_key},
    error::{Failure, TurnKeyError},
    message::{RECHECK, ReleaseMessage},
    resp::{Arguments, pack},
    script::{ACQUIRE, INSPECT, LEAVE, RELEASE, SHARED, Script, TOUCH},
};
use crate::{
    claim::command::{Command, Identity, KeepMarked, Notice, Precedence, TouchMode},
    types::{key::Key, validity::ceil_millis},
};

/// The `since` argument of an acquire that ignores turns.
const IGNORE_TURNS: u64 = 0;

/// How a command is sent to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// `EVALSHA`. It is short, but fails with `NOSCRIPT` if the server has not cached the script.
    EvalSha,
    /// `EVAL`, with the script's source.
    Eval,
    /// `SET NX` instead of a script. It can acquire an unfenced lock, but does not report who holds a busy one.
    PlainSet,
}

impl Encoding {
    /// The encoding in which to resend the command after `reply` (a value or an error code). `None` if `reply` is
    /// final.
    pub(crate) fn fallback(self, reply: Result<&Value, Option<&str>>) -> Option<Self> {
        match (self, reply) {
            // Resend as a script, which reports who holds the lock, even on a server that is out of memory.
            (Self::PlainSet, Ok(Value::Nil) | Err(Some("OOM"))) => Some(Self::EvalSha),
            (Self::EvalSha, Err(Some("NOSCRIPT"))) => Some(Self::Eval),
            _ => None,
        }
    }
}

/// Whether a command declares the turn key, which records the oldest waiter.
///
/// A script may only use keys that the command declares. But a server may reject the turn key although it accepts the
/// lock and its fence, so an acquire declares the turn key only when it is needed, and is repeated without it after any
/// [`TurnKeyError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnKey {
    Omitted,
    Declared,
    /// The command has just failed with the key, so its repeat ignores turns.
    Rejected(TurnKeyError),
    /// The server is known to reject the key permanently, so the acquire ignores turns.
    Unusable,
}

impl TurnKey {
    /// The choice for the first try of `command`. `is_unusable` is whether the server is known to reject the key.
    pub(crate) const fn for_command(command: Command, is_unusable: bool) -> Self {
        match command {
            Command::Acquire { .. } if is_unusable => Self::Unusable,
            Command::Acquire { precedence: Precedence::Request { .. }, .. }
            | Command::LeaveTurn { .. } => Self::Declared,
            _ => Self::Omitted,
        }
    }

    /// The choice with which to resend the command after `reply`, if that is necessary.
    pub(crate) fn fallback(self, reply: Result<&Value, &Failure>) -> Option<Self> {
        match (self, reply) {
            (Self::Omitted, Ok(reply)) if needs_turn_key(reply) => Some(Self::Declared),
            (Self::Declared, Err(failure)) => failure.turn_key_error().map(Self::Rejected),
            _ => None,
        }
    }
}

/// How often a command may reach the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    AtMostOnce,
    /// The connection resends the command automatically if the reply is lost.
    AtLeastOnce,
}

/// The properties of a connection that affect how a command is encoded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) delivery: Delivery,
    /// The connection's database, if known.
    pub(crate) database: Option<i64>,
    /// Whether a release publishes a notice. Becomes `false` once the Redis user is known to lack the ACL permission.
    pub(crate) can_publish: bool,
}

/// A command with everything needed to encode it. `identity` holds the lock's key, owner token and attempt ID.
pub(crate) struct EncodedCommand<'a> {
    pub(crate) command: Command,
    pub(crate) identity: &'a Identity,
    pub(crate) encoding: Encoding,
    pub(crate) turn_key: TurnKey,
    pub(crate) route: Route,
    pub(crate) request_id: RequestId,
}

impl EncodedCommand<'_> {
    /// Appends the command to `out` in RESP.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        pack(out, |args| self.write_args(args));
    }

    /// Builds the command for a redis-rs connection.
    pub(crate) fn to_cmd(&self) -> Cmd {
        let mut cmd = Cmd::new();
        self.write_args(&mut cmd);
        cmd
    }

    /// The lock's key, if the command declares the turn key too.
    pub(crate) fn key_with_turn(&self) -> Option<Arc<Key>> {
        (self.turn_key == TurnKey::Declared).then(|| self.identity.key.clone())
    }

    fn write_args(&self, args: &mut impl Arguments) {
        let Identity { key, owner, attempt_id: id } = self.identity;
        let fence_ttl =
            |ttl| key.fence.as_ref().map_or(0, |fence| ceil_millis(fence.retention_for(ttl)));
        match self.command {
            Command::Acquire { ttl, .. } if self.encoding == Encoding::PlainSet => {
                args.text("SET").text(key.lock_name()).text(owner.as_str());
                args.text("NX").text("PX").number(ceil_millis(ttl));
                return;
            }
            Command::Acquire { ttl, proposal, precedence } => {
                self.write_script_args(args);
                args.text(owner.as_str()).number(ceil_millis(ttl));
                args.number(proposal).number(fence_ttl(ttl));
                let since = self.since_arg(precedence);
                if !key.is_shared && (since.is_some() || !id.is_empty()) {
                    args.text(&id.to_hex());
                }
                if let Some(since) = since {
                    args.number(since);
                }
            }
            Command::Touch { ttl, token, mode } => {
                let ttl = ttl.unwrap_or_default();
                self.write_script_args(args);
                args.text(owner.as_str()).number(ceil_millis(ttl)).number(token);
                args.number(fence_ttl(ttl));
                if !key.is_shared {
                    args.text(&id.to_hex()).text(touch_mode_arg(mode));
                }
            }
            Command::Release { release_id, keep_marked: keep } => {
                self.write_release_args(release_id, keep, args);
            }
            Command::Inspect => self.write_script_args(args),
            Command::LeaveTurn { since } => {
                self.write_script_args(args);
                self.write_notice_args(args.number(since));
            }
        }
        args.number(self.request_id.get());
    }

    /// The last argument of an acquire, which is absent if it only yields to turns.
    fn since_arg(&self, precedence: Precedence) -> Option<u64> {
        self.identity.key.fence.as_ref()?;
        match (precedence, self.turn_key) {
            (Precedence::Ignore, _) | (_, TurnKey::Rejected(_) | TurnKey::Unusable) => {
                Some(IGNORE_TURNS)
            }
            (Precedence::Yield, _) => None,
            (Precedence::Request { since }, _) => Some(since),
        }
    }

    /// Writes the channel and the notice to publish on it, or two empty arguments.
    fn write_notice_args(&self, args: &mut impl Arguments) {
        let channel = self.identity.key.channel();
        match self.command.notice().filter(|_| self.route.can_publish) {
            Some(Notice::Released { release_id }) => {
                let message = ReleaseMessage { release_id, database: self.route.database };
                args.text(channel).bytes(&message.payload())
            }
            Some(Notice::Recheck) => args.text(channel).text(RECHECK),
            None => args.text("").text(""),
        };
    }

    /// Writes `EVAL` or `EVALSHA`, the script and its keys, and for a reader the name of the command.
    fn write_script_args(&self, args: &mut impl Arguments) {
        let key = &self.identity.key;
        let reader_command = reader_command(self.command).filter(|_| key.is_shared);
        let script = if reader_command.is_some() { &SHARED } else { script_for(self.command) };
        match self.encoding {
            Encoding::EvalSha => args.text("EVALSHA").text(&script.hash),
            Encoding::Eval | Encoding::PlainSet => args.text("EVAL").text(&script.text),
        };
        let turn_name = (self.turn_key == TurnKey::Declared).then(|| key.turn_name()).flatten();
        match (&key.fence, turn_name) {
            (_, Some(turn)) => {
                args.text("3").text(key.lock_name()).text(key.fence_name()).text(&turn)
            }
            (Some(_), None) => args.text("2").text(key.lock_name()).text(key.fence_name()),
            (None, None) => args.text("1").text(key.lock_name()),
        };
        if let Some(reader_command) = reader_command {
            args.text(reader_command);
        }
    }

    /// Writes the call of release.lua up to the request ID. A notice is only published if `release_id` is set.
    fn write_release_args(
        &self,
        release_id: Option<u64>,
        keep: Option<KeepMarked>,
        args: &mut impl Arguments,
    ) {
        let Identity { key, owner, attempt_id: id } = self.identity;
        self.write_script_args(args);
        self.write_notice_args(args.text(owner.as_str()));
        let may_repeat = release_id.is_some() && self.route.delivery == Delivery::AtLeastOnce;
        // The script's five optional arguments. The usual release omits them, and so takes the script's fast path.
        if !key.is_shared && (!id.is_empty() || may_repeat || keep.is_some()) {
            args.text(&id.to_hex()).number(key.fence.as_ref().and(release_id).unwrap_or_default());
            args.number(keep.map_or(0, |keep| ceil_millis(keep.duration)));
            args.text(if may_repeat { "again" } else { "" });
            args.text(keep.map_or("", |keep| keep.mark.prefix()));
        }
    }
}

fn script_for(command: Command) -> &'static Script {
    match command {
        Command::Acquire { .. } => &ACQUIRE,
        Command::Touch { .. } => &TOUCH,
        Command::Release { .. } => &RELEASE,
        Command::Inspect => &INSPECT,
        Command::LeaveTurn { .. } => &LEAVE,
    }
}

/// The first argument of shared.lua, or `None` for a command that is the same for readers and writers.
const fn reader_command(command: Command) -> Option<&'static str> {
    match command {
        Command::Acquire { .. } => Some("acquire"),
        Command::Touch { mode, .. } => Some(touch_mode_arg(mode)),
        Command::Release { .. } => Some("release"),
        Command::Inspect | Command::LeaveTurn { .. } => None,
    }
}

const fn touch_mode_arg(mode: TouchMode) -> &'static str {
    match mode {
        TouchMode::Raise => "raise",
        TouchMode::Extend => "extend",
        TouchMode::Heal => "heal",
        TouchMode::Adopt => "adopt",
    }
}

/// The text and the hash of the scripts: acquire, touch, release, inspect, leave and shared.
#[cfg(test)]
pub(crate) fn scripts() -> [(&'static str, &'static str); 6] {
    [&ACQUIRE, &TOUCH, &RELEASE, &INSPECT, &LEAVE, &SHARED]
        .map(|script| (script.text.as_str(), script.hash.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{
        attempt_id::AttemptId,
        key::FencingConfig,
        token::{Mark, OwnerToken, READERS_PREFIX},
    };

    const NONDETERMINISTIC: [&str; 3] = ["'PTTL'", "'TTL'", "'TIME'"];
    const WRITE_COMMANDS: [&str; 5] = ["'SET'", "'DEL'", "'PEXPIRE'", "'INCR", "'PUBLISH'"];

    /// With `lua-replicate-commands no`, Redis 6 rejects writes after a nondeterministic command, unless the script has
    /// called `redis.replicate_commands()` first.
    #[test]
    fn scripts_enable_effect_replication_before_nondeterministic_writes() {
        for (text, _) in scripts() {
            let code = text.lines().filter(|line| !line.trim_start().starts_with("--"));
            let code: Vec<_> = code.collect();
            // No write can follow a call that is part of a `return` statement.
            let is_nondeterministic =
                |line: &&str| !line.contains("return ") && contains_any(line, &NONDETERMINISTIC);
            let Some(index) = code.iter().position(is_nondeterministic) else { continue };
            let (before, after) = code.split_at(index);
            let replicates_effects =
                before.iter().any(|line| line.contains("redis.replicate_commands()"));
            let writes = after.iter().any(|line| contains_any(line, &WRITE_COMMANDS));
            assert!(replicates_effects || !writes, "{text}");
        }
    }

    #[test]
    fn scripts_and_encoder_agree_on_constants() {
        let quoted = |text: &str| format!("'{}'", text.replace('\u{1}', "\\1"));
        script::assert_constant("IGNORE_TURNS", quoted(&IGNORE_TURNS.to_string()));
        script::assert_constant("KEPT_MARK", quoted(Mark::Kept.prefix()));
        script::assert_constant("DONE_MARK", quoted(Mark::Done.prefix()));
        script::assert_constant("PREFIX", quoted(READERS_PREFIX));
    }

    fn contains_any(line: &str, needles: &[&str]) -> bool {
        needles.iter().any(|needle| line.contains(needle))
    }

    #[test]
    fn release_includes_channel_and_database_if_publish_is_allowed() {
        let key = Arc::new(Key::new("", "k".into(), FencingConfig::default()).unwrap());
        let identity = Identity { key, owner: OwnerToken::random(), attempt_id: AttemptId::EMPTY };
        let release = |can_publish, database| {
            let route = Route { delivery: Delivery::AtMostOnce, database, can_publish };
            let command = Command::Release { release_id: Some(7), keep_marked: None };
            let mut written = Vec::new();
            let request_id = RequestId::random();
            EncodedCommand {
                command,
                identity: &identity,
                encoding: Encoding::EvalSha,
                turn_key: TurnKey::Omitted,
                route,
                request_id,
            }
            .write(&mut written);
            let text = String::from_utf8(written).unwrap();
            let args: Vec<_> = text.split("\r\n").skip(2).step_by(2).map(str::to_owned).collect();
            [6, 7].map(|index| args[index].clone())
        };
        assert_eq!(release(true, Some(3)), ["{k}:released", "7 3"]);
        assert_eq!(release(true, None), ["{k}:released", "7"]);
        assert_eq!(release(false, Some(3)), ["", ""]);
    }
}
