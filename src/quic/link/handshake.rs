//! The steps between the QUIC handshake and the first frame: certificate names and hellos.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use quinn::{Connection, ReadExactError, RecvStream, SendStream, WriteError};
use rustls_pki_types::CertificateDer;

use super::{Link, close};
use crate::concurrency::lock;
use crate::config::limits::MAX_INFLIGHT;
use crate::core::{FEATURES, Unsupported, Versions};
use crate::network::LinkClass;
use crate::pki::company::verifier::explain;
use crate::pki::identity::{Identity, IdentityError};
use crate::pki::tls::TrustError;
use crate::quic::limits::HELLO_TIMEOUT;
use crate::quic::refusals::{Flaw, Reason};
use crate::quic::state::{Claim, Shared};
use crate::types::{NodeId, ReplicaId};
use crate::wire::{CloseCode, Extensions, FrameLimits, HELLO_FIXED, Hello, PROTOCOL};

/// An established connection with its first stream, both hellos exchanged.
pub(in crate::quic) type Opened = (Arc<Link>, SendStream, RecvStream);

/// The certificate chain that the peer presented.
pub(in crate::quic) fn chain_of(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let chain = connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    chain.map(|chain| *chain).unwrap_or_default()
}

/// Closes a connection whose handshake failed.
pub(in crate::quic) fn refuse(connection: &Connection, reason: &Reason) {
    let code = match reason {
        Reason::Ours(code, _) => *code,
        Reason::Certificate(..) => CloseCode::Role,
        _ => CloseCode::HelloTimeout,
    };
    close(connection, code);
}

/// Fails with a timeout after the first limit for a handshake with both hellos.
pub(in crate::quic) async fn in_time<T>(work: impl Future<Output = Result<T, Reason>>) -> Result<T, Reason> {
    within(HELLO_TIMEOUT, work).await
}

pub(in crate::quic) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Reason>>,
) -> Result<T, Reason> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(Reason::Timeout))
}

pub(in crate::quic) async fn send_hello(send: &mut SendStream, hello: &Hello) -> Result<(), Reason> {
    match send.write_chunk(hello.encode()).await {
        Ok(()) => Ok(()),
        Err(WriteError::ConnectionLost(error)) => Err(error.into()),
        Err(error) => Err(Reason::Lost(error.to_string())),
    }
}

pub(in crate::quic) async fn read_hello(recv: &mut RecvStream) -> Result<Hello, Reason> {
    let mut fixed = [0; HELLO_FIXED];
    read_exact(recv, &mut fixed).await?;
    let mut bytes = fixed.to_vec();
    bytes.resize(Hello::length(&fixed)?, 0);
    read_exact(recv, &mut bytes[HELLO_FIXED..]).await?;
    Ok(Hello::decode(&bytes)?)
}

async fn read_exact(recv: &mut RecvStream, out: &mut [u8]) -> Result<(), Reason> {
    match recv.read_exact(out).await {
        Ok(()) => Ok(()),
        Err(ReadExactError::ReadError(quinn::ReadError::ConnectionLost(error))) => Err(error.into()),
        Err(ReadExactError::FinishedEarly(_)) => {
            let why = "the stream ended within the hello".to_owned();
            Err(Reason::Ours(CloseCode::BadHello, why))
        }
        Err(error) => Err(Reason::Lost(error.to_string())),
    }
}

fn revoked() -> Reason {
    Reason::Ours(CloseCode::Revoked, "its certificate was revoked".to_owned())
}

impl Shared {
    /// The node that the peer's certificate names by its URI. TLS has verified the chain, but rustls' verifier of the
    /// dialer does not know that name. None if the chain may be a company's: then [`check_holder`](Self::check_holder)
    /// has to follow.
    pub(in crate::quic) fn named_node(&self, connection: &Connection) -> Result<Option<NodeId>, Reason> {
        if self.is_revoked(connection) {
            return Err(revoked());
        }
        if self.has_trusted_company.load(Ordering::SeqCst) {
            return Ok(None);
        }
        let chain = chain_of(connection);
        let leaf = chain.first().ok_or(IdentityError::Unreadable)?;
        Ok(Some(Identity::peer_of(leaf, self.cluster)?))
    }

    /// Checks that one trust accepts the peer's certificate as that of `node`, and returns that node. This must come
    /// before [`check_hello`](Self::check_hello), which changes state.
    pub(in crate::quic) fn check_holder(
        &self,
        connection: &Connection,
        node: NodeId,
        dialled: bool,
    ) -> Result<NodeId, Reason> {
        let credentials = lock(&self.current).credentials.clone();
        // TLS has just checked the dates.
        match credentials.reverify(&chain_of(connection), node, dialled, false) {
            Ok(()) => Ok(node),
            Err(TrustError::Revoked) => Err(revoked()),
            Err(TrustError::Untrusted(why)) => Err(Reason::Certificate(explain(why), Flaw::Other)),
        }
    }

