//! Errors of the log, one enum for each operation.

use std::fmt;
use std::io;
use std::sync::Arc;

use super::file_system::{Refused, risk};
use crate::config::ConfigError;
use crate::entry::FrameError;
use crate::types::{ClusterId, LogId, LogIndex, NodeId};

const MAKE_ROOM: &str = "; that disk is full, so make room on it and start again";

/// Why a log was not opened. Nothing was truncated.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A setting is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Another process (or another node of this one) has the directory open.
    #[error("{directory} is in use by another process; stop that one, or give this node a directory of its own")]
    Locked {
        /// The directory.
        directory: String,
    },
    /// The file system puts the log at risk, or the log is not tested on it.
    #[error(
        "{directory} is on {found}, {}; use a volume with ext4 or XFS, or accept that risk with \
         [wal] allow_unsupported_fs = true (in a program, LogOptions::allow_unsupported_fs)",
        risk(.found)
    )]
    UnsupportedFileSystem {
        /// The directory.
        directory: String,
        /// The type of the file system.
        found: String,
    },
    /// The directory belongs to another node.
    #[error(
        "{directory} belongs to node {node} of cluster {cluster}; nodes cannot share a directory. If it is this \
         node's, use that node id and that cluster's certificates, or with a company's certificates set \
         [peers] cluster_id = \"{cluster}\""
    )]
    WrongOwner {
        /// The directory.
        directory: String,
        /// The node that owns the directory.
        node: NodeId,
        /// The node's cluster.
        cluster: ClusterId,
    },
    /// The directory holds the log of another program.
    #[error(
        "{directory} is a RocksDB database, which Conveyor's former node uses for its log: this program does not \
         read or change it; give this node an empty data_dir of its own, and see docs/conveyor/moving.md for how to \
         move the state"
    )]
    FormerNode {
        /// The database's directory.
        directory: String,
    },
    /// The directory holds no log. (Opening would create one.)
    #[error("{directory} holds no log")]
    NoLog {
        /// The directory.
        directory: String,
    },
    /// There are segments, but neither slot of META is valid. Term and vote are lost, and peers do not know them.
    #[error(
        "{file} is damaged ({why}): this replica's term and vote cannot be repaired from its peers; move the \
         directory away, start the node with an empty one and let the leader `replace` it"
    )]
    MetaDamaged {
        /// The file.
        file: String,
        /// What is wrong with its slots.
        why: String,
    },
    /// Durable data is damaged.
    #[error(transparent)]
    Corrupt(Box<Damage>),
    /// The files were written by a newer version.
    #[error("{file} has format version {found}, this program supports {known}; use the newer program")]
    Version {
        /// The file.
        file: String,
        /// The format version of the file.
        found: u16,
        /// The supported version.
        known: u16,
    },
    /// An error of the operating system. A read error is never taken for a torn tail.
    #[error("{what}: {source}{}", if lacked_room(.source) { MAKE_ROOM } else { "" })]
    Io {
        /// The operation and its file.
        what: String,
        /// The error.
        source: io::Error,
    },
}

impl OpenError {
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}

impl From<Refused> for OpenError {
    fn from(Refused { directory, found }: Refused) -> Self {
        Self::UnsupportedFileSystem { directory, found }
    }
}

/// Damage of durable data: its place and the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file.
    pub file: String,
    /// Offset of the damaged batch.
    pub offset: u64,
    /// The first index that cannot be read.
    pub first: LogIndex,
    /// The last index that is known to be lost, if any is.
    pub last: Option<LogIndex>,
    /// What is wrong.
    pub what: String,
    /// What proves that the data was durable, so that this is no torn tail.
    pub evidence: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} is damaged at offset {}: {}. Lost from here: index {}",
            self.file, self.offset, self.what, self.first
        )?;
        match self.last {
            Some(last) => write!(f, " to {last} at least")?,
            None => write!(f, " and on")?,
        }
        write!(
            f,
            ". Evidence that this was durable: {}. Nothing was changed. Look at it with \
             `wal verify` and `wal dump`; then move the directory away, start the \
             node with an empty one and let the leader `replace` it",
            self.evidence
        )
    }
}

impl std::error::Error for Damage {}

/// Why a log was not repaired.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The log is intact.
    #[error("the log in {0} needs no repair: it opens as it is, and nothing was changed")]
    NotNeeded(String),
    /// The log has changed since the repair was planned.
    #[error("the log in {0} has changed since the repair was planned; nothing was changed")]
    Changed(String),
    /// The log cannot be opened for a reason that a repair does not remove.
    #[error(transparent)]
    Refused(#[from] OpenError),
}

