//! Which module may use which. Arrows point down only.

use super::paths::{module_path, use_tree};
use super::source::{Source, is_word, words};

/// The modules from the bottom to the top. A module may use those of the rows below its own, never
/// one of its own row, so that the log, the transport and the client edge can each be replaced,
/// and understood, without the others.
const LAYERS: &[&[&str]] = &[
    &["types", "concurrency", "in_use", "text", "test_recorder"],
    &["entry", "proto", "labels", "os", "test_subscriber"],
    &["core", "state_machine", "pki"],
    &["network"],
    &["wire"],
    &["wal", "quic"],
    &["snapshot"],
    &["config"],
    &["error"],
    &["session"],
    &["node"],
    &["router"],
    &["backup"],
    &["grpc", "sim", "testing"],
    &["client", "conveyor"],
    &["server"],
    &["commands"],
];

/// Leaves inside an upper module that any part but the core may use: every limit is in one place,
/// and so is the error for a wrong setting.
const LEAVES: &[&str] = &["config::limits", "config::ConfigError"];

/// The one arrow that points up: the default state machine of `RaftNode` and its kin.
const DEFAULT_MACHINE: (&str, &str) = ("src/node/mod.rs", "router::RouterStateMachine");

/// Conveyor is an ordinary user of the library, so only these places name it or its router, beside `DEFAULT_MACHINE`.
const OF_CONVEYOR: [&str; 4] = ["src/conveyor/", "src/commands/conveyor/", "src/lib.rs", "src/bin/"];

/// What the core must not know of: it has no clock, no randomness, no file and no socket.
const NOT_IN_CORE: &[&str] =
    &["tokio", "quinn", "getrandom", "rustix", "Instant", "SystemTime", "fs", "net", "thread", "env", "process"];

/// What a replicated state machine must not know of: every node has to come to the same result.
const NOT_IN_STATE_MACHINE: &[&str] =
    &["Instant", "SystemTime", "getrandom", "rand", "f32", "f64", "HashMap", "HashSet", "RandomState", "hashbrown"];

/// Except here, where a key is looked up by hash and nothing goes through all of them.
const HASHES: &str = "src/conveyor/router/collections/hash_index.rs";

/// And here, where the adapter only observes a user's state: it hashes its floats, and times its copies.
const OBSERVERS: &str = "src/state_machine/in_memory/";

/// In `server`, only these files know of the commands.
const COMMANDS: [&str; 3] = ["src/server/program/", "src/server/command_line.rs", "src/server/mod.rs"];

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|row| row.contains(&module))
}

/// Every use of a module that is not below its user.
pub(crate) fn problems(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.is_crate_code()) {
        let path = module_path(&source.path);
        let Some(module) = path.first() else {
            continue;
        };
        if module == "bin" {
            continue;
        }
        let Some(own) = layer(module) else {
            found.push(format!("{}: module {module} has no place in LAYERS of tests/tidy/layers.rs", source.path));
            continue;
        };
        for (offset, used) in uses(&source.live, &path) {
            if (source.path.as_str(), used.as_str()) != DEFAULT_MACHINE
                && let Some(why) = refusal(module, own, &used)
            {
                found.push(format!("{}: {why}", source.at(offset)));
            }
        }
        forbidden_words(source, module, &mut found);
        names_of_conveyor(source, &mut found);
    }
    found
}

fn refusal(module: &str, own: usize, used: &str) -> Option<String> {
    let top = used.split("::").next().unwrap_or(used);
    let is_leaf = || LEAVES.iter().any(|leaf| used.starts_with(leaf));
    if top == module || (module != "core" && is_leaf()) {
        return None;
    }
    if module == "core" && top != "types" {
        return Some(format!("core uses {used}; it may use nothing but types"));
    }
    match layer(top) {
        Some(below) if below < own => None,
        Some(_) => Some(format!("{module} uses {used}, which is not below it")),
        None => Some(format!("{module} uses crate::{used}; name the module that it lives in")),
    }
}

fn forbidden_words(source: &Source, module: &str, found: &mut Vec<String>) {
    let forbidden = match module {
        "core" => NOT_IN_CORE,
        "server" if !COMMANDS.iter().any(|prefix| source.path.starts_with(prefix)) => &["program"],
        _ if source.path.starts_with(OBSERVERS) => return,
        "state_machine" | "router" if source.path != HASHES => NOT_IN_STATE_MACHINE,
        _ => return,
    };
    for word in forbidden {
        for offset in words(&source.live, word) {
            found.push(format!("{}: {word} in {module}", source.at(offset)));
        }
    }
}

