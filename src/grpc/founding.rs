//! The founding of a cluster in the metadata of calls.
//!
//! A session's ID is an index of the log, so a cluster that is founded anew at the same endpoints gives it out again.
//! The edge names its founding when it opens a session or a stream of proposals, and clients repeat it in the calls of
//! that session. The responses that have an index name it too, and clients repeat it in a read that waits for such an
//! index, and in a watch that resumes from one.

use tonic::metadata::MetadataMap;

use crate::types::Incarnation;

pub(crate) const KEY: &str = "conveyor-raft-founding";

/// The founding that the metadata names, if it names a valid one.
pub(crate) fn read(metadata: &MetadataMap) -> Option<Incarnation> {
    metadata.get(KEY)?.to_str().ok()?.parse().ok()
}

/// The founding that a field of a stream's item names, if it names a valid one.
#[cfg(feature = "grpc")]
pub(crate) fn from_bytes(field: &[u8]) -> Option<Incarnation> {
    field.try_into().ok().map(Incarnation)
}

/// A response that names the founding of the node's cluster, unless the node has not joined one yet.
#[cfg(feature = "grpc")]
pub(crate) fn response<T>(message: T, own: Incarnation) -> tonic::Response<T> {
    let mut response = tonic::Response::new(message);
    if !own.is_none() {
        write(response.metadata_mut(), own);
    }
    response
}

pub(crate) fn write(metadata: &mut MetadataMap, founding: Incarnation) {
    let value = format!("{:032x}", u128::from_be_bytes(founding.0)).try_into();
    metadata.insert(KEY, value.expect("hexadecimal digits are ASCII"));
}