/// Why a write was refused. The log is unchanged then.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The log has not prepared enough space yet. Retry after the next event.
    #[error("the write needs {needed} bytes and the log has {ready} ready; retry in a moment")]
    NoRoom {
        /// Bytes that the write needs.
        needed: usize,
        /// Bytes that are ready, the reserve included.
        ready: usize,
    },
    /// An entry exceeds the limit.
    #[error("an entry of {len} bytes exceeds the log's limit of {limit}")]
    TooLarge {
        /// Bytes of its payload.
        len: usize,
        /// The limit.
        limit: usize,
    },
    /// The write does not continue the log.
    #[error("the write starts at index {first} in term {term}, the log expects {wanted}")]
    OutOfOrder {
        /// The first index of the write.
        first: LogIndex,
        /// The term of its first entry.
        term: u64,
        /// What the log expects.
        wanted: String,
    },
    /// The log is not in the state of repair that the call needs.
    #[error("the log's repair: {0}")]
    Repair(String),
    /// The log failed earlier.
    #[error("the log has failed and accepts no writes until the node is restarted: {0}")]
    Poisoned(String),
}

/// The log failed and accepts no more writes. Restart the node once the cause is gone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log has failed: {0}; restart the node once the cause is gone")]
pub struct LogFailure(pub(crate) String);

/// Why entries could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A snapshot has replaced the entries.
    #[error("index {wanted} was compacted away; the log starts at {first}")]
    Compacted {
        /// The requested index.
        wanted: LogIndex,
        /// The first index of the log.
        first: LogIndex,
    },
    /// The entries do not exist yet.
    #[error("index {wanted} is beyond the end of the log at {last}")]
    Beyond {
        /// The requested index.
        wanted: LogIndex,
        /// The last index of the log.
        last: LogIndex,
    },
    /// The entries are damaged.
    #[error("{file} is damaged at offset {offset} (index {index}); restart the node to have the log checked")]
    Damaged {
        /// The file.
        file: String,
        /// Offset in the file.
        offset: u64,
        /// The damaged entry.
        index: LogIndex,
    },
    /// The file could not be read.
    #[error("reading {file}: {source}")]
    Io {
        /// The file.
        file: String,
        /// The error.
        source: io::Error,
    },
}

/// Why a job of the sync lane failed. Its event and a caller that waits for it share the cause.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum FlushError {
    #[error("META: {0}")]
    Meta(Arc<io::Error>),
    #[error("writing {0}: {1}")]
    Write(String, Arc<io::Error>),
    #[error("syncing {0}: {1}")]
    Sync(String, Arc<io::Error>),
}

impl FlushError {
    /// Why the log in the directory `place` fails.
    pub(super) fn explain(&self, place: &str) -> String {
        let (Self::Meta(error) | Self::Write(_, error) | Self::Sync(_, error)) = self;
        format!("{self}{}", advice(error, place))
    }
}

/// The error of a sync. It hides the kind of its cause: a failed sync is final, so nothing may take it for a shortage
/// that goes away.
#[derive(Debug, thiserror::Error)]
#[error("sync failed: {0}")]
struct FailedSync(io::Error);

pub(super) fn failed_sync(error: io::Error) -> io::Error {
    io::Error::other(FailedSync(error))
}

/// Whether an error means that the disk is full. That of a failed sync does not count.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether a call has failed because the disk was full, even if it was a sync.
pub(super) fn lacked_room(error: &io::Error) -> bool {
    let sync = error.get_ref().and_then(|inner| inner.downcast_ref());
    is_full(sync.map_or(error, |FailedSync(cause)| cause))
}

/// What follows an error that fails the log in the directory `place`, if there is something to do about it.
pub(super) fn advice(error: &io::Error, place: &str) -> String {
    if lacked_room(error) { format!("; the disk of {place} is full, so make room on it") } else { String::new() }
}

/// Why the bytes at an offset of a segment are not the next batch.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BatchError {
    #[error("the segment ends")]
    SegmentEnds,
    #[error("no valid batch header")]
    NoHeader,
    #[error("the batch reaches beyond the segment")]
    BeyondSegment,
    #[error("batch number {found}, expected {expected}")]
    Number { found: u64, expected: u64 },
    #[error("batch kind {0} is unknown")]
    Kind(u8),
    #[error("batch begins at index {found}, expected {expected}")]
    FirstIndex { found: LogIndex, expected: LogIndex },
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("entry {id} does not follow {last}")]
    Order { id: LogId, last: LogId },
    #[error("bytes are left after the last entry")]
    LeftOver,
    #[error("the checksum over the entries does not match")]
    Checksum,
}

/// Why the entries of a log that is not open were not all visited.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VisitError<E> {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Visitor(E),
}
