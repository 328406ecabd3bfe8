//! Documents that name what is there: files, headings, tests. Names of tests are words.

use std::collections::{BTreeMap, BTreeSet};

use super::source::{Source, words};

/// Everything that a document links or names and that is not there.
pub(crate) fn problems(sources: &[Source]) -> Vec<String> {
    let files: BTreeMap<&str, &Source> = sources.iter().map(|source| (source.path.as_str(), source)).collect();
    let mut found = Vec::new();
    for source in sources {
        if source.path.ends_with(".md") {
            for link in links(&source.text) {
                if let Some(why) = broken(&files, source, &link) {
                    found.push(format!("{}: {why}", source.at(link.offset)));
                }
            }
        }
        if source.path.ends_with(".md") || source.is_written_rust() {
            named_files(&files, source, &mut found);
        }
    }
    found
}

/// `[text](target)` in a document.
struct Link<'a> {
    offset: usize,
    text: &'a str,
    target: &'a str,
}

fn links(document: &str) -> Vec<Link<'_>> {
    let prose = without_code_blocks(document);
    let mut found = Vec::new();
    for (offset, _) in prose.match_indices("](") {
        let rest = &document[offset + 2..];
        let (Some(end), Some(start)) = (rest.find(')'), document[..offset].rfind('[')) else {
            continue;
        };
        found.push(Link {
            offset,
            text: &document[start + 1..offset],
            target: rest[..end].split_whitespace().next().unwrap_or_default(),
        });
    }
    found
}

/// The document with fenced code blanked out, offsets unchanged.
fn without_code_blocks(document: &str) -> String {
    let mut inside = false;
    let mut out = String::with_capacity(document.len());
    for line in document.split_inclusive('\n') {
        let fence = line.trim_start().starts_with("```");
        if inside || fence {
            out.extend(line.bytes().map(|b| if b == b'\n' { '\n' } else { ' ' }))
        } else {
            out.push_str(line)
        }
        inside ^= fence;
    }
    out
}

fn broken(files: &BTreeMap<&str, &Source>, from: &Source, link: &Link) -> Option<String> {
    let outside = ["http://", "https://", "mailto:"];
    if outside.iter().any(|scheme| link.target.starts_with(scheme)) {
        return None;
    }
    let (path, heading) = link.target.split_once('#').unwrap_or((link.target, ""));
    let path = match path {
        "" => from.path.clone(),
        _ => resolve(&from.path, path),
    };
    let folder = format!("{path}/");
    let Some(target) = files.get(path.as_str()) else {
        let is_folder = files.keys().any(|file| file.starts_with(&folder));
        return (!is_folder).then(|| format!("{path} does not exist"));
    };
    if !heading.is_empty() && path.ends_with(".md") && !headings(&target.text).contains(heading) {
        return Some(format!("{path} has no heading #{heading}"));
    }
    let test = link.text.strip_prefix('`')?.strip_suffix('`')?;
    let names_a_test = path.ends_with(".rs") && test.bytes().all(super::source::is_word);
    (names_a_test && !has_function(target, test)).then(|| format!("no test {test} in {path}"))
}

fn has_function(source: &Source, name: &str) -> bool {
    words(&source.code, name).any(|offset| source.code[..offset].trim_end().ends_with("fn"))
}

fn resolve(from: &str, path: &str) -> String {
    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();
    for part in path.trim_end_matches('/').split('/') {
        match part {
            "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

/// The anchors of a document's headings, as GitHub makes them.
fn headings(document: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in without_code_blocks(document).lines() {
        let title = line.trim_start_matches('#');
        if title.len() == line.len() || !title.starts_with(' ') {
            continue;
        }
        let keep = |c: &char| c.is_alphanumeric() || [' ', '-', '_'].contains(c);
        let anchor: String = title.trim().to_lowercase().chars().filter(keep).collect();
        let anchor = anchor.replace(' ', "-");
        let again = (1..).map(|nth| format!("{anchor}-{nth}"));
        let mut names = std::iter::once(anchor.clone()).chain(again);
        anchors.extend(names.find(|name| !anchors.contains(name)));
    }
    anchors
}

/// Files named in backquotes by their path from the root, in prose and in comments.
fn named_files(files: &BTreeMap<&str, &Source>, source: &Source, found: &mut Vec<String>) {
    const FOLDERS: [&str; 6] = ["docs/", "src/", "tests/", "benches/", "examples/", "proto/"];
    for line in source.text.lines() {
        // In Rust only comments name files; strings are data.
        if source.is_written_rust() && !line.trim_start().starts_with("//") {
            continue;
        }
        for name in line.split('`').skip(1).step_by(2) {
            let plain = |b: u8| b.is_ascii_alphanumeric() || b"/._-".contains(&b);
            let is_path = FOLDERS.iter().any(|folder| name.starts_with(folder)) && name.bytes().all(plain);
            let folder = format!("{}/", name.trim_end_matches('/'));
            let there = || files.contains_key(name) || files.keys().any(|file| file.starts_with(&folder));
            if is_path && !there() {
                found.push(format!("{}: names {name}, which does not exist", source.path));
            }
        }
    }
}

/// Finds functions whose name begins with a code such as `f5_`, which tells a reader nothing.
pub(crate) fn coded_names(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.is_written_rust()) {
        for offset in words(&source.code, "fn") {
            let name = source.code[offset + 2..].trim_start();
            if let Some((code, _)) = name.split_once('_').filter(|(first, _)| is_code(first)) {
                let at = source.at(offset);
                found.push(format!("{at}: say in words what {code} stands for"));
            }
        }
    }
    found
}

/// Whether `word` is a letter and one or two digits, other than the name of a number type.
fn is_code(word: &str) -> bool {
    const TYPES: [&str; 6] = ["u8", "u16", "u32", "u64", "i32", "i64"];
    let code = matches!(word.as_bytes(), [b'a'..=b'z', b'0'..=b'9'] | [b'a'..=b'z', b'0'..=b'9', b'0'..=b'9']);
    code && !TYPES.contains(&word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(document: &str) -> Vec<String> {
        problems(&[
            Source::new("docs/a.md", document),
            Source::new("docs/b.md", "# The log, on disk\n```\n# not one\n```\n## Twice\n## Twice\n"),
            Source::new("tests/c.rs", "#[test]\nfn flip() {}\n"),
        ])
    }

    #[test]
    fn what_is_there_passes() {
        let document = "[b](b.md) [b](./b.md#the-log-on-disk) [b](b.md#twice-1) [out](../docs/)
            [x](https://example.org/none) [`flip`](../tests/c.rs) `tests/c.rs` `docs`
            `src/<name>.rs`\n```\n[no](none.md)\n```\n";
        assert_eq!(found(document), [""; 0]);
    }

    #[test]
    fn what_is_missing_is_found() {
        for document in
            ["[b](c.md)", "[b](b.md#not-one)", "[`gone`](../tests/c.rs)", "see `tests/none.rs`", "[up](../../b.md)"]
        {
            assert_eq!(found(document).len(), 1, "{document}");
        }
    }

    #[test]
    fn a_name_that_begins_with_a_code_is_found() {
        let found = |text| coded_names(&[Source::new("tests/c.rs", text)]).len();
        assert_eq!(found("fn c4_flip() {}\nfn e10_founds() {}\n"), 2);
        assert_eq!(found("fn flip() {}\nfn c_4() {}\nfn u64_at() {}\n"), 0);
    }
}
