//! Names of backups.

use tonic::Status;

use crate::backup::{BackupId, BackupIdError};
use crate::grpc::status::invalid;
use crate::types::{LogIndex, Micros};

use super::errors::internal;

/// A name that sorts by age and shows the index.
pub(super) fn default_name(index: LogIndex, time_us: Micros) -> Result<BackupId, Status> {
    format!("at-{:015}-index-{index}", time_us / 1000).parse().map_err(|error: BackupIdError| internal(&error))
}

pub(super) fn parse_id(text: &str) -> Result<BackupId, Status> {
    text.parse().map_err(|error: BackupIdError| invalid("snapshot_id", error.to_string()))
}
