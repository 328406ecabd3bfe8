//! The engine reports errors by types, so that callers can match on them and each text stands once.

use super::source::{Source, words};

const ENGINE: &[&str] =
    &["core", "wal", "quic", "pki", "wire", "network", "node", "snapshot", "state_machine", "backup"];

/// Every `Result<_, String>` in the engine. Tests, fuzz models and invariants are left out, since their verdicts are
/// only printed.
pub(crate) fn problems(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| is_checked(&source.path)) {
        let code = &source.live;
        for offset in words(code, "Result") {
            if error_type(&code[offset + "Result".len()..]) == Some("String") {
                found.push(format!("{}: a String as an error", source.at(offset)));
            }
        }
    }
    found
}

fn is_checked(path: &str) -> bool {
    let parts: Vec<&str> = path.trim_end_matches(".rs").split('/').collect();
    let is_verdict = |part: &&str| ["fuzz", "invariants"].contains(part) || part.ends_with("tests");
    matches!(parts[..], ["src", module, ..] if ENGINE.contains(&module)) && !parts.iter().any(is_verdict)
}

/// The second of the type arguments at the start of `code`.
fn error_type(code: &str) -> Option<&str> {
    let arguments = code.strip_prefix('<')?;
    let (mut depth, mut second) = (0, None);
    for (at, character) in arguments.char_indices() {
        match character {
            '>' if arguments[..at].ends_with('-') => {}
            ',' | '>' if depth == 0 && second.is_some() => {
                return Some(arguments[second?..at].trim());
            }
            ',' if depth == 0 => second = Some(at + 1),
            '>' if depth == 0 => return None,
            '<' | '(' => depth += 1,
            '>' | ')' => depth -= 1,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_as_an_error_is_found_in_the_engine_only() {
        let plain = "fn f() -> Result<(), String> {}";
        for (path, text, expected) in [
            ("src/wal/log.rs", plain, 1),
            ("src/wire.rs", "pub fn f() -> Result<(u8, Vec<u8>), String> {}", 1),
            ("src/node/a.rs", "type A = Result<\n    Box<dyn Fn() -> u8>,\n    String,\n>;", 1),
            ("src/node/a.rs", "fn f() -> Result<Result<(), String>, String> {}", 2),
            ("src/node/a.rs", "fn f() -> io::Result<(u8, String)> {}", 0),
            ("src/node/a.rs", "fn f() -> Result<String, Error> {}", 0),
            ("src/wal/fuzz/model.rs", plain, 0),
            ("src/sim/run.rs", plain, 0),
        ] {
            assert_eq!(problems(&[Source::new(path, text)]).len(), expected, "{text}");
        }
    }
}
