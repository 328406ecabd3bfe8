//! The file systems that may hold a log.

use std::fs::File;
use std::io;

use super::options::LogOptions;
use crate::os::mounts::Mount;
use crate::os::{self, EXT4, XFS};

const TMPFS: u64 = 0x0102_1994;
const OVERLAY: u64 = 0x794c_7630;
const BTRFS: u64 = 0x9123_683e;
const ZFS: u64 = 0x2fc1_2fc1;

const VOLATILE: &str = "overlayfs with the option volatile";
const HIDDEN_OPTIONS: &str = "overlayfs with options that /proc does not show";
const CONTAINER: &str = "overlayfs, as in a container without a volume";
const RAM: &str = "tmpfs";

const SIGNAL: &str = "where a full disk could end the process by a signal (SIGBUS), because WriteMode::Mapped and \
                      SyncPolicy::UnsafeNoSync share the log's mapping with its files";
const REMOTE: &str = "where syncs and locks are only as reliable as the server or program behind it";
const NO_JOURNAL: &str = "which has no journal, so that a power cut can damage files that were synced";
const UNTESTED: &str = "on which the log is not tested";

/// The types from `statfs`, each with its name and with the risk for which it can be refused.
const KNOWN: [(u64, &str, &str); 15] = [
    (OVERLAY, "overlayfs", SIGNAL),
    (BTRFS, "btrfs", SIGNAL),
    (ZFS, "ZFS", SIGNAL),
    (0xca45_1a4e, "bcachefs", UNTESTED),
    (0xf2f5_2010, "F2FS", UNTESTED),
    (0xf15f, "eCryptfs", UNTESTED),
    (0x6969, "NFS", REMOTE),
    (0xff53_4d42, "SMB", REMOTE),
    (0xfe53_4d42, "SMB", REMOTE),
    (0x00c3_6400, "CephFS", REMOTE),
    (0x0102_1997, "9p", REMOTE),
    (0x6573_5546, "FUSE or virtiofs", REMOTE),
    (0x8584_58f6, "ramfs", "which loses the log when the machine restarts, and can use up all memory"),
    (0x4d44, "FAT", NO_JOURNAL),
    (0x2011_bab0, "exFAT", NO_JOURNAL),
];

/// Why the file system of this name is refused.
pub(super) fn risk(found: &str) -> &'static str {
    match found {
        VOLATILE => "which ignores syncs, so that a crash of the machine loses acknowledged commands",
        HIDDEN_OPTIONS => "which ignores syncs if one of them is volatile",
        CONTAINER => "so a new log would be lost with the container, and all its acknowledged commands too",
        RAM => "so a new log would be lost when the machine or the pod restarts, and all its acknowledged commands too",
        _ => KNOWN.iter().find(|known| known.1 == found).map_or(UNTESTED, |known| known.2),
    }
}

/// The log in `directory` may not be on the file system `found`.
#[derive(Debug)]
pub(super) struct Refused {
    pub(super) directory: String,
    pub(super) found: String,
}

/// The file system of a directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileSystem {
    /// The file system's type from `statfs`, unless the build is portable.
    kind: Option<u64>,
    /// Whether an overlay ignores syncs, if that is known.
    is_volatile: Option<bool>,
}

impl FileSystem {
    pub(super) fn of(dir: &File) -> io::Result<Self> {
        let kind = os::file_system(dir)?;
        let overlay = (kind == Some(OVERLAY)).then(|| Mount::of(dir)).flatten();
        let is_volatile = overlay.map(|mount| mount.is_volatile());
        Ok(Self { kind, is_volatile })
    }

    pub(super) fn is_ram(self) -> bool {
        self.kind == Some(TMPFS)
    }

