//! Checks the snapshot of a data directory without starting its node.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::folder::{Refusal, SnapshotFolder, name_of};
use crate::types::LogId;
use crate::wal::{DirReader, OfflineLog, OpenError};

/// How often the directory of a running node is read at most, since files are replaced meanwhile.
const PASSES: usize = 3;

/// Why the snapshot of a data directory is not known to be whole.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// The log does not open.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The directory cannot be read.
    #[error("reading the snapshots: {0}")]
    Io(#[from] io::Error),
    /// The snapshot cannot be used.
    #[error("the snapshot {file} is damaged: {why}")]
    #[non_exhaustive]
    Damaged {
        /// The name of its file.
        file: String,
        /// What is wrong with it.
        why: String,
    },
}

/// Checks the owner and all checksums of the newest snapshot that the log in `dir` continues, for any state machine. It
/// only reads, so the node may be running.
///
/// Returns the snapshot's last entry, or `None` if there is no such snapshot. A node then starts only if its log begins
/// with the first entry, or if its state machine is on disk.
///
/// ```no_run
/// if let Some(last) = conveyor_raft::snapshot::verify("/var/lib/conveyor-raft".as_ref())? {
///     println!("the snapshot at {last} is whole");
/// }
/// # Ok::<_, conveyor_raft::snapshot::VerifyError>(())
/// ```
///
/// # Errors
/// See [`VerifyError`].
pub fn verify(dir: &Path) -> Result<Option<LogId>, VerifyError> {
    let files = Arc::new(DirReader::open(dir)?);
    let mut result = verify_once(&files);
    for _ in 1..PASSES {
        if matches!(result, Err(VerifyError::Log(_) | VerifyError::Io(_))) {
            result = verify_once(&files);
        }
    }
    result
}

fn verify_once(files: &Arc<DirReader>) -> Result<Option<LogId>, VerifyError> {
    let folder = SnapshotFolder::new(files);
    let before = folder.list()?;
    if before.is_empty() {
        return Ok(None);
    }

    let log = OfflineLog::read(&**files, false)?;
    // A running node may have taken a snapshot of entries that came after the log was read.
    let fits = |last: &LogId| log.term(last.index) == Some(last.term) || !before.contains(last);
    let Some(last) = folder.list()?.into_iter().find(fits) else {
        return Ok(None);
    };

    let read = || -> Result<(), Refusal> {
        let mut file = folder.open(last)?;
        if (file.head.cluster, file.head.genesis) != (log.verified.cluster, log.genesis()) {
            return Err("it belongs to another cluster".into());
        }
        io::copy(&mut file, &mut io::sink())?;
        if file.is_read() { Ok(()) } else { Err("bytes follow its end".into()) }
    };
    match read() {
        Ok(()) => Ok(Some(last)),
        Err(_) if !folder.list()?.contains(&last) => {
            Err(io::Error::other("the node has replaced them meanwhile; try again").into())
        }
        Err(why) => Err(VerifyError::Damaged { file: name_of(last), why: why.to_string() }),
    }
}
