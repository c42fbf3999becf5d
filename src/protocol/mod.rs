//! The commands as Lua scripts.

pub(crate) mod decode;
pub(crate) mod error;
pub(crate) mod message;
pub(crate) mod resp;
mod tls_error;

use std::sync::LazyLock;

use redis::{Cmd, Script, Value};

use self::{
    decode::RequestId,
    message::Message,
    resp::{Arguments, pack},
};
use crate::{
    claim::command::{Command, Identity, Keep, TouchMode},
    types::validity::millis,
};

const ACQUIRE_TEXT: &str = include_str!("lua/acquire.lua");
const TOUCH_TEXT: &str = include_str!("lua/touch.lua");
const RELEASE_TEXT: &str = include_str!("lua/release.lua");
const INSPECT_TEXT: &str = include_str!("lua/inspect.lua");

static ACQUIRE: LazyLock<Script> = LazyLock::new(|| Script::new(ACQUIRE_TEXT));
static TOUCH: LazyLock<Script> = LazyLock::new(|| Script::new(TOUCH_TEXT));
static RELEASE: LazyLock<Script> = LazyLock::new(|| Script::new(RELEASE_TEXT));
static INSPECT: LazyLock<Script> = LazyLock::new(|| Script::new(INSPECT_TEXT));

/// How a command is put to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// By its hash: short, but the server may not know it (`NOSCRIPT`).
    Hash,
    /// By its text.
    Text,
    /// Not at all: a plain `SET`, which takes an unfenced lock if that is free, but does not tell whose it is if not.
    Plain,
}

impl Encoding {
    /// How the command is put again, if the reply asks for it.
    pub(crate) fn after(self, reply: Result<&Value, Option<&str>>) -> Option<Self> {
        match (self, reply) {
            // Another's: the script tells whose, also where memory is too short for a lock.
            (Self::Plain, Ok(Value::Nil) | Err(Some("OOM"))) => Some(Self::Hash),
            (Self::Hash, Err(Some("NOSCRIPT"))) => Some(Self::Text),
            _ => None,
        }
    }
}

/// How often a command may reach the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    AtMostOnce,
    /// The connection sends it again by itself if the reply is lost.
    AnyTimes,
}

/// What a command must know of the connection that it goes down.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) delivery: Delivery,
    /// The database that it leads to, as far as that is known.
    pub(crate) database: Option<i64>,
    /// The user may announce releases, as far as that is known.
    pub(crate) announces: bool,
}

/// A command about somebody's key, owner and attempt, as it is put to a server.
pub(crate) struct Encoded<'a> {
    pub(crate) command: Command,
    pub(crate) whose: &'a Identity,
    pub(crate) encoding: Encoding,
    pub(crate) route: Route,
    pub(crate) request_id: RequestId,
}

impl Encoded<'_> {
    /// Writes the command behind others.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        pack(out, |words| self.spell(words));
    }

    /// The command for a connection of the library's.
    pub(crate) fn cmd(&self) -> Cmd {
        let mut cmd = Cmd::new();
        self.spell(&mut cmd);
        cmd
    }

    fn spell(&self, words: &mut impl Arguments) {
        let Identity { key, owner, id } = self.whose;
        let kept_for = |ttl| key.fence.as_ref().map_or(0, |fence| millis(fence.retention_for(ttl)));
        match self.command {
            Command::Acquire { ttl, .. } if self.encoding == Encoding::Plain => {
                words.text("SET").text(key.lock_name()).text(owner.as_str());
                words.text("NX").text("PX").number(millis(ttl));
                return;
            }
            Command::Acquire { ttl, proposal } => {
                self.spell_script(words);
                words.text(owner.as_str()).number(millis(ttl));
                words.number(proposal).number(kept_for(ttl));
                if !id.is_empty() {
                    words.text(&id.to_hex());
                }
            }
            Command::Touch { ttl, token, mode } => {
                let ttl = ttl.unwrap_or_default();
                self.spell_script(words);
                words.text(owner.as_str()).number(millis(ttl)).number(token);
                words.number(kept_for(ttl)).text(&id.to_hex()).text(text_of(mode));
            }
            Command::Release { release_id: announced, keep } => {
                self.spell_release(announced, keep, words)
            }
            Command::Inspect => self.spell_script(words),
        }
        words.number(self.request_id.get());
    }

    /// Names the script and its keys.
    fn spell_script(&self, words: &mut impl Arguments) {
        let key = &self.whose.key;
        let (script, text) = script_of(self.command);
        match self.encoding {
            Encoding::Hash => words.text("EVALSHA").text(script.get_hash()),
            Encoding::Text | Encoding::Plain => words.text("EVAL").text(text),
        };
        match key.fence {
            Some(_) => words.text("2").text(key.lock_name()).text(key.fence_name()),
            None => words.text("1").text(key.lock_name()),
        };
    }

    fn spell_release(
        &self,
        announced: Option<u64>,
        keep: Option<Keep>,
        words: &mut impl Arguments,
    ) {
        let Identity { key, owner, id } = self.whose;
        self.spell_script(words);
        words.text(owner.as_str());
        match announced.and_then(|token| notice(token, keep, self.route)) {
            Some(message) => words.text(key.channel()).bytes(&message.payload()),
            None => words.text("").text(""),
        };
        let again = announced.is_some() && self.route.delivery == Delivery::AnyTimes;
        if !id.is_empty() || again || keep.is_some() {
            words.text(&id.to_hex()).number(key.fence.as_ref().and(announced).unwrap_or_default());
            words.number(keep.map_or(0, |keep| millis(keep.duration)));
            words.text(if again { "again" } else { "" });
            words.text(keep.map_or("", |keep| keep.mark.prefix()));
        }
    }
}

