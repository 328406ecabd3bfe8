//! The nemesis injects faults into nodes, links and disks, within what a correct system must survive.

use std::sync::Arc;

use super::faults::FaultKind;
use super::host::{Damage, Host};
use super::invariants::disk_image::Image;
use super::plan::{Strike, Target};
use super::workload::Workload;
use super::world::{Event, World, process_on};
use crate::core::Class;
use crate::node::inbox::Request;
use crate::state_machine::StateMachine;
use crate::types::{Micros, NodeId};
use crate::wal::{Crash, Files, MemoryDisk, SyncFault};

/// Bits flip in the first bytes of each page, where the log has content.
const FILLED: u64 = 256;
const PAGE: u64 = 4096;

impl<W: Workload> World<W> {
    /// Injects a fault.
    pub(crate) fn strike(&mut self, strike: &Strike) -> Result<(), String> {
        let nodes = self.hosts.len() as u64;
        let Some(node) = self.node_of(strike.target) else {
            self.waiting_strikes.push(*strike);
            return Ok(());
        };

        let other = 1 + (node - 1 + strike.other) % nodes;
        let state = self.host(node).state();
        let done = match strike.fault {
            FaultKind::Kill => self.crash_for(node, Crash::Kill, strike.long),
            FaultKind::PowerCut => self.crash_for(node, Crash::PowerCut, strike.long),
            FaultKind::Subset => self.crash_for(node, Crash::Subset(strike.draw), strike.long),
            FaultKind::Wipe => self.wipe(node, strike.draw)?,
            // The fault counts once the copy is put back.
            FaultKind::OldCopy => {
                self.copy_directory(node, strike.long);
                false
            }
            FaultKind::Rot | FaultKind::RotAnywhere => self.rot(node, strike)?,
            FaultKind::SyncKeep => self.fail_sync(node, SyncFault::Keep, strike.draw),
            FaultKind::SyncRevert => self.fail_sync(node, SyncFault::Revert, strike.draw),
            FaultKind::SyncLate => self.fail_sync(node, SyncFault::Late, strike.draw),
            FaultKind::ReadError => self.fail_read(node, strike.draw),
            FaultKind::Join | FaultKind::Remove | FaultKind::Replace | FaultKind::Promote | FaultKind::Demote => {
                self.change_members(strike, node)?
            }
            FaultKind::HandOver => self.transfer_leadership(node, other),
            FaultKind::Diverge => self.diverge(node),
            FaultKind::Poison => self.poison(node, strike.draw),
            FaultKind::Upgrade => self.change_release(node, self.limits.new_level(), strike.long),
            FaultKind::Downgrade => self.change_release(node, self.limits.old_level(), strike.long),
            FaultKind::SplitJoint if !self.is_joint() => {
                self.waiting_strikes.push(*strike);
                false
            }
            FaultKind::SplitLearners | FaultKind::SplitMinority | FaultKind::SplitJoint | FaultKind::SplitZone => {
                self.partition(strike)
            }
            _ => self.disturb(strike, node, other),
        };

        if done {
            if self.host(node).process.is_none() {
                self.check_survival()?;
            }
            self.counted.faults.count_in(strike.fault, state);
            let name = strike.fault.name();
            let long = strike.long;
            let state = state.name();
            self.record(|| format!("{name} at node {node}, {state} (other {other}), for {long} us"));
        }
        Ok(())
    }

    /// The node that a target stands for now, if any.
    fn node_of(&self, target: Target) -> Option<NodeId> {
        let mut hosts = self.hosts.iter();
        match target {
            Target::Node(node) => Some(1 + (node.max(1) - 1) % self.hosts.len() as u64),
            Target::Leader => Some(self.leader().unwrap_or(1)),
            Target::In(state) => Some(hosts.find(|host| host.state() == state)?.node),
            Target::Installing => Some(hosts.find(|host| host.is_installing())?.node),
        }
    }

    /// Schedules waiting faults whose condition holds now.
    pub(crate) fn strike_waiting(&mut self) {
        let awaited = std::mem::take(&mut self.waiting_strikes);
        for strike in awaited {
            let comes = match strike.target {
                Target::In(_) | Target::Installing => self.node_of(strike.target).is_some(),
                Target::Node(_) | Target::Leader => self.is_joint(),
            };
            if comes { self.schedule.add(self.now, Event::Strike(strike)) } else { self.waiting_strikes.push(strike) }
        }
    }

