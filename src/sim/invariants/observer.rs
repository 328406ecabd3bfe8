//! The checks that run after every step of a node, on its log, its disk and its messages.

use std::sync::Arc;

use super::disk_image::{Image, start_with_store, starts_without};
use super::{Durable, SESSION_LIMITS, is_promise};
use crate::config::limits;
use crate::core::{LEVEL_5, Message, Versions};
use crate::sim::host::TOO_OLD;
use crate::sim::workload::Workload;
use crate::sim::world::{At, Event, World};
use crate::state_machine::StateMachine;
use crate::types::{LogId, LogIndex, NodeId};
use crate::wal::Crash;

/// Parts of failure reasons that no disk fault excuses.
const BROKEN: [&str; 4] = ["leads term", "differs from", "too large", "the log wants"];
/// Part of the failure reason of a replica whose state differs.
const DIVERGED: &str = "state digest differs from the quorum's";
/// Reading a disk back reads its whole log: it happens more rarely each time that this many
/// entries have been committed.
const LONG_LOG: LogIndex = 1_000;
/// One batch or one append may begin below a bound and end above it.
const OVERHANG: usize = 4 << 20;

impl<W: Workload> World<W> {
    /// Runs all checks after a burst of a node's driver.
    pub(crate) fn check_step(&mut self, at: At) -> Result<(), String> {
        let sent = self.network.take_sent()?;
        if self.verbose {
            for (to, message) in &sent {
                eprintln!("{:>9} node {} -> {to} {message:?}", self.now, at.node);
            }
        }

        self.check_log(at)?;
        self.check_bounds(at)?;
        self.check_snapshots(at)?;
        if self.restart_if_failed(at)? {
            return Ok(());
        }

        self.check_network_settings(at)?;
        self.check_memory(at)?;
        self.check_promises(at, sent)?;
        self.live(at).check_driver()?;
        self.poll(at)
    }

    /// `snapshot_integrity`: a snapshot covers durable entries only, and none is removed that a durable log begins
    /// after or that is being sent to a peer.
    fn check_snapshots(&mut self, at: At) -> Result<(), String> {
        let host = &self.hosts[at.node as usize - 1];
        let Some(process) = host.process.as_deref() else {
            return Ok(());
        };

        let (written, removed) = process.writes_and_removes();
        let durable = process.driver.core().durable();
        if let Some(last) = written.iter().find(|last| last.index > durable) {
            return Err(format!(
                "snapshot_integrity: node {} writes a snapshot of {last}, which is not durable there",
                at.node
            ));
        }

        let core = process.driver.core();
        let members = core.configuration().into_iter().flat_map(|c| c.members());
        let sent = members
            .filter_map(|member| core.snapshot_for(member.replica.node))
            .find(|mark| removed.contains(&mark.last));
        if let Some(mark) = sent {
            return Err(format!(
                "snapshot_integrity: node {} removes the snapshot of {}, which it is sending",
                at.node, mark.last
            ));
        }

        let compacted = core.log_start() != process.seen.log_start;
        if W::Machine::INTERNALS.on_disk && (compacted || !removed.is_empty()) {
            return self.check_store(at, &removed);
        }
        if removed.is_empty() || host.disk_faults || host.damage.is_some() {
            return Ok(());
        }
        starts_without(&host.disk, at.node, host.limits, &removed)
            .map_err(|why| format!("node {} removes a snapshot: {why}", at.node))
    }

    /// After a power cut the node would start with the cluster's state, also without the `removed` snapshots and
    /// the entries that its log is about to drop.
    fn check_store(&mut self, at: At, removed: &[LogId]) -> Result<(), String> {
        let process = self.live(at);
        let me = process.me;
        let core = process.driver.core();
        let start = core.log_start();
        let installs = start.index > core.durable();
        process.seen.log_start = start;

        let host = &self.hosts[at.node as usize - 1];
        if host.disk_faults || host.damage.is_some() {
            return Ok(());
        }

        let store = self.workload.machine_on(&host.store.after_power_cut());
        let started = store
            .map_err(|error| error.to_string())
            .and_then(|store| start_with_store(store, &host.disk, at.node, host.limits, removed));
        let (index, digest) = started.map_err(|why| format!("{me} would not start: {why}"))?;
        if index < start.index && !installs {
            return Err(format!("{me} drops its log up to {start}, its store is durable up to {index}"));
        }
        self.invariants.check_applied(me, index, digest)
    }

