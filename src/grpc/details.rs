//! Typed details of a gRPC status.
//!
//! The details are encoded as `google.rpc.Status` in `grpc-status-details-bin`, which grpcurl and the client libraries
//! decode.

use std::error::Error as _;

use prost::{Message, Name};
use tonic::codegen::http::header::ALLOW;
use tonic::{Code, Status};

use crate::proto::{self, Certainty};

/// The messages of google.rpc and google.protobuf that carry details.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    pub(super) message: String,
    #[prost(message, repeated, tag = "3")]
    pub(crate) details: Vec<Any>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) value: Vec<u8>,
}

const TYPE_PREFIX: &str = "type.googleapis.com/";
/// The mark is metadata, since the details are the host's, and a client of 0.2.0 takes any for the node's.
const HOST_ERROR: &str = "conveyor-raft-host-error";

/// The detail of type `M` in a status.
///
/// For callers of the services: `detail::<NotLeader>(&status)` names the leader.
pub fn detail<M: Message + Name + Default>(status: &Status) -> Option<M> {
    let details = RpcStatus::decode(status.details()).ok()?.details;
    details.iter().find_map(Any::read)
}

impl Any {
    pub(super) fn new(name: &str, message: &impl Message) -> Self {
        Self { type_url: format!("{TYPE_PREFIX}{name}"), value: message.encode_to_vec() }
    }

    /// Decodes the message if its type is `M`.
    pub(super) fn read<M: Message + Name + Default>(&self) -> Option<M> {
        let name = self.type_url.strip_prefix(TYPE_PREFIX)?;
        let is_it = name == M::full_name();
        is_it.then(|| M::decode(self.value.as_slice()).ok())?
    }
}

/// Whether the request of a failed call may have taken effect.
///
/// Taken from the node's detail. Without one, the request had no effect if it was never sent, if a GOAWAY has
/// excluded it, or if its gRPC code refuses the caller or the request. Otherwise the response may have been lost
/// after the effect.
///
/// A reset with `REFUSED_STREAM` proves nothing, and neither does an HTTP status. Proxies send both for requests that
/// they have passed on.
pub fn certainty(status: &Status) -> Certainty {
    let details = RpcStatus::decode(status.details()).unwrap_or_default();
    let mut stated = details.details.iter().filter_map(stated_certainty);
    if let Some(certainty) = stated.find(|stated| *stated != Certainty::Unspecified) {
        return certainty;
    }
    if is_final(status) && !is_of_http(status) || is_unprocessed(status) {
        Certainty::NotApplied
    } else {
        Certainty::Unknown
    }
}

/// Whether the code refuses the caller or the request, so that another attempt or node would give the same result.
pub(crate) fn is_final(status: &Status) -> bool {
    let is_refusal = matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented | Code::InvalidArgument
    );
    // With this header, a node refuses a request that is not gRPC, so that request was not the caller's. After losing a
    // node, nginx may ask another one for its `error_page`, and return the answer.
    is_refusal && !status.metadata().contains_key(ALLOW.as_str())
}

/// Marks an error of the host's function for queries, whose code means what the host says.
pub(crate) fn of_host(mut status: Status) -> Status {
    status.metadata_mut().insert(HOST_ERROR, 1_u16.into());
    status
}

/// Whether the status has the mark [`of_host`].
pub(crate) fn is_of_host(status: &Status) -> bool {
    status.metadata().contains_key(HOST_ERROR)
}

/// Whether tonic has derived the code from an HTTP status, as it does for a proxy's empty page. Only its
/// text shows that.
fn is_of_http(status: &Status) -> bool {
    status.message().starts_with("grpc-status header missing")
}

