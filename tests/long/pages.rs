//! The blocks of the README and of the pages for embedders build and run when they are pasted into a new crate.

mod terminal;

use std::fs;
use std::path::Path;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process_group};

use self::terminal::Terminal;
use crate::common;
use crate::common::processes::{stderr, stdout};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/pages");
const README: &str = include_str!("../../README.md");
const EMBEDDING: &str = include_str!("../../docs/guide/embedding.md");
const BACKUPS: &str = include_str!("../../docs/operations/backups.md");
const CLIENT: &str =
    concat!(include_str!("../../docs/guide/client.md"), include_str!("../../docs/conveyor/client.md"),);
/// The pages whose Rust blocks continue the README's state machine.
const PAGES: [&str; 7] = [
    EMBEDDING,
    include_str!("../../docs/operations/members.md"),
    BACKUPS,
    include_str!("../../docs/guide/commands.md"),
    include_str!("../../docs/guide/watches.md"),
    include_str!("../../docs/guide/timers.md"),
    include_str!("../../docs/guide/testing-a-service.md"),
];
/// The comments with which a block names its place in the program, and the lines that it then follows.
const PLACES: [(&str, &str); 2] = [
    ("// Add these to `impl SerdeStateMachine for Map`.", "impl SerdeStateMachine for Map {\n"),
    ("// Add this at the start of `main`.", "fn main() -> std::process::ExitCode {\n"),
];
/// The exit code of a command that has reached no leader.
const UNAVAILABLE: i32 = 3;
const CARGO_VARIABLES: [(&str, &str); 4] = [
    ("CARGO_TARGET_DIR", TARGET),
    ("CARGO_NET_OFFLINE", "true"),
    ("CARGO_PROFILE_DEV_DEBUG", "0"),
    ("CARGO_INCREMENTAL", "0"),
];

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

/// The README's state machine with the blocks of all pages, and with tests that call them.
fn pasted_program() -> String {
    let (machine, _) = blocks(README, "rust")[0].split_once("#[tokio::main]").expect("a program");
    let mut shop = machine.to_owned();
    for block in PAGES.iter().flat_map(|page| blocks(page, "rust")) {
        match PLACES.iter().find(|(comment, _)| block.starts_with(comment)) {
            Some((_, line)) => shop = shop.replacen(line, &format!("{line}{block}"), 1),
            None => shop += block,
        }
    }

    let wait = include_str!("../common/wait.rs");
    shop += include_str!("pages/calls.rs");
    shop += &format!("#[cfg(test)]\n#[allow(dead_code)]\nmod wait {{\n{wait}}}\n");

    // The client is another program, with imports of its own.
    let client = blocks(CLIENT, "rust").concat() + include_str!("pages/client.rs");
    shop + &format!("mod client_page {{\nuse super::Shop;\n{client}}}\n")
}

/// Builds the README's program as `readme`, and what the other pages make of it as `shop`.
fn build(dir: &Path) {
    // One build serves both pages, so the tutorial may only add to the README.
    let dependencies = blocks(EMBEDDING, "toml")[0];
    for line in blocks(README, "toml")[0].lines() {
        assert!(dependencies.contains(line.trim_end_matches([']', ' ', '}'])), "{line}");
    }
    assert_eq!(blocks(README, "rust")[1], blocks(EMBEDDING, "rust")[0]);

    let package = "[package]\nname = \"shop\"\nedition = \"2024\"\ndefault-run = \"shop\"\n";
    // The page on calling the router asks for its feature.
    let dependencies = dependencies.replace("[\"commands\"", "[\"router\", \"commands\"");
    let manifest = package.to_owned() + &dependencies.replace("../conveyor-raft", ROOT);
    fs::create_dir_all(dir.join("src/bin")).expect("a folder");
    for (name, text) in [
        ("Cargo.toml", &*manifest),
        ("Cargo.lock", include_str!("../../Cargo.lock")),
        ("src/bin/readme.rs", blocks(README, "rust")[0]),
        ("src/main.rs", &at_own_address(&pasted_program())),
    ] {
        fs::write(dir.join(name), text).expect("written");
    }
    std::os::unix::fs::symlink(TARGET, dir.join("target")).expect("a link");
    cargo(dir, &["build"]);
}

fn cargo(dir: &Path, args: &[&str]) -> String {
    output_of(Command::new(env!("CARGO")).args(args).envs(CARGO_VARIABLES).current_dir(dir))
}

