//! Normalizes setting values.
//!
//! Depending on the editor, shell, systemd or Docker, the same value can arrive with a byte order mark, a carriage
//! return or quotes.

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Strips surrounding white space and byte order marks, then one pair of quotes. Returns `None` if the rest is empty.
#[must_use]
pub fn read(text: &str) -> Option<&str> {
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == BYTE_ORDER_MARK);
    let unquoted =
        ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    Some(unquoted.unwrap_or(text)).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::select};

    use super::*;

    #[test]
    fn read_strips_bom_white_space_and_quotes() {
        for text in [
            "app:",
            "app:\r\n",
            "\"app:\"\r",
            "'app:'",
            "\u{feff}app:",
            " \t\"app:\" \n",
            "\u{feff}\"app:\"",
        ] {
            assert_eq!(read(text), Some("app:"), "{text:?}");
        }
    }

    #[test]
    fn read_returns_none_for_empty_value() {
        for text in ["", " \r\n", "\"\"", "''\r", "\u{feff}", "\u{feff}\r\n"] {
            assert_eq!(read(text), None, "{text:?}");
        }
    }

    #[test]
    fn read_strips_only_one_matching_pair_of_quotes() {
        for (text, expected) in [
            ("\" app: \"", " app: "),
            ("\"\"app:\"\"", "\"app:\""),
            ("'\"'", "\""),
            ("\"app:", "\"app:"),
            ("\"app:'", "\"app:'"),
            ("\"", "\""),
            ("a\"b\"", "a\"b\""),
        ] {
            assert_eq!(read(text), Some(expected), "{text:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        /// Quoting and padding do not change a value, unless the value itself starts or ends with white space
        /// or a quote.
        #[test]
        fn value_round_trips_through_quoting(
            value in "[^\\s\"'\u{feff}]([^\u{feff}]{0,20}[^\\s\"'\u{feff}])?",
            quote in select(vec!["", "\"", "'"]),
            before in "\u{feff}?[ \t\r\n]{0,3}",
            after in "[ \t\r\n]{0,3}",
        ) {
            let written = format!("{before}{quote}{value}{quote}{after}");
            prop_assert_eq!(read(&written), Some(&*value));
        }

        #[test]
        fn read_returns_part_of_its_input(text in any::<String>()) {
            prop_assert!(read(&text).is_none_or(|value| text.contains(value)));
        }
    }
}
