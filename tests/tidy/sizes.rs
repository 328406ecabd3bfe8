//! The length of files. Clippy limits that of functions.

use super::source::Source;

/// Lines that a file of Rust may have, not counting blank ones.
const FILE: usize = 800;

/// Every file that is too long.
pub(crate) fn problems(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.is_written_rust()) {
        let lines = source.text.lines().filter(|line| !line.trim().is_empty()).count();
        if lines > FILE {
            found.push(format!("{}: {lines} lines that are not blank, over {FILE}", source.path));
        }
    }
    found
}

#[test]
fn a_long_file_is_found_unless_it_is_generated() {
    let at = |path: &str, lines| problems(&[Source::new(path, &"a\n".repeat(lines))]);
    assert_eq!(at("tests/a.rs", FILE), [""; 0]);
    assert_eq!(at("tests/a.rs", FILE + 1), ["tests/a.rs: 801 lines that are not blank, over 800"]);
    assert_eq!(at("src/proto/a.rs", FILE + 1), [""; 0]);
}

#[test]
fn blank_lines_do_not_count() {
    let text = "a\n\n    \n".repeat(FILE);
    assert_eq!(problems(&[Source::new("src/a.rs", &text)]), [""; 0]);
}
