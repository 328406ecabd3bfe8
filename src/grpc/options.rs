//! Settings of the client edge, and why it may not start.

use std::collections::BTreeMap;
use std::io;

use super::identity::Role;
use super::server::listener::EdgeAddress;
use super::services::backup::BackupOptions;
use super::tls::{EdgeIdentity, EdgeTlsError};

/// Security of the client edge.
#[derive(Clone, Debug)]
pub enum EdgeSecurity {
    /// TLS 1.3; the client certificate has the caller's name and role.
    Tls(EdgeIdentity),
    /// No TLS, on a loopback address only. Every program on this machine has the role `role`, at most
    /// [`Role::Writer`].
    PlainLoopback {
        /// The role of every caller.
        role: Role,
    },
    /// No TLS, on a unix socket only. Programs of this process's user and of root have the role `role`.
    PlainUnix {
        /// The role of every caller.
        role: Role,
    },
}

/// Limits of the client edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EdgeLimits {
    /// Largest request message, bytes. The default is 4 MiB, or 17 MiB at a node with large commands.
    pub max_message_bytes: Option<usize>,
    /// Concurrent connections. Default 10,000; fewer if the process may not open enough files.
    pub max_connections: usize,
    /// Concurrent calls on one connection. Default 1,024.
    pub max_streams: u32,
    /// Concurrent streams of commands or queries on all connections. Default 4,096.
    pub max_propose_streams: usize,
    /// Concurrent watches on all connections. Default 20,000.
    pub max_watches: usize,
}

impl EdgeLimits {
    /// The limit of a request. A node with large commands has set its own default by then.
    pub(crate) fn max_message(&self) -> usize {
        self.max_message_bytes.unwrap_or(4 << 20)
    }
}

impl Default for EdgeLimits {
    fn default() -> Self {
        Self {
            max_message_bytes: None,
            max_connections: 10_000,
            max_streams: 1024,
            max_propose_streams: 4096,
            max_watches: 20_000,
        }
    }
}

/// Settings of the client edge.
#[derive(Clone, Debug)]
pub struct EdgeOptions {
    /// Security of the listener.
    pub security: EdgeSecurity,
    /// Limits.
    pub limits: EdgeLimits,
    /// Roles by client name that are lower than those in the certificates. The edge does not start with a name that the
    /// cluster's CA cannot issue, unless it is among the [company's](super::EdgeBuilder::company_roles).
    pub roles: BTreeMap<String, Role>,
    /// Settings of the service `Backup`; without them it is not served.
    pub backup: Option<BackupOptions>,
}

impl EdgeOptions {
    /// The default settings with this security.
    pub fn new(security: EdgeSecurity) -> Self {
        Self { security, limits: EdgeLimits::default(), roles: BTreeMap::new(), backup: None }
    }
}

/// Why the client edge did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EdgeError {
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] EdgeTlsError),
    /// A listener without TLS on an address that other machines could reach.
    #[error(
        "{0} is not a loopback address: without TLS the client edge listens on loopback only; \
         give it certificates or another address"
    )]
    PlainElsewhere(EdgeAddress),
    /// A role that is not available without TLS.
    #[error("without TLS the highest role is writer, not {0}")]
    PlainRole(Role),
    /// A key of [`EdgeOptions::roles`] that would lower no role.
    #[error(
        "no client can have the name {0:?}: write it as in the client's certificate, in lower-case letters, digits \
         and hyphens, or as in company_roles"
    )]
    RoleName(String),
    /// Watches without a rule, beside queries that know their caller.
    #[error(
        "this program's queries know their caller, but its watches would show all records to every reader: add a \
         rule with `authorize_watches`, which can be `|_, _| Ok(())` if all records are public"
    )]
    NoWatchRule,
    /// TLS or loopback settings for a unix socket.
    #[error("{0} is a unix socket, which is served without TLS and for this user only")]
    UnixElsewhere(EdgeAddress),
    /// The settings of a unix socket for another listener.
    #[error("{0} is not a unix socket, which these settings need: choose other settings or another listener")]
    NoUnix(EdgeAddress),
    /// The listener cannot be used.
    #[error("the listener of the client edge: {0}")]
    Listener(io::Error),
    /// The reflection service cannot be built.
    #[error("reflection: {0}")]
    Reflection(String),
}
