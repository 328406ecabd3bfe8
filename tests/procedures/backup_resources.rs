//! Backups that share a disk with the log, and backups that lack disk space or memory.
#![cfg(target_os = "linux")]

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use conveyor_raft::RouterCommand;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

use crate::common;
use crate::common::noise::noise;
use crate::common::processes::{self, Site, stderr};
use crate::common::small_disk::SmallDisk;
use crate::support::client::{Caller, Fate};
use crate::support::metrics::until;

const MIB: u64 = 1 << 20;
/// Generated names that sort after those of the node.
const FOREIGN: [&str; 2] = ["auto-999999999999998-index-1", "auto-999999999999999-index-1"];

/// Repeats a command until it is applied, and returns its index.
async fn apply(caller: &mut Caller, command: RouterCommand) -> u64 {
    loop {
        if let Fate::Applied(response) = caller.propose(command.clone()).await {
            return response.index;
        }
    }
}

/// Gives the state about this many MiB that do not compress.
async fn grow(caller: &mut Caller, mib: u32) {
    for nth in 0..2 * mib {
        let save = RouterCommand::SaveServiceCheckpoint {
            service_id: format!("service-{nth}"),
            checkpoint_id: "1".to_owned(),
            data: noise(nth + 1, 512 << 10),
            source_offsets: Default::default(),
        };
        apply(caller, save).await;
    }
}

/// Leaves automatic backups in `dir`, as the cluster did that this one was restored from.
fn leave_foreign_backups(dir: &Path) {
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/v0_2_0/cluster.tar.gz");
    let backup = Command::new("tar").args(["-xzOf", archive, "./backups/gzip.snapshot"]).output().expect("tar");
    assert!(backup.status.success(), "{}", stderr(&backup));

    DirBuilder::new().mode(0o700).create(dir).expect("a directory");
    for name in FOREIGN {
        fs::write(dir.join(format!("{name}.snapshot")), &backup.stdout).expect("written");
    }
}

/// The backups of this cluster, oldest first. Those of the other cluster must all be there.
fn own(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a directory").flatten();
    let names = entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".snapshot")?.to_owned()));
    let mut names = Vec::from_iter(names);
    names.sort();
    assert_eq!(names.split_off(names.len() - FOREIGN.len()), FOREIGN);
    names
}

/// Has the node make this many backups of a changed state, and returns the three that it keeps.
async fn back_up(caller: &mut Caller, dir: &Path, times: usize) -> Vec<String> {
    for _ in 0..times {
        let index = apply(caller, RouterCommand::Noop).await;
        until("a backup", || {
            let newest: u64 = own(dir).pop()?.rsplit('-').next()?.parse().ok()?;
            (newest >= index).then_some(())
        });
    }
    until("three backups", || Some(own(dir)).filter(|names| names.len() == 3))
}

/// Fills a disk until only `free` bytes are left, and returns the file that does so.
fn fill(disk: &Path, free: u64) -> PathBuf {
    let (path, now) = (disk.join("ballast"), statvfs(disk).expect("a disk"));
    let file = File::create(&path).expect("a file");
    let len = now.f_bavail * now.f_frsize - free;
    fallocate(&file, FallocateFlags::empty(), 0, len).expect("allocated");
    path
}

fn logged(site: &Site, text: &str) -> String {
    until(text, || site.log(1).lines().find(|line| line.contains(text)).map(str::to_owned))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_give_way_to_the_log_only_if_that_wins_it_a_segment() {
    let disk = SmallDisk::tmpfs();
    if !common::needs("root, to mount a small file system", disk.is_some()) {
        return;
    }
    let (disk, _guard) = (disk.expect("there is one"), common::waiting_guard());
    assert!(disk.remount("size=200m"));
    let (site, dir) = (Site::new(1), disk.path().join("backups"));
    leave_foreign_backups(&dir);
    site.reset(1, "\"data-", &format!("\"{}/", disk.path().display()));
    site.add_settings(1, &format!("[backup]\ndir = {dir:?}\nevery_s = 1\nkeep = 3\n"));
    let _node = site.start(1);
    let mut caller = Caller::new(&site);
    let small = back_up(&mut caller, &dir, 4).await;

    let ballast = fill(disk.path(), 0);
    apply(&mut caller, RouterCommand::Noop).await;
    let failure = logged(&site, "bytes, and 0 are free");
    assert!(failure.contains(&FOREIGN.join(", ")), "{failure}");
    assert_eq!(own(&dir), small);

    // Small backups go on although the log lacks most of its reserve.
    fs::remove_file(ballast).expect("removed");
    let ballast = fill(disk.path(), 30 * MIB);
    back_up(&mut caller, &dir, 1).await;
    assert!(!site.log(1).contains("removed early"), "{}", site.log(1));

    // Two of these backups take more than a segment, and so does one while it is compressed.
    fs::remove_file(ballast).expect("removed");
    grow(&mut caller, 5).await;
    let large = back_up(&mut caller, &dir, 3).await;
    fill(disk.path(), 30 * MIB);
    until("room for the log", || (own(&dir) == large[2..]).then_some(()));
    apply(&mut caller, RouterCommand::Noop).await;
    logged(&site, "bytes and the log ");
    assert_eq!(own(&dir), large[2..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_lacks_memory_fails_and_the_node_goes_on() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.add_settings(1, "[backup]\ndir = \"backups\"\n");
    let node = site.start(1);
    let mut caller = Caller::new(&site);
    grow(&mut caller, 4).await;
    let (endpoint, certs) = (site.endpoint(1), site.path("certs").display().to_string());
    let backup = |args: &[&str]| {
        let client = ["-e", &endpoint, "--certs", &certs, "--timeout", "30"];
        processes::run(&[&["backup"], args, &client].concat())
    };
    assert!(backup(&["create", "a"]).status.success());
    let limit = |current| {
        let limit = Rlimit { current, ..getrlimit(Resource::Data) };
        prlimit(Some(node.pid()), Resource::Data, limit).expect("set");
    };
    limit(Some(node.memory("VmData") + 24 * MIB));
    for args in [&["create", "b"][..], &["restore-node", "a", "--validate-only"]] {
        let refused = backup(args);
        assert_eq!(refused.status.code(), Some(3), "{refused:?}");
        assert!(stderr(&refused).contains("bytes of memory"), "{refused:?}");
    }
    apply(&mut caller, RouterCommand::Noop).await;
    limit(getrlimit(Resource::Data).current);
    assert!(backup(&["create", "b"]).status.success());
}
