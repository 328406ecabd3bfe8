//! The accepting half, [`RaftTransportService`].

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream};
use tokio::sync::OwnedSemaphorePermit;

use super::forward::acceptor::answer;
use super::limits::{CONNECTIONS_OVER, CONNECTIONS_PER_PEER, HELLO_TIMEOUT_MAX, MAX_HANDSHAKES, RETRY_FROM, widen};
use super::link::Link;
use super::link::handshake::{Opened, in_time, read_hello, refuse, send_hello, within};
use super::link::stream::{End, Io};
use super::metrics::record_handshake;
use super::refusals::{Reason, Remote};
use super::registration::Registered;
use super::state::Shared;
use crate::concurrency::lock;
use crate::core::Class;
use crate::network::LinkClass;
use crate::types::ReplicaId;
use crate::wire::{CloseCode, Hello};

/// The receiving side of the QUIC transport, which most applications do not need.
///
/// It accepts peers and receives their requests. A [`RaftTransport`](super::RaftTransport) runs it on one
/// of its threads.
pub struct RaftTransportService {
    shared: Arc<Shared>,
    endpoint: Endpoint,
}

impl std::fmt::Debug for RaftTransportService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftTransportService").field("node", &self.shared.me).finish_non_exhaustive()
    }
}

impl RaftTransportService {
    pub(super) fn new(shared: Arc<Shared>, endpoint: Endpoint) -> Self {
        Self { shared, endpoint }
    }

    /// Accepts until the endpoint is closed.
    pub(super) async fn run(self) {
        let [for_all, for_members] = &self.shared.handshakes;
        while let Some(incoming) = self.endpoint.accept().await {
            let remote = incoming.remote_address();
            let pending = MAX_HANDSHAKES - for_all.available_permits();
            let members = 1 + lock(&self.shared.peers).len();
            let limit = CONNECTIONS_PER_PEER * members + CONNECTIONS_OVER;
            let full = pending >= MAX_HANDSHAKES || self.endpoint.open_connections() >= 2 * limit;

            // The address is validated below, so a spoofed one does not get further.
            let room = if full { self.shared.is_members_address(remote).then_some(for_members) } else { Some(for_all) };
            let room = room.and_then(|room| Arc::clone(room).try_acquire_owned().ok());
            let Some(room) = room else {
                let why = format!("{pending} handshakes are pending");
                let reason = Reason::Ours(CloseCode::Overloaded, why);
                let who = Remote::Address(remote.ip());
                self.shared.record_refusal(who, None, &reason);
                incoming.refuse();
                continue;
            };

            if (full || pending >= RETRY_FROM) && incoming.may_retry() {
                // Cannot fail: `may_retry` was asked.
                let _ = incoming.retry();
                continue;
            }
            tokio::spawn(receive(Arc::clone(&self.shared), incoming, room));
        }
    }
}

async fn receive(shared: Arc<Shared>, incoming: Incoming, room: OwnedSemaphorePermit) {
    let remote = incoming.remote_address();
    let mut who = Remote::Address(remote.ip());
    let mut known = None;
    let begun = Instant::now();
    let generation = shared.generation();
    let stated = shared.stated();
    let abstained = lock(&shared.facts).abstains;

    let accepted = within(HELLO_TIMEOUT_MAX, async {
        let connection = incoming.accept()?.await?;
        known = Some(connection.clone());
        greet(&shared, connection, generation, &stated, &mut who).await
    })
    .await;
    drop(room);

    match accepted {
        Ok(accepted) => {
            record_handshake(shared.labels(), &accepted.0, begun.elapsed());
            serve(&shared, accepted, abstained).await;
        }
        Err(reason) => {
            if matches!(reason, Reason::Certificate(..)) {
                shared.forget_address(remote);
            }
            if let Some(connection) = &known {
                refuse(connection, &reason);
            }
            match reason {
                // The dialer began anew or shuts down: no peer was refused. Before the handshake is done, QUIC
                // does not say which code it closed with.
                Reason::Theirs(_) | Reason::Lost(_) if !reason.is_refusal() => {
                    tracing::debug!(%who, %remote, %reason, "the dialer abandoned the connection");
                }
                Reason::Ours(CloseCode::Replaced, _) => tracing::debug!(%who, %remote, %reason, "the dialer must wait"),
                // A process that was paused finds the first packets of attempts that their dialers have given up.
                Reason::Timeout if known.is_none() && is_connected(&shared, remote) => {
                    tracing::debug!(%who, %remote, "the dialer has connected by another attempt");
                }
                _ => shared.record_refusal(who, Some(remote), &reason),
            }
        }
    }
}

/// Whether a connection from this address is open, which shows that the network works.
fn is_connected(shared: &Shared, remote: SocketAddr) -> bool {
    let is_from_there = |link: &Arc<Link>| link.is_open() && link.connection.remote_address() == remote;
    lock(&shared.accepted).values().any(is_from_there)
}

