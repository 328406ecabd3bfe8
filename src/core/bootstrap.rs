//! Bootstrap: creates a new cluster, once and with the consent of all its first members.
//!
//! The member with the lowest id, the *founder*, creates entry 1, the configuration, once it is connected
//! to every other first member and all of them are blank. It sends the entry to each, and campaigns only
//! when **all** have stored it durably: with a mere majority, a founder whose directory was recreated
//! could create a second cluster. The founder's incarnation identifies the cluster (its *genesis*).
//!
//! A blank node that has signs of an earlier cluster *abstains*: it withholds its consent, and says so in its hello.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::features::Versions;
use super::interface::{BootstrapMembers, PeerHello};
use super::message::{Found, FoundReply, FoundStatus, Message};
use super::{AppendSource, Configuration, EntrySummary, MemberInfo, Output, RaftCore, RaftRole};
use crate::types::{AdviceKind, HardState, LogId, Micros, NodeId, ReplicaId, Timeouts};

/// Election timeouts after a leader's heartbeat for which a blank node counts as added. They outlast an election.
const ADDED_TIMEOUTS: Timeouts = Timeouts(5);

/// The term of entry 1. The founder's first campaign is for the next term.
const BOOTSTRAP_TERM: u64 = 1;

#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Bootstrap {
    members: BootstrapMembers,
    /// Members that have stored entry 1 durably, as the founder knows.
    stored: BTreeSet<ReplicaId>,
    /// Until then this blank node knows that it is a member, which waits for its first entries or snapshot.
    added_until: Micros,
    /// Why this node takes part in no founding, as advice.
    abstention: Option<String>,
}

impl Bootstrap {
    pub(super) fn new(members: BootstrapMembers) -> Self {
        Self { members, stored: BTreeSet::new(), added_until: 0, abstention: None }
    }
}

impl RaftCore {
    /// Only entry 1 exists and no leader was elected: some members may not have the entry yet.
    pub(crate) fn bootstrap_is_incomplete(&self) -> bool {
        !self.is_blank() && self.log.last() == LogId::new(BOOTSTRAP_TERM, 1) && self.hard.term == BOOTSTRAP_TERM
    }

    pub(super) fn abstain(&mut self, why: Option<String>) {
        if why.is_none() {
            self.last_advice.take_if(|(kind, _)| *kind == AdviceKind::LeftOut);
        }
        self.bootstrap.abstention = why;
    }

    /// Whether this node is blank, and takes part in no founding.
    pub(crate) fn abstains(&self) -> bool {
        self.is_blank() && self.bootstrap.abstention.is_some()
    }

    /// Whether this node is the founder and has work to do.
    pub(super) fn drives_bootstrap(&self) -> bool {
        self.role == RaftRole::Follower
            && !self.is_repairing()
            && (self.bootstrap_is_incomplete() || self.is_blank())
            && self.is_founder()
    }

    /// Whether the settings still ask for a cluster of one, although there are other members.
    pub(crate) fn has_outgrown_single(&self) -> bool {
        self.bootstrap.members.single && !self.others.is_empty()
    }

    fn is_founder(&self) -> bool {
        let members = &self.bootstrap.members;
        let lowest = members.others.iter().all(|other| self.me.node < *other);
        lowest && (members.single || !members.others.is_empty() || self.is_seeded())
    }

    /// A seeded cluster of one begins at entry 1 too. Its node goes on from there unless its founding list has a lower
    /// id: if every listed node was seeded, each would lead a cluster of its own.
    fn is_seeded(&self) -> bool {
        self.bootstrap_is_incomplete() && self.others.is_empty()
    }

    pub(super) fn bootstrap_link_up(&mut self, now: Micros, peer: ReplicaId, out: &mut Vec<Output>) {
        if self.drives_bootstrap() {
            self.continue_bootstrap(now, out);
        }
        self.advise_if_recreated(peer, out);
    }

    pub(super) fn tick_bootstrap(&mut self, now: Micros, out: &mut Vec<Output>) {
        if self.drives_bootstrap() && now >= self.heartbeat_due {
            self.continue_bootstrap(now, out);
        }
    }

    fn continue_bootstrap(&mut self, now: Micros, out: &mut Vec<Output>) {
        self.heartbeat_due = now + self.settings.heartbeat_interval;
        if self.is_blank() {
            if !self.lacks_reserve && !self.abstains() {
                self.create_first_entry(now, out);
            }
        } else {
            self.offer_first_entry_to_all(now, out);
        }
    }

    /// Sends entry 1 to every member that has not confirmed it, also after a restart of the founder.
    fn offer_first_entry_to_all(&mut self, now: Micros, out: &mut Vec<Output>) {
        if self.durable >= 1 && self.genesis == self.me.incarnation {
            self.bootstrap.stored.insert(self.me);
            self.others().iter().for_each(|member| self.offer_first_entry(*member, out));
            self.campaign_if_all_stored(now, out);
        }
    }

