//! The wire protocol, without I/O. This module encodes commands as calls of Lua scripts; its submodules parse replies
//! and classify errors.
//!
//! The *fence* of a lock is a second key that holds its fencing counter; an unfenced lock has none. A *notice* is the
//! pub/sub message that announces a release to waiters.

pub(crate) mod decode;
pub(crate) mod error;
pub(crate) mod message;
pub(crate) mod resp;
pub(crate) mod script;
mod tls_error;

use redis::{Cmd, Value};

use self::{
    decode::RequestId,
    message::ReleaseMessage,
    resp::{Arguments, pack},
    script::{ACQUIRE, INSPECT, RELEASE, Script, TOUCH},
};
use crate::{
    claim::command::{Command, Identity, KeepMarked, TouchMode},
    types::validity::ceil_millis,
};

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
            Command::Acquire { ttl, proposal } => {
                self.write_script_args(args);
                args.text(owner.as_str()).number(ceil_millis(ttl));
                args.number(proposal).number(fence_ttl(ttl));
                if !id.is_empty() {
                    args.text(&id.to_hex());
                }
            }
            Command::Touch { ttl, token, mode } => {
                let ttl = ttl.unwrap_or_default();
                self.write_script_args(args);
                args.text(owner.as_str()).number(ceil_millis(ttl)).number(token);
                args.number(fence_ttl(ttl)).text(&id.to_hex()).text(touch_mode_arg(mode));
            }
            Command::Release { release_id, keep_marked: keep } => {
                self.write_release_args(release_id, keep, args);
            }
            Command::Inspect => self.write_script_args(args),
        }
        args.number(self.request_id.get());
    }

    /// Writes `EVAL` or `EVALSHA`, the script and its keys.
    fn write_script_args(&self, args: &mut impl Arguments) {
        let key = &self.identity.key;
        let script = script_for(self.command);
        match self.encoding {
            Encoding::EvalSha => args.text("EVALSHA").text(&script.hash),
            Encoding::Eval | Encoding::PlainSet => args.text("EVAL").text(&script.text),
        };
        match key.fence {
            Some(_) => args.text("2").text(key.lock_name()).text(key.fence_name()),
            None => args.text("1").text(key.lock_name()),
        };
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
        args.text(owner.as_str());
        match release_id.and_then(|token| release_message(token, keep, self.route)) {
            Some(message) => args.text(key.channel()).bytes(&message.payload()),
            None => args.text("").text(""),
        };
        let may_repeat = release_id.is_some() && self.route.delivery == Delivery::AtLeastOnce;
        // The script's five optional arguments. The usual release omits them, and so takes the script's fast path.
        if !id.is_empty() || may_repeat || keep.is_some() {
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

/// The notice to publish with a release, if any. A release that keeps the key for `min_hold` is not published, because
/// the key still blocks waiters. A release that marks the key as done is published, because `run_once` waits for that.
fn release_message(
    release_id: u64,
    keep: Option<KeepMarked>,
    route: Route,
) -> Option<ReleaseMessage> {
    let publishes = route.can_publish && keep.is_none_or(KeepMarked::is_published);
    publishes.then_some(ReleaseMessage { release_id, database: route.database })
}

/// The text and the hash of the scripts: acquire, touch, release and inspect.
#[cfg(test)]
pub(crate) fn scripts() -> [(&'static str, &'static str); 4] {
    [&ACQUIRE, &TOUCH, &RELEASE, &INSPECT]
        .map(|script| (script.text.as_str(), script.hash.as_str()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::types::{
        attempt_id::AttemptId,
        key::{FencingConfig, Key},
        token::OwnerToken,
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