/// Finds the lines of code that name the router or Conveyor's modules. A module may declare the part that Conveyor adds
/// to it, and pass on that part's public names.
fn names_of_conveyor(source: &Source, found: &mut Vec<String>) {
    let path = source.path.as_str();
    if OF_CONVEYOR.iter().any(|place| path.starts_with(place)) {
        return;
    }

    for (line, number) in source.live.lines().zip(1..) {
        let is_allowed = line == "mod conveyor;"
            || line.starts_with("pub use conveyor::")
            || path == DEFAULT_MACHINE.0 && line.contains(DEFAULT_MACHINE.1);
        let line = line.replace("into_axum_router", "");
        if !is_allowed && (line.to_lowercase().contains("router") || words(&line, "conveyor").next().is_some()) {
            found.push(format!("{path}:{number}: only Conveyor's own files may name it or its router"));
        }
    }
}

/// Paths from the crate's root that `code` of module `own` names, with where it does.
fn uses(code: &str, own: &[String]) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let roots = ["crate::".to_owned(), "super::".repeat(own.len())];
    for (nth, root) in roots.iter().enumerate() {
        for (offset, _) in code.match_indices(root.as_str()) {
            let before = offset.checked_sub(1).map(|at| code.as_bytes()[at]);
            let inside_a_path = before.is_some_and(|byte| is_word(byte) || byte == b':');
            // `$crate` in a macro of our own counts like `crate`.
            if inside_a_path {
                continue;
            }
            let (mut tree, _) = use_tree(&code[offset + root.len()..]);
            // Through `super` one reaches items of an inline module's parent as well.
            tree.retain(|import| nth == 0 || layer(&import.path[0]).is_some());
            found.extend(tree.iter().map(|import| (offset, import.path.join("::"))));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(path: &str, text: &str) -> Vec<String> {
        problems(&[Source::new(path, text)])
    }

    #[test]
    fn an_arrow_that_points_up_or_aside_is_found() {
        for (path, text) in [
            ("src/wal/mod.rs", "use crate::quic::RaftTransport;"),
            ("src/quic/dial.rs", "fn f() { crate::wal::open() }"),
            ("src/quic/dial.rs", "use super::super::wal::open;"),
            ("src/wire.rs", "use super::node::Driver;"),
            ("src/grpc/mod.rs", "use crate::{\n    types::NodeId,\n    client::Client,\n};"),
            ("src/core/log.rs", "use crate::{types::Term, entry::EntryBatch};"),
            ("src/core/log.rs", "use crate::config::limits::MAX_ENTRY;"),
            ("src/core/log.rs", "use std::time::Instant;"),
            ("src/state_machine/mod.rs", "let now = SystemTime::now();"),
            ("src/state_machine/mod.rs", "use std::collections::HashMap;"),
            ("src/conveyor/router/state/mod.rs", "use hashbrown::HashTable;"),
            ("src/node/mod.rs", "use crate::RaftConfig;"),
            ("src/grpc/serve.rs", "use crate::router::RouterState;"),
            ("src/client/typed.rs", "use crate::proto::router_client::RouterClient;"),
            ("src/commands/status.rs", "fn run(knows_router: bool) {}"),
            ("src/commands/status.rs", "use super::conveyor::fleet;"),
            ("src/server/start.rs", "use super::program::output;"),
            ("src/novel.rs", ""),
        ] {
            assert_eq!(of(path, text).len(), 1, "{path}: {text}");
        }
        assert!(of("src/wal/a.rs", "use crate::wire::X;\nuse crate::quic::Y;")[0].contains("a.rs:2"));
    }

    #[test]
    fn arrows_that_point_down_pass() {
        for (path, text) in [
            ("src/wal/mod.rs", "use crate::types::{LogId, Term as T, *};"),
            ("src/wal/mod.rs", "use crate::config::{limits, ConfigError};"),
            ("src/wal/mod.rs", "// use crate::node::RaftNode;\nlet a = \"crate::node::X\";"),
            ("src/wal/a.rs", "#[cfg(test)]\nmod tests { use crate::quic::X; }\n"),
            ("src/wal/a/b.rs", "use super::super::map::Region;"),
            ("src/node/mod.rs", "use crate::{wal::{self, Log}, quic};"),
            ("src/core/mod.rs", "use crate::types::*;\nuse crate::core::Message;"),
            ("src/node/mod.rs", "type Default = crate::router::RouterStateMachine;"),
            ("src/commands/mod.rs", "mod conveyor;\npub use conveyor::run_program;"),
            ("src/bin/conveyor-raft/main.rs", "use crate::args::Args;"),
        ] {
            assert_eq!(of(path, text), [""; 0], "{path}: {text}");
        }
    }
}
