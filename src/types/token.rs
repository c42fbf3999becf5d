//! Owner tokens, fencing tokens and holder names.
//!
//! An owner token proves ownership to Redis. A fencing token lets the protected resource order holders. A holder name
//! is for humans: it proves nothing and is not secret.
//!
//! An owner token is either *generated* for one attempt, or supplied by the caller. A *stamp* is timing data encoded in
//! a generated token's digits. A *mark* is a prefix on the stored owner token of a key that was released but stays in
//! place; see [`Mark`].

use std::{fmt, time::Duration};

use crate::{
    error::{Error, Result},
    rt::random,
    types::stamp::{self, Stamp},
};

/// The character from which marks are built. No owner token starts with it.
const MARK_CHAR: char = '\u{1}';
/// Separates the holder name from the secret. Must match the Lua scripts.
const NAME_SEPARATOR: &str = "/\u{1}";

/// Starts the value of a shared lock. No owner token starts with it. Must match the Lua scripts.
pub(crate) const READERS_PREFIX: &str = "readers \u{1}";

/// Replaces the end of a token that is displayed.
const ELLIPSIS: &str = "…";

const MAX_NAME_CHARS: usize = 64;
const MAX_NAME_BYTES: usize = 128;

/// A number per key that strictly increases from one holder to the next.
///
/// Pass the token to the resource that the lock protects, and have the resource reject any token lower than the highest
/// one it has seen. A holder that has lost the lock without noticing then cannot overwrite its successor's work
/// (Kleppmann, "How to do distributed locking", 2016). The readers of a shared lock need [a different
/// check](crate::guide::correctness#tokens-of-readers).
///
/// Tokens have 16 decimal digits, so store them in a 64-bit integer or a string. In a Redis script, Lua's `tostring`
/// and `cjson` round numbers of that size.
///
/// ```
/// use redlatch::FencingToken;
///
/// let (older, newer) = (FencingToken::new(33), FencingToken::new(34));
/// assert!(older < newer);
/// assert_eq!(newer.get(), 34);
/// assert_eq!(newer.to_string(), "34");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct FencingToken(u64);

impl FencingToken {
    /// Wraps a number, such as one that a resource has stored.
    #[must_use]
    pub const fn new(token: u64) -> Self {
        Self(token)
    }

    /// The token of every unfenced lock: 0, lower than any other.
    ///
    /// It cannot be used to order holders, because all unfenced locks have this same token.
    pub const NONE: Self = Self(0);

    /// Whether this is the token of an unfenced lock.
    ///
    /// ```
    /// use redlatch::FencingToken;
    ///
    /// assert!(FencingToken::NONE.is_none());
    /// assert!(FencingToken::NONE < FencingToken::new(1));
    /// ```
    #[must_use]
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }

    /// Returns the number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the number as a signed integer, for database columns such as `BIGINT`. Every token issued for a lock
    /// fits. Larger numbers, which only [`new`](Self::new) can make, become [`i64::MAX`].
    ///
    /// ```
    /// use redlatch::FencingToken;
    ///
    /// // UPDATE reports SET body = $1, token = $2 WHERE id = $3 AND token <= $2
    /// assert_eq!(FencingToken::new(7).as_i64(), 7);
    /// assert_eq!(FencingToken::new(u64::MAX).as_i64(), i64::MAX);
    /// ```
    #[must_use]
    pub const fn as_i64(self) -> i64 {
        if self.0 > i64::MAX.cast_unsigned() { i64::MAX } else { self.0.cast_signed() }
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> Self {
        token.0
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The value stored under a lock's key, which proves ownership.
///
/// Every acquire generates a fresh random token unless the request supplies one. Anyone who knows the token can
/// [release](crate::LockManager::release) the lock, so `Debug` and `Display` show only its first 8 characters, preceded
/// by the [holder name](crate::LockRequest::holder) if there is one. Use [`as_str`](Self::as_str) for the whole token.
///
/// ```
/// use redlatch::OwnerToken;
///
/// let token = OwnerToken::new("deploy-host-7/4711")?;
/// assert_eq!(token.as_str(), "deploy-host-7/4711");
/// assert_eq!(token.to_string(), "deploy-h…");
/// assert_ne!(OwnerToken::random(), OwnerToken::random());
/// # Ok::<(), redlatch::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(try_from = "String", into = "String")
)]
pub struct OwnerToken(std::sync::Arc<str>);