    /// An operator asks `node` to transfer leadership, if it leads.
    fn transfer_leadership(&mut self, node: NodeId, other: NodeId) -> bool {
        let to = (other != node).then_some(other);
        let process = process_on(&self.hosts, node);
        let leader = process.filter(|(_, process)| process.driver.core().is_leader());
        let Some((at, process)) = leader else {
            return false;
        };
        let (reply, _) = tokio::sync::oneshot::channel();
        let request = Request::Transfer { to, reply };
        process.context.inbox.request(request);
        self.schedule_driver(at, 0);
        true
    }

    /// Corrupts the state of a minority, only where no snapshots are taken: so a restart repairs it, and
    /// it cannot spread.
    fn diverge(&mut self, node: NodeId) -> bool {
        if self.plan.rates.snapshot_every > 0 || !self.may_damage(node) {
            return false;
        }
        let workload = &self.workload;
        let process = self.hosts[node as usize - 1].process.as_deref_mut();
        let Some(process) = process.filter(|process| !process.diverged) else {
            return false;
        };
        let me = process.me;
        let diverged = process.diverge(|machine| workload.spoil(machine));
        if diverged {
            self.invariants.diverged.insert(me);
        }
        diverged
    }

    /// Faults that end by themselves.
    fn disturb(&mut self, strike: &Strike, node: NodeId, other: NodeId) -> bool {
        let until = self.now + strike.long;
        match strike.fault {
            FaultKind::Cut => self.network.cut(node, other, until),
            FaultKind::Clog => self.network.clog(node, other, until),
            FaultKind::Isolate => {
                for peer in 1..=self.hosts.len() as NodeId {
                    self.network.cut(node, peer, until);
                    self.network.cut(peer, node, until);
                }
            }
            FaultKind::Deaf => self.cut_one_way(node, false, until),
            FaultKind::Unheard => self.cut_one_way(node, true, until),
            FaultKind::Mute => self.cut_replication(node, until),
            FaultKind::ClassCut | FaultKind::ClassSlow => self.disturb_class(strike, node, other),
            FaultKind::Reset => {
                let control = strike.draw.is_multiple_of(2);
                let class = if control { Class::Control } else { Class::Data };
                self.network.reset(node, other, class);
            }
            _ => return self.disturb_host(strike, node),
        }
        node != other
    }

    /// Cuts the data and bulk streams of a node. Its heartbeats still arrive.
    pub(crate) fn cut_replication(&mut self, node: NodeId, until: Micros) {
        for peer in 1..=self.hosts.len() as NodeId {
            for class in [Class::Data, Class::Bulk] {
                self.network.cut_class(node, peer, class, until);
                self.network.cut_class(peer, node, class, until);
            }
        }
    }

    fn disturb_host(&mut self, strike: &Strike, node: NodeId) -> bool {
        let until = self.now + strike.long;
        match strike.fault {
            FaultKind::Quiet => {
                self.quiet_until = until;
                return true;
            }
            FaultKind::Surge => {
                self.surge = 50 + strike.draw % 150;
                return true;
            }
            _ => {}
        }

        let host = self.host(node);
        match strike.fault {
            FaultKind::Pause => {
                let Some(process) = host.process.as_deref_mut() else {
                    return false;
                };
                process.paused_until = until;
            }
            FaultKind::Throttle => self.throttle(node, until),
            FaultKind::Stall => host.stalled_until = until,
            FaultKind::SlowApply => host.slow_until = until,
            FaultKind::DiskFull => {
                host.disk.set_quota(Some(0));
                host.full_until = until;
                self.schedule.add(until, Event::Room(node));
            }
            _ => return false,
        }
        true
    }

    pub(crate) fn room(&mut self, node: NodeId) {
        let now = self.now;
        let host = self.host(node);
        if host.full_until <= now {
            host.disk.set_quota(None);
        }
    }

    pub(crate) fn running(&mut self, node: NodeId) -> Option<&mut Host<W::Machine>> {
        Some(self.host(node)).filter(|host| host.process.is_some())
    }

    pub(crate) fn crash_for(&mut self, node: NodeId, crash: Crash, long: Micros) -> bool {
        if self.running(node).is_none() {
            return false;
        }
        self.crash(node, crash);
        self.schedule.add(self.now + 1_000 + long, Event::Start(node));
        true
    }

