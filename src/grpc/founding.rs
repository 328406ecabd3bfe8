//! The founding of a cluster in the metadata of calls.
//!
//! A session's ID is an index of the log, so a cluster that is founded anew at the same endpoints gives it out again.
//! The edge names its founding when it opens a session or a stream of proposals, and clients repeat it in the calls of
//! that session. Releases before 0.1.6 neither name nor check it.

use tonic::metadata::MetadataMap;

use crate::types::Incarnation;

pub(crate) const KEY: &str = "conveyor-raft-founding";

/// The founding that the metadata names, if it names a valid one.
pub(crate) fn read(metadata: &MetadataMap) -> Option<Incarnation> {
    metadata.get(KEY)?.to_str().ok()?.parse().ok()
}

pub(crate) fn write(metadata: &mut MetadataMap, founding: Incarnation) {
    let value = format!("{:032x}", u128::from_be_bytes(founding.0)).try_into();
    metadata.insert(KEY, value.expect("hexadecimal digits are ASCII"));
}
