//! What a store reports of its backups.

use super::compression::Compression;
use super::format::BackupInfo;
use super::id::BackupId;

/// A damaged backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damaged {
    /// The name of the backup.
    pub id: BackupId,
    /// What is wrong.
    pub why: String,
}

/// A backup in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The name of the backup.
    pub id: BackupId,
    /// Bytes of its file.
    pub size: u64,
    /// What the backup contains.
    pub info: BackupInfo,
    /// How its state is compressed.
    pub compression: Compression,
}

/// The backups of a directory, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The intact ones, by their heads.
    pub whole: Vec<Listed>,
    /// The damaged ones.
    pub damaged: Vec<Damaged>,
}
