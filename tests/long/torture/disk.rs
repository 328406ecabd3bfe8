//! The small file system with the data of one node.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with, statfs, statvfs};

/// Room for a log with small snapshots, many times over.
const SIZE: u64 = 256 << 20;
/// What btrfs and XFS set aside for themselves.
const METADATA: u64 = 128 << 20;

/// The file system of the images of a lasting run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    fn chosen() -> Self {
        match std::env::var("CONVEYOR_TORTURE_FS").as_deref() {
            Ok("ext4") | Err(_) => Self::Ext4,
            Ok("xfs") => Self::Xfs,
            Ok("btrfs") => Self::Btrfs,
            Ok(other) => panic!("CONVEYOR_TORTURE_FS is {other:?}, and must be ext4, xfs or btrfs"),
        }
    }

    fn of(dir: &Path) -> Option<Self> {
        match statfs(dir).ok()?.f_type {
            0xef53 => Some(Self::Ext4),
            0x5846_5342 => Some(Self::Xfs),
            0x9123_683e => Some(Self::Btrfs),
            _ => None,
        }
    }
}

/// A node on a full btrfs may exit.
pub(crate) fn is_btrfs() -> bool {
    FileSystem::chosen() == FileSystem::Btrfs
}

/// How a node's data is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// In memory: gone with the run.
    Ram,
    /// In a file, mounted: it outlives the machine's restart.
    Image,
    /// A plain directory, where this user may not mount anything. It is never filled.
    Plain,
}

pub(crate) struct Disk {
    kind: Kind,
    at: PathBuf,
}

fn run(program: &str, args: &[&str], at: &[&Path]) -> bool {
    let done = Command::new(program).args(args).args(at).output();
    done.is_ok_and(|output| output.status.success())
}

impl Disk {
    /// Mounts `name` in `dir`, with what it held if it is there already.
    pub(crate) fn open(dir: &Path, name: &str, lasting: bool) -> Self {
        let (at, image) = (dir.join(name), dir.join(format!("{name}.img")));
        fs::create_dir_all(&at).expect("a directory");
        // Of a run that was killed.
        while run("umount", &["-l"], &[&at]) {}
        let kind = if lasting { Self::image(&at, &image) } else { Self::ram(&at) };
        let chosen = FileSystem::chosen();
        let is_as_chosen = kind == Kind::Image && FileSystem::of(&at) == Some(chosen);
        assert!(
            !lasting || chosen == FileSystem::Ext4 || is_as_chosen,
            "{chosen:?} needs root, its mkfs and a directory without images of another kind"
        );
        let disk = Self { kind, at };
        // A run may have been killed while this disk was full, or held a copy.
        disk.make_room();
        disk.remove_copy();
        disk
    }

    fn ram(at: &Path) -> Kind {
        let args = ["-t", "tmpfs", "-o", "size=96m", "tmpfs"];
        if run("mount", &args, &[at]) { Kind::Ram } else { Kind::Plain }
    }

    fn image(at: &Path, image: &Path) -> Kind {
        if !image.exists() {
            if at.join("data").exists() {
                return Kind::Plain;
            }
            // Made under another name first: a half-made one is never taken for a node's data.
            let made = image.with_extension("new");
            let (size, mkfs, args) = match FileSystem::chosen() {
                FileSystem::Ext4 => (SIZE, "mkfs.ext4", &["-q", "-F", "-m", "0"][..]),
                // `cp` would share the log's blocks, and a node on a full disk could then exit.
                FileSystem::Xfs => (SIZE + METADATA, "mkfs.xfs", &["-qf", "-m", "reflink=0"][..]),
                FileSystem::Btrfs => (SIZE + METADATA, "mkfs.btrfs", &["-q", "-f"][..]),
            };
            File::create(&made).and_then(|file| file.set_len(size)).expect("a file");
            if !run(mkfs, args, &[&made]) {
                return Kind::Plain;
            }
            fs::rename(&made, image).expect("renamed");
        }
        if run("mount", &["-o", "loop"], &[image, at]) { Kind::Image } else { Kind::Plain }
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.at.join("data")
    }

    fn copy(&self) -> PathBuf {
        self.at.join("copy")
    }

    /// Copies the data of a node that does not run.
    pub(crate) fn copy_data(&self) {
        let copied = run("cp", &["-Rp"], &[&self.data(), &self.copy()]);
        assert!(copied, "no copy of {}", self.data().display());
    }

    /// Puts the copy in place of the data in one step, since a run may be stopped at any moment.
    pub(crate) fn restore_copy(&self) {
        renameat_with(CWD, self.copy(), CWD, self.data(), RenameFlags::EXCHANGE).expect("exchanged");
        self.remove_copy();
    }

    fn remove_copy(&self) {
        let _ = fs::remove_dir_all(self.copy());
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }

    /// Takes all the room that is left. To be called again while the node gives room back.
    pub(crate) fn fill(&self) {
        if self.kind == Kind::Plain {
            return;
        }
        let open = OpenOptions::new().create(true).append(true).open(self.ballast());
        // Without room for the name the disk is as full as it gets.
        let Ok(file) = open else { return };
        let mut len = file.metadata().map_or(0, |metadata| metadata.len());
        let free = statvfs(&self.at).map_or(0, |stat| stat.f_bavail * stat.f_frsize);
        // What is left after a piece that no longer fits is taken by smaller ones.
        for piece in [free, 1 << 20, 64 << 10, 4 << 10] {
            while piece > 0 && fallocate(&file, FallocateFlags::empty(), len, piece).is_ok() {
                len += piece;
            }
        }
    }

    pub(crate) fn make_room(&self) {
        let _ = fs::remove_file(self.ballast());
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.kind != Kind::Plain {
            // Detached at once even where a process still has files open.
            run("umount", &["-l"], &[&self.at]);
        }
    }
}
