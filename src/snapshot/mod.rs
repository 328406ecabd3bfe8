//! Snapshots of a replica, which replace the front of its log.
//!
//! Snapshots are kept in the log's directory and written through its [`Files`](crate::wal::Files), so that a simulation
//! can crash them too.

mod attempts;
mod export;
mod file;
mod folder;
mod history;
mod options;
mod receive;
mod reserve;
mod verify;
mod window;

pub(crate) use attempts::CopyAttempts;
pub(crate) use export::Export;
pub(crate) use file::{FileError, Pace, REPLICA_FORMAT, SnapshotFile, SnapshotHead, SnapshotSum};
#[cfg(feature = "backup")]
pub(crate) use folder::is_unfinished;
pub(crate) use folder::{ChooseError, Intact, Refusal, SnapshotFolder, StoredSnapshot, last_of};
pub(crate) use history::{Base, HistoryFolder, Past};
pub use options::SnapshotOptions;
pub(crate) use receive::{ImportNeedsRoom, NoRoom, Offered, Receiver, Taken};
pub(crate) use reserve::{Size, check_reserve, no_room, reserve, takes_reserve};
pub use verify::{VerifyError, verify};
pub(crate) use window::ChunkWindow;