/// Checks the dialer's hello and answers it. Sets `who` as soon as the certificate has proven a node.
async fn greet(
    shared: &Shared,
    connection: Connection,
    generation: u64,
    stated: &HashMap<ReplicaId, u64>,
    who: &mut Remote,
) -> Result<Opened, Reason> {
    let named = shared.named_node(&connection)?;
    *who = named.map_or(*who, Remote::Node);

    let (mut send, mut recv) = connection.accept_bi().await?;
    let hello = read_hello(&mut recv).await?;
    let node = match named {
        Some(node) => node,
        None => shared.check_holder(&connection, hello.node, false)?,
    };
    *who = Remote::Node(node);

    shared.check_hello(&hello, node)?;
    let remote = connection.remote_address();
    shared.check_other_address(&hello, remote).await?;
    shared.check_meta_seq(&hello, remote, stated)?;
    check_other_life(shared, &hello)?;

    let from = ReplicaId::new(hello.node, hello.incarnation);
    let mine = shared.hello(hello.class, from, hello.epoch);
    send_hello(&mut send, &mine).await?;
    shared.warn_of_differences(&hello);

    let peer = shared.peer(node);
    let epoch = hello.epoch;
    let link = Link::new(peer, connection, generation, &hello, false, epoch);
    Ok((link, send, recv))
}

/// Refuses a second data directory with the same node id unless the configuration names it.
fn check_other_life(shared: &Shared, hello: &Hello) -> Result<(), Reason> {
    let accepted = lock(&shared.accepted);
    let other = accepted.values().find(|link| {
        let other = link.peer.node == hello.node && link.replica.incarnation != hello.incarnation;
        other && link.is_open()
    });
    let Some(other) = other else {
        return Ok(());
    };

    let expected = shared.known_peer(hello.node).and_then(|peer| peer.expected());
    if expected == Some(hello.incarnation) {
        return Ok(());
    }

    // Only an empty directory can become a member, so an old one that has returned must hold up no change.
    if hello.facts.blank {
        *lock(&other.peer.contested) = Some((other.replica.incarnation, Instant::now()));
    }
    let why = format!("{} is connected", other.replica);
    Err(Reason::Ours(CloseCode::SecondIncarnation, why))
}

/// `abstained` says whether this node's hello may have kept the dialer from founding a cluster.
async fn serve(shared: &Shared, (link, mut send, mut recv): Opened, abstained: bool) {
    let _registered = Registered::new(shared, &link);
    // The end of an abstention closes only the links that are registered by then.
    if abstained && link.class == LinkClass::Control && !lock(&shared.facts).abstains {
        link.close(CloseCode::Rotating);
    }
    // An attempt that the dialer abandoned or that a reload refused must not replace a good connection.
    if !link.is_open() {
        return;
    }

    // The small windows apply until the hello states the class.
    widen(&link.connection, link.class);
    admit(shared, &link);
    let from = link.connection.remote_address();
    match shared.accepted_elsewhere(link.replica, LinkClass::Control, from) {
        None => link.peer.accepted_from(link.class, from, &link.facts.peer_address),
        // It may be a copy, which must not draw this node's dialers to itself.
        Some(_) => link.peer.wake_class(link.class),
    }

    let first_epoch = link.epoch();
    let end = loop {
        let Some(class) = link.class.messages() else {
            break answer(shared, &link, &mut send, &mut recv).await;
        };
        (send, recv) = match serve_stream(shared, &link, class, &mut send, &mut recv).await {
            Ok(next) => next,
            Err(end) => break end,
        };
        // quinn still hands out streams that came before the connection was closed. Serving one would
        // take the send queue from the connection that replaced this one.
        if !link.is_open() {
            return;
        }
        // Both ends count epochs by stream.
        let epoch = first_epoch.wrapping_add(send.id().index());
        link.epoch.store(epoch, Ordering::Relaxed);
    };

    link.close(end.code(link.class));
    if let End::Malformed(_) = end {
        let who = Remote::Node(link.peer.node);
        shared.record_refusal(who, Some(from), &end.reason());
    }
}

/// Replaces earlier connections of the same peer and class, and all of its other incarnations.
fn admit(shared: &Shared, link: &Arc<Link>) {
    let key = (link.peer.node, link.class);
    let before = lock(&shared.accepted).insert(key, Arc::clone(link));
    if let Some(before) = before {
        before.close(CloseCode::Replaced);
    }
    for other in lock(&shared.accepted).values() {
        if other.peer.node == link.peer.node && other.replica.incarnation != link.replica.incarnation {
            other.close(CloseCode::Replaced);
        }
    }
}

/// Serves one epoch. Returns the next stream if the dialer opens one.
async fn serve_stream(
    shared: &Shared,
    link: &Link,
    class: Class,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(SendStream, RecvStream), End> {
    let epoch = link.epoch();
    let queue = link.peer.send_queue(class, true);
    queue.open(epoch);

    let io = Io::new(shared, link, class);
    let next = tokio::select! {
        end = io.run(send, recv) => Err(end),
        next = link.connection.accept_bi() => next.map_err(End::Lost),
    };
    queue.close(epoch);

    match next {
        // The dialer abandoned the stream: it opens the next one or closes the connection.
        Err(End::Stream(why)) if class == Class::Data => {
            let next = in_time(async { Ok(link.connection.accept_bi().await?) });
            next.await.map_err(|_| End::Stream(why))
        }
        next => next,
    }
}
