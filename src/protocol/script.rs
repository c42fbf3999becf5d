//! The Lua scripts, in the form in which they are sent.

use std::sync::LazyLock;

// The functions that several scripts have in common.
const TURN: &str = include_str!("lua/turn.lua");
const HOLDER: &str = include_str!("lua/holder.lua");

pub(super) static ACQUIRE: LazyLock<Script> =
    LazyLock::new(|| Script::new(&[TURN, HOLDER, include_str!("lua/acquire.lua")].concat()));
pub(super) static SHARED: LazyLock<Script> =
    LazyLock::new(|| Script::new(&[TURN, HOLDER, include_str!("lua/shared.lua")].concat()));
pub(super) static TOUCH: LazyLock<Script> =
    LazyLock::new(|| Script::new(&[HOLDER, include_str!("lua/touch.lua")].concat()));
pub(super) static RELEASE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("lua/release.lua")));
pub(super) static INSPECT: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("lua/inspect.lua")));
pub(super) static LEAVE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("lua/leave.lua")));
pub(crate) static CHECK_ACL: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("lua/check_acl.lua")));

pub(crate) struct Script {
    /// The source without comments, blank lines and indentation. On a cluster, every release sends this text.
    pub(crate) text: String,
    /// The SHA-1 of `text`, for `EVALSHA`.
    pub(super) hash: String,
}

impl Script {
    fn new(source: &str) -> Self {
        let lines = source.lines().map(str::trim);
        let code: Vec<_> =
            lines.filter(|line| !line.is_empty() && !line.starts_with("--")).collect();
        let text = code.join("\n");
        Self { hash: redis::Script::new(&text).get_hash().to_owned(), text }
    }
}

/// The name and the source text of each constant that a script declares, as in `local A, B = 1, 'b'`.
#[cfg(test)]
fn constants() -> Vec<(&'static str, &'static str)> {
    let lines = super::scripts().into_iter().flat_map(|(text, _)| text.lines());
    lines
        .filter_map(|line| line.strip_prefix("local ")?.split_once(" = "))
        .flat_map(|(names, values)| names.split(", ").zip(values.split(", ")))
        .filter(|(name, _)| !name.contains(char::is_lowercase))
        .collect()
}

/// Asserts that some script declares the constant `name`, and that all that do give it the value `expected`.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_constant(name: &str, expected: impl std::fmt::Display) {
    let mut values: Vec<_> = constants()
        .into_iter()
        .filter(|(other, _)| *other == name)
        .map(|(_, value)| value)
        .collect();
    values.dedup();
    assert_eq!(values, [expected.to_string()], "{name}");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each script declares only the constants that it uses, because every declaration costs the server time.
    #[test]
    fn constant_has_same_value_in_all_scripts() {
        for (name, value) in constants() {
            assert_constant(name, value);
        }
    }

    #[test]
    fn patterns_match_turn_flag() {
        let flag = '0';
        assert_constant("TURN_FLAG", format!("'{flag}'"));
        assert_constant("TURN_FLAG_PATTERN", format!("'^({flag})%d'"));
        assert_constant("AFTER_TURN_FLAG_PATTERN", format!("'^{flag}(%d.*)'"));
    }

    #[test]
    fn comments_and_indentation_are_removed() {
        let script =
            Script::new("-- Header\r\n\r\nif a then\r\n  -- Why\r\n  return -1\r\nend\r\n");
        assert_eq!(script.text, "if a then\nreturn -1\nend");
    }

    #[test]
    fn sent_scripts_contain_no_comments() {
        for script in [&ACQUIRE, &SHARED, &TOUCH, &RELEASE, &INSPECT, &LEAVE, &CHECK_ACL] {
            assert!(!script.text.contains("--"), "{}", script.text);
        }
    }
}
