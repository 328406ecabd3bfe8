//! The index that the first state of a watch should reflect, in the metadata of the call.
//!
//! Only a node of 0.2.0 reads it, since its watches begin with whatever it has applied.

use tonic::metadata::MetadataMap;

use crate::types::LogIndex;

const KEY: &str = "conveyor-raft-at-least-index";

pub(crate) fn write(metadata: &mut MetadataMap, index: LogIndex) {
    metadata.insert(KEY, index.into());
}
