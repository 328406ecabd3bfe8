//! The blocks of the README and of the pages for embedders build and run when they are pasted into a new crate.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::common;
use crate::common::processes::{BINARY, TIMEOUT, stderr, stdout};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/pages");
const README: &str = include_str!("../../README.md");
const EMBEDDING: &str = include_str!("../../docs/embedding.md");
const OPERATIONS: &str = include_str!("../../docs/embedded-operations.md");
const CLIENT: &str = concat!(include_str!("../../docs/client.md"), include_str!("../../docs/conveyor/client.md"),);
/// The pages whose Rust blocks continue the README's state machine.
const PAGES: [&str; 6] = [
    EMBEDDING,
    OPERATIONS,
    include_str!("../../docs/commands.md"),
    include_str!("../../docs/watches.md"),
    include_str!("../../docs/timers.md"),
    include_str!("../../docs/testing-a-service.md"),
];
const IMPL: &str = "impl SerdeStateMachine for Map";

/// The fenced blocks of a language, as a reader sees them.
pub(crate) fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = page.split("```").skip(1).step_by(2);
    let texts = fenced.filter_map(|block| block.strip_prefix(language)?.split_once('\n'));
    texts.map(|(_, text)| text).collect()
}

/// Moves the pages' fixed ports to a loopback address that only this process uses.
pub(crate) fn at_own_address(text: &str) -> String {
    let [low, high, ..] = std::process::id().to_le_bytes();
    text.replace("127.0.0.1", &format!("127.{high}.{low}.2"))
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{command:?}: {}", stderr(&output));
    stdout(&output)
}

/// Builds the README's program as `readme`, and what the other pages make of it as `shop`.
fn build(dir: &Path) {
    let dependencies = blocks(EMBEDDING, "toml")[0];
    for line in blocks(README, "toml")[0].lines() {
        // One build serves both pages, so the second may only add to the first.
        assert!(dependencies.contains(line.trim_end_matches([']', ' ', '}'])), "{line}");
    }
    let package = "[package]\nname = \"shop\"\nedition = \"2024\"\n";
    let manifest = package.to_owned() + &dependencies.replace("../conveyor-raft", ROOT);
    let readme = blocks(README, "rust")[0];
    let (machine, _) = readme.split_once("#[tokio::main]").expect("a program");
    let pasted = PAGES.iter().flat_map(|page| blocks(page, "rust"));
    let (methods, items): (Vec<_>, Vec<_>) =
        pasted.partition(|block| block.starts_with(&format!("// Add these to `{IMPL}`.")));
    let opening = format!("{IMPL} {{\n");
    let mut shop = machine.replace(&opening, &(opening.clone() + &methods.concat()));
    shop += &(items.concat() + include_str!("pages/calls.rs"));
    let wait = include_str!("../common/wait.rs");
    shop += &format!("#[cfg(test)]\n#[allow(dead_code)]\nmod wait {{\n{wait}}}\n");
    // The client is another program, with imports of its own.
    let client = blocks(CLIENT, "rust").concat() + include_str!("pages/client.rs");
    shop += &format!("mod client_page {{\nuse super::Shop;\n{client}}}\n");
    fs::create_dir_all(dir.join("src/bin")).expect("a folder");
    for (name, text) in [
        ("Cargo.toml", &*manifest),
        ("Cargo.lock", include_str!("../../Cargo.lock")),
        ("src/bin/readme.rs", readme),
        ("src/main.rs", &at_own_address(&shop)),
    ] {
        fs::write(dir.join(name), text).expect("written");
    }
    cargo(dir, &["build"]);
}

fn cargo(dir: &Path, args: &[&str]) -> String {
    output_of(
        Command::new(env!("CARGO"))
            .arg("--offline")
            .args(args)
            .env("CARGO_TARGET_DIR", TARGET)
            .envs([("CARGO_PROFILE_DEV_DEBUG", "0"), ("CARGO_INCREMENTAL", "0")])
            .current_dir(dir),
    )
}

pub(crate) struct KilledOnDrop(pub(crate) Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A shell that finds the program and what the pages have built.
fn shell(dir: &Path, script: &str) -> Command {
    let program = Path::new(BINARY).parent().expect("a directory").display();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(dir);
    shell.env("PATH", format!("{TARGET}/debug:{program}:{path}"));
    shell
}

/// Runs a command until it succeeds and prints what is `wanted`. A reader waits for the nodes between two commands.
fn repeat_until(dir: &Path, args: &str, wanted: impl Fn(&str) -> bool) {
    let begun = Instant::now();
    loop {
        let output = shell(dir, args).output().expect("it starts");
        if output.status.success() && wanted(&stdout(&output)) {
            return;
        }
        assert!(begun.elapsed() < 4 * TIMEOUT, "{args}: {output:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Types shell blocks, and returns the nodes that they start.
fn type_commands(dir: &Path, text: &str) -> Vec<KilledOnDrop> {
    let mut nodes = Vec::new();
    let text = at_own_address(text).replace("cargo run --", "shop");
    for line in text.replace("\\\n", "").lines() {
        if let Some(node) = line.strip_suffix('&') {
            let node = shell(dir, &format!("exec {node}")).stderr(Stdio::null()).spawn();
            nodes.push(KilledOnDrop(node.expect("it starts")));
        } else {
            repeat_until(dir, line, |_| true);
        }
    }
    nodes
}

#[test]
fn the_pasted_blocks_run_a_node_and_then_a_cluster() {
    let _guard = common::real_time_guard();
    let folder = common::clusters::folder();
    let dir = folder.path();
    build(dir);
    for printed in blocks(README, "text")[0].lines() {
        assert_eq!(output_of(&mut shell(dir, "readme")).trim_end(), printed);
    }

    let (embedding, operations) = (blocks(EMBEDDING, "sh"), blocks(OPERATIONS, "sh"));
    output_of(&mut shell(dir, &at_own_address(embedding[0])));
    let nodes = type_commands(dir, &embedding[1..].concat());
    let five_voters = |members: &str| members.matches(" voter ").count() == 5;
    repeat_until(dir, "conveyor-raft members list -e unix:1.sock", five_voters);
    let called = cargo(dir, &["test", "--bin", "shop", "client_page"]);
    assert!(called.contains("ok. 1 passed"), "{called}");
    type_commands(dir, &operations[..2].concat());
    drop(nodes);
    type_commands(dir, &operations[2..].concat());

    let tested = cargo(dir, &["test", "--bin", "shop", "--", "--skip", "client_page"]);
    assert!(tested.contains("ok. 6 passed"), "{tested}");
}
