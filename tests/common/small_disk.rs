//! Small file systems that a test can fill, remount and freeze.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};

const MIB: u64 = 1 << 20;

/// A small file system, which is unmounted when this is dropped.
pub(crate) struct SmallDisk {
    at: tempfile::TempDir,
    /// What fills most of it until it grows; on the RAM file system nothing does.
    ballast: Option<PathBuf>,
    image: Option<tempfile::NamedTempFile>,
}

fn run(program: &str, args: &[&str], at: &[&Path]) -> bool {
    let done = Command::new(program).args(args).args(at).output();
    done.is_ok_and(|output| output.status.success())
}

fn folder() -> tempfile::TempDir {
    tempfile::tempdir().expect("a folder")
}

impl SmallDisk {
    /// 16 MiB of RAM; `None` where this user may not mount anything.
    pub(crate) fn tmpfs() -> Option<Self> {
        let at = folder();
        let args = ["-t", "tmpfs", "-o", "size=16m", "tmpfs"];
        run("mount", &args, &[at.path()]).then(|| Self { at, ballast: None, image: None })
    }

    /// ext4 on a file, with 13 MiB left; `None` as above, or without `mkfs.ext4`.
    pub(crate) fn ext4() -> Option<Self> {
        Self::ext4_reserving(5)
    }

    /// The same with this percentage of its 128 MiB left for root in addition.
    pub(crate) fn ext4_reserving(percent: u8) -> Option<Self> {
        let at = folder();
        let image = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a file");
        image.as_file().set_len(128 * MIB).expect("sized");
        let made = run("mkfs.ext4", &["-q", "-F", "-m", &percent.to_string()], &[image.path()])
            && run("mount", &["-o", "loop"], &[image.path(), at.path()]);
        if !made {
            return None;
        }
        let ballast = at.path().join("ballast");
        let file = File::create(&ballast).expect("room");
        let piece = vec![1; MIB as usize];
        let mut len = 0;
        while free(at.path()) > 13 * MIB {
            file.write_all_at(&piece, len).expect("room");
            file.sync_all().expect("synced");
            len += MIB;
        }
        Some(Self { at, ballast: Some(ballast), image: Some(image) })
    }

    /// An empty file system of 320 MiB on a file, such as `btrfs`; `None` as above, or without its `mkfs`.
    pub(crate) fn of_kind(kind: &str) -> Option<Self> {
        let at = folder();
        let image = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a file");
        image.as_file().set_len(320 * MIB).expect("sized");
        let made = run(&format!("mkfs.{kind}"), &["-q"], &[image.path()])
            && run("mount", &["-o", "loop"], &[image.path(), at.path()]);
        made.then(|| Self { ballast: Some(at.path().join("ballast")), at, image: Some(image) })
    }

    /// An overlay with these further options, which writes to this disk.
    pub(crate) fn overlay(&self, options: &str) -> Option<Self> {
        let [lower, upper, work] = ["lower", "upper", "work"].map(|name| {
            std::fs::create_dir_all(self.path().join(name)).expect("a folder");
            format!("{name}dir={}/{name}", self.path().display())
        });
        let (at, options) = (folder(), format!("{lower},{upper},{work}{options}"));
        let args = ["-t", "overlay", "-o", &options, "overlay"];
        run("mount", &args, &[at.path()]).then(|| Self { at, ballast: None, image: None })
    }

    /// Takes all the room of a disk [of a kind](Self::of_kind), until it [grows](Self::grow).
    pub(crate) fn fill(&self) {
        let file = File::create(self.ballast.as_ref().expect("on a file")).expect("room");
        let mut len = 0;
        // A sync gives back what the file system has reserved for writes under way.
        for piece in [MIB, 4096].repeat(3) {
            while fallocate(&file, FallocateFlags::empty(), len, piece).is_ok() {
                len += piece;
            }
            run("sync", &["-f"], &[self.path()]);
        }
    }

    /// Shuts the file system down, as after an error of its device. Only the page cache can be read then.
    pub(crate) fn fail(&self) {
        assert!(run("xfs_io", &["-x", "-c", "shutdown"], &[self.path()]));
    }

    /// Detaches the file of this disk, and attaches it again.
    pub(crate) fn attach_again(&self) {
        let image = self.image.as_ref().expect("on a file").path();
        // A loop device that is still attached to the file would be used again.
        let is_detached = || {
            let devices = Command::new("losetup").arg("-j").arg(image).output();
            let devices = devices.expect("losetup runs").stdout;
            devices.is_empty().then_some(()).ok_or("still attached")
        };
        assert!(run("umount", &[], &[self.path()]), "it is unmounted");
        super::wait::retry(Duration::from_secs(30), is_detached);
        assert!(run("mount", &["-o", "loop"], &[image, self.path()]));
    }

    pub(crate) fn path(&self) -> &Path {
        self.at.path()
    }

    /// Remounts the file system with an option such as `ro` or `size=50m`.
    pub(crate) fn remount(&self, how: &str) -> bool {
        run("mount", &["-o", &format!("remount,{how}")], &[self.path()])
    }

    /// Adds free space to the file system.
    pub(crate) fn grow(&self) {
        match &self.ballast {
            Some(ballast) => std::fs::remove_file(ballast).expect("removed"),
            None => {
                assert!(self.remount("size=96m"), "it grows");
            }
        }
    }
}

/// A disk that accepts no writes until this is dropped: they block.
pub(crate) struct Frozen<'a>(&'a SmallDisk);

impl SmallDisk {
    /// Only of [`ext4`](Self::ext4). A blocked process cannot be killed, so drop this before the process ends.
    pub(crate) fn freeze(&self) -> Frozen<'_> {
        assert!(run("fsfreeze", &["--freeze"], &[self.path()]), "it freezes");
        Frozen(self)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run("fsfreeze", &["--unfreeze"], &[self.0.path()]);
    }
}

fn free(at: &Path) -> u64 {
    let stat = rustix::fs::statvfs(at).expect("statvfs");
    stat.f_bavail * stat.f_frsize
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Detached at once even where a node of a failed test still has files open.
        run("umount", &["-l"], &[self.at.path()]);
    }
}
