//! A node that waits to be added asks the members that it knows for the others, and dials those too. So the leader sees
//! it, also if its settings name only a follower.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;

use crate::core::RaftCore;
use crate::network::{Forward, ForwardOutcome, PeerAddress, RaftNetwork};
use crate::node::driver::{Driver, Now};
use crate::node::inbox::Request;
use crate::proto::StatusResponse;
use crate::types::{Micros, NodeId};
use crate::wal::Medium;
use crate::wire::query::STATUS_QUERY;

/// The wait before the first query. A node whose cluster is being founded has its configuration by then.
const FIRST_QUERY: Micros = 300_000;
/// The time between two queries, and how long each may take.
const QUERY_INTERVAL: Micros = 2_000_000;

/// The search for members.
#[derive(Debug)]
pub(in crate::node::driver) struct Discovery {
    /// How many of the listed peers are from the settings; the others were reported by members.
    configured: usize,
    /// Peers whose hello said that they have a configuration. A node that joins also counts blank ones.
    members: Vec<NodeId>,
    next_query: Option<Micros>,
}

impl Discovery {
    pub(in crate::node::driver) fn new(configured: usize) -> Self {
        Self { configured, members: Vec::new(), next_query: None }
    }

    /// A connection to such a peer is up.
    pub(in crate::node::driver) fn met_member(&mut self, now: Now, node: NodeId) {
        if !self.members.contains(&node) {
            self.members.push(node);
        }
        self.next_query.get_or_insert(now.mono + FIRST_QUERY);
    }

    /// The member whose turn it is, if a query is due.
    fn next_to_ask(&mut self, now: Now, core: &RaftCore) -> Option<NodeId> {
        if self.next_query? > now.mono || !core.is_blank() {
            return None;
        }
        self.next_query = Some(now.mono + QUERY_INTERVAL);
        self.members.rotate_left(1);
        let connected = |node: &NodeId| core.peer(*node).is_some_and(|peer| peer.connected);
        self.members.iter().copied().find(connected)
    }

    /// Adds reported peers to the listed ones. An address in the settings stands.
    fn add(&self, peers: impl Iterator<Item = PeerAddress>, listed: &mut Vec<PeerAddress>) {
        for peer in peers {
            match listed.iter().position(|known| known.node == peer.node) {
                Some(at) if at >= self.configured => listed[at] = peer,
                Some(_) => {}
                None => listed.push(peer),
            }
        }
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Asks one member after the other for its peers, while this node is blank.
    pub(in crate::node::driver) fn discover_members(&mut self, now: Now) {
        let Some(member) = self.membership.discovery.next_to_ask(now, &self.core) else {
            return;
        };

        // The cluster of that member was founded without this node.
        self.context.may_found.send_replace(false);
        let inbox = Arc::clone(&self.context.inbox);
        let report = move |answer| {
            if let Ok(ForwardOutcome::Applied { response, .. }) = answer
                && let Ok(status) = StatusResponse::decode(response)
            {
                let peers = status.peers.into_iter().map(|peer| PeerAddress {
                    node: peer.node_id,
                    incarnation: None,
                    address: peer.address,
                });
                inbox.request(Request::Discovered(peers.collect()));
            }
        };

        let timeout = Duration::from_micros(QUERY_INTERVAL);
        self.query(member, Forward::query(STATUS_QUERY, timeout, report));
    }

    /// Dials the peers of a member too.
    pub(in crate::node::driver) fn discovered(&mut self, peers: Vec<PeerAddress>) {
        if self.core.is_blank() {
            let others = peers.into_iter().filter(|peer| peer.node != self.context.me.node);
            self.membership.discovery.add(others, &mut self.membership.listed);
            self.dial();
        }
    }
}
