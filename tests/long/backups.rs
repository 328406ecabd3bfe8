//! Backups at nodes without a quorum, and on the disk of the log.

use std::fs;
use std::path::Path;

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::conveyor_etl::backup::CreateSnapshotRequest;
use conveyor_raft::proto::conveyor_etl::backup::backup_service_client::BackupServiceClient;

use crate::common;
use crate::common::noise::noise;
use crate::common::processes::{Site, run, stderr};
use crate::common::small_disk::SmallDisk;
use crate::support::client::{Caller, Fate, operator};
use crate::support::metrics::{get, scraped, until, value};

/// Runs a command that must succeed with all endpoints, and returns its notes and warnings.
fn notes(site: &Site, args: &[&str]) -> String {
    let (all, certs) = ([1, 2, 3].map(|node| site.endpoint(node)).join(","), site.path("certs"));
    let output = run(&[args, &["-e", &all, "--certs", certs.to_str().expect("UTF-8")]].concat());
    assert!(output.status.success(), "{args:?}: {}", stderr(&output));
    stderr(&output)
}

/// The names of the backups in a directory that start with `prefix`.
fn names(dir: &Path, prefix: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a directory").flatten();
    let all = entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".snapshot")?.to_owned()));
    all.filter(|name| name.starts_with(prefix)).collect()
}

fn figure(port: u16, name: &str) -> Option<f64> {
    value(&get(port, "GET /metrics")?.1, &format!("conveyor_raft_{name}{{node=\"1\"}}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_makes_only_unconfirmed_backups() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let (port, dir) = (scraped(&site, 1), site.path("backups-1"));
    for node in 1..=3 {
        site.add_settings(node, &format!("[backup]\ndir = \"backups-{node}\"\nevery_s = 3600\nkeep = 1\n"));
    }
    let nodes = [1, 2, 3].map(|node| site.start(node));
    let mut caller = Caller::new(&site);
    caller.leader().await;
    let confirmed = until("a backup", || names(&dir, "auto-").pop());
    caller.propose(RouterCommand::Noop).await;
    assert_eq!(notes(&site, &["backup", "create", "nightly-1"]), "");
    for node in nodes {
        node.terminate();
    }

    site.reset(1, "every_s = 3600", "every_s = 1");
    let _alone = site.start(1);
    let success = until("metrics", || figure(port, "backup_last_success_timestamp_seconds"));
    until("a backup", || names(&dir, "unconfirmed-auto-").pop());
    let channel = conveyor_raft::grpc::connect(&site.endpoint(1), Some(&operator(&site))).await;
    let mut conveyor = BackupServiceClient::new(channel.expect("a channel"));
    let refused = conveyor.create_snapshot(CreateSnapshotRequest::default()).await;
    assert!(refused.expect_err("no quorum").message().contains("cannot confirm"));
    let fetch = |name| notes(&site, &["backup", "fetch", name, "--out", "-"]);
    assert!(notes(&site, &["backup", "create", "unconfirmed-nightly-2"]).contains("warning"));
    assert!(fetch("unconfirmed-nightly-2").contains("warning"));
    notes(&site, &["backup", "cleanup", "--keep", "1", "--prefix", "nightly-"]);
    assert_eq!(names(&dir, "nightly-"), ["nightly-1"]);
    assert_eq!(names(&dir, "auto-"), [confirmed]);
    assert_eq!(figure(port, "backup_last_success_timestamp_seconds"), Some(success));
    let due = || figure(port, "backup_due_timestamp_seconds");
    assert!(due() > Some(0.0));

    let others = [2, 3].map(|node| site.start(node));
    until("a confirmed one replaces it", || names(&dir, "unconfirmed-auto-").is_empty().then_some(()));
    until("nothing is due", || due().filter(|due| *due == 0.0));
    others.iter().for_each(|node| node.freeze());
    until("an unchanged state is in doubt", || due().filter(|due| *due > 0.0));
    others.iter().for_each(|node| node.thaw());

    notes(&site, &["members", "remove", "1", "--timeout", "30"]);
    assert!(notes(&site, &["backup", "create", "nightly-3"]).starts_with("note: the backup is at"));
    assert!(!fetch("nightly-3").contains("warning"));
}

/// The log may need 40 MiB of segments, 2 MiB of entries and three snapshots of 1 MiB. Backups give way once it lacks a
/// segment of that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn automatic_backups_leave_the_log_its_space() {
    let disk = SmallDisk::tmpfs();
    if !common::needs("root, to mount a small file system", disk.is_some()) {
        return;
    }
    let (disk, _guard) = (disk.expect("there is one"), common::waiting_guard());
    assert!(disk.remount("size=50m"));
    let site = Site::new(1);
    let (port, dir) = (scraped(&site, 1), disk.path().join("backups"));
    site.reset(1, "\"data-", &format!("\"{}/", disk.path().display()));
    site.add_settings(1, &format!("[backup]\ndir = {dir:?}\nevery_s = 1\n"));
    site.add_settings(1, "[snapshots]\nevery_bytes = 1000000\ntimes_last = 0\nkeep_tail_bytes = 0\n");
    let _node = site.start(1);
    let mut caller = Caller::new(&site);
    caller.leader().await;
    for round in 0..24 {
        let save = RouterCommand::SaveServiceCheckpoint {
            service_id: format!("service-{}", round % 4),
            checkpoint_id: round.to_string(),
            data: noise(round + 1, 256 << 10),
            source_offsets: Default::default(),
        };
        let Fate::Applied(saved) = caller.propose(save).await else {
            panic!("not applied: {}", site.log(1));
        };
        let end = format!("-index-{}", saved.index);
        until("a backup", || names(&dir, "auto-").into_iter().find(|name| name.ends_with(&end)));
    }
    let kept = names(&dir, "auto-");
    assert!((5..=14).contains(&kept.len()), "{kept:?}");
    assert_eq!(figure(port, "backup_failures_total"), Some(0.0));
}
