//! Why a backup cannot be written, read or deleted.

use std::io;
use std::path::PathBuf;

use super::id::BackupId;

/// Why an operation on backups failed. Existing backups are unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// There is no backup of this name.
    #[error("there is no backup {0}; list the backups to see their names")]
    NotFound(BackupId),
    /// There is a backup of this name, or one is being written.
    #[error("backup {0} exists already, or is being written; choose another id, or delete it first")]
    Exists(BackupId),
    /// The file is damaged.
    #[error("backup {id} is damaged: {why}; delete it and make a new one")]
    Damaged {
        /// The name of the backup.
        id: BackupId,
        /// What is wrong.
        why: String,
    },
    /// The file is intact, but the state of this program would ignore some of its values.
    #[error("backup {id} is intact, but {why}")]
    IgnoredValues {
        /// The name of the backup.
        id: BackupId,
        /// The fields, and what to do.
        why: String,
    },
    /// An upload cannot be resumed at the requested offset.
    #[error("the upload of backup {id} cannot be resumed there: {why}")]
    NotGoneOn {
        /// The name of the backup.
        id: BackupId,
        /// The reason, and what to do.
        why: String,
    },
    /// The backup exceeds a limit.
    #[error("backup {id} is refused: {why}")]
    TooLarge {
        /// The name of the backup.
        id: BackupId,
        /// The limit.
        why: String,
    },
    /// The caller cancelled the operation.
    #[error("backup {0}: the operation was cancelled")]
    Cancelled(BackupId),
    /// The disk is full.
    #[error("the disk of {dir} is full; free some space or delete backups, then try again")]
    Full {
        /// The directory of backups.
        dir: PathBuf,
    },
    /// An error of the file system.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
}
