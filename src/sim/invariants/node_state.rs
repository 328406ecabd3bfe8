//! What a node keeps in memory must be true now: nothing of an earlier term, configuration or life of a
//! process may be left. Checked after every burst of a driver.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::core::invariants::PeerView;
use crate::core::{Configuration, RaftCore};
use crate::in_use::{Resting, Used};
use crate::network::{LocalFacts, PeerAddress};
use crate::sim::host::{ELECTION_MAX, Host, Process};
use crate::sim::workload::Workload;
use crate::sim::world::{At, World};
use crate::snapshot::SnapshotFolder;
use crate::state_machine::StateMachine;
use crate::types::{LogIndex, Micros, NodeId, ReplicaId};

/// Two clocks are compared, each in whole microseconds.
const ROUNDING: Micros = 4;
/// The longest that a resource may stay in use, for example by a change of members.
const RELEASE_TIMEOUT: Micros = 30 * ELECTION_MAX;

impl<W: Workload> World<W> {
    /// `leader_state`: the node's own figures are consistent. Its view of its peers is checked too.
    pub(crate) fn check_memory(&mut self, at: At) -> Result<(), String> {
        let host = &self.hosts[at.node as usize - 1];
        let Some(process) = host.process.as_deref() else {
            return Ok(());
        };

        let me = process.me;
        let core = process.driver.core();
        if let Some(what) = core.contradiction() {
            return Err(format!("leader_state: {me} {what}"));
        }
        let uncommitted = process.driver.load().uncommitted;
        if !core.is_leader() && uncommitted > 0 {
            return Err(format!(
                "leader_state: {me} is no leader and has {uncommitted} bytes of uncommitted proposals"
            ));
        }
        if core.lease().is_none() && process.context.lease_index(|| process.last_burst).is_some() {
            return Err(format!("leader_state: {me} shows a lease that it does not have"));
        }

        for (index, digest) in core.newest_digests() {
            self.invariants.check_digest(me, index, digest)?;
        }
        self.check_verified(host, core)?;
        core.peer_views().try_for_each(|view| self.check_peer_view(host, core, &view))
    }

    /// `verified_prefix`: the verified entries of a follower are those of its term's leader.
    fn check_verified(&self, host: &Host<W::Machine>, core: &RaftCore) -> Result<(), String> {
        let leads = |other: &&Host<W::Machine>| other.leads() == Some(core.term());
        let leader = self.hosts.iter().find(leads);
        let chains = leader.and_then(|leader| leader.process.as_deref()).zip(host.process.as_deref());
        let Some((leader, follower)) = chains.filter(|_| !core.is_leader()) else {
            return Ok(());
        };
        let verified = core.verified();
        if leader.chain.hash_at(verified) == follower.chain.hash_at(verified) {
            return Ok(());
        }
        Err(format!(
            "verified_prefix: {} has verified {verified} entries, and those of its leader {} differ",
            follower.me, leader.me
        ))
    }

    /// `match_index`: a peer holds what its leader counts it for. `lease_safety`: it gives no vote while the leader's
    /// lease rests on its promise. A peer in a newer term follows another leader.
    fn check_peer_view(&self, host: &Host<W::Machine>, core: &RaftCore, view: &PeerView) -> Result<(), String> {
        let (Some(leader), Some(peer)) = (host.process.as_deref(), self.intact_peer(view.who)) else {
            return Ok(());
        };
        let Some(follower) = peer.process.as_deref() else {
            return Ok(());
        };

        let theirs = follower.driver.core();
        let matched = view.matched;
        // Until an installed snapshot is durable in the log, a power cut leaves the log before it.
        let installs = theirs.log_start().index > theirs.durable();
        let holds = leader.chain.hash_at(matched) == follower.chain.hash_at(matched)
            && (installs || theirs.durable() >= matched);
        if theirs.term() <= core.term() && !holds {
            return Err(format!(
                "match_index: {} counts {} as holding entry {matched}, which is not durable there",
                leader.me, view.who
            ));
        }

        let votes = core.configuration().is_some_and(|c| c.is_voter(view.who));
        let until = leader.global(view.lease_until);
        let refuses = follower.global(theirs.refuses_votes_until()) + ROUNDING;
        if votes && core.lease().is_some() && until > self.now && refuses < until {
            return Err(format!(
                "lease_safety: {} has a lease from {} until {until}, which gives votes from {refuses} on",
                leader.me, view.who
            ));
        }
        Ok(())
    }

    /// The host of a replica, if none of its promises may be lost.
    fn intact_peer(&self, who: ReplicaId) -> Option<&Host<W::Machine>> {
        self.hosts.iter().find(|host| host.replica() == Some(who) && !host.is_damaged())
    }
}

// ---- settings of the network ----

