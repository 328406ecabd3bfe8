//! Backups: files that hold a state, and clusters that are restored from them.
//!
//! The command `backup` and the service `Backup` make and restore them. A file gets its name, a [`BackupId`], only
//! after it was written, synced and read back. Calls here block; run them on a thread that may.
//!
//! A backup holds the state and the id of its cluster, but no log, members or sessions. Restoring it
//! creates a new cluster, so that two histories never meet.

#![cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "only the service keeps a directory of backups"))]

#[cfg(feature = "grpc")]
mod automatic;
mod compression;
mod data_files;
mod error;
mod format;
mod id;
mod install;
mod job;
mod listing;
mod partial;
mod restore;
mod store;
#[cfg(test)]
mod tests;
mod uploads;
mod verify;
mod write;

#[cfg(feature = "grpc")]
pub use automatic::Automatic;
#[cfg(feature = "grpc")]
pub(crate) use automatic::Series;
pub use compression::{BackupLimits, Compression};
pub use error::BackupError;
pub use format::BackupInfo;
#[cfg(feature = "grpc")]
pub(crate) use format::FORMAT_VERSION;
pub use id::{BackupId, BackupIdError};
pub use install::install_restored;
#[cfg(feature = "server")]
pub(crate) use install::replace_blank;
#[cfg(feature = "grpc")]
pub(crate) use job::Job;
pub use listing::Listed;
pub use restore::{RestoreError, Waiting, restored_directory};
#[cfg(feature = "server")]
pub(crate) use store::newest_of;
#[cfg(feature = "grpc")]
pub(crate) use store::{BackupReader, BackupStore};
#[cfg(feature = "grpc")]
pub(crate) use uploads::Sum;
#[cfg(feature = "server")]
pub(crate) use verify::{UnreadableState, verify_file_into};
pub use verify::{Verified, verify, verify_file};
