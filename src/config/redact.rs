//! Truncates values for use in messages, so that credentials that ended up in the wrong setting are not shown.

/// The start of a Base64-encoded PEM file (`-----B`), as in a Kubernetes secret.
const BASE64_PEM_START: &str = "LS0tLS1C";

/// Truncates `value` where a secret may begin: as [`redact_prefix`] does, and after a leading `NAME=`.
#[must_use]
pub fn redact(value: &str) -> String {
    let value_start = value.find('=').filter(|_| is_assignment(value)).map(|index| index + 1);
    truncate(value, secret_start(value).into_iter().chain(value_start).min())
}

/// Truncates a key prefix at another setting, URL credentials, a comment or the contents of a PEM file. A prefix such as
/// `env=prod:` stays whole.
#[must_use]
pub fn redact_prefix(prefix: &str) -> String {
    truncate(prefix, secret_start(prefix))
}

fn secret_start(value: &str) -> Option<usize> {
    let after = |marker: &str| value.find(marker).map(|index| index + marker.len());
    let password_start = after(":")
        .filter(|index| value[*index..].contains('@') && !value[*index..].starts_with("//"));
    // Cut at a literal `\n` too, except on Windows, where a backslash separates directories.
    let escaped_line_end = value.find("\\n").filter(|_| cfg!(unix));
    let markers = ["://", " #", "-----BEGIN", BASE64_PEM_START].map(after);
    let ends = [next_setting(value), password_start, escaped_line_end];
    ends.into_iter().chain(markers).flatten().min()
}

/// Whether `text` begins with `NAME=` or `export NAME=`, like a line of an env file.
pub(super) fn is_assignment(text: &str) -> bool {
    let text = text.strip_prefix("export ").unwrap_or(text);
    let rest = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    rest.len() < text.len() && rest.starts_with('=')
}

/// The byte offset at which another setting may begin: a line ending, or white space followed by `NAME=`.
pub(crate) fn next_setting(value: &str) -> Option<usize> {
    value.char_indices().find_map(|(index, c)| {
        let is_line_end = c.is_control() || matches!(c, '\u{2028}' | '\u{2029}');
        let is_separator = c.is_whitespace() && is_assignment(&value[index + c.len_utf8()..]);
        // A line ending with nothing after it hides no secret. Keep it, so that the message shows the stray character.
        (is_separator || is_line_end && !value[index..].trim().is_empty()).then_some(index)
    })
}

/// Replaces everything from byte offset `end` onwards with `…`.
fn truncate(value: &str, end: Option<usize>) -> String {
    let end = end.filter(|end| *end < value.len());
    end.map_or_else(|| value.to_owned(), |end| format!("{}…", &value[..end]))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    #[test]
    fn ordinary_values_are_unchanged() {
        for value in ["app:", "app:\r", "/etc/my certs/ca.pem", "/run/job@1/a=b", "1h 30m", ""] {
            assert_eq!(redact(value), value);
        }
        assert_eq!([redact_prefix("env=prod:"), redact("env=prod:")], ["env=prod:", "env=…"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn secret_is_removed_whatever_surrounds_it(
            before in ".{0,12}",
            secret in select(vec![
                "\nhunter2", "\rhunter2", "\u{2028}hunter2", " A=hunter2", " # hunter2", "redis://hunter2@a",
                "ann:hunter2@a", "-----BEGIN KEY----- hunter2", "LS0tLS1Chunter2",
            ]),
            after in ".{0,12}",
        ) {
            let value = format!("{before}{secret}{after}");
            for shown in [redact(&value), redact_prefix(&value)] {
                prop_assert!(!shown.contains("hunter2") && value.starts_with(shown.trim_end_matches('…')));
            }
        }
    }
}
