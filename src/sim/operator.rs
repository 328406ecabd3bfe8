//! The operator changes members, skips poisoned entries, upgrades nodes and repairs logs, and during
//! the faults always leaves a majority that can vote.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::faults::FaultKind;
use super::host::{Host, LOWEST_LEVEL, Loss, StartFailure};
use super::invariants::disk_image::Image;
use super::plan::Strike;
use super::workload::Workload;
use super::world::{At, Event, OPERATOR_INTERVAL, World, process_on};
use crate::core::{Change, Configuration, MemberInfo};
use crate::node::inbox::Request;
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::types::{EntryKind, LogIndex, Micros, NodeId, ReplicaId};
use crate::wal::{Crash, OpenError, plan_repair, repair};

impl<W: Workload> World<W> {
    /// Requests a change of members from the leader. Returns whether there was one, and a possible change.
    pub(crate) fn change_members(&mut self, strike: &Strike, node: NodeId) -> Result<bool, String> {
        let Some((index, current)) = self.invariants.committed_configuration() else {
            return Ok(false);
        };
        let Some(leader) = self.leader().filter(|_| !self.change_in_flight(index)) else {
            return Ok(false);
        };

        let change = match strike.fault {
            FaultKind::Join => self.join_change(&current, node, strike.draw),
            FaultKind::Replace => self.replace_change(&current, node),
            FaultKind::Remove if self.can_spare(&current, node) => Some(Change::Remove(node)),
            FaultKind::Demote if self.can_spare(&current, node) => Some(Change::Demote(node)),
            FaultKind::Promote => {
                let learns = current.learners.iter().any(|one| one.replica.node == node);
                learns.then_some(Change::Promote(node))
            }
            _ => None,
        };
        let Some(change) = change else {
            return Ok(self.empty_removed(&current, strike, node));
        };

        self.record(|| format!("node {leader} is asked for {change:?}"));
        let expected = strike.draw.is_multiple_of(3).then_some(index);
        self.request_change(leader, expected, change);
        Ok(true)
    }

    pub(crate) fn request_change(&mut self, leader: NodeId, expected: Option<LogIndex>, change: Change) {
        let host = self.host(leader);
        let life = host.life;
        if let Some(process) = host.process.as_deref_mut() {
            process.change_pending_until = process.paused_until;
            let (reply, _) = oneshot::channel();
            let changes = vec![change];
            let request = Request::Change { expected, changes, reply };
            process.context.inbox.request(request);
        }
        self.schedule_driver(At { node: leader, life }, 0);
    }

    /// Whether a configuration after the one at `committed` may still be committed: it is in a log that
    /// can win an election, or a leader was asked for it and is paused or waits for voters.
    pub(crate) fn change_in_flight(&self, committed: LogIndex) -> bool {
        let (_, current) = self.invariants.committed_configuration().unwrap_or_default();
        let beyond = |host: &Host<W::Machine>| {
            let process = host.process.as_deref();
            let asked = process
                .is_some_and(|process| process.change_pending_until >= self.now || process.driver.holds_change());
            // The next leader has the newest committed entry.
            let last = process.map(|process| process.driver.core().last());
            let lost = last.is_some_and(|last| last.term < self.invariants.committed_term());
            host.configured > committed && !lost || asked
        };
        !current.outgoing.is_empty() || self.hosts.iter().any(beyond)
    }

    /// Whether the leader has a change to finish. A configuration in the log of a node outside of the
    /// cluster, from a change that was lost with its leader, does not count.
    pub(crate) fn change_to_finish(&self, committed: LogIndex, current: &Configuration) -> bool {
        let belongs =
            |host: &Host<W::Machine>| host.replica().is_some_and(|who| current.members().any(|one| one.replica == who));
        let mut beyond = self.hosts.iter().filter(|host| host.configured > committed);
        let mut processes = self.hosts.iter().filter_map(|host| host.process.as_deref());
        let is_held = processes.any(|process| process.driver.holds_change());
        !current.outgoing.is_empty() || is_held || beyond.any(belongs)
    }

    /// A change that adds a node.
    fn join_change(&mut self, current: &Configuration, node: NodeId, draw: u64) -> Option<Change> {
        let outside = current.member(node).is_none();
        let info = self.blank_replica(node).filter(|_| outside)?;
        if current.tombstones.contains(&info.replica) {
            return None;
        }
        Some(if draw.is_multiple_of(4) { Change::AddLearner(info) } else { Change::AddVoter(info) })
    }

    /// A change that replaces a lost directory by an empty one.
    fn replace_change(&mut self, current: &Configuration, node: NodeId) -> Option<Change> {
        let old = current.incoming.iter().find(|one| one.replica.node == node)?;
        let new = self.blank_replica(node)?;
        let known = current.members().any(|one| one.replica == new.replica);
        let fresh = new.replica != old.replica && !known;
        fresh.then_some(Change::Replace { old: node, new })
    }

