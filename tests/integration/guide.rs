//! Keeps the guide in sync with the code: every chapter is part of the rustdoc, and the messages that it quotes exist.
//! `scripts/check-links` checks the links.

use std::{
    collections::BTreeSet,
    env, fs, iter,
    path::{Path, PathBuf},
};

#[test]
fn every_chapter_is_in_rustdoc_and_table_of_contents() {
    let (code, contents) = (read(&root().join("src/guide.rs")), read(&root().join("README.md")));
    for page in pages() {
        let name = page.file_name().unwrap().to_str().unwrap();
        assert!(code.contains(&format!("\"{name}\"")), "{name} is not in guide.rs");
        assert!(contents.contains(&format!("](docs/{name}) |")), "{name} is not in the contents");
    }
}

/// A link to `page.md` does not resolve in rustdoc, so `src/guide.rs` must redefine each link with its rustdoc target.
#[test]
fn every_link_between_chapters_works_in_rustdoc() {
    let code = read(&root().join("src/guide.rs"));
    let mut count = 0;
    for page in pages().into_iter().chain([root().join("CHANGELOG.md")]) {
        let text = read(&page);
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let works = target.starts_with('#') || target.starts_with("http");
            assert!(works, "{}: define the link to {target} at the end", page.display());
        }
        let definitions = text.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
        for (label, target) in definitions {
            if target.starts_with("images/") || target.starts_with("https:") {
                continue;
            }
            let target = target.trim_start_matches("docs/").replace("../CHANGELOG", "CHANGELOG");
            let chapter = match target.split_once(".md") {
                Some((file, anchor)) if !file.contains('/') => {
                    format!("{}{anchor}\\n", file.to_lowercase().replace('-', "_"))
                }
                // The target is not part of the guide, so any chapter may replace it.
                _ => String::new(),
            };
            let link = format!("[{label}]: crate::guide::{chapter}");
            assert!(code.contains(&link), "{}: guide.rs lacks {link}", page.display());
            count += 1;
        }
    }
    assert!(count > 50, "only {count} links were found");
}

/// In a quotation, `..` stands for a variable part.
#[test]
fn every_message_in_troubleshooting_is_in_source() {
    let code = code_with_joined_strings();
    let page = read(&root().join("docs/troubleshooting.md"));
    let messages = quoted_messages(&page);
    for message in &messages {
        let is_in = |line: &str| {
            let mut parts = iter::once("\"").chain(message.split("..").map(str::trim));
            parts.try_fold(line, |rest, part| Some(rest.split_once(part)?.1)).is_some()
        };
        assert!(code.lines().any(is_in), "no string in the code has the message {message:?}");
    }
    assert!(messages.len() > 50, "only {} messages were found", messages.len());
}

/// A message refers to a section as `"Heading" in redlatch's docs/page.md`.
#[test]
fn every_heading_named_in_message_is_in_manual() {
    let code = code_with_joined_strings();
    let parts: Vec<_> = code.split("\" in redlatch's docs/").collect();
    for pair in parts.windows(2) {
        let (_, heading) = pair[0].rsplit_once('"').unwrap();
        let (page, _) = pair[1].split_once(".md").unwrap();
        let text = read(&root().join(format!("docs/{page}.md")));
        assert!(text.contains(&format!("# {heading}\n")), "{page}.md has no heading {heading:?}");
    }
    assert!(parts.len() > 2, "only {} references were found", parts.len() - 1);
}

