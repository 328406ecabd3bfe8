//! The server of the client edge: from a listener, through TLS and HTTP/2, to the method of a service.

pub(crate) mod accept;
pub(crate) mod audit;
pub(crate) mod authorize;
pub(crate) mod budget;
pub(crate) mod call_stream;
pub(super) mod caller;
pub(super) mod connection;
mod connection_waker;
pub(super) mod connections;
pub(crate) mod direct;
pub(crate) mod encoded;
mod frame_limit;
mod frames;
pub(super) mod go_away;
pub(super) mod handshake;
pub(crate) mod hosted;
pub(crate) mod lifetime;
pub(super) mod listener;
pub(super) mod metrics;
pub(crate) mod overload;
pub(crate) mod proposals;
pub(crate) mod requests;
pub(crate) mod routed;
pub(crate) mod tonic_errors;
pub(super) mod trust;
