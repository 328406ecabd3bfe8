//! An operator's first steps.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::processes::{BINARY, Site, run, stderr, stdout};
use crate::node::{command, exits, json, patient, single, until};

#[test]
fn a_default_cluster_of_one_says_what_it_needs_to_grow() {
    let _guard = crate::common::waiting_guard();
    let site = Site::growing(1, 2);
    let address = format!("127.0.0.1:{}", site.ports[0].0);
    site.reset(1, &format!("listen = {address:?}"), "");
    let list = format!("list = [{{ id = 1, addr = {address:?} }}]");
    site.reset(1, &list, "single = true");
    let first = site.start(1);
    until(&site, "health", |output| output.status.success());
    let said = stderr(&exits(&site, "members add 2", 1));
    assert!(said.contains("restart node 1 with [peers] advertise"), "{said}");

    first.kill();
    let reachable = format!("single = true\nlisten = {address:?}\nadvertise = {address:?}");
    site.reset(1, "single = true", &reachable);
    let _nodes = [site.start(1), site.start(2)];
    until(&site, "health", |output| output.status.success());
    exits(&site, &format!("members update 1 --address {address}"), 0);
    until(&site, "members add 2 --wait", |output| output.status.success());
}

#[test]
fn a_cluster_of_one_grows_to_three_by_members_add_alone() {
    let _guard = crate::common::waiting_guard();
    let site = patient(Site::growing(1, 3));
    let port = site.ports[0].0;
    let list = format!("list = [{{ id = 1, addr = \"127.0.0.1:{port}\" }}]");
    let advertised = format!("localhost:{port}");
    site.reset(1, &list, &format!("single = true\nadvertise = {advertised:?}"));
    let mut nodes = vec![site.start(1)];
    until(&site, "health", |output| output.status.success());
    for node in [2, 3] {
        let args = format!("members add {node} --wait");
        let mut add = command(&site, &args);
        let mut add = add.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("runs");
        let mut said = BufReader::new(add.stderr.take().expect("stderr")).lines();
        let first = said.next().expect("a line").expect("text");
        assert_eq!(first, format!("waiting for node {node} to connect"));
        nodes.push(site.start(node));
        assert!(add.wait().expect("ends").success(), "{:?}", said.next());
        assert!(stdout(&exits(&site, &args, 0)).contains("votes already"));
    }
    let members = stdout(&exits(&site, "members list", 0));
    assert_eq!(members.matches(" voter ").count(), 3, "{members}");
    assert!(members.contains(&advertised), "{members}");
    let moved = until(&site, "transfer-leadership 3 -o json", |output| output.status.success());
    assert_eq!(json(&moved)["leader_id"], 3);

    let warnings = || site.log(1).matches("still has `single`").count();
    until(&site, "health", |_| warnings() == 1);

    // Node 1 is the only endpoint.
    nodes.remove(1).kill();
    let top = stdout(&exits(&site, "top --once", 0));
    assert!(top.lines().all(|line| line.len() <= 80), "{top}");
    for (node, start) in [(1, "1 "), (2, "- "), (3, "3 ")] {
        let is_row = |line: &&str| line.starts_with(start) && line.ends_with(&site.endpoint(node));
        assert_eq!(top.lines().filter(is_row).count(), 1, "{top}");
    }
}

#[test]
fn the_first_examples_of_the_help_need_no_files() {
    let _guard = crate::dev::ports_guard();
    let dir = tempfile::tempdir().expect("directory");
    for args in [&["--help"][..], &["dev", "--help"]] {
        let help = stdout(&run(args));
        let example = help.lines().find(|line| line.contains("conveyor-raft dev -"));
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("{} --exit --nodes 1", example.expect(&help))]);
        shell.env("PATH", Path::new(BINARY).parent().expect("a directory"));
        let output = shell.current_dir(&dir).output().expect("runs");
        assert!(stdout(&output).contains("1 pipelines"), "{}", stderr(&output));
    }
}

#[test]
fn before_the_cluster_exists_status_names_the_missing_node_and_health_the_reason() {
    let site = Site::new(3);
    let _nodes = [site.start(1), site.start(2)];
    let third = format!("waits for   node 3 at 127.0.0.1:{}", site.ports[2].0);
    until(&site, "status --all", |output| {
        let text = stdout(output);
        text.contains(&third) && text.matches("waits for").count() == 1
    });
    let output = exits(&site, "health -o json", 3);
    assert_eq!(stderr(&output), "error: not ready: no leader is known\n");
    assert_eq!(json(&output)["reason"], "no leader is known");
}

#[test]
fn a_dump_shows_commands_as_propose_takes_them() {
    let (site, node) = single();
    let create = r#"{"CreatePipeline":{"pipeline_id":"a","name":"b","config":"c"}}"#;
    exits(&site, &format!("propose {create}"), 0);
    node.kill();
    let dir = site.path("data-1");
    let dump = |format| stdout(&run(&["wal", "dump", dir.to_str().expect("UTF-8"), "-o", format]));
    assert!(dump("text").contains(create), "{}", dump("text"));
    assert!(dump("json").contains(r#""command":{"CreatePipeline":"#));
}