    /// Restarts a replica that has failed, if an injected fault excuses the failure.
    fn restart_if_failed(&mut self, at: At) -> Result<bool, String> {
        let Some(why) = self.live(at).failure() else {
            return Ok(false);
        };

        let host = self.host(at.node);
        let excused = host.disk_faults || host.damage.is_some();
        let diverged = host.is_diverged();
        if diverged && why.contains(DIVERGED) {
            self.diverged_found += 1;
        } else if why.contains(DIVERGED) {
            return Err(format!("divergence_detected: node {} differs without an injected fault: {why}", at.node));
        } else if why.contains(TOO_OLD) && host.knows_level == host.limits.old_level() {
            // The node has to run the release of the other nodes.
            host.knows_level = host.limits.new_level();
        } else if !excused || BROKEN.iter().any(|sign| why.contains(sign)) {
            return Err(format!("node {} has failed: {why}", at.node));
        }

        let crash = if self.host(at.node).random.chance(500) { Crash::Kill } else { Crash::PowerCut };
        self.record(|| format!("node {} has failed: {why}", at.node));
        self.poll(at)?;
        self.crash(at.node, crash);
        self.schedule.add(self.now + 300_000, Event::Start(at.node));
        Ok(true)
    }

    /// `durable_promises`, for the messages that a node has sent.
    fn check_promises(&mut self, at: At, sent: Vec<(NodeId, Message)>) -> Result<(), String> {
        let mut promises = sent;
        promises.retain(|(_, message)| is_promise(message));
        if promises.is_empty() || !self.disk_check_is_due() || self.is_unreadable(at.node) {
            return Ok(());
        }
        let image = self.disk_image(at.node)?;
        let who = self.live(at).me;
        promises.iter().try_for_each(|(to, message)| self.invariants.check_promise(who, *to, message, &image))
    }

    /// Whether a log may refuse to open.
    fn is_unreadable(&mut self, node: NodeId) -> bool {
        self.host(node).damage.is_some()
    }

    /// Whether this check reads the disks; see `SimOptions::truth_every`.
    fn disk_check_is_due(&mut self) -> bool {
        self.checks += 1;
        let every = self.plan.truth_every.max(1);
        let due = self.checks >= self.next_disk_check;
        if due {
            self.next_disk_check = self.checks + every * (1 + self.invariants.committed() / LONG_LOG);
        }
        due
    }

