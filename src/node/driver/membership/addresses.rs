//! The addresses of the members: which are dialled, and how the configuration follows a node that has moved.
//!
//! A node offers the address that it advertises until its entry in the configuration has changed since its start, so
//! that a later `members update` stands. The leader asks for the offer once it has reached a member at that address
//! while nothing answered at the old one, and changes the configuration as `members update` does.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::core::{Change, MemberInfo};
use crate::network::{Forward, ForwardOutcome, LocalFacts, PeerAddress, RaftNetwork, can_be_dialled};
use crate::node::driver::{Driver, Now};
use crate::node::inbox::Request;
use crate::types::{AdviceKind, Micros, NodeId};
use crate::wal::Medium;
use crate::wire::query::ADDRESS_QUERY;

/// How long a query may take. Only one is under way.
const QUERY_TIMEOUT: Micros = 5_000_000;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Dials the members of the configuration, or the listed ones while there is none. Of two incarnations of one node,
    /// the one that is being added. A listed address that differs from the configuration's is an alternative: if all
    /// nodes have moved, no leader can change the configuration.
    pub(in crate::node::driver) fn dial(&mut self) {
        let me = self.core.me();
        let mut moved = Vec::new();
        let addresses = self.core.configuration().map(|configuration| {
            let newest_first = configuration.learners.iter().chain(configuration.members());
            let mut addresses: Vec<PeerAddress> = Vec::new();
            for who in newest_first.filter(|who| who.replica.node != me.node) {
                if addresses.iter().all(|known| known.node != who.replica.node) {
                    addresses.push(PeerAddress {
                        node: who.replica.node,
                        incarnation: Some(who.replica.incarnation),
                        address: who.peer_address.clone(),
                    });
                }
            }

            let differs = |listed: &&PeerAddress| {
                addresses.iter().any(|peer| peer.node == listed.node && peer.address != listed.address)
            };
            moved = self.membership.listed.iter().filter(differs).cloned().collect();
            addresses
        });

        if let Some(transport) = &self.context.transport {
            transport.set_future_voters(&self.future_voters());
        }
        self.network.set_peers(addresses.as_deref().unwrap_or(&self.membership.listed));
        self.network.set_other_addresses(&moved);
    }

    /// The learners that await promotion, or the listed nodes while they may be about to found the cluster.
    fn future_voters(&self) -> Vec<NodeId> {
        match self.core.configuration() {
            Some(current) => current.promotions.iter().map(|promotion| promotion.learner.node).collect(),
            None => self.membership.listed.iter().map(|peer| peer.node).collect(),
        }
    }

    /// This node as the configuration in force has it.
    pub(in crate::node::driver) fn own_entry(&self) -> Option<&MemberInfo> {
        self.core.configuration()?.members().find(|member| member.replica == self.context.me)
    }

    /// At the start and after each change of the configuration: ends the offer once an operator or the leader changed
    /// this member, and reports an address that differs.
    pub(in crate::node::driver) fn check_own_address(&mut self) {
        let Some(mine) = self.own_entry() else {
            return self.context.advise(AdviceKind::OwnAddress, None);
        };
        // A configuration that names this node ends the advice about joining the cluster.
        self.context.end_core_advice(self.core.is_repairing().then_some(AdviceKind::Repair));
        self.context.advise(AdviceKind::TooOld, None);

        let advertised = &self.local_facts.peer_address;
        let configured = &mine.peer_address;
        // A port that the system chooses is another one at each start, and no peer dials a cluster of one.
        let is_alone = self.core.configuration().is_some_and(|current| current.members().count() == 1);
        // Only the status mentions an address from the list: the host may have stored another one on purpose.
        let addresses = self.context.addresses.as_ref();
        let is_listed = addresses.is_some_and(|addresses| addresses.advertises_listed);
        let matters = !is_listed && (self.membership.has_fixed_address || !is_alone);
        let differs = matters && advertised != configured && can_be_dialled(advertised);
        let node = mine.replica.node;
        let advice = differs.then(|| {
            format!(
                "this node advertises {advertised}, but the cluster's configuration has {configured}: another leader \
                 that reaches it only at the new address updates that; otherwise correct `advertise` or run \
                 `members update {node} --address {advertised}`"
            )
        });
        self.context.advise(AdviceKind::OwnAddress, advice);

        // The first entry of a node that joins may have the address of an earlier start. Without such a start, an
        // address that differs is the operator's choice.
        if !self.membership.has_seen_own_entry && !self.log.is_new() {
            self.membership.entry_at_start = Some(mine.clone());
        } else if self.membership.entry_at_start.as_ref() != Some(mine) {
            self.membership.entry_at_start = None;
        }
        self.membership.has_seen_own_entry = true;
    }

    /// The answer to [`ADDRESS_QUERY`].
    pub(in crate::node::driver) fn offered_address(&self) -> ForwardOutcome {
        match self.membership.entry_at_start {
            Some(_) => ForwardOutcome::of_query(self.core.configured_at(), self.local_facts.peer_address.clone()),
            None => ForwardOutcome::Invalid {
                field: "address".to_owned(),
                why: "changed in the configuration since the start".to_owned(),
            },
        }
    }

    /// Has the configuration follow a member that has moved, if that member still offers its address.
    pub(super) fn follow_moved_member(&mut self, now: Now) {
        let Some(current) = self.core.configuration() else {
            return;
        };

        let moved = self.network.moved_peers().into_iter().filter_map(|(who, facts)| {
            let member = current.members().find(|member| member.replica == who)?;
            (member.peer_address != facts.peer_address).then(|| at_new_address(member, facts))
        });
        let moved: Vec<_> = moved.collect();
        // Each in its turn: an operator may want one of them to stay where it is.
        let turn = (now.mono / QUERY_TIMEOUT) as usize % moved.len().max(1);
        let Some(new) = moved.into_iter().nth(turn) else {
            return;
        };
        self.membership.auto_join.next_look = now.mono + QUERY_TIMEOUT;

        let to = new.replica.node;
        let context = Arc::clone(&self.context);
        let change = move |answer| {
            if let Ok(ForwardOutcome::Applied { index, response, .. }) = answer
                && response == new.peer_address
            {
                tracing::info!(
                    node = context.me.node,
                    who = %new.replica,
                    address = new.peer_address,
                    "a member has moved"
                );
                let (reply, _) = oneshot::channel();
                context.inbox.request(Request::Change {
                    expected: Some(index),
                    changes: vec![Change::Update(new)],
                    reply,
                });
            }
        };

        let timeout = Duration::from_micros(QUERY_TIMEOUT);
        self.query(to, Forward::query(ADDRESS_QUERY, timeout, change));
    }
}

/// A member at the address that it advertises. Its client endpoint moves along if it was on the same host.
fn at_new_address(member: &MemberInfo, facts: LocalFacts) -> MemberInfo {
    let host = |address: &str| {
        let bare = address.rsplit("://").next();
        bare.and_then(|bare| Some(bare.rsplit_once(':')?.0.to_owned()))
    };
    let mut new = member.clone();
    if host(&new.client_endpoint) == host(&new.peer_address) {
        new.client_endpoint = facts.client_endpoint;
    }
    new.peer_address = facts.peer_address;
    new
}