    /// This node's current hello.
    pub(in crate::quic) fn hello(&self, class: LinkClass, to: ReplicaId, epoch: u64) -> Hello {
        let wall_ms = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Hello {
            proto_min: PROTOCOL,
            proto_max: PROTOCOL,
            class,
            cluster: self.cluster,
            node: self.me.node,
            incarnation: self.me.incarnation,
            to_node: to.node,
            to_incarnation: to.incarnation,
            epoch,
            max_frame_body: self.frame_limits.body as u32,
            max_entry: self.frame_limits.entry as u32,
            max_inflight: MAX_INFLIGHT as u32,
            heartbeat_ms: self.heartbeat_ms,
            wall_ms: wall_ms.map_or(0, |since| since.as_millis() as u64),
            election_min_ms: self.election_min_ms,
            facts: lock(&self.facts).clone(),
            extensions: Extensions::ALL,
        }
    }

    /// Checks a peer's hello, except for the signs of a [copy](crate::quic::copies).
    pub(in crate::quic) fn check_hello(&self, hello: &Hello, node: NodeId) -> Result<(), Reason> {
        let genesis = lock(&self.facts).genesis;
        let theirs = hello.facts.genesis;
        let known = Versions::unpack(lock(&self.facts).knows_level);
        let known = Versions { level: known.level.max(FEATURES.1), ..known };
        let expects_another = !hello.to_incarnation.is_none() && hello.to_incarnation != self.me.incarnation;

        // Several checks may fail, and the first of them decides which code the peer gets.
        let (code, why) = if !(hello.proto_min..=hello.proto_max).contains(&PROTOCOL) {
            let min = hello.proto_min;
            let max = hello.proto_max;
            let why = format!("the peer supports versions {min} to {max}, this node {PROTOCOL}");
            (CloseCode::NoCommonVersion, why)
        } else if hello.cluster != self.cluster {
            let why = format!("cluster {}", hello.cluster);
            (CloseCode::WrongCluster, why)
        } else if hello.node != node {
            let theirs = hello.node;
            let why = format!("the hello names node {theirs}, the certificate node {node}");
            (CloseCode::HelloMismatch, why)
        } else if expects_another && hello.to_node == self.me.node && !theirs.is_none() && genesis != theirs {
            *lock(&self.claim) = Some(Claim { by: node, genesis: theirs });
            let expected = hello.to_incarnation;
            let why = format!("the peer expects incarnation {expected}, of the cluster founded by {theirs}");
            (CloseCode::WrongDestination, why)
        } else if !genesis.is_none() && !theirs.is_none() && genesis != theirs {
            let why = format!("the peer's cluster was founded by {theirs}, this node's by {genesis}");
            (CloseCode::WrongCluster, why)
        } else if hello.to_node != self.me.node {
            let why = format!("the peer expects node {}", hello.to_node);
            (CloseCode::WrongDestination, why)
        } else if expects_another {
            let why = format!("the peer expects incarnation {}", hello.to_incarnation);
            (CloseCode::WrongDestination, why)
        } else if hello.incarnation.is_none() {
            let why = "the hello has no incarnation".to_owned();
            (CloseCode::BadHello, why)
        } else if hello.node == self.me.node {
            let why = "the peer has this node's own id".to_owned();
            (CloseCode::SecondIncarnation, why)
        } else if let Err(why) = Versions::unpack(hello.facts.needs_level).check(known) {
            (CloseCode::FeatureLevel, self.note_unsupported(node, why))
        } else {
            lock(&self.risen_peers).remove(&node);
            return Ok(());
        };
        Err(Reason::Ours(code, why))
    }

    /// Leaves advice for the node about a peer whose versions it does not support, and returns that advice.
    fn note_unsupported(&self, peer: NodeId, why: Unsupported) -> String {
        let advice = if lock(&self.facts).blank {
            why.to_string()
        } else {
            // The advice names all such peers, or it would change each time that another one dials.
            let mut peers = lock(&self.risen_peers);
            peers.insert(peer);
            why.in_logs_of(peers.iter().copied())
        };
        *lock(&self.unsupported) = Some(advice.clone());
        advice
    }

    /// Warns of settings that differ between the nodes, once for all of their connections.
    pub(in crate::quic) fn warn_of_differences(&self, hello: &Hello) {
        if hello.class != LinkClass::Control {
            return;
        }

        // Larger frames are sent only at a feature level that the peer offers.
        let expected = FrameLimits::at_level(hello.facts.knows_level);
        let smaller = (hello.max_frame_body as usize) < expected.body || (hello.max_entry as usize) < expected.entry;
        if smaller {
            tracing::warn!(
                node = hello.node,
                body = hello.max_frame_body,
                entry = hello.max_entry,
                "the peer's frame limit is below this node's; run the same version on both"
            );
        }

        if hello.heartbeat_ms != self.heartbeat_ms {
            tracing::warn!(
                node = hello.node,
                theirs = hello.heartbeat_ms,
                ours = self.heartbeat_ms,
                "heartbeat intervals differ (ms); set the same on every node"
            );
        }
    }
}
