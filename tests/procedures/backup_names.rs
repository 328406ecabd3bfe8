//! What the name of a backup means with a quorum and without one.

use std::fs;
use std::process::Output;

use conveyor_raft::RouterCommand;
use conveyor_raft::grpc::{connect, detail};
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::conveyor_etl::backup as conveyor;
use conveyor_raft::proto::conveyor_etl::backup::backup_service_client::BackupServiceClient;
use conveyor_raft::proto::{BackupFailed, CreateSnapshotRequest};
use serde_json::Value;
use tonic::Code;
use tonic::transport::Channel;

use crate::common;
use crate::common::processes::{self, Running, Site, stderr, stdout};
use crate::support::client::{Caller, Fate, operator};
use crate::support::metrics::until;

/// Two nodes, so that one alone has no quorum.
async fn start() -> (Site, [Running; 2]) {
    let site = Site::new(2);
    for node in [1, 2] {
        site.add_settings(node, &format!("[backup]\ndir = \"backups-{node}\"\n"));
    }
    let nodes = [1, 2].map(|node| site.start(node));
    apply_everywhere(&site).await;
    (site, nodes)
}

async fn apply_everywhere(site: &Site) {
    let mut caller = Caller::new(site);
    loop {
        if let Fate::Applied(it) = caller.propose(RouterCommand::Noop).await {
            caller.agree(it.index).await;
            return;
        }
    }
}

/// Runs a command of `backup` with these nodes as its endpoints.
fn call(site: &Site, nodes: &[u64], args: &str, timeout: &str) -> Output {
    let endpoints = Vec::from_iter(nodes.iter().map(|node| site.endpoint(*node))).join(",");
    let certs = site.path("certs").display().to_string();
    let mut all = vec!["backup"];
    all.extend(args.split(' '));
    all.extend(["--json", "-e", &endpoints, "--certs", &certs, "--timeout", timeout]);
    tokio::task::block_in_place(|| processes::run(&all))
}

/// The name of the backup that a command has acted on.
#[track_caller]
fn acts_on(site: &Site, nodes: &[u64], args: &str) -> String {
    let output = call(site, nodes, args, "30");
    assert!(output.status.success(), "{args}: {}", stderr(&output));
    let answer: Value = serde_json::from_str(&stdout(&output)).expect("JSON");
    answer["snapshot_id"].as_str().expect("a name").to_owned()
}

/// Runs a command at node 1 alone until it exits with 3 and gives this advice. It may wait out its timeout for a
/// quorum, so a busy machine may need several attempts.
fn advises(site: &Site, args: &str, advice: &str) {
    until(args, || {
        let output = call(site, &[1], args, "1");
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        stderr(&output).contains(advice).then_some(())
    });
}

fn names(site: &Site, node: u64) -> Vec<String> {
    let entries = fs::read_dir(site.path(&format!("backups-{node}"))).expect("a directory");
    let names = entries.map(|entry| entry.expect("an entry").file_name());
    let mut names = Vec::from_iter(names.map(|name| name.to_string_lossy().replace(".snapshot", "")));
    names.sort();
    names
}

async fn channel(site: &Site) -> Channel {
    let connected = connect(&site.endpoint(1), Some(&operator(site))).await;
    connected.expect("a channel")
}

