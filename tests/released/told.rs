//! What a release answered on the command line, kept as text, and whether today's program still says it.
//!
//! A line `> ARGUMENTS` is a call; below it stand its exit code and the names and kinds of its JSON fields. With `=`
//! in place of `>` the values count too. Fields and lines may be added, and none may go.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::common::processes::BINARY;

/// Names the program of a release that is to be kept: then answers are written down in place of compared.
const RECORD: &str = "CONVEYOR_RECORD_FROM";

pub(crate) fn recording() -> bool {
    std::env::var_os(RECORD).is_some()
}

/// Today's program, or the one that is recorded.
pub(crate) fn program() -> String {
    std::env::var(RECORD).unwrap_or_else(|_| BINARY.to_owned())
}

/// A file that was recorded with the last release.
pub(crate) fn promised(name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    root.join("tests/released/promised").join(name)
}

/// The oldest first.
const RELEASES: &[&str] = &[
    "v0_1_0", "v0_1_1", "v0_1_2", "v0_1_3", "v0_1_4", "v0_1_5", "v0_1_6", "v0_1_7", "v0_1_8", "v0_1_9", "v0_1_10",
    "v0_1_11", "v0_1_12", "v0_1_13", "v0_2_0",
];

/// The directory of a release.
pub(crate) struct Release(PathBuf);

impl Release {
    pub(crate) fn kept(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

/// The releases that have this archive, or the one that is recorded. Each is printed in its turn, so that a failed
/// test names it.
pub(crate) fn releases_with(archive: &str) -> impl Iterator<Item = Release> {
    let mut names = match std::env::var("CONVEYOR_RECORD_TO") {
        Ok(name) => vec![name],
        Err(_) => RELEASES.iter().copied().map(str::to_owned).collect(),
    };
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    // Older releases lack the files of later features.
    names.retain(|name| tests.join(name).join(archive).exists());
    assert!(!names.is_empty(), "no release has {archive}");
    let names = names.into_iter().inspect(|name| println!("release {name}"));
    names.map(move |name| Release(tests.join(name)))
}

pub(crate) fn run<'a>(dir: &Path, args: impl IntoIterator<Item = &'a str>) -> Output {
    let mut command = Command::new(program());
    let command = command.args(args).current_dir(dir).stdin(Stdio::null());
    command.output().expect("the program runs")
}

/// Makes the calls of a file in `dir`, with arguments as `fill` completes them. Lines that are no calls are for
/// `other`, which returns what comes of them.
pub(crate) fn follow(path: &Path, dir: &Path, fill: &dyn Fn(&str) -> String, other: &mut dyn FnMut(&str) -> String) {
    let text = fs::read_to_string(path).expect("it is kept");
    let (mut out, mut missing) = (Vec::new(), Vec::new());
    for block in text.trim_end().split("\n\n") {
        let (line, before) = block.split_once('\n').unwrap_or((block, ""));
        let (now, stderr) = match line.split_once(' ') {
            Some((how @ (">" | "="), args)) => {
                let args: Vec<_> = args.split(' ').map(fill).collect();
                let output = run(dir, args.iter().map(String::as_str));
                let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                (told(&output, how == "="), stderr)
            }
            _ => (other(line), String::new()),
        };
        if recording() {
            // What was written before stays if it is told again: the rest is by chance.
            let again = |new: &&str| before.is_empty() || before.lines().any(|old| old == *new);
            let lines: Vec<_> = [line].into_iter().chain(now.lines().filter(again)).collect();
            out.push(lines.join("\n"));
            continue;
        }
        let lost = lost(before, &now);
        if !lost.is_empty() {
            missing.push(format!("{line}\n{}\n{stderr}", lost.join("\n")));
        }
    }
    if recording() {
        fs::write(path, out.join("\n\n") + "\n").expect("written");
    }
    assert!(missing.is_empty(), "missing or changed since the release:\n\n{}", missing.join("\n"));
}

/// Exit code, and each JSON line or its shape.
fn told(output: &Output, values: bool) -> String {
    let mut told = format!("exit {}\n", output.status.code().unwrap_or(-1));
    let text = String::from_utf8_lossy(&output.stdout);
    let all: Vec<Value> = match serde_json::from_str(&text) {
        Ok(one) => vec![one],
        Err(_) => text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect(),
    };
    if values {
        told.extend(all.iter().map(|value| format!("{value}\n")));
        return told;
    }
    let mut fields = BTreeMap::new();
    all.iter().for_each(|value| shape(value, String::new(), &mut fields));
    told.extend(fields.iter().map(|(field, kind)| format!("{field} {kind}\n")));
    told
}

/// Every field by its path, with the kind of its value; what is sometimes null has the other kind.
fn shape(value: &Value, path: String, fields: &mut BTreeMap<String, &'static str>) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(_) => "list",
        Value::Object(_) => "object",
    };
    let known = fields.entry(path.clone()).or_insert(kind);
    if *known == "null" {
        *known = kind;
    }
    match value {
        Value::Array(all) => all.iter().for_each(|one| shape(one, format!("{path}[]"), fields)),
        Value::Object(all) => {
            for (name, one) in all {
                shape(one, format!("{path}.{name}"), fields);
            }
        }
        _ => {}
    }
}

/// The lines that nothing today stands for.
fn lost<'a>(before: &'a str, now: &str) -> Vec<&'a str> {
    let is_there = |line: &&str| {
        now.lines().any(|new| match (serde_json::from_str::<Value>(line), serde_json::from_str(new)) {
            (Ok(old), Ok(new)) => covers(&new, &old),
            _ => new == *line || same_field(new, line),
        })
    };
    before.lines().filter(|line| !is_there(line)).collect()
}

/// A field that may be null says nothing of its kind when it is.
fn same_field(new: &str, old: &str) -> bool {
    let (Some((new, new_kind)), Some((old, old_kind))) = (new.rsplit_once(' '), old.rsplit_once(' ')) else {
        return false;
    };
    new == old && old != "exit" && [new_kind, old_kind].contains(&"null")
}

/// Whether a value is the old one, with more fields perhaps.
fn covers(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            let has = |(name, old): (&String, &Value)| new.get(name).is_some_and(|new| covers(new, old));
            old.iter().all(has)
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| covers(new, old))
        }
        _ => new == old,
    }
}

#[test]
fn what_is_gone_or_of_another_kind_is_told() {
    let object = |text: &str| {
        let mut fields = BTreeMap::new();
        shape(&serde_json::from_str(text).expect("JSON"), String::new(), &mut fields);
        fields.iter().map(|(field, kind)| format!("{field} {kind}\n")).collect::<String>()
    };
    let old = object(r#"{"a": 1, "b": [{"c": null}, {"c": "x"}]}"#);
    assert_eq!(lost(&old, &object(r#"{"a": 1, "b": [{"c": "y", "d": 2}]}"#)), [""; 0]);
    assert_eq!(lost(&old, &object(r#"{"a": "1", "b": [{"c": null}]}"#)), [".a number"]);
    assert_eq!(lost("exit 3", "exit 1"), ["exit 3"]);
    assert_eq!(lost(r#"{"a":[1,2]}"#, r#"{"a":[1,2],"b":3}"#), [""; 0]);
    assert_eq!(lost(r#"{"a":[1,2]}"#, r#"{"a":[1]}"#).len(), 1);
}
