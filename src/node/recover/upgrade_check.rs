//! Trying a program on the directory of a node that may be running.
//!
//! The node writes, renames and removes files meanwhile. So what cannot be read proves nothing, and the check begins
//! again. A refusal by the program counts at once, because all that it is given has passed its checksums.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use super::{RecoverError, configuration_at, replay};
use crate::core::READ_LEVEL;
use crate::node::panics::guarded;
use crate::node::start::restore::restore_snapshot;
use crate::node::start::restore_error::ReplicaRestoreError;
use crate::node::untyped::replica::{AnyReplica, any_replica};
use crate::snapshot::{ChooseError, SnapshotFolder, last_of};
use crate::state_machine::StateMachine;
use crate::types::LogId;
use crate::wal::{DirReader, Files, OfflineLog, OpenError, VisitError, is_segment};

/// The check holds its files open, so an attempt can usually fail only in its first moments.
const ATTEMPTS: usize = 10;

/// What a program has restored and replayed in [`check_upgrade`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpgradeCheck {
    /// The snapshot that it has restored, if the directory has one.
    pub snapshot: Option<LogId>,
    /// The last entry that was known to be committed. The log was replayed up to it.
    pub last: LogId,
    /// The number of commands behind `last`, which were not tried. A log records a commit only with a later write.
    pub untried_commands: u64,
}

impl UpgradeCheck {
    /// The number of entries that were replayed.
    pub fn replayed(&self) -> u64 {
        self.last.index - self.snapshot.map_or(0, |snapshot| snapshot.index)
    }
}

/// Tries whether this program would restore the snapshot and replay the log in a data directory, as its node does at a
/// start. Another program may be running on that directory: the call takes no lock and changes no file.
///
/// `machine` makes an empty state machine for each attempt. The call blocks, and needs the memory for the state.
///
/// # Errors
/// [`RecoverError::State`] says what this program would refuse. After [`RecoverError::Unsettled`], nothing is known. A
/// state machine on disk is [refused](RecoverError::StoreNotChecked), since its store cannot be read beside its node.
pub fn check_upgrade<S: StateMachine>(
    dir: impl AsRef<Path>,
    machine: impl Fn() -> S,
) -> Result<UpgradeCheck, RecoverError> {
    check_upgrade_with(dir.as_ref(), S::INTERNALS.on_disk, &|| Ok(any_replica(machine())))
}

/// [`check_upgrade`] for a state machine of any type.
pub(crate) fn check_upgrade_with(
    dir: &Path,
    on_disk: bool,
    make: &dyn Fn() -> io::Result<AnyReplica>,
) -> Result<UpgradeCheck, RecoverError> {
    if on_disk {
        return Err(RecoverError::StoreNotChecked);
    }

    for _ in 0..ATTEMPTS {
        let files = DirReader::open(dir).map_err(RecoverError::Open)?;
        match attempt(files, make) {
            Ok(check) => return Ok(check),
            Err(Stop::Final(error)) => return Err(error),
            Err(Stop::Unread(why)) => tracing::debug!(why, "the check of an upgrade begins again"),
        }
    }
    Err(RecoverError::Unsettled(dir.to_owned()))
}

/// Why an attempt has ended.
enum Stop {
    /// A file has vanished or did not read as it should, which the node's own writes can cause.
    Unread(String),
    Final(RecoverError),
}

impl Stop {
    fn refusal(why: impl ToString) -> Self {
        Self::Final(RecoverError::State(why.to_string()))
    }
}

impl From<RecoverError> for Stop {
    fn from(error: RecoverError) -> Self {
        Self::Final(error)
    }
}

impl From<OpenError> for Stop {
    fn from(error: OpenError) -> Self {
        let may_be_a_change = match &error {
            OpenError::Io { source, .. } => matches!(source.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof),
            other => matches!(other, OpenError::Corrupt(_) | OpenError::MetaDamaged { .. }),
        };
        if may_be_a_change { Self::Unread(error.to_string()) } else { RecoverError::Open(error).into() }
    }
}

impl From<ReplicaRestoreError> for Stop {
    fn from(error: ReplicaRestoreError) -> Self {
        match error {
            ReplicaRestoreError::Snapshots(why @ (ChooseError::Io(_) | ChooseError::NoneUsable { .. })) => {
                Self::Unread(why.to_string())
            }
            refused => Self::refusal(refused),
        }
    }
}

fn attempt(files: DirReader, make: &dyn Fn() -> io::Result<AnyReplica>) -> Result<UpgradeCheck, Stop> {
    // A busy node would otherwise replace its snapshot and its log before each attempt has ended.
    let files = Arc::new(files.holding(|name| is_segment(name) || last_of(name).is_some())?);
    // A batch that is being written looks torn.
    let log = OfflineLog::read(&*files, true)?;
    let found = &log.verified;
    let place = files.place();

    let mut replica = make().map_err(RecoverError::io("making the state machine"))?;
    let folder = SnapshotFolder::new(&files);
    let fits = |last: LogId| log.term(last.index) == Some(last.term);
    // A start may do without the newest snapshot while its log is whole, but a new member cannot.
    let newest = folder.list().map_err(RecoverError::io("listing the snapshots"))?.into_iter().find(|last| fits(*last));
    let start = newest.unwrap_or(found.start);
    let owner = (found.cluster, log.genesis());
    let restore = || restore_snapshot(replica.state(), owner, &place, |take| folder.pick(start, fits, take));
    let (stored, head) = guarded("restore", restore).map_err(Stop::refusal)??;

    // As in a recovery, only the newest configuration has all skips.
    let Some((_, newest)) = configuration_at(&log, &head, found.last.index)? else {
        return Err(RecoverError::Blank { directory: place }.into());
    };
    replica.state().machine.info().check_versions(newest.versions(), READ_LEVEL).map_err(Stop::refusal)?;

    let snapshot = stored.map(|stored| stored.last);
    let mut at = (head.last, head.time_us);
    match replay(&log, &mut *replica, &newest.skipped, &mut at, found.commit) {
        Ok(untried_commands) => Ok(UpgradeCheck { snapshot, last: at.0, untried_commands }),
        Err(VisitError::Visitor(why)) => Err(Stop::refusal(why)),
        Err(unread) => Err(Stop::Unread(unread.to_string())),
    }
}
