//! The equivalents of the fleet's calls for etcd. The messages have only the fields that are used.

use prost::Message;

use crate::calls::{Call, LEASE_SECONDS, unary};
use crate::etcd_messages::{PutRequest, StatusResponse};
use crate::http2::Request;

pub(crate) const GRANT_LEASE: &str = "/etcdserverpb.Lease/LeaseGrant";

/// Stores the message of a call under a key of that call.
pub(crate) fn put(call: Call, position: u64) -> Request {
    let put = PutRequest {
        key: format!("shop/{:?}/{}/{}", call.kind, call.sidecar, call.nth),
        value: call.request(position).message,
    };
    unary("/etcdserverpb.KV/Put", &put)
}

/// etcd would choose an id itself in place of 0.
fn lease_of(renewal: Call) -> i64 {
    i64::from(renewal.number) + 1
}

pub(crate) fn grant_lease(renewal: Call) -> Request {
    let grant = LeaseGrantRequest { ttl: LEASE_SECONDS as i64, id: lease_of(renewal) };
    unary(GRANT_LEASE, &grant)
}

pub(crate) fn renew_lease(renewal: Call) -> Request {
    let id = lease_of(renewal);
    Request { stream: Some(renewal.number), ..unary("/etcdserverpb.Lease/LeaseKeepAlive", &Lease { id }) }
}

pub(crate) fn is_renewed(response: &[u8]) -> bool {
    let response = LeaseKeepAliveResponse::decode(response);
    response.expect("a response").ttl > 0
}

pub(crate) fn list_leases() -> Request {
    unary("/etcdserverpb.Lease/LeaseLeases", &())
}

pub(crate) fn count_leases(response: &[u8]) -> u64 {
    let response = LeaseLeasesResponse::decode(response);
    response.expect("a response").leases.len() as u64
}

pub(crate) fn get_status() -> Request {
    unary("/etcdserverpb.Maintenance/Status", &())
}

pub(crate) fn term(status: &[u8]) -> u64 {
    StatusResponse::decode(status).expect("a status").raft_term
}

#[derive(Message)]
struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    ttl: i64,
    #[prost(int64, tag = "2")]
    id: i64,
}

/// Both `LeaseKeepAliveRequest` and `LeaseStatus`.
#[derive(Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
}

#[derive(Message)]
struct LeaseKeepAliveResponse {
    #[prost(int64, tag = "3")]
    ttl: i64,
}

#[derive(Message)]
struct LeaseLeasesResponse {
    #[prost(message, repeated, tag = "2")]
    leases: Vec<Lease>,
}
