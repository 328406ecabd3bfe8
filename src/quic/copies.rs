//! Tells a member from a copy of its data directory, which has the same certificate and incarnation.
//!
//! A copy that runs beside the member is known by its address. One that runs in its place is known by a META counter
//! that has fallen.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::link::Link;
use super::refusals::Reason;
use super::state::Shared;
use crate::concurrency::lock;
use crate::network::LinkClass;
use crate::types::ReplicaId;
use crate::wire::{CloseCode, Hello};

/// How long a hello waits for the end of a connection from another address: half of the time for a handshake.
const WAIT: Duration = Duration::from_secs(1);

impl Shared {
    /// The open connection of this class that `replica` has dialled, if that is not from `address`.
    pub(super) fn accepted_elsewhere(
        &self,
        replica: ReplicaId,
        class: LinkClass,
        address: SocketAddr,
    ) -> Option<Arc<Link>> {
        let link = lock(&self.accepted).get(&(replica.node, class)).cloned()?;
        (link.replica == replica && link.is_open() && link.connection.remote_address() != address).then_some(link)
    }

    /// Refuses a dialer while its incarnation has a connection of the same class from another address. Each class
    /// counts by itself, since a member may have several addresses.
    pub(super) async fn check_other_address(&self, hello: &Hello, from: SocketAddr) -> Result<(), Reason> {
        let replica = ReplicaId::new(hello.node, hello.incarnation);
        while let Some(other) = self.accepted_elsewhere(replica, hello.class, from) {
            // A member that was killed and has moved gets in as soon as its old connection has timed out.
            let received = || other.connection.stats().udp_rx.datagrams;
            let before = received();
            if tokio::time::timeout(WAIT, other.connection.closed()).await.is_ok() {
                continue;
            }

            let first = other.connection.remote_address();
            if received() == before {
                // Silence is no sign of a copy, and with this code the dialer tries again at once.
                return Err(Reason::Ours(CloseCode::Replaced, format!("its connection from {first} is still open")));
            }
            lock(&self.copied).insert(replica, [first, from]);
            let why = format!("{replica} is connected from {first}, and also dials from {from}: one is a copy");
            return Err(Reason::Ours(CloseCode::SecondIncarnation, why));
        }
        Ok(())
    }

    /// The META counters stated so far, to compare with the hello of a connection that begins now.
    pub(super) fn stated(&self) -> HashMap<ReplicaId, u64> {
        lock(&self.meta_seqs).clone()
    }

    /// Refuses a data directory whose counter fell: it was restored from an old copy and could vote twice. `before`
    /// are the counters from before the peer could send its hello, since one that rose meanwhile is no evidence.
    pub(super) fn check_meta_seq(
        &self,
        hello: &Hello,
        from: SocketAddr,
        before: &HashMap<ReplicaId, u64>,
    ) -> Result<(), Reason> {
        let replica = ReplicaId::new(hello.node, hello.incarnation);
        let stated = hello.facts.meta_seq;
        let control = self.accepted_elsewhere(replica, LinkClass::Control, from);

        if let Some(known) = before.get(&replica).filter(|known| stated < **known) {
            let why = format!("the META counter is {stated}, it was {known} before");
            if let Some(control) = control {
                lock(&self.copied).insert(replica, [control.connection.remote_address(), from]);
            }
            let both = lock(&self.copied).get(&replica).copied();
            return Err(match both {
                // The copy may have stated the higher counter, so this directory may be the one to keep.
                Some([one, other]) => Reason::Ours(
                    CloseCode::SecondIncarnation,
                    format!("{replica} has run both at {one} and at {other}, and {why}"),
                ),
                None => Reason::Ours(CloseCode::RolledBack, why),
            });
        }

        // A copy gets in with a class that the member is not using. Its counter would lock the member out.
        if control.is_none() {
            let mut seqs = lock(&self.meta_seqs);
            let highest = seqs.entry(replica).or_default();
            *highest = stated.max(*highest);
        }
        Ok(())
    }
}
