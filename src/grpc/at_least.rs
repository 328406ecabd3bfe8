//! The index that the first state of a watch should reflect, in the metadata of the call.

use tonic::metadata::MetadataMap;

use crate::types::LogIndex;

const KEY: &str = "conveyor-raft-at-least-index";

/// The index that the metadata names, if it names a valid one.
#[cfg(feature = "grpc")]
pub(crate) fn read(metadata: &MetadataMap) -> Option<LogIndex> {
    metadata.get(KEY)?.to_str().ok()?.parse().ok()
}

pub(crate) fn write(metadata: &mut MetadataMap, index: LogIndex) {
    metadata.insert(KEY, index.into());
}
