//! Splits a list of node URLs.

use super::{read, redact::is_assignment};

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