    /// The name of the file system, if it vanishes with its container or at a restart.
    pub(super) fn ephemeral(self) -> Option<&'static str> {
        match self.kind? {
            OVERLAY => Some(CONTAINER),
            TMPFS => Some(RAM),
            _ => None,
        }
    }

    /// Refuses a file system that puts the log at risk, unless the options allow it.
    pub(super) fn check(self, place: &str, options: &LogOptions) -> Result<(), Refused> {
        let Some(kind) = self.kind else {
            tracing::warn!(place, "this portable build is for development; use Linux in production");
            return Ok(());
        };

        // A write of a private mapping's bytes reports a full disk as an error, whereas a store into a shared one
        // cannot.
        let is_private = options.write_mode.is_through(self.is_ram(), options.sync);
        let found = match (kind, self.is_volatile) {
            (EXT4 | XFS | TMPFS, _) => return Ok(()),
            (BTRFS | ZFS, _) if is_private => return Ok(()),
            (OVERLAY, Some(false)) if is_private => {
                tracing::warn!(
                    place,
                    "the log is on overlayfs: it is lost when its container is removed; mount a volume to keep it"
                );
                return Ok(());
            }
            (OVERLAY, Some(true)) => VOLATILE.to_owned(),
            (OVERLAY, None) => HIDDEN_OPTIONS.to_owned(),
            _ => name(kind),
        };

        if !options.allow_unsupported_fs {
            let directory = place.to_owned();
            return Err(Refused { directory, found });
        }
        let risk = risk(&found);
        tracing::warn!(place, "as allow_unsupported_fs permits, the log is on {found}, {risk}");
        Ok(())
    }
}

fn name(kind: u64) -> String {
    match KNOWN.iter().find(|known| known.0 == kind) {
        Some(known) => known.1.to_owned(),
        None => format!("an unknown file system (type {kind:#x})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::{OpenError, SyncPolicy, WriteMode};

    /// Why this file system is refused, if it is. The option always lets it pass.
    fn refusal(kind: u64, is_volatile: Option<bool>, options: &LogOptions) -> Option<String> {
        let kind = Some(kind);
        let file_system = FileSystem { kind, is_volatile };
        let allowed = LogOptions { allow_unsupported_fs: true, ..options.clone() };
        file_system.check("data", &allowed).expect("allowed");
        let said = OpenError::from(file_system.check("data", options).err()?).to_string();
        assert!(said.contains("allow_unsupported_fs"), "{said}");
        Some(said)
    }

    #[test]
    fn copy_on_write_file_systems_are_accepted_only_with_a_private_mapping() {
        for (write_mode, sync, is_private) in [
            (WriteMode::Auto, SyncPolicy::Sync, true),
            (WriteMode::Through, SyncPolicy::UnsafeNoSync, true),
            (WriteMode::Auto, SyncPolicy::UnsafeNoSync, false),
            (WriteMode::Mapped, SyncPolicy::Sync, false),
        ] {
            let options = LogOptions { write_mode, sync, ..LogOptions::default() };
            for kind in [EXT4, XFS, TMPFS] {
                assert_eq!(refusal(kind, None, &options), None);
            }
            for kind in [BTRFS, ZFS, OVERLAY] {
                let said = refusal(kind, Some(false), &options);
                assert_eq!(said.is_none(), is_private, "{said:?}");
                assert!(said.is_none_or(|said| said.contains("SIGBUS")));
            }
        }
    }

    #[test]
    fn only_overlayfs_and_tmpfs_are_ephemeral() {
        let risk_of = |kind| FileSystem { kind, is_volatile: Some(false) }.ephemeral().map(risk);
        assert!(risk_of(Some(OVERLAY)).is_some_and(|risk| risk.contains("lost with the container")));
        assert!(risk_of(Some(TMPFS)).is_some_and(|risk| risk.contains("restarts")));
        assert_eq!([Some(EXT4), Some(XFS), Some(BTRFS), Some(ZFS), None].map(risk_of), [None; 5]);
    }

    #[test]
    fn a_refusal_names_the_file_system_and_its_own_risk() {
        for (kind, is_volatile, found, risk) in [
            (OVERLAY, Some(true), VOLATILE, "loses acknowledged"),
            (OVERLAY, None, HIDDEN_OPTIONS, "if one of them is volatile"),
            (0x6969, None, "NFS", "the server"),
            (0x4d44, None, "FAT", "no journal"),
            (0xf2f5_2010, None, "F2FS", "not tested"),
            (7, None, "an unknown file system (type 0x7)", "not tested"),
        ] {
            let said = refusal(kind, is_volatile, &LogOptions::default()).expect(found);
            assert!(said.starts_with(&format!("data is on {found}, ")), "{said}");
            assert!(said.contains(risk) && !said.contains("signal"), "{said}");
        }
    }
}
