//! A node that waits to be added asks the members that it knows for the others, and dials those too. So the leader sees
//! it, also if its settings name only a follower.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;

use crate::network::{Forward, ForwardOutcome, PeerAddress, RaftNetwork};
use crate::node::driver::{Driver, Now};
use crate::node::handle::peer_status::STATUS_QUERY;
use crate::node::inbox::Request;
use crate::proto::StatusResponse;
use crate::state_machine::StateMachine;
use crate::types::{Micros, NodeId};
use crate::wal::Medium;

/// The wait before the first query. A node whose cluster is being founded has its configuration by then.
const FIRST_QUERY: Micros = 300_000;
/// The time between two queries, and how long each may take.
const QUERY_INTERVAL: Micros = 2_000_000;

/// The search for members.
#[derive(Debug)]
pub(in crate::node::driver) struct Discovery {
    /// How many of the listed peers are from the settings; the others were reported by members.
    configured: usize,
    /// Peers whose hello said that they have a configuration.
    members: Vec<NodeId>,
    next_query: Option<Micros>,
}

impl Discovery {
    pub(in crate::node::driver) fn new(configured: usize) -> Self {
        Self {
            configured,
            members: Vec::new(),
            next_query: None,
        }
    }

    /// A connection to a node with a configuration is up.
    pub(in crate::node::driver) fn met_member(&mut self, now: Now, node: NodeId) {
        if !self.members.contains(&node) {
            self.members.push(node);
        }
        self.next_query.get_or_insert(now.mono + FIRST_QUERY);
    }
}

impl<S: StateMachine, M: Medium, N: RaftNetwork> Driver<S, M, N> {
    /// Asks one member after the other for its peers, while this node is blank.
    pub(in crate::node::driver) fn discover_members(&mut self, now: Now) {
        let is_due = self
            .membership
            .discovery
            .next_query
            .is_some_and(|at| at <= now.mono);
        if !is_due || !self.core.is_blank() {
            return;
        }
        self.membership.discovery.next_query = Some(now.mono + QUERY_INTERVAL);
        self.membership.discovery.members.rotate_left(1);
        let connected = |node: &&NodeId| self.core.peer(**node).is_some_and(|it| it.connected);
        let Some(member) = self
            .membership
            .discovery
            .members
            .iter()
            .find(connected)
            .copied()
        else {
            return;
        };
        let inbox = Arc::clone(&self.shared.inbox);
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

    /// Dials the peers of a member too. An address in the settings stands.
    pub(in crate::node::driver) fn discovered(&mut self, peers: Vec<PeerAddress>) {
        if !self.core.is_blank() {
            return;
        }
        for peer in peers {
            match self
                .membership
                .listed
                .iter()
                .position(|it| it.node == peer.node)
            {
                Some(at) if at >= self.membership.discovery.configured => {
                    self.membership.listed[at] = peer
                }
                None if peer.node != self.shared.me.node => self.membership.listed.push(peer),
                _ => {}
            }
        }
        self.dial();
    }
}
