//! What a host learns about the caller of its services and commands.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::grpc::identity::{Authentication, Role};

/// The client that made a call at the edge.
///
/// Each request to a [service of your own](crate::grpc::EdgeBuilder::add_service) has it among its extensions.
///
/// ```
/// use conveyor_raft::grpc::{Caller, Status};
///
/// fn only_billing<T>(request: &tonic::Request<T>) -> Result<(), Status> {
///     match request.extensions().get::<Caller>().and_then(Caller::name) {
///         Some("billing") => Ok(()),
///         _ => Err(Status::permission_denied("only billing may call this")),
///     }
/// }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Caller {
    pub(super) authentication: Arc<Authentication>,
    pub(super) role: Role,
    pub(super) address: Option<SocketAddr>,
}

impl Caller {
    /// The name in the client's verified certificate. A client without TLS has none.
    pub fn name(&self) -> Option<&str> {
        match &*self.authentication {
            Authentication::Client { name, .. } => Some(name),
            _ => None,
        }
    }

    /// The client's role, after the settings have lowered that of its certificate.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The address that the client connects from. A client of a unix socket has none.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

#[cfg(test)]
impl Caller {
    /// A reader at a unix socket.
    pub(crate) fn plain() -> Self {
        let role = Role::Reader;
        Self { authentication: Arc::new(Authentication::Plain { role }), role, address: None }
    }
}
