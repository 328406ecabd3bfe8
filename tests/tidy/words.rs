//! What must not be written anywhere: `unsafe` outside its three files, unfinished work, secrets,
//! places of one machine.

use super::source::{Source, is_word, words};

/// The only files that may say `unsafe`: one owns the mapping, and the others declare `malloc_trim` and `fcntl`.
const UNSAFE_FILES: [&str; 3] = ["src/wal/mapping.rs", "src/os/heap.rs", "src/os/open_elsewhere.rs"];

/// Every `unsafe` outside its files, and every part that no longer forbids it.
pub(crate) fn unsafe_problems(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.is_written_rust()) {
        if UNSAFE_FILES.contains(&source.path.as_str()) {
            continue;
        }
        let allowed = source.code.match_indices("allow(unsafe_code");
        let allowed = allowed.map(|(offset, _)| offset);
        for offset in words(&source.code, "unsafe").chain(allowed) {
            found.push(format!("{}: unsafe outside {UNSAFE_FILES:?}", source.at(offset)));
        }
        let lint = match source.path.as_str() {
            "src/lib.rs" => "#![deny(unsafe_code)]",
            "src/core/mod.rs" => "#![forbid(unsafe_code)]",
            _ => continue,
        };
        if !source.code.contains(lint) {
            found.push(format!("{}: {lint} is gone", source.path));
        }
    }
    found
}

/// Words that are banned in Rust code, with the reason and whether that holds only for the library without its tests.
const CODE: &[(&str, &str, bool)] = &[
    ("#[ignore", "a test that does not run", false),
    ("dangerous(", "certificates must be verified", false),
    ("set_global_default", "the host's to install", true),
    ("install_default", "the host's to install", true),
];

/// The only file that may give rustls a verifier of servers: that of rustls knows neither URI names nor two trusts.
const VERIFIER: (&str, &str) = ("src/pki/company/verifier.rs", "dangerous(");

/// Every banned word in Rust code, and every mark of unfinished work in a comment.
pub(crate) fn code_problems(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.is_written_rust()) {
        let is_library = source.is_crate_code() && !source.path.starts_with("src/bin/");
        for (word, why, library_only) in CODE.iter().filter(|rule| is_library || !rule.2) {
            if (source.path.as_str(), *word) == VERIFIER {
                continue;
            }
            let text = if *library_only { &source.live } else { &source.code };
            for (offset, _) in text.match_indices(word) {
                let before = offset.checked_sub(1).map(|at| text.as_bytes()[at]);
                if !word.starts_with(char::is_alphabetic) || !before.is_some_and(is_word) {
                    found.push(format!("{}: {word}: {why}", source.at(offset)));
                }
            }
        }
        for mark in [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("XX", "X")] {
            for offset in words(&source.text, mark) {
                found.push(format!("{}: {mark}: unfinished", source.at(offset)));
            }
        }
    }
    found
}

/// Key material, by name and by content.
pub(crate) fn secret_problems(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources {
        let name = [".key", ".p12", ".pfx", ".secret"];
        if name.iter().any(|end| source.path.ends_with(end)) {
            found.push(format!("{}: named like a key", source.path));
        }
        for (offset, _) in source.text.match_indices("-----BEGIN ") {
            let label = source.text[offset..].lines().next().unwrap_or_default();
            if label.contains(concat!("PRIVATE ", "KEY-----")) {
                found.push(format!("{}: a private key", source.at(offset)));
            }
        }
    }
    found
}

/// Paths that exist on one machine only, in any text.
pub(crate) fn path_problems(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources {
        for dir in ["home", "root", "Users", "work", "workspace"] {
            let path = format!("/{dir}/");
            for (offset, _) in source.text.match_indices(&path) {
                let before = offset.checked_sub(1).map(|at| source.text.as_bytes()[at]);
                // `example.org/home/` and `a/work/` are parts of something else.
                if !before.is_some_and(|byte| is_word(byte) || b".-~}*".contains(&byte)) {
                    found.push(format!("{}: {path}: a path of one machine", source.at(offset)));
                }
            }
        }
        for (offset, place) in source.text.match_indices(concat!("../", "shared")) {
            found.push(format!("{}: {place}: not in the repository", source.at(offset)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    type Check = fn(&[Source]) -> Vec<String>;

    fn count(check: Check, path: &str, text: &str) -> usize {
        check(&[Source::new(path, text)]).len()
    }

    #[test]
    fn unsafe_is_found_outside_its_files_only() {
        let at = |path, text| count(unsafe_problems, path, text);
        assert_eq!(at("src/wal/log.rs", "let x = unsafe { *p };"), 1);
        assert_eq!(at("tests/a.rs", "unsafe fn f() {}"), 1);
        assert_eq!(at("src/wal/mod.rs", "#[allow(unsafe_code)]\nmod x;"), 1);
        assert_eq!(at(UNSAFE_FILES[0], "let x = unsafe { *p };"), 0);
        assert_eq!(at("src/a.rs", "// unsafe\n#![deny(unsafe_op_in_unsafe_fn)]"), 0);
        assert_eq!(at("src/core/mod.rs", "mod log;"), 1);
        assert_eq!(at("src/lib.rs", "#![deny(unsafe_code)]"), 0);
    }

    #[test]
    fn unfinished_and_banned_words_are_found() {
        let at = |path, text| count(code_problems, path, text);
        assert_eq!(at("tests/a.rs", "#[test]\n#[ignore = \"slow\"]\nfn f() {}"), 1);
        assert_eq!(at("src/a.rs", concat!("// FIX", "ME later")), 1);
        assert_eq!(at("src/pki/tls.rs", "builder.dangerous()"), 1);
        assert_eq!(at(VERIFIER.0, "builder.dangerous()"), 0);
        let call = "fn f() { provider.install_default(); }";
        assert_eq!(at("src/a.rs", call), 1);
        assert_eq!(at("src/bin/conveyor-raft/main.rs", call), 0);
        assert_eq!(at("tests/a.rs", call), 0);
        let in_test = "#[cfg(test)]\nfn f() { provider.install_default(); }";
        assert_eq!(at("src/a.rs", in_test), 0);
        assert_eq!(at("src/a.rs", "reinstall_default()"), 0, "a word of its own");
        assert_eq!(at("src/a.rs", "let text = \"dangerous()\";"), 0);
    }

    #[test]
    fn keys_and_machine_paths_are_found() {
        let key = format!("x\n-----BEGIN EC PRIVATE {}-----\n", "KEY");
        assert_eq!(count(secret_problems, "docs/a.md", &key), 1);
        assert_eq!(count(secret_problems, "certs/node-1/peer.key", ""), 1);
        let cert = "-----BEGIN CERTIFICATE-----";
        assert_eq!(count(secret_problems, "docs/a.md", cert), 0);
        let path = format!("cd /{}/me", "home");
        assert_eq!(count(path_problems, "README.md", &path), 1);
        assert_eq!(count(path_problems, "README.md", "https://example.org/home/x"), 0);
    }
}
