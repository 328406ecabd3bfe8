//! Nodes that start with an empty data directory beside the backups of their cluster.

use std::fs;

use crate::common;
use crate::common::processes::{Running, Site, run, stderr, stdout};
use crate::support::metrics::until;

fn call(site: &Site, node: u64, args: &str) -> std::process::Output {
    let certs = site.path("certs").display().to_string();
    let endpoint = site.endpoint(node);
    run(&Vec::from_iter(args.split(' ').chain(["-e", &endpoint, "--certs", &certs])))
}

fn succeeds(site: &Site, node: u64, args: &str) {
    until(args, || call(site, node, args).status.success().then_some(()));
}

/// Waits until the node gives this advice, and checks that it has written no entry.
fn waits(site: &Site, node: u64, advice: &str) {
    let status = until(advice, || Some(stdout(&call(site, node, "status --json"))).filter(|all| all.contains(advice)));
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    assert_eq!(status["last_index"], 0, "{status}");
}

/// A running cluster in which each node has its own directory of backups.
fn start(nodes: u64) -> (Site, Vec<Running>) {
    let site = Site::new(nodes);
    for node in 1..=nodes {
        site.add_settings(node, &format!("[backup]\ndir = \"backups-{node}\"\n"));
    }
    let running = Vec::from_iter((1..=nodes).map(|node| site.start(node)));
    (site, running)
}

fn lose(site: &Site, node: u64, running: Running) {
    running.kill();
    fs::remove_dir_all(site.path(&format!("data-{node}"))).expect("removed");
}

#[test]
fn no_cluster_is_founded_until_the_backups_of_every_node_are_moved_away() {
    let _guard = common::waiting_guard();
    let (site, running) = start(2);
    succeeds(&site, 2, "backup create nightly");
    (1..).zip(running).for_each(|(node, running)| lose(&site, node, running));

    let [_founder, second] = [1, 2].map(|node| site.start(node));
    waits(&site, 2, "has the backup nightly of this cluster");
    waits(&site, 1, "because node 2 may have a backup");

    second.kill();
    fs::rename(site.path("backups-2"), site.path("kept")).expect("moved");
    let _second = site.start(2);
    succeeds(&site, 1, "health");
}

#[test]
fn a_founding_waits_until_the_backups_can_be_listed() {
    let _guard = common::waiting_guard();
    let site = Site::new(2);
    site.add_settings(2, "[backup]\ndir = \"share/backups\"\n");
    std::os::unix::fs::symlink("disk", site.path("share")).expect("linked");
    let _nodes = [1, 2].map(|node| site.start(node));
    waits(&site, 2, "cannot be listed");
    waits(&site, 1, "because node 2 may have a backup");

    fs::create_dir(site.path("disk")).expect("mounted");
    succeeds(&site, 1, "health");
}

#[test]
fn a_node_beside_backups_replaces_its_former_self() {
    let _guard = common::waiting_guard();
    let (site, mut running) = start(3);
    succeeds(&site, 3, "backup create nightly");
    lose(&site, 3, running.pop().expect("node 3"));

    let _third = site.start(3);
    let endpoints = format!("members replace 3 --wait --timeout 30 -e {}", site.endpoint(2));
    let replaced = call(&site, 1, &endpoints);
    assert!(replaced.status.success(), "{}", stderr(&replaced));
    succeeds(&site, 3, "health");
}