impl OwnerToken {
    /// Creates a token of 122 random bits from a cryptographically secure generator.
    #[must_use]
    pub fn random() -> Self {
        let mut hex = [0; uuid::fmt::Simple::LENGTH];
        Self((&*random::uuid().simple().encode_lower(&mut hex)).into())
    }

    /// Generates a token for one attempt. With a holder name, the token consists of `{name}/`, U+0001 and random
    /// digits; the U+0001 distinguishes it from caller-supplied tokens.
    ///
    /// `proposal` is the fencing token that the attempt proposes, if the lock is fenced. The digits then include a
    /// [stamp], from which `inspect` can recover the acquisition time and `min_remaining`. `min_remaining` is the
    /// lowest that the key's remaining TTL gets if renewals are on time, or `None` without automatic renewal.
    pub(crate) fn for_attempt(
        holder: Option<&str>,
        proposal: Option<u64>,
        min_remaining: Option<Duration>,
    ) -> Self {
        let mut digits = [0; stamp::DIGITS];
        random::uuid().simple().encode_lower(&mut digits);
        if let Some(proposal) = proposal {
            stamp::write_stamp(&mut digits, proposal, min_remaining);
        }
        let secret = str::from_utf8(&digits).unwrap_or_default();
        match holder {
            Some(name) => Self([name, NAME_SEPARATOR, secret].concat().into()),
            None => Self(secret.into()),
        }
    }

    /// Decodes the token's stamp. Returns `None` if it has no stamp that matches the fencing counter `counter`.
    pub(crate) fn stamp(&self, counter: FencingToken) -> Option<Stamp> {
        let secret = self.name_and_secret().map_or(&*self.0, |(_, secret)| secret);
        stamp::parse(secret, counter.get())
    }

    /// Whether the token has the form of a generated one, and so is unlikely to have been supplied by a caller.
    pub(crate) fn looks_generated(&self) -> bool {
        is_generated_secret(&self.0) || self.name_and_secret().is_some()
    }

    /// Whether the token has the form that `Display` gives to a longer one.
    pub(crate) fn looks_shortened(&self) -> bool {
        self.0.ends_with(ELLIPSIS)
    }

    /// Whether this stored value is that of a shared lock.
    pub(crate) fn is_reader_list(&self) -> bool {
        self.0.starts_with(READERS_PREFIX)
    }

    /// The holder name, if this is a generated token that has one. Ignores a mark. A caller-supplied token has no name,
    /// because any part of it may be secret.
    pub(crate) fn holder(&self) -> Option<&str> {
        self.name_and_secret().map(|(name, _)| name)
    }

    /// Splits a generated token into holder name and random digits. Returns `None` if it has any other form.
    fn name_and_secret(&self) -> Option<(&str, &str)> {
        let owner = self.0.trim_start_matches(MARK_CHAR);
        let (name, secret) = owner.split_once(NAME_SEPARATOR)?;
        (is_holder_name(name) && is_generated_secret(secret)).then_some((name, secret))
    }

