//! `conveyor-raft dev`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use conveyor_raft::quic::certs::ClusterCa;
use conveyor_raft::quic::{ClientRole, Secret};
use serde_json::{Value, json};

use crate::common;
use crate::common::processes::{BINARY, run, stderr, stdout};

const INPUT: &str = r#"# a short day

{"RegisterSidecar":{"sidecar_id":"shop/a","endpoint":"10.0.0.1:50053"}}
{"RegisterService":{"service_id":"m","service_type":"sink","endpoint":"x:1","lables":{}}}
{"RegisterSidecar":{"sidecar_id":"shop/a","endpoint":"10.0.0.1:50053"}}
"not a command"
{"RenewLease":{"service_id":"nobody"}}
{"CommitSourceOffset":{"source_id":"orders","partition":3,"offset":9}}
"#;

/// Held while `dev` runs. Its ports are free until its nodes start, and between two runs, so
/// another `dev` could choose them.
pub(crate) fn ports_guard() -> common::TestGuard {
    common::guard_at(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("dev"))
}

fn dev(dir: Option<&Path>, flags: &[&str], input: &str) -> (Value, String, Option<i32>) {
    let mut command = Command::new(BINARY);
    command.args(["dev", "--input", "-", "--exit", "--json"]).args(flags);
    if let Some(dir) = dir {
        command.arg("--dir").arg(dir);
    }
    let output = fed(command, input);
    let report = serde_json::from_str(&stdout(&output)).unwrap_or(Value::Null);
    (report, stderr(&output), output.status.code())
}

/// Runs it with this on its standard input.
fn fed(mut command: Command, input: &str) -> Output {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program runs");
    let mut stdin = child.stdin.take().expect("stdin");
    stdin.write_all(input.as_bytes()).expect("input");
    drop(stdin);
    child.wait_with_output().expect("output")
}

#[test]
fn log_lines_show_the_stages_of_a_command() {
    let _guard = ports_guard();
    let line = r#"{"RegisterSidecar":{"sidecar_id":"shop/a","endpoint":"10.0.0.1:50053"}}"#;
    let said = |log: &[&str]| {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(dev(Some(dir.path()), log, line).2, Some(0));
        String::from_iter(
            (1..=3).map(|id| fs::read_to_string(dir.path().join(format!("node-{id}.log"))).expect("a log")),
        )
    };
    let told = said(&["--log", "warn,conveyor_raft::command=trace"]);
    for stage in ["propose", "append", "sync", "replicate", "commit", "apply"] {
        let of = format!("}}:{stage}: ");
        let lines = told.lines().filter(|line| line.contains(&of));
        let took = lines.filter(|line| line.contains("RegisterSidecar") && line.contains("close"));
        assert_eq!(took.count(), 1, "{stage}: {told}");
    }
    assert!(told.contains("outcome=\"applied\"}: "), "{told}");
    assert!(!said(&[]).contains("time.idle="));
}

fn digests(report: &Value) -> Vec<String> {
    let nodes = report["nodes"].as_array().expect("nodes");
    nodes.iter().map(|node| node["digest"].to_string()).collect()
}

#[test]
fn with_keep_going_invalid_input_lines_are_reported_and_the_others_applied() {
    let _guard = ports_guard();
    let (report, said, code) = dev(None, &["--keep-going"], INPUT);
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("line 4: RegisterService: unknown field \"lables\""), "{said}");
    assert!(said.contains("did you mean \"labels\""), "{said}");
    assert!(said.contains("line 6: "), "{said}");
    let count = |name: &str| report[name].as_u64().unwrap_or(u64::MAX);
    let counts = ["applied", "unchanged", "rejected", "unknown", "bad_lines"].map(count);
    assert_eq!(counts, [2, 1, 1, 0, 2]);
    assert_eq!(report["digests_agree"], true);
    let digests = digests(&report);
    assert!(digests.len() == 3 && digests.windows(2).all(|two| two[0] == two[1]));
    assert_eq!(report["state"]["sidecars"], 1);
    assert_eq!(report["state"]["source_offsets"], 1);
}

#[test]
fn the_input_stops_at_an_invalid_line() {
    let _guard = ports_guard();
    let (report, said, code) = dev(None, &["--nodes=1"], INPUT);
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("nothing after line 4 was applied"), "{said}");
    assert_eq!(["commands", "bad_lines"].map(|name| report[name].as_u64()), [Some(1); 2], "{report}");
    assert_eq!(report["state"]["source_offsets"], 0);
}

