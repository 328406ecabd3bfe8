//! What Linux tells about the mount and the device that hold a directory.

use std::collections::HashSet;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::str::FromStr;

use rustix::fs::{major, minor};

use super::PORTABLE;

/// A line of `/proc/self/mountinfo`, see proc_pid_mountinfo(5).
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    /// What was mounted, such as `/dev/sda1`.
    source: String,
    /// The options of the file system, separated by commas.
    options: String,
}

impl Mount {
    /// The mount that holds `dir`. There is none without `/proc`, or if `chroot` hides its mount point.
    pub(crate) fn of(dir: &File) -> Option<Self> {
        let device = dir.metadata().ok()?.dev() as _;
        let device = format!("{}:{}", major(device), minor(device));
        let about = fs::read_to_string(format!("/proc/self/fdinfo/{}", dir.as_raw_fd())).unwrap_or_default();
        let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:"));
        let table = fs::read("/proc/self/mountinfo").ok()?;
        Self::find(&String::from_utf8_lossy(&table), id.map(str::trim), &device)
    }

    /// Either number will do: a subvolume of btrfs has another device than its mount, and a sandbox may tell no id.
    fn find(table: &str, id: Option<&str>, device: &str) -> Option<Self> {
        table.lines().find_map(|line| {
            let (place, file_system) = line.split_once(" - ")?;
            let mut place = place.split(' ');
            let mut file_system = file_system.split(' ');
            if place.next() != id && place.nth(1) != Some(device) {
                return None;
            }
            Some(Self { source: file_system.nth(1)?.to_owned(), options: file_system.next()?.to_owned() })
        })
    }

    /// Whether this is an overlay that ignores syncs. Newer kernels show the option in its second form.
    pub(crate) fn is_volatile(&self) -> bool {
        self.options.split(',').any(|option| matches!(option, "volatile" | "fsync=volatile"))
    }
}

/// The places at which something is mounted. Asking it touches none of those file systems.
pub(crate) struct MountPoints(HashSet<String>);

impl MountPoints {
    /// There are none to read without `/proc`.
    pub(crate) fn read() -> Option<Self> {
        Some(Self::parse(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").ok()?)))
    }

    fn parse(table: &str) -> Self {
        Self(table.lines().filter_map(|line| line.split(' ').nth(4)).map(str::to_owned).collect())
    }

    /// `path` has to be canonical.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        let escape = |path: String, special: char| path.replace(special, &format!("\\{:03o}", special as u8));
        self.0.contains(&['\\', ' ', '\t', '\n'].into_iter().fold(path.to_string_lossy().into_owned(), escape))
    }
}

/// The `diskseq` of the device that holds `dir`. Linux 5.15 and later give a disk a new one each time it is attached.
pub(crate) fn disk_sequence(dir: &File) -> Option<u64> {
    disk_attribute(dir.metadata().ok()?.dev(), "diskseq").or_else(|| {
        // The files of btrfs do not name their device.
        let source = Mount::of(dir)?.source;
        let source = source.starts_with("/dev/").then_some(source)?;
        disk_attribute(fs::metadata(source).ok()?.rdev(), "diskseq")
    })
}

/// The size of a physical block of the device that holds `dir`, if it is known.
pub(crate) fn physical_block(dir: &File) -> Option<u32> {
    disk_attribute(dir.metadata().ok()?.dev(), "queue/physical_block_size")
}

fn disk_attribute<T: FromStr>(device: u64, name: &str) -> Option<T> {
    if PORTABLE {
        return None;
    }
    let device = format!("/sys/dev/block/{}:{}", major(device as _), minor(device as _));
    // A partition has none of its own; that of its disk is in the directory above.
    let read = |place| fs::read_to_string(format!("{device}/{place}/{name}")).ok();
    [".", ".."].into_iter().find_map(read)?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
        20 1 0:44 / /a rw,relatime shared:1 - overlay none rw,lowerdir=volatile,upperdir=/volatile/u\n\
        21 1 0:45 / /b\\040c rw - overlay overlay rw,lowerdir=l,upperdir=u,volatile,userxattr\n\
        22 1 0:46 / /d rw - overlay  rw,lowerdir=l,upperdir=u,uuid=on,fsync=volatile\n\
        23 1 0:47 / /e rw - btrfs /dev/loop0 rw,subvol=/\n\
        garbage\n";

    #[test]
    fn a_mount_point_is_found_by_its_escaped_path() {
        let table = r"36 35 98:0 /root /data/my\040share rw - nfs host:/share rw";
        let found =
            ["/data/my share", "/data", "/root"].map(|path| MountPoints::parse(table).contains(Path::new(path)));
        assert_eq!(found, [true, false, false]);
    }

    #[test]
    fn a_mount_is_found_by_its_id_or_its_device() {
        let source = |id, device| Mount::find(TABLE, id, device).map(|mount| mount.source);
        assert_eq!(source(Some("23"), "0:99").as_deref(), Some("/dev/loop0"));
        assert_eq!(source(None, "0:45").as_deref(), Some("overlay"));
        assert_eq!(source(Some("1"), "0:4"), None);
    }

    #[test]
    fn both_forms_of_volatile_count_and_a_directory_of_that_name_does_not() {
        let is_volatile = |id| Mount::find(TABLE, Some(id), "").expect(id).is_volatile();
        assert_eq!(["20", "21", "22"].map(is_volatile), [false, true, true]);
    }
}