    /// `leader_append_only`, `monotonic_state`, `index_order`, the feature level, and the checks of each new entry.
    pub(crate) fn check_log(&mut self, at: At) -> Result<(), String> {
        let process = self.live(at);
        let before = process.chain.last();
        let start = process.driver.log().snapshot();
        if process.chain.lacks(start) {
            self.live(at).chain.0 = self.invariants.prefix(start)?;
        }

        let process = self.live(at);
        let from = process.chain.follow(process.driver.log())?;
        let core = process.driver.core();
        let me = process.me;
        let term = core.term();
        let commit = core.commit();
        let last = process.chain.last();
        let role = core.role();
        let leading = core.is_leader();
        let level = core.feature_level();
        let knows = core.packed_support();
        let configurations = core.configurations().to_vec();
        let durable = core.durable();
        let has_runs = process.driver.log().has_runs();

        let seen = process.seen;
        process.seen.term = term;
        process.seen.commit = commit;

        if commit < seen.commit || term < seen.term {
            return Err(format!("monotonic_state: {me} went back: {seen:?}, now {term} and {commit}"));
        }
        if commit > last || core.last().index != last {
            return Err(format!("index_order: {me} commits {commit}, its log ends at {last}"));
        }
        if level > knows {
            return Err(format!("feature_level: {me} goes by feature level {level}, its release knows {knows}"));
        }
        if leading && seen.led == term && from <= before {
            return Err(format!("leader_append_only: {me} leads term {term} and has dropped entry {from} of its log"));
        }
        let held = process.chain.range(from..=last);
        if leading && !Versions::unpack(level).has_large_commands() && held.iter().any(|(_, item)| item.is_large) {
            return Err(format!("feature_level: {me} appends a large command at level {level}"));
        }

        let committed = process.chain.range(seen.commit + 1..=commit);
        for (index, item) in &held {
            self.invariants.check_entry(me, *index, item)?;
        }
        for (index, item) in &committed {
            self.invariants.commit(me, term, *index, item)?;
        }
        let known = configurations.iter().filter(|(index, _)| *index <= commit);
        for (index, configuration) in known {
            self.invariants.check_configuration(me, *index, configuration)?;
        }

        let committed_level = self.invariants.committed_configuration().map_or(0, |(_, all)| all.versions().level);
        if has_runs && committed_level < LEVEL_5 {
            return Err(format!("feature_level: {me} stores a run before level 5 is committed"));
        }

        self.mark(&[self.now, at.node, term, commit, last, role as u64]);
        let newest = configurations.last().map_or(0, |(index, _)| *index);
        self.host(at.node).note_configuration(newest, durable, last);
        self.check_repair(at)?;
        self.count_snapshots(at);
        if leading {
            self.check_leader(at, commit > seen.commit)?;
        }
        self.strike_waiting();
        Ok(())
    }

    fn count_snapshots(&mut self, at: At) {
        let process = self.live(at);
        let now = process.driver.snapshot_counters();
        let seen = process.seen.snapshots;
        process.seen.snapshots = now;
        self.counted.snapshots += now.taken - seen.taken;
        self.counted.installs += now.installed - seen.installed;
        if now.installed > seen.installed {
            self.record(|| format!("node {} installed a snapshot", at.node));
        }
    }

