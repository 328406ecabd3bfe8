//! A new user's way through README and embedding page: their blocks, pasted into a new crate, build and run.
#![cfg(feature = "cli")]

mod common;

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use common::processes::{BINARY, PATIENCE, stderr, stdout};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/pages");
const README: &str = include_str!("../README.md");
const EMBEDDING: &str = include_str!("../docs/embedding.md");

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

/// Builds the README's program as `readme`, and what the embedding page makes of it as `shop`.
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
    let mut shop = machine.to_owned() + &blocks(EMBEDDING, "rust").concat();
    for port in [":17001", ":17002", ":17003"] {
        shop = shop.replace(port, &format!(":{}", common::ports::reserve()));
    }
    fs::create_dir_all(dir.join("src/bin")).expect("a folder");
    for (name, text) in [
        ("Cargo.toml", &*manifest),
        ("Cargo.lock", include_str!("../Cargo.lock")),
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

#[test]
fn the_pasted_blocks_run_a_node_and_then_a_cluster() {
    let dir = common::bed::folder();
    build(dir.path());
    let tested = cargo(dir.path(), &["test", "--bin", "shop"]);
    assert!(tested.contains("ok. 1 passed"), "{tested}");
    let command = |program: &str, args: &str| {
        let mut command = Command::new(Path::new(TARGET).join("debug").join(program));
        command.args(args.split_whitespace()).current_dir(&dir);
        command
    };
    for printed in blocks(README, "text")[0].lines() {
        assert_eq!(output_of(&mut command("readme", "")).trim_end(), printed);
    }

    let shell = blocks(EMBEDDING, "sh").concat();
    let typed = |program| {
        shell
            .lines()
            .filter_map(move |line| line.strip_prefix::<&str>(program))
    };
    let [secret, members] = typed("conveyor-raft ").collect::<Vec<_>>()[..] else {
        panic!("{shell}");
    };
    output_of(&mut command(BINARY, secret));
    let start = |args: &str| {
        let mut node = command("shop", args.trim_end_matches('&'));
        KilledOnDrop(node.stdout(Stdio::null()).spawn().expect("it starts"))
    };
    let _nodes: Vec<_> = typed("cargo run -- ").map(start).collect();
    let begun = Instant::now();
    loop {
        let output = command(BINARY, members).output().expect("it starts");
        if stdout(&output).matches(" voter ").count() == 3 {
            break;
        }
        assert!(begun.elapsed() < 4 * PATIENCE, "{output:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
