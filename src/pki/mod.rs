//! Certificates and trust, for the transport between peers and for the client edge. Users find these items in `quic`.
//!
//! `certs` issues and loads certificates, `identity` reads their names, and `tls` verifies them. `company` has what is
//! needed for certificates from another CA.

pub mod certs;
pub mod company;
pub(crate) mod identity;
pub(crate) mod tls;
