//! Classifies a value that was read from a lock's key, which any client may have written.

use super::{
    readers::ReaderList,
    token::{OwnerToken, is_generated_secret},
};

/// The end of a kept key in the form `<owner token>:released`, which is only read.
pub const KEPT_SUFFIX: &str = ":released";

/// The form of a stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueForm {
    /// A list of readers.
    Readers,
    /// It only begins like a list of readers, as the first bytes of a long one do.
    PartialReaders,
    /// A kept or done mark, followed by an owner token that is text. A bitmap can begin with the bytes of a mark too.
    Marked(TokenForm),
    /// A generated owner token, followed by [`KEPT_SUFFIX`].
    Suffixed,
    Plain(TokenForm),
}

/// The form of an owner token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenForm {
    /// Generated, with a holder name.
    Named,
    /// Generated, without a holder name. Applications store UUIDs too.
    Uuid,
    /// Generated as `<host>-<pid>-<random>`, which is only read. An application's `order-1042-<UUID>` has this form too.
    HostAndPid,
    /// 32 hex digits that are not a version 4 UUID, as some other libraries store them.
    HexDigits,
    /// A chosen owner token, another library's token, or application data.
    Other,
}

impl ValueForm {
    pub(crate) fn of(value: &OwnerToken) -> Self {
        if value.is_reader_list() {
            return ReaderList::parse(value).map_or(Self::PartialReaders, |_| Self::Readers);
        }
        if let Some(owner) = value.unmarked() {
            return match TokenForm::of(&owner) {
                TokenForm::Other if is_binary(owner.as_str()) => Self::Plain(TokenForm::Other),
                token => Self::Marked(token),
            };
        }
        let before_suffix = value.as_str().strip_suffix(KEPT_SUFFIX);
        match before_suffix.map(|owner| TokenForm::of(&OwnerToken::from_stored(owner.as_bytes()))) {
            Some(TokenForm::Named | TokenForm::Uuid | TokenForm::HostAndPid) => Self::Suffixed,
            _ => Self::Plain(TokenForm::of(value)),
        }
    }

    /// Whether this version of redlatch writes such values, whatever owner token a caller chooses.
    pub(crate) const fn is_own(self) -> bool {
        matches!(
            self,
            Self::Readers
                | Self::PartialReaders
                | Self::Marked(_)
                | Self::Plain(TokenForm::Named | TokenForm::Uuid)
        )
    }
}

impl TokenForm {
    fn of(token: &OwnerToken) -> Self {
        match token.as_str() {
            _ if token.holder().is_some() => Self::Named,
            text if is_uuid(text) => Self::Uuid,
            text if is_generated_secret(text) => Self::HexDigits,
            text if host_and_pid(text).is_some() => Self::HostAndPid,
            _ => Self::Other,
        }
    }
}

/// Whether the scripts treat `value` as that of a redlatch client. Must match holder.lua, which takes any first byte of 1 for a mark.
pub(crate) fn is_own_in_scripts(value: &OwnerToken) -> bool {
    value.mark().is_some() || ValueForm::of(value).is_own()
}

/// Whether the values of two nodes belong to the same lock. The lists of one shared lock differ, because each node counts the
/// ends of the readers by its own clock.
#[must_use]
pub fn is_same_lock(one: &OwnerToken, other: &OwnerToken) -> bool {
    let is_list = |value: &OwnerToken| value.is_reader_list() && ReaderList::parse(value).is_some();
    one == other || is_list(one) && is_list(other)
}

/// Returns `<host>-<pid>` from an owner token in the form `<host>-<pid>-<random>`, which is only read.
#[must_use]
pub fn host_and_pid(token: &str) -> Option<&str> {
    let (name, secret) = token.rsplit_once('-')?;
    let (host, pid) = name.rsplit_once('-')?;
    let is_number = !pid.is_empty() && pid.bytes().all(|byte| byte.is_ascii_digit());
    (!host.is_empty() && is_number && is_uuid(secret)).then_some(name)
}

/// Whether the stored bytes of `text` include a control character other than white space, or are not UTF-8.
fn is_binary(text: &str) -> bool {
    text.contains(|c: char| {
        c.is_control() && !c.is_whitespace() || c == char::REPLACEMENT_CHARACTER
    })
}

/// Whether `text` is a version 4 UUID without hyphens.
fn is_uuid(text: &str) -> bool {
    is_generated_secret(text)
        && matches!(text.as_bytes()[12..], [b'4', _, _, _, b'8' | b'9' | b'a' | b'b', ..])
}

#[cfg(test)]
mod tests {
    use proptest::{option, prelude::*, sample::select, test_runner::RngSeed};

    use super::{TokenForm::*, ValueForm::*, *};
    use crate::types::token::Mark;

    #[test]
    fn each_value_has_its_form() {
        for (value, form) in [
            ("UUID", Plain(Uuid)),
            ("db1/\u{1}UUID", Plain(Named)),
            ("db-1-4711-UUID", Plain(HostAndPid)),
            ("60b725f10c9c15c70d97880dfe8191b3", Plain(HexDigits)),
            ("\u{1}UUID", Marked(Uuid)),
            ("\u{1}\u{1}worker-7", Marked(Other)),
            ("db1-4711-UUID:released", Suffixed),
            ("readers \u{1}7\nUUID\t1000", Readers),
            ("readers \u{1}7\nUUID", PartialReaders),
            ("v2:released", Plain(Other)),
            ("", Plain(Other)),
            ("\u{1}", Plain(Other)),
            ("\u{1}\u{1}", Plain(Other)),
            ("\u{1}\u{1}\u{1}a", Plain(Other)),
            ("\u{1}\0\u{8}", Plain(Other)),
            ("\u{1}\u{fffd}", Plain(Other)),
            ("\u{1}worker-7\n", Marked(Other)),
        ] {
            let stored = value.replace("UUID", OwnerToken::random().as_str());
            assert_eq!(
                ValueForm::of(&OwnerToken::from_stored(stored.as_bytes())),
                form,
                "{value:?}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn generated_token_is_recognised_with_and_without_mark(
            name in option::of("[a-zü :-]{1,64}"), proposal: Option<u64>, mark in select(&[Mark::Kept, Mark::Done][..]),
        ) {
            let token = OwnerToken::for_attempt(name.as_deref(), proposal, None);
            let form = if name.is_some() { Named } else { Uuid };
            prop_assert_eq!(ValueForm::of(&token), Plain(form));
            prop_assert_eq!(ValueForm::of(&token.marked(mark)), Marked(form));
        }

        #[test]
        fn arbitrary_bytes_are_not_a_generated_token(first in 0..3u8, rest: Vec<u8>) {
            let form = ValueForm::of(&OwnerToken::from_stored(&[&[first], &*rest].concat()));
            prop_assert!(matches!(form, Plain(Other) | Marked(Other)), "{form:?}");
        }
    }
}
