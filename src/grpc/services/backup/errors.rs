//! The status of each failure.

use std::io;

use tonic::{Code, Status};

use crate::backup::{BackupError, BackupId};
use crate::proto::{BackupFailed, Certainty};

use crate::grpc::details::{detail, with_detail};
use crate::grpc::status::invalid;

/// The name of a variant is sent as [`BackupFailed::reason`], and other releases act on it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reason {
    Cancelled,
    Damaged,
    Directory,
    DiskFull,
    Exists,
    Internal,
    Late,
    NoMemory,
    NotFound,
    Refused,
    Restoring,
    Silent,
    TooLarge,
    Unconfirmed,
}

impl Reason {
    pub(crate) fn is_in(self, status: &Status) -> bool {
        detail::<BackupFailed>(status).is_some_and(|failed| failed.reason == format!("{self:?}"))
    }
}

/// Builds the status of a failed call that had no effect.
pub(super) struct ErrorBuilder {
    code: Code,
    detail: BackupFailed,
}

impl ErrorBuilder {
    pub(super) fn new(code: Code, reason: Reason) -> Self {
        let certainty = Certainty::NotApplied as i32;
        Self { code, detail: BackupFailed { reason: format!("{reason:?}"), certainty, ..BackupFailed::default() } }
    }

    pub(super) fn of(mut self, id: &BackupId) -> Self {
        self.detail.snapshot_id = id.to_string();
        self
    }

    /// Marks the call as one that may succeed later.
    pub(super) fn for_now(mut self) -> Self {
        self.detail.retryable = true;
        self
    }

    /// `text` says what happened and what to do.
    pub(super) fn status(self, text: impl Into<String>) -> Status {
        with_detail(self.code, text.into(), &self.detail)
    }
}

/// An unexpected failure.
pub(super) fn internal(error: &dyn std::error::Error) -> Status {
    tracing::error!(%error, "backup failed");
    ErrorBuilder::new(Code::Internal, Reason::Internal).status(format!("{error}; see the log of the node"))
}

pub(super) fn explain(error: &BackupError) -> Status {
    let text = error.to_string();
    match error {
        BackupError::NotFound(id) => ErrorBuilder::new(Code::NotFound, Reason::NotFound).of(id).status(text),
        BackupError::Exists(id) => ErrorBuilder::new(Code::AlreadyExists, Reason::Exists).of(id).status(text),
        BackupError::Damaged { id, .. } => damaged(id, text),
        BackupError::IgnoredValues { .. } => invalid("snapshot_id", text.as_str()),
        BackupError::TooLarge { id, .. } => {
            let failed = ErrorBuilder::new(Code::ResourceExhausted, Reason::TooLarge).of(id);
            failed.status(format!("{text}; see max_bytes and max_ratio under [backup] of the node"))
        }
        BackupError::Full { .. } => full(text),
        BackupError::NotGoneOn { why, .. } => invalid("offset", why.as_str()),
        BackupError::Cancelled(id) => {
            ErrorBuilder::new(Code::Cancelled, Reason::Cancelled).of(id).for_now().status(text)
        }
        BackupError::Io { source, .. } if source.kind() == io::ErrorKind::OutOfMemory => {
            let failed = ErrorBuilder::new(Code::ResourceExhausted, Reason::NoMemory).for_now();
            failed.status(format!("{source}; give the node more memory, or use another node"))
        }
        BackupError::Io { source, .. } => {
            // Paths are for the log of the node, not for the caller.
            tracing::error!(error = %text, "backup failed");
            directory(source)
        }
    }
}

pub(super) fn damaged(id: &BackupId, text: impl Into<String>) -> Status {
    ErrorBuilder::new(Code::DataLoss, Reason::Damaged).of(id).status(text)
}

/// The state machine gave no state to back up, although that of another node may.
pub(super) fn state_failed(code: Code, why: &str) -> Status {
    tracing::error!(error = why, "backup failed");
    ErrorBuilder::new(code, Reason::Internal).for_now().status(format!(
        "the state of this node cannot be exported ({why}); correct that, or make the backup at another node"
    ))
}

pub(super) fn no_state() -> Status {
    let failed = ErrorBuilder::new(Code::FailedPrecondition, Reason::Refused).for_now();
    failed.status("this node has no state yet; make the backup at a member")
}

/// The node cannot tell whether it has every acknowledged command.
pub(super) fn unconfirmed(why: &str) -> Status {
    ErrorBuilder::new(Code::Unavailable, Reason::Unconfirmed).for_now().status(format!(
        "this node cannot confirm that it has every acknowledged command ({why}); make the backup at another node, \
         or save what this one has with `backup create {}NAME`",
        BackupId::UNCONFIRMED
    ))
}

/// The disk is full.
pub(super) fn full(text: String) -> Status {
    ErrorBuilder::new(Code::ResourceExhausted, Reason::DiskFull).for_now().status(text)
}

/// The backup directory cannot be used.
pub(super) fn directory(source: &io::Error) -> Status {
    ErrorBuilder::new(Code::Internal, Reason::Directory).for_now().status(format!(
        "nothing was done: the node cannot use its directory of backups ({source}); see that `dir` under \
         [backup] is there, is a directory and can be written, then try again"
    ))
}
