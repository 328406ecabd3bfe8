//! Nodes on file systems that need room to overwrite a file.

use std::process::Command;
use std::time::Duration;

use conveyor_raft::RouterCommand;

use crate::common;
use crate::common::processes::TIMEOUT;
use crate::common::small_disk::SmallDisk;
use crate::common::wait::eventually;
use crate::support::client::library;
use crate::support::volumes::{commit, return_without_a_reboot, site_on};

fn disk(kind: &str) -> Option<SmallDisk> {
    let disk = SmallDisk::of_kind(kind);
    common::needs(&format!("root and mkfs.{kind}"), disk.is_some());
    disk
}

#[tokio::test]
async fn a_full_disk_ends_a_node_with_advice_and_loses_nothing() {
    let _guard = common::waiting_guard();
    for disk in ["btrfs", "xfs"].into_iter().filter_map(disk) {
        let (site, data) = site_on(&disk);
        let mut node = site.start(1);
        let mut acknowledged = commit(&site).await;
        // XFS copies on a write only if another file shares the block.
        let mut copy = Command::new("cp");
        copy.args(["-a", "--reflink=always"]);
        // A segment that is being prepared may change its name meanwhile.
        let _ = copy.arg(&data).arg(disk.path().join("copy")).status();
        disk.fill();
        let client = library(&site, Duration::from_secs(2));
        eventually(TIMEOUT, "the node ends", async || {
            // Large, to use up what the file system has set aside.
            let command = RouterCommand::UpdatePipeline {
                pipeline_id: "none".to_owned(),
                config: vec![7; 100_000],
                expected_version: None,
            };
            let _ = client.propose(command).await;
            if let Ok(response) = client.propose(RouterCommand::Noop).await {
                acknowledged = response.index;
            }
            node.has_ended()
        })
        .await;
        let log = site.log(1);
        assert_eq!(node.exit_status().and_then(|end| end.code()), Some(1), "{log}");
        let advice = format!("the disk of {} is full, so make room", data.display());
        assert!(log.lines().last().expect("a line").contains(&advice), "{log}");
        disk.grow();
        let _node = site.start(1);
        // The new term begins with an entry of its own.
        assert!(commit(&site).await > acknowledged + 1);
    }
}

#[tokio::test]
async fn a_btrfs_that_is_attached_again_needs_no_reboot() {
    let _guard = common::waiting_guard();
    if let Some(disk) = disk("btrfs") {
        return_without_a_reboot(&disk).await;
    }
}