#[test]
fn every_span_and_event_has_documented_target() {
    let mut used = BTreeSet::new();
    let library = sources(&root().join("src"));
    let (command, macros) = (root().join("src/bin"), root().join("src/logging.rs"));
    for file in library.into_iter().filter(|file| !file.starts_with(&command) && *file != macros) {
        let code = read(&file);
        assert!(!code.contains("event!("), "{}: use the macros in `logging`", file.display());
        for call in code.replace("logging::", "tracing::").split("tracing::").skip(1) {
            let arguments = call.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '_');
            let Some(arguments) = arguments.strip_prefix("!(") else { continue };
            let target = arguments.trim_start().strip_prefix("target: targets::");
            let target = target.unwrap_or_else(|| panic!("{}: no target", file.display()));
            used.insert(target.split(',').next().unwrap().to_owned());
        }
    }
    assert_eq!(Vec::from_iter(&used), ["ACQUIRE", "ELECTION", "LOCK", "MANAGER", "NODE"]);
    let code = read(&root().join("src/targets.rs"));
    let manual = read(&root().join("docs/monitoring.md"));
    for name in used {
        let target = format!("redlatch::{}", name.to_lowercase());
        assert!(code.contains(&format!("{name}: &str = \"{target}\"")), "{name} has changed");
        assert!(manual.contains(&format!("`{target}`")), "{target} is not documented");
    }
}

/// The rustdoc embeds the images as data URLs, in link definitions that are generated from the SVG files.
#[test]
fn every_image_is_inlined_in_rustdoc() {
    let images = root().join("docs/images");
    let files = fs::read_dir(&images).unwrap().map(|entry| entry.unwrap().path());
    let mut svgs: Vec<_> = files.filter(|file| file.extension().unwrap() == "svg").collect();
    svgs.sort();
    let inline: String = svgs.iter().map(|picture| inline(picture)).collect();
    let file = images.join("inline.md");
    if env::var_os("REDLATCH_UPDATE").is_some() {
        fs::write(&file, &inline).unwrap();
    }
    assert!(read(&file) == inline, "run it with REDLATCH_UPDATE=1 to write {}", file.display());
    assert!(svgs.len() > 2);
}

/// Returns the rules that follow `ACL SETUSER {start}` in `docs/operations.md` or `docs/aof.md`.
pub(crate) fn acl_rules_after(start: &str) -> Vec<&'static str> {
    let manual =
        concat!(include_str!("../../docs/operations.md"), include_str!("../../docs/aof.md"));
    let (_, rest) = manual.split_once(&format!("ACL SETUSER {start} ")).unwrap();
    rest.split(['`', '\r', '\n']).next().unwrap().split(' ').collect()
}

/// Returns the link definition `[name]: data:..`, with every byte percent-encoded that is not safe in a link.
fn inline(picture: &Path) -> String {
    let name = picture.file_stem().unwrap().to_str().unwrap();
    let text: String = read(picture).lines().map(str::trim).collect();
    let encoded = text.bytes().map(|byte| match byte {
        b'-' | b'.' | b'/' | b':' | b';' | b',' | b'=' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    format!("[{name}]: data:image/svg+xml,{}\n", encoded.collect::<String>())
}

/// Returns the code spans in all table columns whose heading is `message` or `line`.
fn quoted_messages(page: &str) -> Vec<&str> {
    let mut messages = Vec::new();
    for table in page.split("\n\n").filter(|block| block.starts_with('|')) {
        let mut rows = table.lines().map(|row| row.split('|').map(str::trim));
        let column = rows.next().unwrap().position(|heading| matches!(heading, "message" | "line"));
        let cells = rows.filter_map(|mut row| row.nth(column?));
        messages.extend(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    }
    messages
}

/// Returns the code in `src`, without tests and comments. Each string literal is on one line, with its quotes unescaped.
fn code_with_joined_strings() -> String {
    let files = sources(&root().join("src"));
    let code: String = files.iter().map(|file| without_tests(&read(file))).collect();
    code.split("\\\n").map(str::trim_start).collect::<String>().replace("\\\"", "\"")
}

/// Returns the lines of `code` before its test module, except comments.
fn without_tests(code: &str) -> String {
    let lines = code.split_inclusive('\n').take_while(|line| !line.starts_with("mod tests {"));
    lines.filter(|line| !line.trim_start().starts_with("//")).collect()
}

/// Returns the source files in `folder`, except those of test modules.
fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let entries = entries.filter(|path| path.file_stem().unwrap() != "tests");
    entries.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
}

fn pages() -> Vec<PathBuf> {
    let docs = fs::read_dir(root().join("docs")).unwrap().map(|entry| entry.unwrap().path());
    docs.filter(|page| page.extension().is_some_and(|kind| kind == "md")).collect()
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}