    fn mark(&mut self, words: &[u64]) {
        for word in words {
            self.counted.trace = (self.counted.trace ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
        }
    }

    /// `bounded_memory`: queues stay within their bounds.
    fn check_bounds(&mut self, at: At) -> Result<(), String> {
        let overhang = OVERHANG + self.limits.extra_bytes();
        let process = self.live(at);
        let load = process.driver.load();
        let core = process.driver.core();
        let nodes = core.configuration().into_iter().flat_map(|c| c.members());
        let inflight = nodes.filter_map(|member| core.peer(member.replica.node)).map(|peer| peer.inflight_bytes).max();

        let bounds = [
            ("uncommitted", load.uncommitted, limits::MAX_UNCOMMITTED),
            ("handed to the applier", load.backlog, load.most_backlog),
            ("in flight", inflight.unwrap_or(0), limits::MAX_INFLIGHT),
        ];
        for (what, bytes, most) in bounds {
            if bytes > most + overhang {
                return Err(format!("bounded_memory: {} has {bytes} bytes {what}, {most} are allowed", process.me));
            }
        }
        Ok(())
    }

    /// `election_safety`, `single_vote` and `leader_completeness` at an election, `commit_rule` at a commit.
    fn check_leader(&mut self, at: At, commits: bool) -> Result<(), String> {
        let process = self.live(at);
        let me = process.me;
        let core = process.driver.core();
        let term = core.term();
        let commit = core.commit();
        let configuration = core.configuration().cloned();
        let configurations = core.configurations().to_vec();
        let first_seen = process.seen.led != term;
        process.seen.led = term;
        let newest = core.configured_at();
        let just_configured = std::mem::replace(&mut process.seen.configured_at, newest) != newest;
        let Some(configuration) = configuration else {
            return Err(format!("{me} leads without a configuration"));
        };

        if first_seen {
            self.record(|| format!("node {} leads term {term}", at.node));
            let mut last_two = configurations.iter().rev().take(2);
            if !last_two.any(|(_, configuration)| configuration.is_voter(me)) {
                return Err(format!("{me} leads and is no voter"));
            }
            let process = self.hosts[at.node as usize - 1].process.as_deref();
            let hash_at = |index| process.and_then(|process| process.chain.hash_at(index));
            if self.invariants.check_leader(me, term, hash_at)? {
                let durable = self.disk_images()?;
                self.invariants.check_votes(me, term, &configuration, &durable)?;
            }
        }

        if commits {
            self.invariants.check_commit_term(me, term, commit)?;
            self.invariants.check_configurations(me, commit, &configurations)?;
            self.note_replaced_members();
        }

        if commits && self.disk_check_is_due() {
            let durable = self.disk_images()?;
            let check = |by| self.invariants.check_commit_durable(me, commit, by, &durable);
            check(&configuration).or_else(|broken| match &configurations[..] {
                // The turn that commits may go on to append the next configuration.
                [.., (_, before), _] if just_configured && newest > commit => check(before),
                _ => Err(broken),
            })?;
        }
        Ok(())
    }

    /// A replica that has replaced a lost one is a member like any other.
    fn note_replaced_members(&mut self) {
        let Some((_, configuration)) = self.invariants.committed_configuration() else {
            return;
        };
        for host in self.hosts.iter_mut().filter(|host| host.wiped) {
            if host.replica().is_some_and(|who| configuration.is_voter(who)) {
                host.wiped = false;
            }
        }
    }

    pub(crate) fn check_applied(&mut self, at: At) -> Result<(), String> {
        let process = self.live(at);
        let applied = process.context.applied::<W::Machine>();
        let me = process.me;
        let index = applied.id.index;

        if index < process.seen.applied || index > process.driver.core().commit() {
            return Err(format!("monotonic_state: {me} has applied {index}, before {:?}", process.seen));
        }
        if W::Machine::INTERNALS.on_disk && index > process.driver.core().durable() {
            return Err(format!("the store of {me} is ahead of its durable log, at {index}"));
        }
        if process.sessions() > SESSION_LIMITS.most {
            let sessions = process.sessions();
            return Err(format!("bounded_memory: {me} has {sessions} sessions"));
        }

        let current = process.context.typed_view::<W::Machine>().current();
        let level = current.state.level;
        let in_force = process.driver.core().configurations().iter().rfind(|(from, _)| *from <= current.at.index);
        if !current.hidden && in_force.is_some_and(|(_, configuration)| configuration.versions().level != level) {
            return Err(format!("feature_level: the state of {me} has level {level} at {}", current.at));
        }
        drop(current);

        process.seen.applied = index;
        self.invariants.check_applied(me, index, applied.digest)
    }

    /// `committed_durable`, after a crash or a loss.
    pub(crate) fn check_survival(&mut self) -> Result<(), String> {
        let durable = self.disk_images()?;
        self.invariants.check_survives(&durable)
    }

    /// The durable content of one node's disk.
    pub(crate) fn disk_image(&mut self, node: NodeId) -> Result<Arc<Image>, String> {
        let host = &mut self.hosts[node as usize - 1];
        let me = host.process.as_ref().map(|process| process.me);
        let (image, fresh) = host.durable(&self.invariants).map_err(|why| format!("node {node}: {why}"))?;
        if fresh {
            self.counted.truths += 1;
            if let Some(me) = me {
                self.invariants.check_hard_state(me, &image)?;
            }
        }
        Ok(image)
    }

    fn disk_images(&mut self) -> Result<Durable, String> {
        let mut durable = self.invariants.lost_replicas.clone();
        for node in 1..=self.hosts.len() as NodeId {
            let host = self.host(node);
            let replica = host.replica();
            // Until its repair ends, the image from before the repair counts.
            if host.repairing {
                continue;
            }
            let image = if self.is_unreadable(node) { None } else { Some(self.disk_image(node)?) };
            if let Some(replica) = replica {
                durable.insert(replica, image);
            }
        }
        Ok(durable)
    }
}