    /// Step 1: once every first member is connected and blank.
    fn create_first_entry(&mut self, now: Micros, out: &mut Vec<Output>) {
        let Some(mut members) = self.blank_members(now, out) else {
            return;
        };
        if self.hard.term > BOOTSTRAP_TERM {
            return self.advise_later_term(out);
        }

        members.push(MemberInfo {
            replica: self.me,
            peer_address: self.bootstrap.members.peer_address.clone(),
            client_endpoint: self.bootstrap.members.client_endpoint.clone(),
            features: self.settings.features,
            priority: 0,
        });

        // The founders may run different releases.
        let mut common = Versions::unpack(self.settings.features.1);
        for member in &mut members {
            let newest = Versions::unpack(member.features.1);
            common = common.lowest(newest);
            member.features.1 = newest.level;
        }
        members.sort_by_key(|member| member.replica);

        let configuration =
            Arc::new(Configuration { incoming: members, feature_level: common.pack(), ..Configuration::default() });
        self.genesis = self.me.incarnation;
        self.hard = HardState { term: BOOTSTRAP_TERM, voted_for: ReplicaId::default() };
        self.log.append(BOOTSTRAP_TERM, 1);

        let hard = self.hard;
        let genesis = self.genesis;
        let source = AppendSource::Configuration { index: 1, configuration: Arc::clone(&configuration) };
        self.persist(out, |write| {
            write.hard_state = Some(hard);
            write.genesis = Some(genesis);
            write.append = source;
        });
        self.adopt_configuration(1, configuration, out);
    }

    /// A candidate has asked this blank node for a vote, so a cluster existed then.
    fn advise_later_term(&mut self, out: &mut Vec<Output>) {
        let text = format!(
            "this node has an empty data directory and was asked for a vote in term {}: a cluster exists; \
             use `replace` to add this node to it, or, if there is none, delete this directory and start \
             again",
            self.hard.term
        );
        self.advise(AdviceKind::Founding, text, out);
    }

    /// Says why a blank node stays so. If its peers belong to a cluster, most likely its directory was wiped.
    pub(super) fn advise_if_left_out(&mut self, now: Micros, out: &mut Vec<Output>) {
        if !self.is_blank() || now < self.bootstrap.added_until {
            return;
        }

        if let Some(member) = self.connected_peer(|hello| !hello.blank) {
            self.advise_left_out(now, member, out);
        } else if let Some(why) = self.bootstrap.abstention.clone() {
            self.advise(AdviceKind::LeftOut, why, out);
        } else if let Some(node) = self.connected_peer(|hello| hello.abstains) {
            let text = format!(
                "no cluster is founded, because node {node} may have a backup of this cluster. The status of that \
                 node says how to restore it, and how to begin anew"
            );
            self.advise(AdviceKind::LeftOut, text, out);
        }
    }

    /// The first connected peer with such a hello.
    fn connected_peer(&self, wanted: fn(&PeerHello) -> bool) -> Option<NodeId> {
        let peer = self.peers.values().find(|peer| peer.control.is_some() && wanted(&peer.hello))?;
        Some(peer.answered?.node)
    }

    /// A heartbeat has reached this blank node. A leader sends those only to its members.
    pub(super) fn note_added(&mut self, now: Micros) {
        self.bootstrap.added_until = now + ADDED_TIMEOUTS * self.settings.election_timeout_max;
        // The advice is due again if the node is removed while it is still blank.
        self.last_advice.take_if(|(kind, _)| *kind == AdviceKind::LeftOut);
    }

    fn advise_left_out(&mut self, now: Micros, member: NodeId, out: &mut Vec<Output>) {
        if now < self.bootstrap.added_until {
            return;
        }
        let text = format!(
            "this node's data directory is empty, but its cluster exists, as node {member} reports. If this node was a \
             member, mount or restore its old directory, or else run `members replace {}`. If it is \
             new, add it as a member, or wait if the cluster is being created right now",
            self.me.node
        );
        self.advise(AdviceKind::LeftOut, text, out);
    }

    pub(super) fn advise_if_seeded_twice(&mut self, out: &mut Vec<Output>) {
        if self.is_seeded() && !self.is_founder() {
            let text = "this node was seeded, but does not lead because its list has a lower id: if another node was \
                        seeded too, start this one with an empty data directory and `join = true` \
                        (`Cluster::joining`), and add it there; otherwise only set `join = true`";
            self.advise(AdviceKind::Founding, text.to_owned(), out);
        }
    }

    fn blank_members(&mut self, now: Micros, out: &mut Vec<Output>) -> Option<Vec<MemberInfo>> {
        let mut members = Vec::new();
        let lowest = self.settings.features.0;
        for node in &self.bootstrap.members.others {
            let peer = self.peers.get(node).filter(|peer| peer.control.is_some())?;
            let replica = peer.answered?;
            if !peer.hello.blank {
                let node = *node;
                self.advise_left_out(now, node, out);
                return None;
            }
            if peer.hello.abstains {
                return None;
            }
            members.push(MemberInfo {
                replica,
                peer_address: peer.hello.peer_address.clone(),
                client_endpoint: peer.hello.client_endpoint.clone(),
                features: (lowest, peer.hello.knows_level.max(lowest)),
                priority: 0,
            });
        }

        Some(members)
    }