/// Whether the request was never sent, or a GOAWAY has promised not to process it (RFC 9113, section 8.7).
///
/// That section promises the same for `REFUSED_STREAM`. But HAProxy sends it when its connection to a node breaks,
/// although it has passed the request on (haproxy/haproxy#3414).
///
/// Hyper's HTTP/2 client reports an error as "canceled" only for a request whose body it has never sent
/// (`send_request` in `client/conn/http2.rs`, and `Envelope` in `client/dispatch.rs`). The code `Cancelled`
/// proves nothing, since timeouts and reset streams have it too.
pub(crate) fn is_unprocessed(status: &Status) -> bool {
    // h2 passes a received GOAWAY only to the streams above its last ID, but one of its own to all streams.
    let is_refusal = |error: &h2::Error| error.is_remote() && error.is_go_away();
    let mut precedes_response = false;
    std::iter::successors(status.source(), |&error| error.source()).any(|error| {
        // A channel wraps only the errors that come before the head of the response.
        precedes_response |= error.is::<tonic::transport::Error>();
        error.is::<tonic::ConnectError>()
            || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
            || (precedes_response && error.downcast_ref().is_some_and(is_refusal))
    })
}

/// The same error with the certainty `Unknown`, for a call of which an earlier request may have taken effect.
pub(crate) fn made_uncertain(status: &Status) -> Status {
    let code = status.code();
    let message = status.message();
    if status.details().is_empty() && !is_final(status) {
        // Callers know an error of the connection by its lack of details. Its certainty was in its source.
        return Status::new(code, message);
    }
    let unknown = proto::OutcomeUnknown { certainty: Certainty::Unknown as i32, ..Default::default() };
    let mut details = vec![Any::new(&proto::OutcomeUnknown::full_name(), &unknown)];
    // The first certainty counts.
    details.extend(RpcStatus::decode(status.details()).unwrap_or_default().details);
    let details = RpcStatus { code: code as i32, message: message.to_owned(), details };
    let details = details.encode_to_vec().into();
    Status::with_details_and_metadata(code, message, details, status.metadata().clone())
}

macro_rules! details {
    ($($kind:ident)*) => {
        /// The certainty in a detail.
        fn stated_certainty(detail: &Any) -> Option<Certainty> {
            None$(.or_else(|| Some(detail.read::<proto::$kind>()?.certainty())))*
        }
    };
}

details! {
    NotLeader Overloaded OutcomeUnknown Rejected Invalid NotAppended DeadlinePassed SessionRefused
    ChangeRefused HandOverRefused RoleRequired Unsupported ReplicaFailed Compacted BackupFailed
}

#[cfg(feature = "grpc")]
pub(super) fn with_details(code: Code, message: String, details: Vec<Any>) -> Status {
    let status = RpcStatus { code: code as i32, message: message.clone(), details };
    Status::with_details(code, message, status.encode_to_vec().into())
}

#[cfg(feature = "grpc")]
pub(crate) fn with_detail<M: Message + Name>(code: Code, message: String, detail: &M) -> Status {
    with_details(code, message, vec![Any::new(&M::full_name(), detail)])
}

#[cfg(all(test, feature = "grpc"))]
mod tests {
    use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};

    use super::*;

    fn with(detail: Any) -> Status {
        with_details(Code::Internal, "why".to_owned(), vec![detail])
    }

    #[test]
    fn every_detail_of_the_protos_that_has_a_certainty_is_asked_for_it() {
        let pool = DescriptorPool::decode(proto::FILE_DESCRIPTOR_SET).expect("descriptors");
        let has = |kind: &MessageDescriptor| kind.get_field_by_name("certainty").is_some();
        let mut kinds = 0;
        for kind in pool.all_messages().filter(has) {
            kinds += 1;
            for said in [Certainty::NoEffect, Certainty::Applied] {
                let mut message = DynamicMessage::new(kind.clone());
                message.set_field_by_name("certainty", Value::EnumNumber(said as i32));
                let detail = Any::new(kind.full_name(), &message);
                assert_eq!(certainty(&with(detail)), said, "{}", kind.full_name());
            }
        }
        assert!(kinds >= 15, "{kinds}");
    }

    #[test]
    fn without_a_detail_only_refused_calls_are_certain() {
        for code in (0..17).map(Code::from_i32) {
            let expected = match code {
                Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented | Code::InvalidArgument => {
                    Certainty::NotApplied
                }
                _ => Certainty::Unknown,
            };
            assert_eq!(certainty(&Status::new(code, "why")), expected, "{code:?}");
        }
        // A detail that states no certainty proves nothing.
        let silent = Any::new(&proto::HandOverRefused::full_name(), &proto::HandOverRefused::default());
        assert_eq!(certainty(&with(silent)), Certainty::Unknown);
    }
}
