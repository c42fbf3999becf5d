//! Lists of URLs.

use super::{redact::is_assignment, text::read};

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
        let parts = without_comment(text).split(',').flat_map(apart);
        let parts = parts.map(|part| part.trim_matches(is_between)).filter(|part| !part.is_empty());
        for (position, part) in parts.enumerate() {
            let last = urls.last_mut().filter(|(_, url)| position > 0 || may_continue(url, part));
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
    let mut before = ' ';
    let comment = line.char_indices().find(|(_, c)| {
        let begins = *c == '#' && before.is_whitespace();
        before = *c;
        begins
    });
    comment.map_or(line, |(start, _)| &line[..start])
}

/// Takes URLs apart that no comma separates. Only where another begins: a password may hold a semicolon, and one with a
/// space must be refused, not cut.
fn apart(mut text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    while let Some((end, _)) =
        text.char_indices().find(|(at, c)| is_between(*c) && begins_url(&text[at + c.len_utf8()..]))
    {
        parts.push(&text[..end]);
        text = text[end..].trim_start_matches(is_between);
    }
    parts.push(text);
    parts
}

fn is_between(c: char) -> bool {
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