    /// Wraps a token of your choice: 1 to 256 bytes that do not begin with U+0001.
    ///
    /// Guards with the same owner token share one lock, so the token must identify its owner uniquely.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the token is empty, longer than 256 bytes, or has a reserved prefix. The prefix U+0001
    /// marks a key that stays in place after its release (for `min_hold`, or because its work is done). The prefix
    /// `readers ` followed by U+0001 marks a shared lock.
    pub fn new(token: impl Into<String>) -> Result<Self> {
        let token = token.into();
        if !(1..=256).contains(&token.len()) {
            let length = token.len();
            return Err(Error::config(format!(
                "an owner token must have 1 to 256 bytes, not {length}"
            )));
        }
        if token.starts_with(MARK_CHAR) {
            return Err(Error::config("an owner token must not begin with U+0001"));
        }
        if token.starts_with(READERS_PREFIX) {
            return Err(Error::config("an owner token must not begin with `readers ` and U+0001"));
        }
        Ok(Self(token.into()))
    }

    /// Returns the whole token. Keep it out of logs.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Wraps a value read from Redis, which any client may have written. Accepts any length and replaces invalid UTF-8.
    pub(crate) fn from_stored(value: &[u8]) -> Self {
        Self(String::from_utf8_lossy(value).into())
    }

    /// The value that the key has if this owner releases it but leaves it in place: this token, prefixed with `mark`.
    ///
    /// No owner token begins with a mark, so the value matches no owner. The scripts' ordinary ownership check
    /// therefore refuses to extend, take over or release the key.
    pub(crate) fn marked(&self, mark: Mark) -> Self {
        Self([mark.prefix(), &*self.0].concat().into())
    }

    /// The mark at the start of a stored value, if any.
    pub(crate) fn mark(&self) -> Option<Mark> {
        [Mark::Done, Mark::Kept].into_iter().find(|mark| self.0.starts_with(mark.prefix()))
    }

    /// The owner token behind the mark, or `None` unless the value consists of a mark and an owner token.
    pub(crate) fn unmarked(&self) -> Option<Self> {
        Self::new(self.0.strip_prefix(self.mark()?.prefix())?).ok()
    }
}

/// Whether `text` has the form of a generated token's secret: 32 lowercase hex digits.
pub(super) fn is_generated_secret(text: &str) -> bool {
    let is_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    text.len() == uuid::fmt::Simple::LENGTH && text.bytes().all(is_hex)
}

/// Why a released key stays in place without an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The key is kept only because the lock's minimum hold time (`min_hold`) has not passed yet.
    Kept,
    /// The work that the lock protected is complete.
    Done,
}

impl Mark {
    /// The prefix in front of the owner token. Must match the Lua scripts.
    pub(crate) const fn prefix(self) -> &'static str {
        match self {
            Self::Kept => "\u{1}",
            Self::Done => "\u{1}\u{1}",
        }
    }
}

impl fmt::Display for OwnerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = match self.name_and_secret() {
            Some((name, secret)) => {
                write!(f, "{name}/")?;
                secret
            }
            None => &self.0,
        };
        let shown_len = secret.char_indices().nth(8).map_or(secret.len(), |(end, _)| end);
        f.write_str(&secret[..shown_len])?;
        if shown_len < secret.len() { f.write_str(ELLIPSIS) } else { Ok(()) }
    }
}

impl fmt::Debug for OwnerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OwnerToken({self})")
    }
}

impl TryFrom<String> for OwnerToken {
    type Error = Error;

    fn try_from(token: String) -> Result<Self> {
        Self::new(token)
    }
}

impl From<OwnerToken> for String {
    fn from(token: OwnerToken) -> Self {
        token.as_str().to_owned()
    }
}

/// Rejects a name that cannot be embedded in an owner token or a log line.
pub(crate) fn check_holder_name(name: &str) -> Result<()> {
    if is_holder_name(name) {
        return Ok(());
    }
    // Do not echo the name: it may be long, or contain terminal escape sequences.
    Err(Error::config(format!(
        "a holder's name must have 1 to {MAX_NAME_CHARS} characters, at most {MAX_NAME_BYTES} bytes, and neither a control \
         character nor a slash"
    )))
}