    /// Step 2: the entry is durable here, so it can be sent.
    pub(super) fn first_entry_durable(&mut self, now: Micros, out: &mut Vec<Output>) {
        let waits = self.bootstrap_is_incomplete() && !self.is_repairing();
        if waits && !self.bootstrap.stored.contains(&self.me) {
            self.offer_first_entry_to_all(now, out);
        }
    }

    fn offer_first_entry(&self, to: ReplicaId, out: &mut Vec<Output>) {
        if !self.bootstrap.stored.contains(&to) {
            let found = Found { term: BOOTSTRAP_TERM, founder: self.genesis };
            out.push(Output::SendFirstEntry { to: to.node, message: Message::Found(found) });
        }
    }

    /// Step 3, on the other members: store the entry, once.
    pub(super) fn on_found(&mut self, from: ReplicaId, found: Found, entries: EntrySummary, out: &mut Vec<Output>) {
        // A founder of 0.1.13 asks nevertheless. A refusal would tell it to start again, but the abstention may end.
        if self.abstains() {
            return;
        }

        let named = |configuration: &Configuration| configuration.is_voter(self.me) && configuration.is_voter(from);
        let first =
            entries.configurations.into_iter().find(|(index, configuration)| *index == 1 && named(configuration));
        let ours = found.founder == from.incarnation && found.term == BOOTSTRAP_TERM;
        if let Some((_, configuration)) = first
            && entries.fits
            && self.is_blank()
            && !self.is_repairing()
            && self.log.last().index == 0
            && self.hard.term <= BOOTSTRAP_TERM
            && ours
        {
            self.store_first_entry(found, configuration, out);
        }

        // The offer may be a repetition, so the reply says what is stored, and waits until that is durable.
        let stored = !self.is_blank() && self.genesis == found.founder;
        let reply = FoundReply {
            term: self.hard.term,
            incarnation: self.me.incarnation,
            status: if stored { FoundStatus::Stored } else { FoundStatus::Refused },
        };
        self.send(from.node, Message::FoundReply(reply), self.write_covering(1), out);
    }

    fn store_first_entry(&mut self, found: Found, configuration: Arc<Configuration>, out: &mut Vec<Output>) {
        self.genesis = found.founder;
        self.hard.term = BOOTSTRAP_TERM;
        self.log.append(BOOTSTRAP_TERM, 1);
        let hard = self.hard;
        let genesis = self.genesis;
        self.persist(out, |write| {
            write.hard_state = Some(hard);
            write.genesis = Some(genesis);
            write.append = AppendSource::Message { from: 1 };
        });
        self.adopt_configuration(1, configuration, out);
    }

    /// Step 4: campaign once all members have stored the entry.
    pub(super) fn on_found_reply(&mut self, now: Micros, from: ReplicaId, reply: FoundReply, out: &mut Vec<Output>) {
        let open = self.bootstrap_is_incomplete() && !self.is_repairing();
        if !open || reply.incarnation != from.incarnation {
            return;
        }
        if reply.status == FoundStatus::Stored {
            self.bootstrap.stored.insert(from);
            self.campaign_if_all_stored(now, out);
        } else {
            self.advise_incomplete(from.node, out);
        }
    }

    fn campaign_if_all_stored(&mut self, now: Micros, out: &mut Vec<Output>) {
        let all = self.others().iter().all(|member| self.bootstrap.stored.contains(member));
        if all && self.bootstrap.stored.contains(&self.me) && self.role == RaftRole::Follower {
            self.campaign(now, false, out);
        }
    }

    /// A member that came back with another directory can never store this entry.
    fn advise_if_recreated(&mut self, peer: ReplicaId, out: &mut Vec<Output>) {
        let members = self.others();
        let named = members.iter().any(|member| member.node == peer.node);
        if !self.bootstrap_is_incomplete() || !named || members.contains(&peer) {
            return;
        }

        if self.genesis == self.me.incarnation {
            return self.advise_incomplete(peer.node, out);
        }

        // Only the founder knows that it never campaigned; the others may have elected a leader.
        let text = format!(
            "node {} came back with another data directory, and this node does not know whether the \
             cluster was created: if no leader appears and no member is in term 2, delete all data \
             directories and start again; otherwise use `replace` for that node",
            peer.node
        );
        self.advise(AdviceKind::Founding, text, out);
    }

    fn advise_incomplete(&mut self, node: NodeId, out: &mut Vec<Output>) {
        let text = format!(
            "the cluster was not created: node {node} has another data directory than when this began; \
             nothing was committed, so delete this data directory and start again"
        );
        self.advise(AdviceKind::Founding, text, out);
    }
}
