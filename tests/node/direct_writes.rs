//! A node with direct writes. `tests/long` has their corner cases.

use std::fs;
use std::path::Path;

use conveyor_raft::testing::example::Map;
use rustix::fs::OFlags;

use crate::common;
use crate::common::clusters::{Places, builder, patient};
use crate::common::rest::watched;
use crate::common::small_disk::SmallDisk;
use crate::members::{MINUTE, Outcome};

/// Whether this process has a file of `dir` open with `O_DIRECT`.
fn is_open_for_direct_writes(dir: &Path) -> bool {
    let descriptors = fs::read_dir("/proc/self/fd").expect("listed").flatten();
    let is_in_dir = |path: &Path| fs::read_link(path).is_ok_and(|file| file.starts_with(dir));
    let in_dir = descriptors.filter(|descriptor| is_in_dir(&descriptor.path()));
    let mut flags = in_dir.filter_map(|descriptor| {
        let info = Path::new("/proc/self/fdinfo").join(descriptor.file_name());
        let info = fs::read_to_string(info).ok()?;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        u32::from_str_radix(flags.trim(), 8).ok()
    });
    flags.any(|flags| flags & OFlags::DIRECT.bits() != 0)
}

#[tokio::test]
async fn commands_outlast_restarts_that_turn_direct_writes_off_and_on() -> Outcome {
    let disk = SmallDisk::of_kind("ext4");
    common::needs("root and mkfs.ext4", disk.is_some());
    let Some(disk) = disk else { return Ok(()) };
    let _guard = common::waiting_guard();
    let has_them = rustix::param::page_size() == 4096 && option_env!("CONVEYOR_PORTABLE").is_none();
    let places = Places::new(1);
    let dir = disk.path().join("data");
    let mut written = Vec::new();
    for is_direct in [true, false, true] {
        let options = builder(patient(1)).direct_writes(is_direct);
        let node = options.start(Map::default(), places.cluster_in(dir.clone(), 1));
        let node = watched(node.await?);
        // The smallest is written through the page cache, so both kinds of writes meet.
        for len in [70_000, 100, 270_000] {
            let key = written.len().to_string();
            let row = (key.clone(), key.repeat(len));
            node.propose_once_within(row.clone(), MINUTE).await?;
            written.push(row);
        }
        assert_eq!(is_open_for_direct_writes(&dir), is_direct && has_them);
        let state = node.state().await;
        assert!(written.iter().all(|(key, value)| state.get(key) == Some(value)));
        node.shutdown().await;
    }
    Ok(())
}