    /// The replica of a node that runs with an empty directory.
    fn blank_replica(&mut self, node: NodeId) -> Option<MemberInfo> {
        let host = self.host(node);
        let process = host.process.as_deref()?;
        let knows = host.knows_level;
        process.driver.core().is_blank().then(|| MemberInfo {
            replica: process.me,
            peer_address: format!("node-{node}"),
            client_endpoint: String::new(),
            features: (LOWEST_LEVEL, knows),
            priority: 0,
        })
    }

    /// Whether the remaining voters have an intact majority without this one.
    fn can_spare(&self, current: &Configuration, node: NodeId) -> bool {
        let is_it = |who: &ReplicaId| who.node == node;
        let (gone, stay): (Vec<_>, Vec<_>) = current.incoming.iter().map(|one| one.replica).partition(is_it);
        let sound = stay.iter().filter(|who| self.is_intact(**who)).count();
        let before = sound + gone.iter().filter(|who| self.is_intact(**who)).count();
        let enough = |sound: usize, of: usize| sound > of / 2;
        !gone.is_empty() && stay.len() >= 2 && enough(sound, stay.len()) && enough(before, stay.len() + gone.len())
    }

    /// Whether a replica keeps all its promises.
    pub(crate) fn is_intact(&self, who: ReplicaId) -> bool {
        self.hosts.iter().any(|host| {
            let whole = !host.repairing && !host.damage.is_some() && !host.is_diverged();
            host.replica() == Some(who) && whole
        })
    }

    /// Gives a removed node that still runs an empty directory.
    fn empty_removed(&mut self, current: &Arc<Configuration>, strike: &Strike, node: NodeId) -> bool {
        let replica = self.running(node).and_then(|host| host.replica());
        let removed = replica.is_some_and(|who| current.tombstones.contains(&who));
        if strike.fault != FaultKind::Join || !removed {
            return false;
        }
        self.crash(node, crate::wal::Crash::PowerCut);
        self.replace_directory(node, None, strike.draw);
        true
    }
}

// ---- skipped entries and releases ----

/// An envelope version that no release knows.
const UNKNOWN: u8 = 0xee;

impl<W: Workload> World<W> {
    /// Proposes a command that no state machine can apply to a leader.
    pub(crate) fn poison(&mut self, node: NodeId, draw: u64) -> bool {
        let mut payload = vec![UNKNOWN, 0];
        payload.extend_from_slice(&draw.to_le_bytes());
        let payload = Bytes::from(payload);
        let process = process_on(&self.hosts, node);
        let leader = process.filter(|(_, process)| process.driver.core().is_leader());
        let Some((at, process)) = leader else {
            return false;
        };
        let reply = Reply::Indexed(oneshot::channel().0);
        let proposal = PendingProposal::new(EntryKind::Command, payload.clone(), reply, Micros::MAX);
        process.context.inbox.propose(proposal);
        self.invariants.add_poison(&payload);
        self.schedule_driver(at, 0);
        true
    }

    /// Restarts a process with another release; a node that is down starts with it.
    pub(crate) fn change_release(&mut self, node: NodeId, level: u32, long: Micros) -> bool {
        if std::mem::replace(&mut self.host(node).knows_level, level) == level {
            return false;
        }
        self.crash_for(node, Crash::Kill, long);
        true
    }

    pub(crate) fn operate(&mut self) {
        self.schedule.add(self.now + OPERATOR_INTERVAL, Event::Operate);
        self.skip();
        if self.healed {
            self.upgrade_all();
        }
    }

    /// The first entry at which a member's state machine has stopped. A removed node hears of no skip.
    pub(crate) fn stopped_at(&self) -> Option<LogIndex> {
        let processes = self.hosts.iter().filter_map(|host| host.process.as_deref());
        let committed = self.invariants.committed_configuration();
        let is_member =
            |who| committed.as_ref().is_none_or(|(_, all)| all.members().any(|member| member.replica == who));
        processes
            .filter(|process| is_member(process.me))
            .filter_map(|process| process.driver.core().quarantined())
            .min()
    }

