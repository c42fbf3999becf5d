//! Decodes and normalizes setting values.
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

/// Decodes UTF-8, and UTF-16 that begins with a byte order mark.
///
/// # Errors
///
/// Returns a message for any other encoding. The message never quotes the input, which may contain secrets.
pub fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let mut text = match bytes.get(..2) {
        Some([0xff, 0xfe]) => decode_utf16(&bytes, u16::from_le_bytes)?,
        Some([0xfe, 0xff]) => decode_utf16(&bytes, u16::from_be_bytes)?,
        _ if bytes.contains(&0) => {
            return Err(
                "it is binary, or UTF-16 without a byte order mark; save it as UTF-8".into()
            );
        }
        _ => String::from_utf8(bytes).map_err(|error| {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = 1 + valid.iter().filter(|byte| **byte == b'\n').count();
            format!("line {line} is not UTF-8; save it as UTF-8")
        })?,
    };
    if text.starts_with(BYTE_ORDER_MARK) {
        text.remove(0);
    }
    Ok(text)
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
    text.ok_or_else(|| "it is invalid UTF-16; save it as UTF-8".into())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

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

    #[test]
    fn decode_accepts_utf8_and_utf16_and_explains_other_encodings() {
        let decode_utf16 = |mark: &[u8], to_bytes: fn(u16) -> [u8; 2]| {
            [mark.to_vec(), "grün\r\n".encode_utf16().flat_map(to_bytes).collect()].concat()
        };
        for bytes in [
            "grün\r\n".into(),
            decode_utf16(&[0xff, 0xfe], u16::to_le_bytes),
            decode_utf16(&[0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode(bytes).unwrap(), "grün\r\n");
        }
        for (bytes, expected) in [
            (decode_utf16(&[], u16::to_le_bytes), "UTF-16 without"),
            (b"a\nb\ngr\xfcn\n".to_vec(), "line 3 is not UTF-8"),
            (vec![0xff, 0xfe, 0x00, 0xd8], "invalid UTF-16"),
        ] {
            let problem = decode(bytes).unwrap_err();
            assert!(
                problem.contains(expected) && problem.contains("save it as UTF-8"),
                "{problem}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        /// Quoting, padding and UTF-16 do not change a value, unless the value itself starts or ends with white space
        /// or a quote.
        #[test]
        fn value_round_trips_through_quoting_and_encoding(
            value in "[^\\s\"'\u{feff}]([^\u{feff}]{0,20}[^\\s\"'\u{feff}])?",
            quote in select(vec!["", "\"", "'"]),
            before in "\u{feff}?[ \t\r\n]{0,3}",
            after in "[ \t\r\n]{0,3}",
        ) {
            let written = format!("{before}{quote}{value}{quote}{after}");
            prop_assert_eq!(read(&written), Some(&*value));
            let mut decode_utf16 = vec![0xff, 0xfe];
            decode_utf16.extend(written.encode_utf16().flat_map(u16::to_le_bytes));
            let decoded = decode(decode_utf16).unwrap();
            prop_assert_eq!(read(&decoded), Some(&*value));
        }

        #[test]
        fn arbitrary_bytes_are_decoded_or_rejected(bytes in vec(any::<u8>(), 0..40)) {
            if let Ok(text) = decode(bytes) {
                prop_assert!(read(&text).is_none_or(|expected| text.contains(expected)));
            }
        }
    }
}