const fn script_of(command: Command) -> (&'static LazyLock<Script>, &'static str) {
    match command {
        Command::Acquire { .. } => (&ACQUIRE, ACQUIRE_TEXT),
        Command::Touch { .. } => (&TOUCH, TOUCH_TEXT),
        Command::Release { .. } => (&RELEASE, RELEASE_TEXT),
        Command::Inspect => (&INSPECT, INSPECT_TEXT),
    }
}

const fn text_of(mode: TouchMode) -> &'static str {
    match mode {
        TouchMode::Raise => "raise",
        TouchMode::Extend => "extend",
        TouchMode::Heal => "heal",
        TouchMode::Adopt => "adopt",
    }
}

/// What a release announces. For what is kept, nobody is woken.
fn notice(token: u64, keep: Option<Keep>, route: Route) -> Option<Message> {
    let tells = route.announces && keep.is_none_or(Keep::is_announced);
    tells.then_some(Message { token, database: route.database })
}

/// The text and the hash of the scripts: acquire, touch, release and inspect.
#[cfg(test)]
pub(crate) fn scripts() -> [(&'static str, &'static str); 4] {
    [
        (ACQUIRE_TEXT, ACQUIRE.get_hash()),
        (TOUCH_TEXT, TOUCH.get_hash()),
        (RELEASE_TEXT, RELEASE.get_hash()),
        (INSPECT_TEXT, INSPECT.get_hash()),
    ]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::types::{
        attempt_id::AttemptId,
        key::{Fencing, Key},
        token::OwnerToken,
    };

    const RANDOM: [&str; 3] = ["'PTTL'", "'TTL'", "'TIME'"];
    const WRITING: [&str; 5] = ["'SET'", "'DEL'", "'PEXPIRE'", "'INCR", "'PUBLISH'"];

    /// Redis 6 with `lua-replicate-commands no` refuses to write after what differs from server to server, unless
    /// the script says first that its writes be replicated.
    #[test]
    fn no_script_writes_after_what_differs_from_server_to_server_without_saying_so_first() {
        for (text, _) in scripts() {
            let code = text.lines().filter(|line| !line.trim_start().starts_with("--"));
            let code: Vec<_> = code.collect();
            // What a script returns at once it does not write after.
            let differs = |line: &&str| !line.contains("return ") && has_one_of(line, &RANDOM);
            let Some(at) = code.iter().position(differs) else { continue };
            let (before, after) = code.split_at(at);
            let says_so = before.iter().any(|line| line.contains("redis.replicate_commands()"));
            let writes = after.iter().any(|line| has_one_of(line, &WRITING));
            assert!(says_so || !writes, "{text}");
        }
    }

    fn has_one_of(line: &str, words: &[&str]) -> bool {
        words.iter().any(|word| line.contains(word))
    }

    #[test]
    fn a_release_names_its_database_and_its_channel_if_it_may() {
        let key = Arc::new(Key::new("", "k".into(), Fencing::default()).unwrap());
        let whose = Identity { key, owner: OwnerToken::random(), id: AttemptId::EMPTY };
        let release = |announces, database| {
            let route = Route { delivery: Delivery::AtMostOnce, database, announces };
            let command = Command::Release { release_id: Some(7), keep: None };
            let mut written = Vec::new();
            let request_id = RequestId::random();
            Encoded { command, whose: &whose, encoding: Encoding::Hash, route, request_id }
                .write(&mut written);
            let text = String::from_utf8(written).unwrap();
            let words: Vec<_> = text.split("\r\n").skip(2).step_by(2).map(str::to_owned).collect();
            [6, 7].map(|at| words[at].clone())
        };
        assert_eq!(release(true, Some(3)), ["{k}:released", "7 3"]);
        assert_eq!(release(true, None), ["{k}:released", "7"]);
        assert_eq!(release(false, Some(3)), ["", ""]);
    }
}
