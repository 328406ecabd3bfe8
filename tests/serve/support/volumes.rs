//! One node with its data on a small file system.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use conveyor_raft::RouterCommand;

use super::client::{Caller, Fate};
use crate::common::log_unit;
use crate::common::processes::{Site, run, stderr, stdout};
use crate::common::small_disk::SmallDisk;

/// A site whose node has its data on `disk`, without `allow_unsupported_fs`, and that directory.
pub(crate) fn site_on(disk: &SmallDisk) -> (Site, PathBuf) {
    let (site, data) = (Site::new(1), disk.path().join("data"));
    site.reset(1, "\"data-1\"", &format!("{data:?}"));
    site.reset(1, "allow_unsupported_fs = true\n", "");
    (site, data)
}

/// Commits a command, and returns its index.
pub(crate) async fn commit(site: &Site) -> u64 {
    match Caller::new(site).propose(RouterCommand::Noop).await {
        Fate::Applied(response) => response.index,
        Fate::Unknown => panic!("no answer: {}", site.log(1)),
    }
}

/// Leaves the log in `data`, which was not closed, as if only the start of one more batch had reached the disk.
pub(crate) fn tear(data: &std::path::Path) {
    let path = data.join("seg-0000000000000001.wal");
    let (bytes, unit) = (fs::read(&path).expect("a segment"), log_unit(data));
    let mut units = (2 * unit..bytes.len()).step_by(unit);
    let last = units.rfind(|&at| bytes[at..].starts_with(b"cnvB"));
    let last = last.expect("a batch");
    let file = File::options().write(true).open(path).expect("opens");
    let written = file.write_all_at(&bytes[last..last + 16], (last + unit) as u64);
    written.expect("written");
}

/// A torn write is damage while the volume stays attached, and is dropped once it has been attached again.
pub(crate) async fn return_without_a_reboot(disk: &SmallDisk) {
    let (site, data) = site_on(disk);
    let node = site.start(1);
    let index = commit(&site).await;
    node.kill();
    tear(&data);
    let verify = || run(&["wal", "verify", data.to_str().expect("UTF-8")]);
    assert!(site.refused(1).contains("the machine was not restarted"));
    assert!(!verify().status.success());
    disk.attach_again();
    let verified = verify();
    assert!(stdout(&verified).contains("unclean"), "{}", stderr(&verified));
    let _node = site.start(1);
    assert!(commit(&site).await > index);
}
