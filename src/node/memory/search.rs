//! Finding the locks of a node in memory, by patterns as Redis has them.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::Store;
use crate::{
    rt::lock,
    types::{key::Key, token::OwnerToken},
};

impl Store {
    /// What lies under each of the keys, and how long it still does.
    pub(super) fn find(&self, keys: &[Arc<Key>]) -> Vec<Option<(OwnerToken, Duration)>> {
        let kept = &lock(&self.contents).kept;
        let now = Instant::now();
        keys.iter().map(|key| kept.find(key.lock_name(), now)).collect()
    }

    /// The names of all locks that are like a pattern.
    pub(crate) fn names_like(&self, pattern: &str) -> Vec<String> {
        let kept = &lock(&self.contents).kept;
        let now = Instant::now();
        let held = kept
            .locks
            .iter()
            .filter(|(name, (_, end))| *end > now && is_like(pattern.as_bytes(), name.as_bytes()));
        held.map(|(name, _)| name.clone()).collect()
    }
}

/// Whether the whole text is as the pattern says: `*` any text, `?` any byte, `[a-c]` and `[^a-c]` one of these or none of
/// them, `\` the next byte itself.
fn is_like(pattern: &[u8], text: &[u8]) -> bool {
    match (pattern, text) {
        ([], _) => text.is_empty(),
        ([b'*', rest @ ..], _) => (0..=text.len()).any(|at| is_like(rest, &text[at..])),
        (_, []) => false,
        ([b'?', rest @ ..], [_, text @ ..]) => is_like(rest, text),
        ([b'[', b'^', set @ ..], [byte, text @ ..]) => {
            let (is_in, rest) = find(set, *byte);
            !is_in && is_like(rest, text)
        }
        ([b'[', set @ ..], [byte, text @ ..]) => {
            let (is_in, rest) = find(set, *byte);
            is_in && is_like(rest, text)
        }
        ([b'\\', wanted, rest @ ..] | [wanted, rest @ ..], [byte, text @ ..]) => {
            wanted == byte && is_like(rest, text)
        }
    }
}

/// Whether the byte is in the set, and what comes behind the set's end.
fn find(mut set: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_in = false;
    loop {
        set = match set {
            [] => return (is_in, set),
            [b']', rest @ ..] => return (is_in, rest),
            [b'\\', one, rest @ ..] => {
                is_in |= *one == byte;
                rest
            }
            [from, b'-', to, rest @ ..] => {
                is_in |= (*from.min(to)..=*from.max(to)).contains(&byte);
                rest
            }
            [one, rest @ ..] => {
                is_in |= *one == byte;
                rest
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_those_of_redis() {
        for (pattern, like, unlike) in [
            ("*", &["", "a", "a:b"][..], &[][..]),
            ("app:*", &["app:", "app:k"], &["app", "xapp:k"]),
            ("*a*b", &["ab", "aab", "xaxbxb"], &["ba", "a"]),
            ("h?llo", &["hello", "h*llo"], &["hllo", "heello"]),
            ("h[ae]llo", &["hello", "hallo"], &["hillo"]),
            ("h[^e]llo", &["hallo"], &["hello", "hllo"]),
            ("h[a-c]", &["ha", "hc"], &["hd", "h-"]),
            (r"a\*[\]]", &["a*]"], &["ab]", r"a\*]"]),
        ] {
            for text in like {
                assert!(is_like(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
            for text in unlike {
                assert!(!is_like(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
        }
    }
}
