//! Text as it was meant. Editors, shells, systemd and Docker write and read the same line differently: with a byte order
//! mark, a carriage return, or quotes.
//!
//! Lists of URLs.

use super::redact::is_assignment;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The text without a byte order mark, white space at its ends and one pair of quotes. `None`: nothing is left.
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
/// What is wrong with any other encoding, in words that repeat nothing of the text.
pub fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let mut text = match bytes.get(..2) {
        Some([0xff, 0xfe]) => utf16(&bytes, u16::from_le_bytes)?,
        Some([0xfe, 0xff]) => utf16(&bytes, u16::from_be_bytes)?,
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

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
    text.ok_or_else(|| "it is damaged UTF-16; save it as UTF-8".into())
}

/// The URLs in a text, each with the number of the line in which it begins.
///
/// Commas, semicolons, white space and line ends may stand between them. A part without `://` is one more server of the
/// URL before it. A `#` at the start of a line or behind white space begins a comment.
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

/// Whether a new line may add servers to a URL. A stray line of an env file must not become part of a node's name, which
/// messages show.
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

/// Takes URLs apart that no comma separates. Only where another begins: a password may hold a semicolon, and one with a
/// space must be refused, not cut.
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

/// Also one in quotes, which are then named as its fault.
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
    fn spellings_of_a_value_are_one_value() {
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
    fn what_is_empty_is_not_set() {
        for text in ["", " \r\n", "\"\"", "''\r", "\u{feff}", "\u{feff}\r\n"] {
            assert_eq!(read(text), None, "{text:?}");
        }
    }

    #[test]
    fn of_quotes_one_pair_goes_and_what_is_in_them_stays() {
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
    fn an_encoding_is_read_or_named() {
        let utf16 = |mark: &[u8], to_bytes: fn(u16) -> [u8; 2]| {
            [mark.to_vec(), "grün\r\n".encode_utf16().flat_map(to_bytes).collect()].concat()
        };
        for bytes in [
            "grün\r\n".into(),
            utf16(&[0xff, 0xfe], u16::to_le_bytes),
            utf16(&[0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode(bytes).unwrap(), "grün\r\n");
        }
        for (bytes, expected) in [
            (utf16(&[], u16::to_le_bytes), "UTF-16 without"),
            (b"a\nb\ngr\xfcn\n".to_vec(), "line 3 is not UTF-8"),
            (vec![0xff, 0xfe, 0x00, 0xd8], "damaged"),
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

        /// However a value is written down, it is read as itself, unless it has white space or quotes at its own ends.
        #[test]
        fn a_value_survives_its_way(
            value in "[^\\s\"'\u{feff}]([^\u{feff}]{0,20}[^\\s\"'\u{feff}])?",
            quote in select(vec!["", "\"", "'"]),
            before in "\u{feff}?[ \t\r\n]{0,3}",
            after in "[ \t\r\n]{0,3}",
        ) {
            let written = format!("{before}{quote}{value}{quote}{after}");
            prop_assert_eq!(read(&written), Some(&*value));
            let mut utf16 = vec![0xff, 0xfe];
            utf16.extend(written.encode_utf16().flat_map(u16::to_le_bytes));
            let decoded = decode(utf16).unwrap();
            prop_assert_eq!(read(&decoded), Some(&*value));
        }

        #[test]
        fn any_bytes_are_text_or_are_refused(bytes in vec(any::<u8>(), 0..40)) {
            if let Ok(text) = decode(bytes) {
                prop_assert!(read(&text).is_none_or(|expected| text.contains(expected)));
            }
        }
    }

    fn texts(list: &str) -> Vec<String> {
        urls(list).into_iter().map(|(_, url)| url).collect()
    }

    #[test]
    fn a_part_without_a_scheme_belongs_to_the_node_before_it() {
        let list = " redis-cluster://ann:p,w@a:1, b:2 ,,redis://c,redis-sentinel://d,e/locks,";
        let nodes = ["redis-cluster://ann:p,w@a:1,b:2", "redis://c", "redis-sentinel://d,e/locks"];
        assert_eq!(texts(list), nodes);
        assert_eq!(texts("a:1,redis://b"), ["a:1", "redis://b"]);
        assert_eq!(texts(" ,"), [""; 0]);
    }

    #[test]
    fn a_password_is_never_cut() {
        for url in ["redis://:a;b@c", "redis://:a b@c", "redis://:a#b@c", "redis://:a, b@c"] {
            assert_eq!(texts(url), [url.replace(", ", ",")]);
        }
    }

    #[test]
    fn lines_are_counted_from_the_start_of_the_text() {
        let list = "\u{feff}\r\n# ours\r\nredis://a # rack 1\r\n\r\nredis-cluster://b\r\nc #,d\r\n";
        let found = [(3, "redis://a"), (5, "redis-cluster://b,c")];
        assert_eq!(urls(list), found.map(|(line, url)| (line, url.to_owned())));
        assert_eq!(urls("# one\rredis://a\r"), [(2, "redis://a".to_owned())]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn whatever_stands_between_urls_they_are_the_same(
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