    fn skip(&mut self) {
        let Some(index) = self.stopped_at() else {
            return;
        };

        let skipped = self
            .invariants
            .committed_configuration()
            .is_some_and(|(_, configuration)| configuration.skipped.contains(&index));
        if !skipped {
            if let Some(leader) = self.leader() {
                self.request_change(leader, None, Change::Skip(index));
            }
            return;
        }

        // Until a node has received the skip, it stops at the entry at every start.
        let stopped = |host: &&Host<W::Machine>| {
            host.process.as_deref().is_some_and(|process| {
                let core = process.driver.core();
                let known = core.committed_configuration();
                core.quarantined() == Some(index) && known.is_some_and(|(_, known)| known.skipped.contains(&index))
            })
        };
        let stopped: Vec<_> = self.hosts.iter().filter(stopped).map(|host| host.node).collect();
        for node in stopped {
            self.record(|| format!("node {node} is started again, the cluster skips {index}"));
            self.crash_for(node, Crash::Kill, OPERATOR_INTERVAL);
        }
    }

    /// Upgrades every node once the cluster is at the new level: its members refuse older releases.
    fn upgrade_all(&mut self) {
        let processes = self.hosts.iter().filter_map(|host| host.process.as_deref());
        let level = processes.map(|process| process.driver.core().feature_level());
        if level.max().is_none_or(|level| level <= self.limits.old_level()) {
            return;
        }
        for node in 1..=self.hosts.len() as NodeId {
            if self.change_release(node, self.limits.new_level(), OPERATOR_INTERVAL) {
                self.record(|| format!("node {node} is started with the next release"));
            }
        }
    }

    /// Whether every member runs a release that knows a feature level.
    pub(crate) fn all_know(&self, configuration: &Configuration, level: u32) -> bool {
        let knows = |host: &Host<W::Machine>| {
            let core = host.process.as_deref().map(|process| process.driver.core());
            core.is_some_and(|core| core.packed_support() >= level)
        };
        configuration
            .members()
            .all(|member| self.hosts.iter().any(|host| host.replica() == Some(member.replica) && knows(host)))
    }
}

// ---- repairs ----

/// Damaged logs in a thousand that are repaired.
const REPAIRED: u64 = 700;
/// Repairs in a thousand that a crash interrupts.
const INTERRUPTED: u64 = 300;
/// Disk operations of a repair, about.
const REPAIR_STEPS: u64 = 60;

impl<W: Workload> World<W> {
    /// Repairs a log and restarts the node, if that is possible. Until the repair ends, the promises of
    /// the image `before` count for the replica.
    pub(crate) fn repair(&mut self, node: NodeId, error: &StartFailure, before: Option<&Arc<Image>>) -> bool {
        let damaged = matches!(error, StartFailure::Log(OpenError::Corrupt(_)));
        let chosen = self.repairs.chance(REPAIRED);
        let interrupted = self.repairs.chance(INTERRUPTED);
        let stamp = self.repairs.next();
        let draw = self.repairs.next();
        if !damaged || !chosen {
            return false;
        }

        let host = self.host(node);
        let Ok(plan) = plan_repair(&host.disk) else {
            return false;
        };
        if interrupted {
            host.disk.fail_after(draw % REPAIR_STEPS);
        }
        let done = repair(&host.disk, &plan, &format!("{stamp:x}"));

        let crash = match draw >> 8 & 3 {
            // After a power cut, half a repair may look like a torn end.
            _ if done.is_err() => Crash::Kill,
            0 => Crash::Kill,
            1 => Crash::Subset(draw),
            _ => Crash::PowerCut,
        };
        host.disk.crash(crash);

        host.repairing = true;
        if let Some(replica) = host.replica() {
            self.invariants.mark_repaired(replica, before.map(Arc::clone));
        }

        self.counted.repairs += u64::from(done.is_ok());
        self.record(|| {
            let kept = plan.kept;
            let lost = plan.lost_upto;
            format!("node {node} is repaired, kept up to {kept} of {lost}: {done:?}, {crash:?}")
        });
        let takes = 100_000 + self.repairs.within(&self.rates.work);
        self.schedule.add(self.now + takes, Event::Start(node));
        true
    }

    /// `durable_promises`, once a repair has ended: the replica counts again, and its disk says so.
    pub(crate) fn check_repair(&mut self, at: At) -> Result<(), String> {
        let process = self.live(at);
        let me = process.me;
        let repairs = process.driver.core().is_repairing();
        let noticed = process.driver.core().announces_repair();

        let host = self.host(at.node);
        if noticed && host.loss.is_some() {
            host.loss = Some(Loss::UnderRepair);
        }
        if !host.repairing || repairs || host.loss == Some(Loss::Unnoticed) {
            return Ok(());
        }

        host.repairing = false;
        host.loss = None;
        self.invariants.lost_replicas.remove(&me);
        self.counted.rejoined += 1;
        if self.disk_image(at.node)?.repairing {
            return Err(format!("durable_promises: {me} counts, and its disk says that it does not"));
        }
        self.record(|| format!("node {} has recovered everything", at.node));
        self.check_survival()
    }
}
