//! Runs the scripts `tests/core/*.txt`, each a conversation with the protocol's core as text.
//!
//! `CONVEYOR_REWRITE=1 cargo test --test core` rewrites the results in them, to be reviewed as a diff.
//! `docs/internals/testing.md` has an example, [`command`] lists the commands.
//!
//! | notation | meaning |
//! |---|---|
//! | `3:x` | an entry of term 3 with the payload x |
//! | `3.2` | the entry of term 3 at index 2 |
//! | `w5` | the node's fifth write |
//! | `stores`, `writes` | a write that is durable at once, and one that waits for `persist` |
//! | `#1.0` | the epoch of a stream, and the message's number in it |
//! | `{1,2}->{1,3}+{4}` | joint configuration, old voters first, and a learner |
//! | `4^`, `4^3` | a learner that becomes a voter, or replaces node 3, once it has stored the leader's log |
//!
//! A script always fails if a term has two leaders, if nodes commit different entries at one index, if a node votes
//! twice in a term, or if a vote or acknowledgement is sent before it is durable.
//!
//! To add a script, write its comments, commands and lines of dashes into a new file. Then rewrite the file, and review
//! the results that are filled in.

mod change;
mod command;
mod deliver;
#[path = "../../src/core/tests/support/disk.rs"]
mod disk;
#[path = "../../src/core/tests/support/driver.rs"]
mod driver;
mod entries;
mod file;
mod harness;
#[path = "../../src/core/tests/support/invariants.rs"]
mod invariants;
mod show;
mod single_server;
mod world;

use std::path::{Path, PathBuf};

// The files above that the unit tests share find these at the root of the crate.
use conveyor_raft::{core, types};

use command::Interpreter;

fn folder() -> PathBuf {
    let root = std::env::var_os("CARGO_MANIFEST_DIR");
    let root = root.map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    root.join("tests/core")
}

/// What a script prints instead of what its file says, and where they differ.
struct Ran {
    rewritten: String,
    differences: Vec<String>,
    interpreter: Interpreter,
}

fn run(name: &str, text: &str) -> Result<Ran, String> {
    let mut ran = Ran { rewritten: String::new(), differences: Vec::new(), interpreter: Interpreter::default() };
    for block in file::parse(text).map_err(|error| format!("{name}: {error}"))? {
        let mut got = Vec::new();
        for (line, command) in block.commands() {
            match ran.interpreter.run(command) {
                Ok(said) => got.extend(said),
                Err(error) => {
                    let printed = got.iter().map(|line| format!("\n  {line}"));
                    let printed: String = printed.collect();
                    let error = format!("{name}:{line}: {command}: {error}{printed}");
                    ran.differences.push(error);
                    return Err(ran.differences.join("\n"));
                }
            }
        }
        if got.is_empty() {
            got.push("(nothing)".to_owned());
        }
        if got != block.expected {
            let difference = file::difference(&block.expected, &got);
            let line = block.result_line;
            ran.differences.push(format!("{name}:{line}: expected (-) and got (+)\n{difference}"));
        }
        if !ran.rewritten.is_empty() {
            ran.rewritten.push('\n');
        }
        ran.rewritten += &block.with_result(&got);
    }
    Ok(ran)
}

fn check(path: &Path) -> Result<(), String> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let text = std::fs::read_to_string(path).map_err(|error| format!("{name}: {error}"))?;
    let ran = run(&name, &text)?;
    if std::env::var_os("CONVEYOR_REWRITE").is_some() {
        return std::fs::write(path, ran.rewritten).map_err(|error| format!("{name}: {error}"));
    }
    if ran.differences.is_empty() { Ok(()) } else { Err(ran.differences.join("\n")) }
}

#[test]
fn every_script_prints_the_results_in_its_file() {
    let listed = std::fs::read_dir(folder()).expect("the scripts' folder");
    let paths = listed.flatten().map(|entry| entry.path());
    let is_script = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "txt");
    let mut paths: Vec<_> = paths.filter(is_script).collect();
    paths.sort();
    assert!(paths.len() >= 18, "scripts are missing: {paths:?}");
    let failures: Vec<_> = paths.iter().filter_map(|path| check(path).err()).collect();
    assert!(failures.is_empty(), "\n{}\n", failures.join("\n"));
}

#[test]
fn errors_in_a_script_name_their_line() {
    for (commands, expected) in [
        ("status", "1: status: say `cluster N` first"),
        ("cluster 3\nconnect\nsing", "3: sing: unknown command: sing"),
        ("cluster 3\nconnect\ndeliver 1->2", "no message is on its way 1->2"),
        ("cluster 3\nconnect\ncampaign 1\ndeliver 1->2 vote", "no vote is on its way 1->2"),
        ("cluster 3\nconnect\ncampaign 4", "3: campaign 4: there is no node 4"),
        ("cluster 3\nconnect\ncrash 2\ncampaign 2", "node 2 is down"),
        ("cluster 3\nconnect\npropose 1 x", "node 1 does not lead"),
        ("cluster 3\nconnect\nnode 1 term=4", "start states stand between"),
        ("cluster 3\nconnect\nchange 1 add", "add: node missing"),
        ("cluster 3\nconnect\nchange 1 sack 2", "unknown change sack"),
        ("cluster 3\nconnect\nchange 1 replace 2", "replace: new node missing"),
        ("cluster 3\nconnect\npersist 1", "no such write under way"),
        ("cluster 3\nnode 1 log=one", "one is no number"),
        ("cluster 3 blank\nnode 1 log=1", "blank nodes have no start state"),
    ] {
        let text = format!("{commands}\n----\n(nothing)\n");
        let error = run("a.txt", &text).err().unwrap_or_default();
        assert!(error.starts_with("a.txt:"), "{commands}: {error}");
        assert!(error.contains(expected), "{commands}: {error}");
    }
    let error = run("a.txt", "cluster 3\n").err().unwrap_or_default();
    assert!(error.contains("line 1: commands without"), "{error}");
}

#[test]
fn a_difference_names_the_line_and_shows_both() {
    let ran = run("a.txt", "# One.\n\ncluster 1\n----\n(something)\n").expect("it runs");
    assert_eq!(ran.differences, ["a.txt:5: expected (-) and got (+)\n  - (something)\n  + (nothing)\n"]);
    assert_eq!(ran.rewritten, "# One.\n\ncluster 1\n----\n(nothing)\n");
}

#[test]
fn the_example_in_the_documentation_is_current() {
    let path = folder().join("../../docs/internals/testing.md");
    let text = std::fs::read_to_string(path).expect("the documentation");
    let mut blocks = text.split("```text\n").skip(1);
    let example = blocks.find(|block| block.starts_with("cluster"));
    let example = example.expect("an example");
    let example = example.split("```").next().unwrap_or_default();
    let ran = run("docs/internals/testing.md", example).expect("it runs");
    assert_eq!(ran.differences, [""; 0]);
}
