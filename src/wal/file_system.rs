//! The file systems that may hold a log.

use super::{LogOptions, OpenError};
use crate::os::{EXT4, XFS};

pub(super) const TMPFS: u64 = 0x0102_1994;

/// Refuses a file system on which a write to allocated blocks may need more room. `kind` is its type from `statfs`.
pub(super) fn check(kind: Option<u64>, place: &str, options: &LogOptions) -> Result<(), OpenError> {
    let Some(kind) = kind else {
        tracing::warn!(
            place,
            "this portable build is for development; use Linux in production"
        );
        return Ok(());
    };
    if [EXT4, XFS, TMPFS].contains(&kind) {
        return Ok(());
    }
    let found = name(kind);
    if options.allow_unsupported_fs {
        tracing::warn!(
            place,
            "the log is on {found}, as allow_unsupported_fs permits: a full disk could end the process by a signal"
        );
        return Ok(());
    }
    Err(OpenError::UnsupportedFileSystem {
        directory: place.to_owned(),
        found,
    })
}

fn name(kind: u64) -> String {
    let name = match kind {
        0x794c_7630 => "overlayfs",
        0x9123_683e => "btrfs",
        0x2fc1_2fc1 => "ZFS",
        0xca45_1a4e => "bcachefs",
        0xf2f5_2010 => "F2FS",
        0x6969 => "NFS",
        0xff53_4d42 | 0xfe53_4d42 => "SMB",
        0x00c3_6400 => "CephFS",
        0x0102_1997 => "9p",
        0x6573_5546 => "FUSE or virtiofs",
        0x8584_58f6 => "ramfs",
        0xf15f => "eCryptfs",
        0x4d44 => "FAT",
        0x2011_bab0 => "exFAT",
        _ => return format!("an unknown file system (type {kind:#x})"),
    };
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_file_system_the_reason_and_the_option() {
        let mut options = LogOptions::default();
        let refused = check(Some(0x794c_7630), "data", &options).expect_err("refused");
        for words in ["data is on overlayfs", "signal", "allow_unsupported_fs"] {
            assert!(refused.to_string().contains(words), "{refused}");
        }
        assert!(check(Some(XFS), "data", &options).is_ok());
        options.allow_unsupported_fs = true;
        assert!(check(Some(0x794c_7630), "data", &options).is_ok());
    }
}
