//! Files of commands and client settings, as `dev` and `propose` take them.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use serde_json::{Value, json};

use crate::common::processes::{run, stderr, stdout};
use crate::node::{command, exits, json, single};

/// As PowerShell's `>` saves it.
pub(crate) fn windows(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

const REJECTED: &str = "{\"RenewLease\":{\"service_id\":\"absent\"}}\n";

/// Twelve rejected commands in the odd lines, and twelve invalid ones between them.
fn faulty() -> String {
    format!("{REJECTED}{{\"Nop\":{{}}}}\n").repeat(12)
}

fn assert_lists_ten_of_each(text: &str) {
    for wanted in ["line 19: NotFound", "line 20: unknown command"] {
        assert!(text.contains(wanted), "{wanted}: {text}");
    }
    assert!(!text.contains("line 21") && !text.contains("line 22"), "{text}");
    assert_eq!(text.matches("12 (the first 10").count(), 2, "{text}");
}

#[test]
fn dev_lists_ten_lines_of_each_kind_and_all_as_json() {
    let _guard = crate::dev::ports_guard();
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, windows(&faulty())).expect("written");
    let path = file.path().to_str().expect("UTF-8");
    let dev = |format| run(&["dev", "--nodes=1", "--exit", "--keep-going", "--input", path, "-o", format]);
    let output = dev("text");
    assert_eq!(output.status.code(), Some(1));
    assert_lists_ten_of_each(&(stdout(&output) + &stderr(&output)));
    let report = json(&dev("json"));
    assert_eq!(report["rejected_lines"][11]["line"], 23, "{report}");
    assert_eq!(report["invalid_lines"][11]["line"], 24, "{report}");
}

#[test]
fn propose_lists_ten_lines_of_each_kind_and_all_as_json() {
    let (site, _node) = single();
    fs::write(site.path("day"), faulty()).expect("written");
    assert_lists_ten_of_each(&stderr(&exits(&site, "propose --file day --keep-going", 1)));
    let all = stdout(&exits(&site, "propose --file day --keep-going -o json", 1));
    assert_eq!(all.lines().count(), 24);
    for (nth, line) in all.lines().enumerate() {
        let line: Value = serde_json::from_str(line).expect("JSON");
        assert_eq!(line["line"], nth + 1);
        assert_eq!(line["outcome"], ["rejected", "invalid"][nth % 2]);
    }
    exits(&site, &format!("propose {REJECTED}"), 1);
    exits(&site, &format!("propose --json {REJECTED}"), 1);
}

#[test]
fn nothing_of_an_unreadable_file_is_applied() {
    let (site, _node) = single();
    let create = |id| json!({ "CreatePipeline": { "pipeline_id": id } });
    let whole = format!("{:#}", json!([create("a"), create("b")]));
    fs::write(site.path("cut"), &whole[..whole.len() - 9]).expect("written");
    fs::write(site.path("whole"), windows(&whole)).expect("written");
    let settings = format!("endpoints = [{:?}]\ncert = 'certs/clients/operator.pem'\n", site.endpoint(1));
    let settings = settings + "key = 'certs/clients/operator.key'\nca = 'certs/client-ca.pem'\n";
    let config = site.path("client.toml");
    fs::write(&config, windows(&settings)).expect("written");
    let state = ["state", "-ojson", "--timeout=60", "-c", config.to_str().expect("UTF-8")];
    let pipelines = || json(&run(&state))["counts"]["pipelines"].clone();

    for name in ["cut", "-"] {
        let mut propose = command(&site, &format!("propose --file {name}"));
        propose.stdin(fs::File::open(site.path("cut")).expect("a file"));
        let said = stderr(&propose.output().expect("runs"));
        assert!(said.contains("cut off") && said.lines().count() == 1, "{said}");
    }
    assert_eq!(pipelines(), 0);
    exits(&site, "propose --file whole", 0);
    assert_eq!(pipelines(), 2);
}

#[test]
fn a_command_from_a_pipe_is_answered_before_the_next_arrives() {
    let (site, _node) = single();
    let mut propose = command(&site, "propose --file -");
    propose.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = propose.spawn().expect("runs");
    let mut input = child.stdin.take().expect("stdin");
    let mut answers = BufReader::new(child.stdout.take().expect("stdout")).lines();
    for (text, line) in [("\"Noop\"", "line 1: "), ("{\n  \"Noop\": {}\n}", "line 2: ")] {
        writeln!(input, "{text}").expect("written");
        let answer = answers.next().expect("an answer").expect("text");
        assert!(answer.starts_with(line), "{answer}");
    }
    drop(input);
    assert!(child.wait().expect("ends").success());
}

#[test]
fn a_look_alike_id_costs_its_line_and_its_character_is_named() {
    let (site, _node) = single();
    let lines = ["a", "a\u{a0}", "b"].map(|id| json!({ "CreatePipeline": { "pipeline_id": id } }));
    let path = site.path("day");
    fs::write(&path, json!(lines).to_string()).expect("written");
    let _guard = crate::dev::ports_guard();
    let dev = run(&["dev", "--nodes=1", "--exit", "--keep-going", "--input", path.to_str().expect("UTF-8")]);
    let propose = exits(&site, "propose --file day --keep-going", 1);
    for said in [stderr(&dev), stderr(&propose)] {
        assert!(said.contains("line 1, item 2: ") && said.contains("U+00A0"), "{said}");
    }
    assert!(stdout(&dev).contains("2 pipelines"), "{dev:?}");
    assert_eq!(stdout(&propose).matches("applied").count(), 2);
}
