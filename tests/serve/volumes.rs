//! Nodes on overlays, on volumes that return, and on read-only copies.

use std::process::Command;

use crate::common;
use crate::common::processes::{Site, host, run, stderr};
use crate::common::small_disk::SmallDisk;
use crate::support::volumes::{commit, return_without_a_reboot, site_on, tear};

fn disk_in_memory() -> Option<SmallDisk> {
    let disk = SmallDisk::tmpfs().inspect(SmallDisk::grow);
    common::needs("root, to mount a small file system", disk.is_some());
    disk
}

#[tokio::test]
async fn a_node_on_an_overlay_warns_once_and_keeps_its_commands() {
    let _guard = common::waiting_guard();
    let below = disk_in_memory();
    let overlay = below.as_ref().and_then(|below| below.overlay(""));
    if !common::needs("overlayfs", overlay.is_some()) {
        return;
    }
    let (site, _) = site_on(overlay.as_ref().expect("mounted"));
    let node = site.start(1);
    let index = commit(&site).await;
    node.kill();
    let log = site.log(1);
    assert_eq!(log.matches("its container is removed").count(), 1, "{log}");
    let _node = site.start(1);
    assert!(commit(&site).await > index);
}

#[test]
fn an_overlay_that_ignores_syncs_is_refused() {
    let _guard = common::waiting_guard();
    let below = disk_in_memory();
    let overlay = below.as_ref().and_then(|below| below.overlay(",volatile"));
    if !common::needs("overlayfs", overlay.is_some()) {
        return;
    }
    let (site, _) = site_on(overlay.as_ref().expect("mounted"));
    let config = site.config(1);
    let checked = run(&["config", "check", "-c", config.to_str().expect("UTF-8")]);
    for said in [site.refused(1), stderr(&checked)] {
        assert!(said.contains("volatile, which ignores syncs"), "{said}");
    }
}

#[tokio::test]
async fn a_volume_that_is_attached_again_needs_no_reboot() {
    let _guard = common::waiting_guard();
    let disk = SmallDisk::of_kind("ext4");
    if common::needs("root and mkfs.ext4, for a small ext4", disk.is_some()) {
        return_without_a_reboot(disk.as_ref().expect("mounted")).await;
    }
}

#[tokio::test]
async fn the_page_cache_is_distrusted_by_a_flag_and_by_no_setting() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let node = site.start(1);
    let index = commit(&site).await;
    node.kill();
    tear(&site.path("data-1"));
    assert!(site.refused(1).contains("serve --distrust-page-cache"));

    let setting = "[wal]\ndistrust_page_cache = true\n";
    site.reset(1, "[wal]\n", setting);
    assert!(site.refused(1).contains("unknown field"));
    site.reset(1, setting, "[wal]\n");

    let mut serve = Command::new(host());
    serve.args(["serve", "--distrust-page-cache", "--config"]);
    let _node = site.spawn(serve.arg(site.config(1)), 1);
    assert!(commit(&site).await > index);
}

#[tokio::test]
async fn recover_reads_a_read_only_copy_unless_a_node_has_its_lock() {
    let _guard = common::waiting_guard();
    let Some(disk) = disk_in_memory() else { return };
    let (site, data) = site_on(&disk);
    let node = site.start(1);
    commit(&site).await;
    assert!(node.terminate().success());
    assert!(disk.remount("ro"));
    let recover = || run(&["recover", data.to_str().expect("UTF-8"), "--dry-run"]);
    let planned = recover();
    assert!(planned.status.success(), "{}", stderr(&planned));
    let lock = std::fs::File::open(data.join("LOCK")).expect("opens");
    lock.lock().expect("locked");
    assert!(stderr(&recover()).contains("is in use"));
}

#[tokio::test]
async fn only_an_optimised_build_refuses_a_new_log_on_an_overlay_and_it_opens_an_existing_one() {
    let _guard = common::waiting_guard();
    let below = disk_in_memory();
    let overlay = below.as_ref().and_then(|below| below.overlay(""));
    if !common::needs("overlayfs", overlay.is_some()) {
        return;
    }
    let (site, data) = site_on(overlay.as_ref().expect("mounted"));
    let program = |args: &[&str]| {
        let mut command = Command::new(host());
        command.args(args).arg("--config").arg(site.config(1)).env("TMPDIR", site.dir.path());
        command
    };

    let checked = program(&["config", "check"]).output().expect("it runs");
    assert_eq!(checked.status.success(), cfg!(debug_assertions), "{}", stderr(&checked));
    let mut first = program(&["serve"]);
    if !checked.status.success() {
        for said in [stderr(&checked), stderr(&first.output().expect("it runs"))] {
            assert!(said.contains("lost with the container") && !data.exists(), "{said}");
        }
        first = program(&["serve"]);
        first.env("CONVEYOR_RAFT__WAL__ALLOW_UNSUPPORTED_FS", "true");
    }

    let node = site.spawn(&mut first, 1);
    let index = commit(&site).await;
    node.kill();
    let _node = site.spawn(&mut program(&["serve"]), 1);
    assert!(commit(&site).await > index);
}
