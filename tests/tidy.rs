//! Rules of the house that neither the compiler nor a linter holds: who may use whom, where `unsafe` may be, how long
//! files and lines get, what closures call their parameters, and that documents name what is there.
//!
//! Each check is a function from files to findings; its own tests, beside it, show it a bad sample.

#[path = "tidy/cycles.rs"]
mod cycles;
#[path = "tidy/errors.rs"]
mod errors;
#[path = "tidy/layers.rs"]
mod layers;
#[path = "tidy/links.rs"]
mod links;
#[path = "tidy/paths.rs"]
mod paths;
#[path = "tidy/rest.rs"]
mod rest;
#[path = "tidy/sizes.rs"]
mod sizes;
#[path = "tidy/source.rs"]
mod source;
#[path = "tidy/style.rs"]
mod style;
#[path = "tidy/words.rs"]
mod words;

use std::process::Command;
use std::sync::LazyLock;

use source::{Source, code_only, repository};

fn skip(needs: &str) {
    let on_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
    assert!(!on_ci, "CI must have {needs}");
    println!("skipped: needs {needs}");
}

#[track_caller]
fn assert_none(check: fn(&[Source]) -> Vec<String>) {
    static SOURCES: LazyLock<Option<Vec<Source>>> = LazyLock::new(repository);
    let Some(sources) = &*SOURCES else {
        return skip("a git checkout");
    };
    let problems = check(sources).join("\n");
    assert!(problems.is_empty(), "tracked files break a rule for contributions:\n{problems}\n");
}

#[test]
fn arrows_point_down_only() {
    assert_none(layers::problems);
}

#[test]
fn no_files_import_each_other() {
    assert_none(cycles::problems);
}

#[test]
fn errors_of_the_engine_have_types() {
    assert_none(errors::problems);
}

#[test]
fn files_are_short() {
    assert_none(sizes::problems);
}

#[test]
fn lines_fit_the_width() {
    assert_none(style::width_problems);
}

#[test]
fn parameters_of_closures_say_what_they_are() {
    assert_none(style::closure_problems);
}

#[test]
fn tests_that_start_nodes_see_that_nothing_stays_in_use() {
    assert_none(rest::problems);
}

#[test]
fn unsafe_is_in_two_files() {
    assert_none(words::unsafe_problems);
}

#[test]
fn nothing_unfinished_or_banned_is_written() {
    assert_none(words::code_problems);
}

#[test]
fn no_key_is_committed() {
    assert_none(words::secret_problems);
}

#[test]
fn no_path_of_one_machine_is_named() {
    assert_none(words::path_problems);
}

#[test]
fn documents_name_what_exists() {
    assert_none(links::problems);
}

#[test]
fn the_page_on_stores_quotes_its_example() {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let page = include_str!("../docs/guide/stores.md");
    let block = page.split("```").find_map(|part| part.strip_prefix("rust"));
    let example = words(include_str!("../examples/disk.rs"));
    assert!(example.contains(&words(block.expect("a block of Rust"))));
}

#[test]
fn the_charts_are_drawn_from_their_tables() {
    let mut draw = Command::new("python3");
    let Ok(output) = draw.args(["docs/internals/benchmarks/draw", "--check"]).output() else {
        return skip("python3");
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn names_of_tests_begin_with_a_word() {
    assert_none(links::coded_names);
}

#[test]
fn comments_and_literals_are_told_from_code() {
    let text = "a /* b /* c */ d */ e // f\n\"g \\\" h\" i r#\"j \" k\"# l 'm' n '\\'' 'o: p br\"q\" r#fn 'ü' s";
    let kept: String = code_only(text).split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(kept, "a e i l n 'o: p b r#fn s");
    assert_eq!(code_only(text).len(), text.len());
}

#[test]
fn test_items_are_told_from_live_code() {
    let text = "fn a() {}\n#[cfg(test)]\nmod tests { fn b() { c(); } }\nfn d() {}\n#[cfg(test)]\nuse e;\nfn f() {}\n";
    let live = Source::new("src/a.rs", text).live;
    let kept: Vec<&str> = live.split_whitespace().collect();
    assert_eq!(kept.join(" "), "fn a() {} fn d() {} fn f() {}");
}