/// Whether `text` is valid as a holder name.
pub(crate) fn is_holder_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len())
        && text.chars().count() <= MAX_NAME_CHARS
        && !text.contains(|c: char| c == '/' || c.is_control())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_tokens_are_32_hex_digits() {
        let token = OwnerToken::random();
        assert_eq!(token.as_str().len(), 32);
        assert!(token.as_str().bytes().all(|byte| byte.is_ascii_hexdigit()));
        assert!(token.looks_generated());
        assert_eq!(String::from(token.clone()), token.as_str());
        assert!(!OwnerToken::new("worker-7").unwrap().looks_generated());
    }

    #[test]
    fn display_and_debug_show_only_first_eight_characters() {
        let token = OwnerToken::new("äöüäöüäöüäöü").unwrap();
        assert_eq!(token.to_string(), "äöüäöüäö…");
        assert_eq!(format!("{token:?}"), "OwnerToken(äöüäöüäö…)");
        assert_eq!(OwnerToken::new("short").unwrap().to_string(), "short");
    }

    #[test]
    fn named_token_shows_holder_and_eight_characters_of_secret() {
        let token = OwnerToken::for_attempt(Some("db1-4711"), Some(7), None);
        let (name, secret) = token.as_str().split_once("/\u{1}").unwrap();
        assert_eq!((name, token.holder()), ("db1-4711", Some("db1-4711")));
        assert!(token.looks_generated());
        assert_eq!(token.to_string(), format!("db1-4711/{}…", &secret[..8]));
        assert!(!format!("{token:?}").contains(&secret[..9]));
        assert_eq!(token.marked(Mark::Kept).holder(), Some("db1-4711"));
        assert_eq!(OwnerToken::new(token.as_str()).unwrap(), token, "a named token is valid input");
        assert!(OwnerToken::for_attempt(Some(&"ü".repeat(64)), None, None).as_str().len() <= 256);
    }

    #[test]
    fn tokens_not_in_generated_form_have_no_holder() {
        let secret = OwnerToken::random();
        let secret = secret.as_str();
        let others = [
            secret.to_owned(),
            format!("a/{secret}"),
            format!("a\u{1}{secret}"),
            format!("/\u{1}{secret}"),
            format!("a/b/\u{1}{secret}"),
            format!("a/\u{1}{secret}0"),
            format!("a/\u{1}{}", secret.to_uppercase().replace(char::is_numeric, "A")),
            format!("{}/\u{1}{secret}", "x".repeat(65)),
        ];
        for other in others {
            let token = OwnerToken::new(other).unwrap();
            assert_eq!(token.holder(), None, "{:?}", token.as_str());
        }
    }

    #[test]
    fn tokens_have_1_to_256_bytes() {
        assert!(OwnerToken::new("").unwrap_err().is_config());
        assert!(OwnerToken::new("x".repeat(256)).is_ok());
        assert!(OwnerToken::new("x".repeat(257)).unwrap_err().is_config());
    }

    #[test]
    fn marked_value_is_rejected_as_owner_token() {
        for mark in [Mark::Kept, Mark::Done] {
            let marked = OwnerToken::new("us").unwrap().marked(mark);
            assert!(OwnerToken::new(marked.as_str()).unwrap_err().is_config());
            assert_eq!(
                (marked.mark(), marked.unmarked()),
                (Some(mark), OwnerToken::new("us").ok())
            );
        }
        assert_eq!(OwnerToken::new("us").unwrap().unmarked(), None);
    }

    #[test]
    fn holder_names_have_1_to_64_characters_and_at_most_128_bytes() {
        for good in ["a", "pod 7", "db1.example-4711", "Zürich", &"x".repeat(64), &"ü".repeat(64)]
        {
            assert!(check_holder_name(good).is_ok(), "{good}");
        }
        for bad in ["", &"x".repeat(65), &"€".repeat(43), "a/b", "a\nb", "a\u{1}", "a\u{85}b"] {
            assert!(check_holder_name(bad).unwrap_err().is_config(), "{bad}");
        }
    }
}