fn named(name: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest { snapshot_id: name.to_owned(), ..CreateSnapshotRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_a_node_makes_only_backups_whose_names_say_so() {
    let _guard = common::waiting_guard();
    let (site, [_first, second]) = start().await;
    second.kill();
    let channel = channel(&site).await;
    let own = async |name| {
        let mut backup = BackupClient::new(channel.clone());
        let refused = backup.create_snapshot(named(name)).await.expect_err(name);
        let reason = detail::<BackupFailed>(&refused).map(|failed| failed.reason);
        assert_eq!(reason.as_deref(), Some("Unconfirmed"), "{refused}");
    };
    let conveyors = async {
        let request = conveyor::CreateSnapshotRequest::default();
        let mut backup = BackupServiceClient::new(channel.clone());
        let refused = backup.create_snapshot(request).await.expect_err("no quorum");
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    };
    tokio::join!(own(""), own("nightly"), own("unconfirmed"), conveyors);
    advises(&site, "create", "`backup create unconfirmed-at-");
    assert_eq!(names(&site, 1), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unconfirmed_backup_is_made_and_fetched_only_by_its_own_name() {
    let _guard = common::waiting_guard();
    let (site, [_first, second]) = start().await;
    assert_eq!(acts_on(&site, &[1], "create last"), "last");
    apply_everywhere(&site).await;
    second.kill();

    advises(&site, "create copy", "`backup create unconfirmed-copy`");
    assert_eq!(names(&site, 1), ["last"]);
    let made = call(&site, &[1], "create unconfirmed-copy", "30");
    assert!(made.status.success() && stderr(&made).contains("no quorum has confirmed"), "{made:?}");

    let out = site.path("fetched");
    let fetch = |name| format!("fetch {name} --out {}", out.display());
    advises(&site, &fetch("copy"), "`backup fetch unconfirmed-copy`");
    advises(&site, "describe copy", "has unconfirmed-copy");
    assert!(!out.exists());
    assert_eq!(acts_on(&site, &[1], &fetch("unconfirmed-copy")), "unconfirmed-copy");
    assert_eq!(acts_on(&site, &[1], "delete unconfirmed-copy"), "unconfirmed-copy");

    // The newer state does not stand in for the confirmed one.
    fs::remove_file(&out).expect("removed");
    acts_on(&site, &[1], "create unconfirmed-last");
    assert_eq!(acts_on(&site, &[1], &fetch("last")), "last");
    assert_eq!(acts_on(&site, &[1], "delete last"), "last");
    assert_eq!(names(&site, 1), ["unconfirmed-last"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_confirmed_backup_replaces_an_unconfirmed_one_and_is_deleted_where_it_is() {
    let _guard = common::waiting_guard();
    let (site, _nodes) = start().await;
    for node in [1, 2] {
        acts_on(&site, &[node], "create unconfirmed-a");
        acts_on(&site, &[node], "create unconfirmed-b");
    }
    let mut backup = BackupClient::new(channel(&site).await);
    backup.create_snapshot(named("a")).await.expect("made");
    assert_eq!(acts_on(&site, &[2, 1], "create b"), "b");
    assert_eq!(names(&site, 1), ["a"]);
    assert_eq!(names(&site, 2), ["b", "unconfirmed-a"]);
    assert_eq!(acts_on(&site, &[2, 1], "describe a"), "a");

    apply_everywhere(&site).await;
    acts_on(&site, &[2], "create a");
    assert_eq!(acts_on(&site, &[1, 2], "delete a"), "a");
    assert_eq!(acts_on(&site, &[1, 2], "delete b"), "b");
    assert_eq!(names(&site, 1), [""; 0]);
    assert_eq!(names(&site, 2), ["a"]);
    let missing = call(&site, &[1, 2], "delete b", "30");
    assert_eq!(missing.status.code(), Some(1), "{missing:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_takes_the_exact_name_at_any_endpoint_before_a_newer_unconfirmed_backup() {
    let _guard = common::waiting_guard();
    let (site, _nodes) = start().await;
    acts_on(&site, &[2], "create a");
    fs::write(site.path("backups-2/b.snapshot"), "damaged").expect("written");
    apply_everywhere(&site).await;
    for name in ["a", "b"] {
        let (unconfirmed, delete) = (format!("unconfirmed-{name}"), format!("delete {name}"));
        acts_on(&site, &[1], &format!("create {unconfirmed}"));
        assert_eq!(acts_on(&site, &[1, 2], &delete), name);
        assert_eq!(names(&site, 1), [unconfirmed.as_str()]);
        assert_eq!(acts_on(&site, &[1, 2], &delete), unconfirmed);
    }
    assert_eq!(names(&site, 2), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_pass_over_an_endpoint_whose_directory_fails() {
    let _guard = common::waiting_guard();
    let (site, _nodes) = start().await;
    acts_on(&site, &[2], "create unconfirmed-b");
    // Node 1 lists this name and cannot delete it, so that of node 2 must stay.
    fs::create_dir(site.path("backups-1/unconfirmed-b.snapshot")).expect("created");
    let kept = call(&site, &[1, 2], "delete unconfirmed-b", "30");
    assert_eq!(kept.status.code(), Some(3), "{}", stderr(&kept));
    fs::remove_dir_all(site.path("backups-1")).expect("removed");
    fs::write(site.path("backups-1"), "in its place").expect("written");
    for (args, name) in [
        ("list", "unconfirmed-b"),
        ("create unconfirmed-c", "unconfirmed-c"),
        ("delete unconfirmed-c", "unconfirmed-c"),
        ("create a", "a"),
        ("create a2", "a2"),
        ("cleanup --keep 1", "a"),
    ] {
        assert_eq!(acts_on(&site, &[1, 2], args), name, "{args}");
    }
    let deleted = stderr(&call(&site, &[1, 2], "delete a2", "30"));
    assert!(deleted.contains("cannot use its directory"), "{deleted}");
    // The failed directory may hold `b` itself, or `d`.
    for (nodes, args) in [
        (&[1][..], "create c"),
        (&[1], "list"),
        (&[1, 2], "delete b"),
        (&[2, 1], "delete b"),
        (&[2, 1], "delete d"),
        (&[2, 1], "describe d"),
    ] {
        let why = stderr(&call(&site, nodes, args, "30"));
        assert!(why.contains("Not a directory"), "{args}: {why}");
    }
    for args in ["fetch Wrong", "describe Wrong", "delete Wrong"] {
        let output = call(&site, &[2, 1], args, "30");
        assert_eq!(output.status.code(), Some(1), "{args}: {output:?}");
    }
    // A restore stays at the first node, or its repetition could found a second cluster.
    let file = site.path("backups-2/unconfirmed-b.snapshot");
    for args in
        [format!("upload {} --id e", file.display()), format!("restore-node unconfirmed-b --cluster {:032x}", 1)]
    {
        let output = call(&site, &[1, 2], &args, "2");
        let why = stderr(&output);
        assert!(!output.status.success() && !why.contains("warning"), "{why}");
    }
    assert_eq!(names(&site, 2), ["unconfirmed-b"]);
}
