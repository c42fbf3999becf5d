//! Decodes and normalizes setting values, and splits lists of URLs.
//!
//! Depending on the editor, shell, systemd or Docker, the same value can arrive with a byte order mark, a carriage
//! return or quotes.

use super::redact::is_assignment;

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

/// Splits a list into URLs, each with the 1-based number of the line on which it starts.
///
/// URLs are separated by commas, semicolons, white space or line endings. A part without `://` is another host of the
/// preceding URL. A `#` at the start of a line or after white space starts a comment.
#[must_use]
pub fn urls(text: &str) -> Vec<(usize, String)> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let Some(list) = read(&text) else { return Vec::new() };
    let before = text.find(list).map_or("", |start| &text[..start]);
    let mut urls: Vec<(usize, String)> = Vec::new();
    for (line, text) in (1 + before.matches('\n').count()..).zip(list.split('\n')) {
        let parts = without_comment(text).split(',').flat_map(split_urls);
        let parts =
            parts.map(|part| part.trim_matches(is_separator)).filter(|part| !part.is_empty());
        for (index, part) in parts.enumerate() {
            let last = urls.last_mut().filter(|(_, url)| index > 0 || may_continue(url, part));
            match last.filter(|_| !part.contains("://")) {
                Some((_, url)) => {
                    url.push(',');
                    url.push_str(part);
                }
                None => urls.push((line, part.to_owned())),
            }
        }
    }
    urls
}

/// Whether `line` may add hosts to `url`, the URL on the previous line. A Unix socket URL takes no further hosts, and a
/// stray `NAME=value` line of an env file must not become part of a node's name, because messages show that name.
fn may_continue(url: &str, line: &str) -> bool {
    !is_assignment(line) && !url.contains(":///")
}

fn without_comment(line: &str) -> &str {
    let mut previous = ' ';
    let comment = line.char_indices().find(|(_, c)| {
        let starts_comment = *c == '#' && previous.is_whitespace();
        previous = *c;
        starts_comment
    });
    comment.map_or(line, |(start, _)| &line[..start])
}

/// Splits at a semicolon or white space, but only where another URL follows. A password may contain a semicolon, and a
/// password with a space must be rejected later, not truncated here.
fn split_urls(mut text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    while let Some((end, _)) = text
        .char_indices()
        .find(|(index, c)| is_separator(*c) && begins_url(&text[index + c.len_utf8()..]))
    {
        parts.push(&text[..end]);
        text = text[end..].trim_start_matches(is_separator);
    }
    parts.push(text);
    parts
}

fn is_separator(c: char) -> bool {
    c == ';' || c.is_whitespace()
}

/// Whether `text` starts with `scheme://`. A quoted URL counts too, so that it gets its own error about the quotes.
fn begins_url(text: &str) -> bool {
    let scheme = text.trim_start_matches(['"', '\'']).split_once("://").map(|(scheme, _)| scheme);
    scheme.is_some_and(|scheme| {
        !scheme.is_empty() && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    })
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

    fn texts(list: &str) -> Vec<String> {
        urls(list).into_iter().map(|(_, url)| url).collect()
    }

    #[test]
    fn urls_appends_part_without_scheme_to_previous_url() {
        let list = " redis-cluster://ann:p,w@a:1, b:2 ,,redis://c,redis-sentinel://d,e/locks,";
        let nodes = ["redis-cluster://ann:p,w@a:1,b:2", "redis://c", "redis-sentinel://d,e/locks"];
        assert_eq!(texts(list), nodes);
        assert_eq!(texts("a:1,redis://b"), ["a:1", "redis://b"]);
        assert_eq!(texts(" ,"), [""; 0]);
    }

    #[test]
    fn urls_does_not_split_inside_password() {
        for url in ["redis://:a;b@c", "redis://:a b@c", "redis://:a#b@c", "redis://:a, b@c"] {
            assert_eq!(texts(url), [url.replace(", ", ",")]);
        }
    }

    #[test]
    fn urls_line_numbers_include_blank_and_comment_lines() {
        let list = "\u{feff}\r\n# ours\r\nredis://a # rack 1\r\n\r\nredis-cluster://b\r\nc #,d\r\n";
        let found = [(3, "redis://a"), (5, "redis-cluster://b,c")];
        assert_eq!(urls(list), found.map(|(line, url)| (line, url.to_owned())));
        assert_eq!(urls("# one\rredis://a\r"), [(2, "redis://a".to_owned())]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn urls_returns_same_list_for_any_separator(
            known in vec(select(vec![
                "redis://a", "rediss://ann:p;w@b:7001/3?protocol=resp3", "redis-cluster://:x#y@c,d:7000",
                "redis-sentinel://e,f/locks", "redis+unix:///run/a.sock?db=3",
            ]), 1..5),
            between in vec(select(vec![
                ",", ", ", " ", ";", "; ", " ;", "\n", "\r\n", "\r", ",\r\n", "\t", " # a, redis://x\n", "\n#\n",
            ]), 5),
            quote in select(vec!["", "\"", "'"]),
            mark in "\u{feff}?",
        ) {
            let list: String = known.iter().zip(&between).flat_map(|(url, between)| [*url, between]).collect();
            prop_assert_eq!(texts(&format!("{mark}{quote}{list}{quote}")), known);
        }
    }
}