#[test]
fn a_directory_of_release_0_2_is_continued_and_the_input_may_have_commands_of_operators() {
    let _guard = ports_guard();
    let dir = tempfile::tempdir().expect("directory");
    let path = |name: &str| dir.path().join(name);
    let commit = |offset: u64, rewind: bool| {
        let fields = json!({ "source_id": "orders", "partition": 3, "offset": offset, "rewind": rewind });
        json!({ "CommitSourceOffset": fields })
    };
    // That release called each cluster `dev`, and wrote only the ports beside the secret and the certificates.
    let secret = Secret::generate().expect("a secret");
    secret.save(path("secret")).expect("saved");
    let ca = ClusterCa::from_secret(&secret, "dev").expect("a CA");
    ca.export_client(path("certs"), ClientRole::Operator, "operator").expect("exported");
    let [peers, clients] = [(); 2].map(|()| common::ports::reserve());
    fs::write(path("dev.toml"), format!("[[nodes]]\npeers = {peers}\nclients = {clients}\n")).expect("written");

    let (report, said, code) = dev(Some(dir.path()), &[], &format!("{}\n{}", commit(9, false), commit(2, true)));
    assert_eq!((code, report["applied"].as_u64()), (Some(0), Some(2)), "{said}");
    assert_eq!(report["nodes"][0]["endpoint"], format!("http://127.0.0.1:{clients}"));
    assert!(fs::read_to_string(path("node-1.toml")).expect("settings").contains("cluster = \"dev\""));
}

#[test]
fn a_directory_whose_path_is_too_long_for_a_socket_takes_commands_of_operators() {
    let _guard = ports_guard();
    let parent = tempfile::tempdir().expect("directory");
    let dir = parent.path().join("long".repeat(30));
    let input = r#"{"CommitSourceOffset":{"source_id":"orders","partition":3,"offset":9}}
        {"CommitSourceOffset":{"source_id":"orders","partition":3,"offset":2,"rewind":true}}"#;

    let (report, said, code) = dev(Some(&dir), &["--nodes=1"], input);
    assert_eq!((code, report["applied"].as_u64()), (Some(0), Some(2)), "{said}");
    assert!(dir.join("node-1").exists(), "the data has gone with the link");
}

#[test]
fn a_second_run_in_the_same_directory_keeps_its_state() {
    let _guard = ports_guard();
    let dir = tempfile::tempdir().expect("directory");
    let dir = dir.path().join("demo");
    let register = |id: &str| format!("{{\"RegisterSidecar\":{{\"sidecar_id\":\"{id}\",\"endpoint\":\"x:1\"}}}}\n");
    let (first, said, code) = dev(Some(&dir), &[], &register("a"));
    assert_eq!((code, &first["state"]["sidecars"]), (Some(0), &1.into()), "{said}");
    let (second, said, code) = dev(Some(&dir), &[], &register("b"));
    assert_eq!((code, &second["state"]["sidecars"]), (Some(0), &2.into()), "{said}");
    assert!(second["term"].as_u64() > first["term"].as_u64());
    let dir = dir.to_str().expect("UTF-8");
    let other = run(&["dev", "--dir", dir, "--nodes", "5", "--exit"]);
    assert!(!other.status.success() && stderr(&other).contains("--nodes 3"));
}

fn interrupt(child: &Child) {
    let pid = rustix::process::Pid::from_child(child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("signal");
}

#[test]
fn it_prints_how_to_connect_and_cleans_up_on_ctrl_c() {
    let _guard = ports_guard();
    let temporary = tempfile::tempdir().expect("directory");
    let mut child = Command::new(BINARY)
        .args(["dev", "--nodes", "1"])
        .env("TMPDIR", temporary.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program runs");
    let mut lines = BufReader::new(child.stdout.take().expect("stdout")).lines();
    let mut seen = Vec::new();
    for line in lines.by_ref() {
        let line = line.expect("line");
        let last = line.contains("Ctrl-C");
        seen.push(line);
        if last {
            break;
        }
    }
    let text = seen.join("\n");
    let status = seen.iter().find_map(|line| line.trim().strip_prefix("conveyor-raft status "));
    let mut args: Vec<_> = status.expect(&text).split(' ').collect();
    let folder = fs::read_dir(temporary.path()).expect("list").flatten().next();
    let certs = folder.expect("its directory").path().join("certs");
    args.extend(["--certs", certs.to_str().expect("UTF-8"), "--timeout", "30"]);
    let output = run(&[&["status"], args.as_slice()].concat());
    assert!(output.status.success() && stdout(&output).contains("leader"), "{}", stderr(&output));
    assert_eq!(fs::read_dir(temporary.path()).expect("list").count(), 1);
    interrupt(&child);
    assert!(child.wait().expect("ends").success());
    assert_eq!(fs::read_dir(temporary.path()).expect("list").count(), 0, "nothing is left");
}

#[test]
fn an_early_interrupt_leaves_no_directory() {
    let _guard = ports_guard();
    let temporary = tempfile::tempdir().expect("directory");
    let made = || fs::read_dir(temporary.path()).expect("list").count();
    let mut child = Command::new(BINARY)
        .args(["dev", "--exit"])
        .env("TMPDIR", temporary.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program runs");
    while made() == 0 {
        assert!(child.try_wait().expect("wait").is_none(), "it ended");
        std::thread::sleep(Duration::from_millis(1));
    }
    interrupt(&child);
    assert!(child.wait().expect("ends").code().is_some(), "killed");
    assert_eq!(made(), 0, "nothing is left");
}

#[test]
fn a_missing_input_file_starts_no_node() {
    let output = run(&["dev", "--input", "/nowhere/day.ndjson", "--exit"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("/nowhere/day.ndjson"));
    let output = run(&["dev", "--nodes", "0"]);
    assert_eq!(output.status.code(), Some(2));
}
