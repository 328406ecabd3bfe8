//! The client edge of a node, from its settings.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tokio::net::TcpListener;

use super::config::{Config, Plaintext, UNIX, resolve};
use super::failure::{Context, Failure};
use crate::grpc::{
    EdgeAddress, EdgeError, EdgeIdentity, EdgeLimits, EdgeListener, EdgeOptions, EdgeSecurity, Role, UnixSocket,
};

/// Listens at `HOST:PORT` or `unix:PATH`.
pub(super) async fn listen(at: &str) -> Result<EdgeListener, Failure> {
    let refused = format!("[edge] listen: cannot listen on {at}");
    if let Some(path) = at.strip_prefix(UNIX) {
        return Ok(UnixSocket::bind(path).context(refused)?.into());
    }
    let address = resolve("[edge] listen", at).await?;
    Ok(TcpListener::bind(address).await.context(refused)?.into())
}

/// The unix socket for operators, if one is set.
pub(super) fn operator_socket(config: &Config) -> Result<Option<UnixSocket>, Failure> {
    let Some(path) = &config.edge.operator_socket else {
        return Ok(None);
    };
    let refused = format!("[edge] operator_socket: cannot listen on {}", path.display());
    UnixSocket::bind(path).map(Some).context(refused)
}

/// The listener for backups in plain text, if one is set.
#[cfg(feature = "conveyor")]
pub(super) async fn backup_listener(config: &Config) -> Result<Option<TcpListener>, Failure> {
    let Some(address) = backup_address(config).await? else {
        return Ok(None);
    };
    let refused = format!("[backup] plaintext_listen: cannot listen on {address}");
    TcpListener::bind(address).await.map(Some).context(refused)
}

async fn backup_address(config: &Config) -> Result<Option<SocketAddr>, Failure> {
    let Some(at) = &config.backup.plaintext_listen else {
        return Ok(None);
    };
    let address = resolve("[backup] plaintext_listen", at).await?;
    if address.ip().is_loopback() {
        Ok(Some(address))
    } else {
        Err(Failure::new(format!(
            "[backup] plaintext_listen: {address} is not a loopback address; use one and a port-forward"
        )))
    }
}

/// The endpoint that followers give to clients; empty if it is not known.
pub(super) fn endpoint(config: &Config, listening: &EdgeAddress) -> String {
    let scheme = match config.edge.plaintext {
        Plaintext::Loopback => "http",
        Plaintext::Off | Plaintext::Unix => "https",
    };
    let address = match (&config.edge.advertise, listening) {
        (Some(url), _) if url.contains("://") || url.starts_with(UNIX) => return url.clone(),
        (Some(address), _) => address.clone(),
        (None, EdgeAddress::Unix(path)) => {
            let absolute = std::path::absolute(path);
            let path = absolute.as_deref().unwrap_or(path);
            return format!("{UNIX}{}", path.display());
        }
        (None, EdgeAddress::Tcp(to)) if !to.ip().is_unspecified() => to.to_string(),
        // Peers and clients usually reach a machine by the same name.
        (None, EdgeAddress::Tcp(to)) => {
            let advertised = config.peers.advertise.as_deref();
            match advertised.and_then(|peer| peer.rsplit_once(':')) {
                Some((host, _)) => format!("{host}:{}", to.port()),
                None => return String::new(),
            }
        }
    };
    format!("{scheme}://{address}")
}

/// Checks the settings of the edge.
pub(super) async fn options(config: &Config, identity: Option<EdgeIdentity>) -> Result<EdgeOptions, Failure> {
    let edge = &config.edge;
    if !edge.listen.starts_with(UNIX) {
        let address = resolve("[edge] listen", &edge.listen).await?;
        let may_be_plain = address.ip().is_loopback() || edge.allow_plaintext_anywhere;
        if edge.plaintext == Plaintext::Loopback && !may_be_plain {
            if config.peers.in_operator_pod() {
                return Err(Failure::new(format!(
                    "Conveyor's programs need plain text at {address}, where every program that reaches the port could \
                     read and change the state: restrict the port with a network policy, and then allow it in the \
                     image with `ENV CONVEYOR_RAFT__EDGE__ALLOW_PLAINTEXT_ANYWHERE=true`"
                )));
            }
            return Err(EdgeError::PlainElsewhere(EdgeAddress::Tcp(address)).into());
        }
    }
    if edge.max_connection_age_s == Some(0) {
        return Err(Failure::new("[edge] max_connection_age_s must be at least 1; drop it for no limit"));
    }
    backup_address(config).await?;

    let roles = edge.roles.iter().map(|(name, text)| Ok((name.clone(), role(text)?)));
    Ok(EdgeOptions {
        limits: limits(config)?,
        roles: roles.collect::<Result<BTreeMap<_, _>, Failure>>()?,
        backup: config.backup.options().map_err(Failure::new)?,
        ..EdgeOptions::new(security(config, identity)?)
    })
}

fn limits(config: &Config) -> Result<EdgeLimits, Failure> {
    let edge = &config.edge;
    let more = &config.limits;
    let calls = more.max_calls_per_connection;
    for (key, value) in [
        ("[edge] max_message_bytes", edge.max_message_bytes.unwrap_or(1)),
        ("[edge] request_budget_bytes", edge.request_budget_bytes),
        ("[edge] max_connections", edge.max_connections),
        ("[limits] max_calls_per_connection", calls as usize),
        ("[limits] max_propose_streams", more.max_propose_streams),
        ("[limits] max_watches", more.max_watches),
    ] {
        if value == 0 {
            return Err(Failure::new(format!("{key} must be at least 1")));
        }
    }

    Ok(EdgeLimits {
        max_message_bytes: edge.max_message_bytes,
        max_connections: edge.max_connections,
        max_streams: calls,
        max_propose_streams: more.max_propose_streams,
        max_watches: more.max_watches,
    })
}

fn role(text: &str) -> Result<Role, Failure> {
    text.parse().context("[edge]")
}

fn security(config: &Config, identity: Option<EdgeIdentity>) -> Result<EdgeSecurity, Failure> {
    let edge = &config.edge;
    if edge.listen.starts_with(UNIX) != (edge.plaintext == Plaintext::Unix) {
        return Err(Failure::new(
            "[edge] listen = \"unix:PATH\" and plaintext = \"unix\" require each other: a unix socket has no \
             TLS and accepts programs of this user only",
        ));
    }
    if edge.allow_plaintext_anywhere && edge.plaintext != Plaintext::Loopback {
        return Err(Failure::new(
            "[edge] allow_plaintext_anywhere only applies to plaintext = \"loopback\", which is not set: \
             drop it",
        ));
    }

    match (edge.plaintext, identity) {
        (Plaintext::Loopback, _) => match role(&edge.plaintext_role)? {
            role if role > Role::Writer => Err(EdgeError::PlainRole(role).into()),
            role => Ok(EdgeSecurity::PlainLoopback { role }),
        },
        (Plaintext::Unix, _) => Ok(EdgeSecurity::PlainUnix { role: role(&edge.plaintext_role)? }),
        (Plaintext::Off, Some(identity)) => Ok(EdgeSecurity::Tls(identity)),
        (Plaintext::Off, None) => Err(Failure::new(
            "[edge] needs client_ca, cert and key, or company_ca, company_cert and company_key; without TLS, set \
             plaintext = \"loopback\" on a loopback address, or plaintext = \"unix\" and listen = \"unix:PATH\"",
        )),
    }
}