    fn fail_sync(&mut self, node: NodeId, fault: SyncFault, draw: u64) -> bool {
        let lie = fault == SyncFault::Late;
        if lie && !self.may_damage(node) {
            return false;
        }
        let Some(host) = self.running(node) else {
            return false;
        };

        if W::Machine::INTERNALS.on_disk && !lie && draw & 1 << 20 != 0 {
            // A transaction, a sync or a step of an import.
            host.store.fail_after(draw % 8)
        } else {
            host.disk.fail_sync(draw % 3, fault)
        }
        host.disk_faults = true;
        if lie {
            host.damage = Damage::LostSync(None);
        }
        true
    }

    fn fail_read(&mut self, node: NodeId, draw: u64) -> bool {
        let Some(host) = self.running(node) else {
            return false;
        };
        host.disk.fail_read(draw % 3);
        host.disk_faults = true;
        true
    }

    /// Whether a replica may lose its promises: only a minority of the voters may, after the bootstrap,
    /// and not during a change of members, or while a node that runs on an old copy needs every voter.
    pub(super) fn may_damage(&mut self, node: NodeId) -> bool {
        if self.hosts.iter().any(|host| host.loss.is_some()) {
            return false;
        }
        let Some((index, configuration)) = self.invariants.committed_configuration() else {
            return false;
        };
        let running = self.running(node).filter(|host| !host.is_damaged());
        let Some(who) = running.and_then(|host| host.replica()) else {
            return false;
        };
        let voters = configuration.incoming.iter().map(|one| one.replica);
        let lost = voters.filter(|voter| *voter == who || !self.is_intact(*voter));
        let most = (configuration.incoming.len().max(1) - 1) / 2;
        lost.count() <= most && configuration.is_voter(who) && !self.change_in_flight(index)
    }

    /// A directory is lost for good. The promises of its replica still hold.
    fn wipe(&mut self, node: NodeId, draw: u64) -> Result<bool, String> {
        if !self.may_damage(node) {
            return Ok(false);
        }
        let image = self.disk_image(node)?;
        self.crash(node, Crash::PowerCut);
        self.replace_directory(node, Some(image), draw);
        Ok(true)
    }

    /// The operator gives the node an empty directory. It takes no part until it is replaced as a member.
    pub(crate) fn replace_directory(&mut self, node: NodeId, image: Option<Arc<Image>>, draw: u64) {
        let host = self.host(node);
        let replica = host.replica();
        host.wiped = true;
        host.damage = Damage::None;
        host.repairing = false;
        host.loss = None;
        host.promised = None;
        host.configured = 0;
        host.incarnation = None;
        host.disk = MemoryDisk::seeded(draw);
        host.store = MemoryDisk::new();
        if let Some(replica) = replica {
            self.invariants.mark_lost(replica, image);
        }
        self.schedule.add(self.now + 100_000, Event::Start(node));
    }

    /// Flips bits on a disk, after stopping the process or in a sealed segment of a running one.
    fn rot(&mut self, node: NodeId, strike: &Strike) -> Result<bool, String> {
        let anywhere = strike.fault == FaultKind::RotAnywhere;
        if !self.may_damage(node) {
            return Ok(false);
        }
        let running = !anywhere && strike.draw & 1 == 0;
        let Some((file, size)) = self.file_to_damage(node, anywhere, strike.draw >> 8) else {
            return Ok(false);
        };

        let mut before = None;
        if !running {
            self.crash(node, Crash::PowerCut);
            before = Some(self.disk_image(node)?);
            self.schedule.add(self.now + 1_000 + strike.long, Event::Start(node));
        }

        let host = self.host(node);
        let mut draw = strike.draw >> 16;
        for _ in 0..1 + strike.draw % 3 {
            let at = draw % (size / PAGE).max(1) * PAGE + (draw >> 24) % FILLED;
            host.disk.rot(&file, at.min(size - 1), 1 << (draw % 8));
            draw = draw.rotate_left(21).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }

        host.damage = match before {
            Some(before) if anywhere => Damage::BitRotAnywhere(before),
            before => Damage::BitRot(before),
        };
        Ok(true)
    }

    /// A file to damage: any, or a sealed segment, which later segments vouch for.
    fn file_to_damage(&mut self, node: NodeId, anywhere: bool, draw: u64) -> Option<(String, u64)> {
        let disk = self.host(node).disk.clone();
        let mut names = disk.list().ok()?;
        if !anywhere {
            names.retain(|name| name.starts_with("seg-"));
            names.sort_unstable();
            // The segment that is written to, and the one that is ready.
            names.truncate(names.len().saturating_sub(2));
        }
        let nth = (draw % names.len().max(1) as u64) as usize;
        let name = names.into_iter().nth(nth)?;
        let size = disk.size(&name).ok().filter(|size| *size > 0)?;
        Some((name, size))
    }
}
