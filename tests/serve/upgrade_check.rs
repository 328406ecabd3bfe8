//! `upgrade check` beside a node that compacts its log.

use std::cell::Cell;
use std::fs;
use std::process::Output;

use conveyor_raft::RouterCommand;
use serde_json::Value;
use tokio::process::Command;

use crate::common::processes::{BINARY, Site, TIMEOUT, stderr, stdout};
use crate::common::test_tier::by_tier;
use crate::common::{self, files_of};
use crate::support::client::library;

async fn check(site: &Site, args: &[&str]) -> Output {
    Command::new(BINARY).args(["upgrade", "check"]).args(args).current_dir(&site.dir).output().await.expect("it runs")
}

#[tokio::test]
async fn the_program_is_tried_on_the_data_of_a_busy_node_and_changes_no_file() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.snapshots_every(20);
    let node = site.start(1);
    let client = library(&site, TIMEOUT);
    let write = async || {
        let command = RouterCommand::register_service("mask-0", "transform", "10.0.1.5:8081");
        client.propose_once(command).await.expect("applied");
    };
    write().await;

    let is_done = Cell::new(false);
    let load = async {
        while !is_done.get() {
            write().await;
        }
    };
    let checks = async {
        let mut snapshots = Vec::new();
        while snapshots.len() < by_tier(3, 50) {
            let output = check(&site, &["data-1", "--json"]).await;
            assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
            let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
            snapshots.extend(report["snapshot"]["index"].as_u64());
            snapshots.dedup();
        }
        is_done.set(true);
    };
    tokio::join!(load, checks);
    assert!(node.terminate().success());

    let data = site.path("data-1");
    let before = files_of(&data);
    assert!(stdout(&check(&site, &["data-1"]).await).contains("This program can use the data in data-1"));
    assert!(files_of(&data) == before, "a file has changed");

    for name in before.keys().filter(|name| name.starts_with("snap-")) {
        fs::remove_file(data.join(name)).expect("removed");
    }
    for (dir, code, words) in [("data-1", 3, "nothing is known"), ("certs", 1, "holds no log")] {
        let output = check(&site, &[dir]).await;
        assert!(output.status.code() == Some(code) && stderr(&output).contains(words), "{output:?}");
    }
}
