//! Errors of recovery.

use std::io;
use std::path::PathBuf;

use crate::types::{ClusterId, LogIndex};
use crate::wal::{Damage, OpenError};

/// Why recovery failed. The message says what to do. The old directory is unchanged, and no new one was created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The log cannot be opened.
    #[error(transparent)]
    Open(OpenError),
    /// A durable part of the log is damaged.
    #[error(
        "{} is damaged at offset {}: {}; entry {} and those after it cannot be read. Nothing was \
         changed. Recover from another member's directory if there is one. Otherwise copy this one, repair \
         the copy with `wal repair` and recover from it: the entries after the damage are \
         lost then",
        .0.file, .0.offset, .0.what, .0.first
    )]
    Damaged(Box<Damage>),
    /// The node never joined a cluster.
    #[error("{directory} holds no state: it was never a member of a cluster")]
    Blank {
        /// The directory.
        directory: String,
    },
    /// The directory's history or store is past the wanted entry, or its log ends before it.
    #[error(
        "this directory can give the state at entries {}..={}, but not at {index}: {}", .range.0, .range.1,
        if *index > range.1 {
            "its log ends earlier. Use the directory of a member that has that entry"
        } else {
            "its history or its store is past that entry. Try the directory of another member, or restore a backup"
        }
    )]
    OutOfRange {
        /// The wanted entry.
        index: LogIndex,
        /// The first and the last entry whose state the directory can give.
        range: (LogIndex, LogIndex),
    },
    /// The directory's history or store is past the wanted time.
    #[error(
        "this directory can give the state at entries {}..={}, which are all later than that time. Try the directory \
         of another member, or restore a backup",
        .range.0, .range.1
    )]
    TooEarly {
        /// The first and the last entry whose state the directory can give.
        range: (LogIndex, LogIndex),
    },
    /// The directory's log ends before the wanted time.
    #[error(
        "this directory's log ends before that time, with entry {last}, so nothing would be undone. Check the time and \
         its offset, use the directory of a member that has later entries, or leave out --until"
    )]
    TooLate {
        /// The last entry whose state the directory can give.
        last: LogIndex,
    },
    /// The state cannot be rebuilt.
    #[error("{0}")]
    State(String),
    /// No attempt of [`check_upgrade`](super::check_upgrade) could read the files.
    #[error(
        "no attempt could read a consistent snapshot and log in {}, so nothing is known about this program. A running \
         node can cause that, so try again, or run `backup verify` with this program on a new backup",
        .0.display()
    )]
    Unsettled(PathBuf),
    /// [`check_upgrade`](super::check_upgrade) was called for a state machine on disk.
    #[error(
        "a store on disk cannot be read beside its node, so try it with a backup: run `backup create` and `backup \
         fetch`, and then `backup verify` with this program"
    )]
    StoreNotChecked,
    /// The new cluster has the ID of the old one.
    #[error(
        "the new cluster has the ID of the old one, {0}, so that old members could connect to it. With separate CAs, \
         make new certificates with `certs init`. With a secret or a company's certificates, the name \
         decides the ID: change `[peers] cluster` and drop any `cluster_id` in the settings that --config names, or \
         run `certs add --cluster NEW-NAME --secret-file FILE --node ID` for --certs"
    )]
    SameCluster(ClusterId),
    /// Node IDs start at 1.
    #[error("a node ID is at least 1")]
    ZeroNodeId,
    /// The target exists.
    #[error("{} exists, and nothing is ever overwritten: name another directory, or move it away", .0.display())]
    Exists(PathBuf),
    /// The new directory would be inside the old one.
    #[error(
        "{} is inside the old directory, which is not changed: name a directory outside it, or move the old files into \
         a subdirectory and recover from that",
        .0.display()
    )]
    Within(PathBuf),
    /// The new member is invalid.
    #[error("the new member: {0}")]
    Member(String),
    /// The new log cannot be written.
    #[error("the new log cannot be written: {0}")]
    Log(String),
    /// An operation of the file system failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation.
        what: String,
        /// The error.
        source: io::Error,
    },
}

impl RecoverError {
    pub(super) fn of(error: OpenError) -> Self {
        match error {
            OpenError::Corrupt(damage) => Self::Damaged(damage),
            other => Self::Open(other),
        }
    }

    pub(super) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}