impl<W: Workload> World<W> {
    /// `dialled_peers` and `hello_facts`, on the peers and facts that the driver last set.
    pub(crate) fn check_network_settings(&mut self, at: At) -> Result<(), String> {
        let nodes = self.plan.nodes as NodeId;
        let network = self.network.clone();
        let core = self.live(at).driver.core();
        let seen = network.settings_of(at.node, |peers, facts| {
            dials_members(core, nodes, peers)?;
            says_what_is(core, facts)
        });
        seen.unwrap_or(Ok(()))
    }
}

/// `dialled_peers`: a node dials each other member of its latest configuration, committed or not, once, and no
/// other node; without a configuration, its bootstrap members. Of two incarnations of one node id it
/// dials the one that joins.
pub(crate) fn dials_members(core: &RaftCore, nodes: NodeId, dialled: &[PeerAddress]) -> Result<(), String> {
    let me = core.me();
    let right = match core.configuration() {
        None => {
            let listed = (1..=nodes).filter(|node| *node != me.node);
            listed.eq(dialled.iter().map(|peer| peer.node))
        }
        Some(configuration) => {
            let mut others = configuration.members().map(|member| member.replica.node).filter(|node| *node != me.node);
            let times = |node| dialled.iter().filter(|peer| peer.node == node).count();
            others.all(|node| times(node) == 1)
                && dialled.iter().all(|peer| peer.node != me.node && names(configuration, peer))
        }
    };
    if right {
        return Ok(());
    }

    let at = core.configured_at();
    let members = core.configuration();
    Err(format!("dialled_peers: {me} dials {dialled:?}, its configuration at {at} is {members:?}"))
}

fn names(configuration: &Configuration, peer: &PeerAddress) -> bool {
    let newest_first = [&configuration.learners, &configuration.incoming, &configuration.outgoing];
    let member = newest_first.into_iter().flatten().find(|member| member.replica.node == peer.node);
    member.is_some_and(|member| {
        Some(member.replica.incarnation) == peer.incarnation && member.peer_address == peer.address
    })
}

/// `hello_facts`: new hellos carry the node's cluster, its feature level and whether its log is under repair.
/// They say that it is blank until its first configuration is durable.
fn says_what_is(core: &RaftCore, facts: &LocalFacts) -> Result<(), String> {
    let repairing = core.announces_repair();
    let blank = core.is_blank() && !repairing;
    let may_be_blank = blank || core.durable() == 0 && !repairing;
    let current = facts.genesis == core.genesis() && facts.needs_level == core.feature_level();
    let right = if facts.blank { may_be_blank } else { !blank && current };
    if right && facts.repairing == repairing {
        return Ok(());
    }
    let me = core.me();
    let genesis = core.genesis();
    let level = core.feature_level();
    Err(format!(
        "hello_facts: {me} says {facts:?}, it is blank {blank}, under repair {repairing}, of {genesis} at level {level}"
    ))
}

// ---- resources in use ----

impl<W: Workload> World<W> {
    /// `no_leaks`: once the healed cluster has converged and no command is proposed, every permit, window, queue
    /// and registration is back at its resting value.
    pub(crate) fn check_resources_returned(&mut self) -> Result<(), String> {
        let mut nodes: BTreeMap<NodeId, Resting> = BTreeMap::new();
        let rested = self.run(self.now + RELEASE_TIMEOUT, |world| {
            let processes = world.hosts.iter().filter_map(|host| Some((host, host.process.as_deref()?)));
            // A failed process keeps its state for the operator, as does a removed one whose state machine has stopped.
            let sound = processes
                .filter(|(_, process)| process.failure().is_none() && process.driver.core().quarantined().is_none());
            let looked = sound.map(|(host, process)| {
                let resting = nodes.entry(process.me.node).or_default();
                let old = host.old_snapshots(process.context.applied_index());
                resting.look(process.in_use().into_iter().chain([old]))
            });
            // No short cut: each process has to be looked at.
            looked.filter(|rests| !rests).count() == 0
        })?;
        if rested { Ok(()) } else { Err(format!("no_leaks: resources are still in use: {nodes:?}")) }
    }
}

impl<S: StateMachine> Host<S> {
    fn old_snapshots(&self, applied: LogIndex) -> Used {
        let files = SnapshotFolder::new(&Arc::new(self.disk.clone())).list();
        // A disk that fails may not remove them.
        let files = files.ok().filter(|_| !self.disk_faults).unwrap_or_default();
        // One whose install was cut off stays until the state passes it, which that of a removed node never does.
        let ahead = files.iter().any(|last| last.index > applied);
        // A store needs no other.
        let needed = usize::from(!S::INTERNALS.on_disk) + usize::from(ahead);
        ("unused snapshots", files.len().saturating_sub(needed))
    }
}

impl<S: StateMachine> Process<S> {
    fn in_use(&self) -> Vec<Used> {
        let mut all = self.driver.in_use();
        let counted = self.context.sessions() as usize;
        all.push(("sessions that are miscounted", counted.abs_diff(self.sessions())));
        all.push(("unused exports", self.driver.has_unused_export().into()));
        all
    }
}
