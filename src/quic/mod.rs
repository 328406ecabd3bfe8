//! Peers over QUIC with mutual TLS 1.3: [`RaftTransport`] dials and sends, its
//! [`RaftTransportService`] accepts and receives.
//!
//! Within a stream epoch a message arrives at most once, in order and unaltered. Delivery is not
//! guaranteed: a full queue refuses messages, and the core repeats lost ones. The certificate of a
//! connection identifies the sender; frames carry no sender field. Every constructor takes
//! [`Credentials`], so every connection is verified on both sides.
//!
//! # Where things are
//! * The handle: `transport`, with its `options`, `limits`, shared `state`, `threads` and `tasks`.
//! * Connecting: `dial` with `dial_failures` and `names`, and `accept`. `registration` lists live connections, and
//!   `refusals` says why others ended. `copies` keeps out the copies of a member's directory.
//! * Traffic: `link` carries the core's messages to a `peer`, and `forward` carries proposals. `socket` and
//!   `congestion` adapt quinn.
//! * Trust: `reload` replaces the credentials. [`certs`] and [`company`] are in `pki`, which the client edge shares.
//! * Reports: `stats` and `metrics`.

mod accept;
mod compression;
mod congestion;
mod copies;
mod dial;
mod dial_failures;
mod family;
mod forward;
#[cfg(any(test, feature = "sim"))]
#[doc(hidden)]
pub mod fuzz;
mod limits;
mod link;
mod loopback;
mod metrics;
mod names;
mod options;
mod peer;
mod quality;
#[doc(hidden)]
pub mod raw;
mod refusals;
mod registration;
mod reload;
mod socket;
mod state;
mod stats;
mod tasks;
#[cfg(test)]
mod tests;
mod threads;
mod transport;

pub use crate::pki::certs::credentials::{CredentialFiles, Credentials};
pub use crate::pki::certs::credentials_error::CredentialsError;
pub use crate::pki::certs::key_file::KeyAccess;
pub use crate::pki::certs::{Secret, SecretError};
pub use crate::pki::identity::{ClientRole, Identity, IdentityError, Role};
pub use crate::pki::{certs, company};
pub use accept::RaftTransportService;
pub use compression::PeerCompression;
pub use congestion::CongestionControl;
#[cfg(feature = "client")]
pub(crate) use names::resolve;
pub use options::TransportOptions;
pub use reload::{ReloadError, ReloadReport};
pub(crate) use state::Claim;
pub use stats::{DialledClass, FrameCount, LinkState, PeerTransport, PeerTransportStats};
pub(crate) use threads::default_threads;
#[doc(hidden)]
pub use transport::TransportObserver;
pub use transport::{RaftTransport, TransportError};
#[cfg(any(test, feature = "sim"))]
pub(crate) use {forward::burst::Burst, limits::FORWARD_GRACE};
