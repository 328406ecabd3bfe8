//! What a store reports of its backups.

use super::compression::Compression;
use super::format::BackupInfo;
use super::id::BackupId;

/// A damaged backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damaged {
    /// The name of the backup.
    pub(crate) id: BackupId,
    /// What is wrong.
    pub(crate) why: String,
}

/// A backup that a node keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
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
pub(crate) struct Listing {
    /// The intact ones, by their heads.
    pub(crate) whole: Vec<Listed>,
    /// The damaged ones.
    pub(crate) damaged: Vec<Damaged>,
}
