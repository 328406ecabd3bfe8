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
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = page.split("```").skip(1).step_by(2);
    let texts = fenced.filter_map(|block| block.strip_prefix(language)?.split_once('\n'));
    texts.map(|(_, text)| text).collect()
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
        assert!(
            dependencies.contains(line.trim_end_matches([']', ' ', '}'])),
            "{line}"
        );
    }
    let package = "[package]\nname = \"shop\"\nedition = \"2024\"\n";
    let manifest = package.to_owned() + &dependencies.replace("../conveyor-raft", ROOT);
    let readme = blocks(README, "rust").concat();
    let (machine, _) = readme.split_once("#[tokio::main]").expect("a program");
    let pasted = PAGES.iter().flat_map(|page| blocks(page, "rust"));
    let (methods, items): (Vec<_>, Vec<_>) =
        pasted.partition(|block| block.starts_with(&format!("// Add these to `{IMPL}`.")));
    let opening = format!("{IMPL} {{\n");
    let mut shop = machine.replace(&opening, &(opening.clone() + &methods.concat()));
    shop += &(items.concat() + include_str!("pages/calls.rs"));
    for port in 17001..=17005 {
        let free = common::ports::reserve();
        shop = shop.replace(&format!(":{port}"), &format!(":{free}"));
    }
    fs::create_dir_all(dir.join("src/bin")).expect("a folder");
    for (name, text) in [
        ("Cargo.toml", &*manifest),
        ("Cargo.lock", include_str!("../../Cargo.lock")),
        ("src/bin/readme.rs", &readme),
        ("src/main.rs", &shop),
    ] {
        fs::write(dir.join(name), text).expect("written");
    }
    cargo(dir, &["build"]);
}

fn cargo(dir: &Path, args: &[&str]) -> String {
    output_of(
        Command::new(env!("CARGO"))
            .args(args)
            .args(["--offline", "--target-dir", TARGET])
            .envs([("CARGO_PROFILE_DEV_DEBUG", "0"), ("CARGO_INCREMENTAL", "0")])
            .current_dir(dir),
    )
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn command(dir: &Path, program: &str, args: &str) -> Command {
    let mut command = Command::new(Path::new(TARGET).join("debug").join(program));
    command.args(args.split_whitespace()).current_dir(dir);
    command
}

/// Runs the program until it succeeds and prints what is `wanted`. A reader waits for the nodes between two commands.
fn repeat_until(dir: &Path, args: &str, wanted: impl Fn(&str) -> bool) {
    let begun = Instant::now();
    loop {
        let output = command(dir, BINARY, args).output().expect("it starts");
        if output.status.success() && wanted(&stdout(&output)) {
            return;
        }
        assert!(begun.elapsed() < 4 * TIMEOUT, "{args}: {output:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Types the shell blocks of a page, and returns the nodes that they start.
fn type_commands(dir: &Path, page: &str) -> Vec<KilledOnDrop> {
    let mut nodes = Vec::new();
    let shell = blocks(page, "sh").concat();
    for line in shell.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if let Some(args) = line.strip_prefix("cargo run -- ") {
            let mut node = command(dir, "shop", args.trim_end_matches('&'));
            let node = node.stdout(Stdio::null()).spawn().expect("it starts");
            nodes.push(KilledOnDrop(node));
        } else {
            let args = line.strip_prefix("conveyor-raft ").expect(line);
            repeat_until(dir, args, |_| true);
        }
    }
    nodes
}

#[test]
fn the_pasted_blocks_run_a_node_and_then_a_cluster() {
    let _turn = common::real_time_turn();
    let folder = common::bed::folder();
    let dir = folder.path();
    build(dir);
    for printed in blocks(README, "text")[0].lines() {
        assert_eq!(
            output_of(&mut command(dir, "readme", "")).trim_end(),
            printed
        );
    }

    let nodes = type_commands(dir, EMBEDDING);
    let five_voters = |members: &str| members.matches(" voter ").count() == 5;
    repeat_until(dir, "members list --endpoint unix:shop-1.sock", five_voters);
    type_commands(dir, OPERATIONS);
    drop(nodes);

    let tested = cargo(dir, &["test", "--bin", "shop"]);
    assert!(tested.contains("ok. 4 passed"), "{tested}");
}
