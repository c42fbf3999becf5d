//! Splits a list of node URLs.
//!
//! A host with only a part of the list can form a majority beside the other hosts, so a list that looks incomplete is
//! refused.

use super::{read, redact::is_assignment};
use crate::error::{Error, Result};

const CUT_SHORT: &str = "the only URL is followed by a comma or a semicolon, so a URL may be missing, as when a shell cuts \
                         the list at a space; write the list without spaces, or remove the separator if there is only one node";
const EMPTY_ENTRY: &str = "the list has two separators in a row, so a URL may be missing, as when a variable is unset; add \
                           the URL, or remove the separator if the list is complete";

/// Where a list comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ListSource {
    /// A variable, an option or any other text that a shell may have cut at a space.
    Value,
    /// A nodes file.
    File,
}

/// Splits a list into URLs, each with the 1-based number of the line on which it starts.
///
/// URLs are separated by commas, semicolons, white space or line endings. A part without `://` is another host of the
/// preceding URL. A `#` at the start of a line or after white space starts a comment.
///
/// # Errors
///
/// [`Error::Config`] if the separators suggest that a URL is missing.
pub fn urls(text: &str, source: ListSource) -> Result<Vec<(usize, String)>> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let Some(list) = read(&text) else { return Ok(Vec::new()) };
    let before = text.find(list).map_or("", |start| &text[..start]);
    let mut urls: Vec<(usize, String)> = Vec::new();
    // The separators since the last part.
    let mut gap = String::new();
    for (line, text) in (1 + before.matches('\n').count()..).zip(list.split('\n')) {
        let mut is_line_start = true;
        for piece in without_comment(text).split_inclusive(',').flat_map(split_urls) {
            let (leading, rest) =
                piece.split_at(piece.find(|c| !is_separator(c)).unwrap_or(piece.len()));
            let part = rest.trim_end_matches(is_separator);
            gap.push_str(leading);
            if part.is_empty() {
                continue;
            }
            let last = urls.last_mut().filter(|(_, url)| !is_line_start || may_continue(url, part));
            match last.filter(|_| !part.contains("://")) {
                // The separators may belong to a password, so they are kept.
                Some((_, url)) => url.extend([if is_line_start { "," } else { &gap }, part]),
                None if count_punctuation(&gap) > 1 => return Err(Error::config(EMPTY_ENTRY)),
                None => urls.push((line, part.to_owned())),
            }
            (gap, is_line_start) = (rest[part.len()..].to_owned(), false);
        }
    }
    match (urls.len(), count_punctuation(&gap)) {
        (_, 2..) => Err(Error::config(EMPTY_ENTRY)),
        (1, 1) if source == ListSource::Value => Err(Error::config(CUT_SHORT)),
        _ => Ok(urls.into_iter().map(|(line, url)| (line, compact_hosts(url))).collect()),
    }
}

fn count_punctuation(gap: &str) -> usize {
    gap.matches([',', ';']).count()
}

/// Leaves a single comma between the hosts of `url`. Its credentials, path and parameters stay as they are.
fn compact_hosts(mut url: String) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
    let hosts = authority.rsplit('@').next().unwrap_or(authority);
    let end = scheme.len() + "://".len() + authority.len();
    let compact = hosts.split(',').map(|host| host.trim_matches(is_separator));
    let compact = compact.filter(|host| !host.is_empty()).collect::<Vec<_>>().join(",");
    url.replace_range(end - hosts.len()..end, &compact);
    url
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

/// Splits after a semicolon or white space, but only where another URL follows. A password may contain a semicolon, and a
/// password with a space must be rejected later, not truncated here.
fn split_urls(mut text: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    while let Some(end) = text
        .match_indices(is_separator)
        .map(|(index, separator)| index + separator.len())
        .find(|end| begins_url(&text[*end..]))
    {
        pieces.push(&text[..end]);
        text = &text[end..];
    }
    pieces.push(text);
    pieces
}

fn is_separator(c: char) -> bool {
    c == ',' || c == ';' || c.is_whitespace()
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
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    fn texts(list: &str) -> Vec<String> {
        urls(list, ListSource::File).unwrap().into_iter().map(|(_, url)| url).collect()
    }

    #[test]
    fn urls_appends_part_without_scheme_to_previous_url() {
        let list = " redis-cluster://ann:p,w@a:1, b:2 ,redis://c,redis-sentinel://d,e/locks,";
        let nodes = ["redis-cluster://ann:p,w@a:1,b:2", "redis://c", "redis-sentinel://d,e/locks"];
        assert_eq!(texts(list), nodes);
        assert_eq!(texts("a:1,redis://b"), ["a:1", "redis://b"]);
        assert_eq!(texts(" ,"), [""; 0]);
    }

    #[test]
    fn urls_does_not_split_inside_password() {
        for url in ["redis://:a;b@c", "redis://:a b@c", "redis://:a#b@c", "redis://:a, b@c"] {
            assert_eq!(texts(url), [url]);
        }
    }

    #[test]
    fn urls_refuses_single_url_before_separator_except_in_file() {
        for list in ["redis://a,", "redis://a ;", ",redis://a,\n", "redis-cluster://a,b, # c"] {
            assert!(urls(list, ListSource::Value).is_err(), "{list}");
            assert_eq!(texts(list).len(), 1, "{list}");
        }
        for list in ["redis://a ", ",redis://a", "redis://a,redis://b,", "redis://a;redis://b;"] {
            assert!(urls(list, ListSource::Value).is_ok(), "{list}");
        }
    }

    #[test]
    fn urls_refuses_empty_entry_before_url_or_end() {
        for list in ["A,,", ",,A", "A,,A", "A, , A", "A;;A", "A,A,,", "A,\n,\nA"] {
            for source in [ListSource::Value, ListSource::File] {
                assert!(urls(&list.replace('A', "redis://a"), source).is_err(), "{list}");
            }
        }
        assert_eq!(texts("redis-cluster://a,,b"), ["redis-cluster://a,b"]);
    }

    #[test]
    fn urls_line_numbers_include_blank_and_comment_lines() {
        let list = "\u{feff}\r\n# ours\r\nredis://a # rack 1\r\n\r\nredis-cluster://b\r\nc #,d\r\n";
        let found = [(3, "redis://a"), (5, "redis-cluster://b,c")];
        assert_eq!(
            urls(list, ListSource::File).unwrap(),
            found.map(|(line, url)| (line, url.to_owned()))
        );
        assert_eq!(
            urls("# one\rredis://a\r", ListSource::File).unwrap(),
            [(2, "redis://a".to_owned())]
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(2_000) })]

        /// `Node::open` gets the same text as without the list.
        #[test]
        fn url_in_list_is_unchanged_whatever_its_password(
            entries in vec((
                select(vec![
                    "redis://:PASSWORD@a", "rediss://PASSWORD:PASSWORD@b:7001/3", "redis-cluster://:PASSWORD@c,d:7000",
                    "redis-sentinel://e,f/locks?sentinel_pass=PASSWORDx", "redis+unix:///run/a.sock?pass=PASSWORD&db=3",
                ]),
                "([,;]|[!\"$'-.0-9:<=>A-C\\[-c{-~]){1,12}",
            ), 1..4),
            between in select(vec![",", ", ", " ", ";", "\n"]),
        ) {
            let known: Vec<_> = entries.iter().map(|(url, password)| url.replace("PASSWORD", password)).collect();
            let found = urls(&known.join(between), ListSource::Value).unwrap();
            prop_assert_eq!(found.into_iter().map(|(_, url)| url).collect::<Vec<_>>(), known);
        }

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