pub(crate) struct KilledOnDrop(pub(crate) Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Ends a shell that leads a process group, with the jobs that it has started.
pub(crate) struct Jobs(pub(crate) Pid);

impl Drop for Jobs {
    fn drop(&mut self) {
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

/// A shell that finds the cargo of this build.
fn terminal(dir: &Path) -> Terminal {
    let cargo = Path::new(env!("CARGO")).parent().expect("a folder").display();
    let path = format!("{cargo}:{}", std::env::var("PATH").unwrap_or_default());
    Terminal::open(Command::new("bash").args(["-o", "pipefail"]).env("PATH", path).envs(CARGO_VARIABLES), dir)
}

/// The commands of a shell block. A loop over several lines is one command.
fn commands(block: &str) -> Vec<String> {
    let block = at_own_address(block).replace("../conveyor-raft", ROOT).replace("\\\n", "");
    let mut commands: Vec<String> = Vec::new();
    for line in block.lines() {
        match commands.last_mut().filter(|last| last.starts_with("for ") && !last.ends_with("done")) {
            Some(open) => *open += &format!("\n{line}"),
            None => commands.push(line.to_owned()),
        }
    }
    commands
}

/// Types shell blocks whose commands all succeed, and returns what they print.
fn type_blocks(terminal: &mut Terminal, blocks: &[&str]) -> String {
    commands(&blocks.concat()).iter().map(|command| terminal.repeat_until(command, 0)).collect()
}

/// Indexes differ from run to run, and so does the rest of a line that ends with dots.
fn assert_shows(printed: &str, shown: &str) {
    let without_digits = |text: &str| text.replace(|char: char| char.is_ascii_digit(), "");
    for line in shown.lines().map(|line| line.trim_end_matches("...")) {
        assert!(without_digits(printed).contains(&without_digits(line)), "no {line:?} in {printed}");
    }
}

/// The command that `dev` prints on the line after a heading.
fn printed_under<'a>(printed: &'a str, heading: &str) -> &'a str {
    let (_, rest) = printed.split_once(&format!("{heading}:\n")).expect("the heading");
    rest.lines().next().expect("a command")
}

/// The blocks of a language in one section of the tutorial.
fn section(heading: &str, language: &str) -> Vec<&'static str> {
    section_of(EMBEDDING, heading, language)
}

fn section_of(page: &'static str, heading: &str, language: &str) -> Vec<&'static str> {
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect("the heading");
    blocks(rest.split("\n## ").next().expect("a section"), language)
}

fn follow_the_trial(terminal: &mut Terminal) {
    type_blocks(terminal, &section("From the map to a server", "sh"));
    let report = terminal.wait_for("The cluster runs until Ctrl-C", 1);
    let heading = "Writing and reading";
    assert_shows(&type_blocks(terminal, &section(heading, "sh")), section(heading, "text")[0]);

    let heading = "Killing the leader";
    let [write, status] = section(heading, "sh")[..] else { panic!("two blocks") };
    terminal.repeat_until(printed_under(&report, "Kill the leader"), 0);
    assert_shows(&type_blocks(terminal, &[write]), section(heading, "text")[0]);
    let restart = printed_under(&report, "Start it again");
    terminal.repeat_until(&format!("{restart} 2>> again.log &"), 0);
    type_blocks(terminal, &[status]);

    // The reader's pause lets the node catch up, which the local read below depends on.
    let id = restart.rsplit(' ').next().expect("an id");
    let (_, endpoint) = report.split_once(&format!("node {id} serves at ")).expect("the node");
    let endpoint = endpoint.split_whitespace().next().expect("an endpoint");
    terminal.repeat_until(&format!("shop query '\"colour\"' --endpoint {endpoint}"), 0);

    let heading = "Losing the quorum";
    let [loss, read, write] = section(heading, "sh")[..] else { panic!("three blocks") };
    let (kill, refused) = loss.trim_end().split_once('\n').expect("two commands");
    terminal.repeat_until(kill, 0);
    let deaths = terminal.wait_for(" --node ", 4);
    assert_shows(&terminal.repeat_until(refused, UNAVAILABLE), section(heading, "text")[0]);
    assert_shows(&type_blocks(terminal, &[read]), "\"green\"");
    let restart = deaths.lines().rfind(|line| line.contains(" --node ")).expect("a command");
    terminal.repeat_until(&format!("{restart} 2>> again.log &"), 0);
    assert_shows(&type_blocks(terminal, &[write]), section(heading, "text")[1]);

    let heading = "A client in Rust";
    assert_shows(&type_blocks(terminal, &section(heading, "sh")), section(heading, "text")[0]);
}

#[test]
fn the_pasted_blocks_run_a_node_and_then_a_cluster() {
    if !common::needs("pgrep", common::has_program("pgrep")) {
        return;
    }
    let _guard = common::real_time_guard();
    let folder = common::clusters::folder();
    let dir = folder.path();
    build(dir);
    for printed in blocks(README, "text")[0].lines() {
        assert_eq!(cargo(dir, &["run", "--bin", "readme"]).trim_end(), printed);
    }

    let terminal = &mut terminal(dir);
    follow_the_trial(terminal);

    type_blocks(terminal, &section("Settings files", "sh"));
    let members = type_blocks(terminal, &section("A fourth node", "sh"));
    assert_eq!(members.matches(" voter ").count(), 4, "{members}");
    let called = cargo(dir, &["test", "--bin", "shop", "client_page"]);
    assert!(called.contains("ok. 1 passed"), "{called}");

    let operations = section_of(BACKUPS, "Trying a restore", "sh");
    type_blocks(terminal, &operations[..1]);
    assert_shows(&type_blocks(terminal, &operations[1..2]), "\"white\"");
    type_blocks(terminal, &operations[2..]);

    type_blocks(terminal, &section("Deployment", "sh"));
    let copy = |name| fs::read_to_string(dir.join("examples/deploy").join(name)).expect("a copy");
    assert!(copy("shop.service").contains("ExecStart=/usr/local/bin/shop serve"));
    assert!(copy("Dockerfile").contains("--bin shop"));
    assert_eq!(copy("kubernetes.yaml").matches("image: shop:").count(), 2);

    let tested = cargo(dir, &["test", "--bin", "shop", "--", "--skip", "client_page"]);
    let tests = pasted_program().matches("test]\n").count() - 1;
    assert!(tested.contains(&format!("ok. {tests} passed")), "{tested}");
}
