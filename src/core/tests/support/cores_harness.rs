//! What the simulated cluster adds to the driver: seeded delays and faults, and the observer of all disks.

use super::audit;
use super::cores::{Cores, MS, What};
use super::disk::{Disk, Envelope, Write, mix};
use super::driver::{Checked, Harness, drive};
use crate::core::{Class, Event, Input, Message, Output, RaftCore};
use crate::types::{LogIndex, NodeId, ReplicaId, WriteId};

/// Bytes that every entry counts for in windows.
pub(crate) const ENTRY_BYTES: usize = 40;

impl Cores {
    pub(crate) fn settle(&mut self, node: NodeId) {
        self.feed(node, Input::Settle, None);
    }

    /// Gives a leader `count` commands.
    pub(crate) fn propose(&mut self, node: NodeId, count: u32) {
        if self.is_up(node) && self.core(node).is_leader() {
            self.feed(node, Input::Propose { count }, None);
            self.settle_or_burst(node);
        }
    }

    /// One step of one core, its outputs carried out in order, and the invariants.
    pub(crate) fn feed(&mut self, node: NodeId, input: Input, beside: Option<&Envelope>) {
        let driven = drive(self, node, input, beside);
        self.insist(driven);
        self.observe(node);
    }

    /// As [`feed`](Self::feed), for a method beside `step` that changes the core, and neither writes nor sends.
    pub(crate) fn call(&mut self, node: NodeId, method: impl FnOnce(&mut RaftCore, &mut Vec<Output>)) {
        let core = self.node_mut(node).core.as_mut().expect("the node is up");
        let before = core.clone();
        let mut out = Vec::new();
        method(core, &mut out);
        audit::check(&before, core, None, &out);
        for output in out {
            let noticed = self.notice(node, output, None);
            self.insist(noticed.map(drop));
        }
        self.observe(node);
    }

    fn observe(&mut self, node: NodeId) {
        let now = self.now;
        let state = &self.nodes[node as usize - 1];
        let core = state.core.as_ref().expect("it was just stepped");
        let term = core.term();
        let checked = self.observer.observe(core, state.life, &state.disk);
        self.insist(checked);
        let seen = [now, node, term, core.commit(), core.last().index];
        self.trace = seen.into_iter().fold(self.trace, mix);
    }

    pub(crate) fn insist(&self, checked: Checked) {
        checked.unwrap_or_else(|why| panic!("seed {}: {why}", self.seed));
    }

    fn commit(&mut self, node: NodeId, index: LogIndex) -> Checked {
        let everyone: Vec<_> = self.nodes.iter().map(|one| (one.id, &one.disk)).collect();
        let state = &self.nodes[node as usize - 1];
        let core = state.core.as_ref().expect("it just spoke");
        self.observer.commits(core, &state.disk.live, index, &everyone)
    }

    fn event(&mut self, node: NodeId, event: Event) {
        match event {
            Event::BecameLeader { .. } => {
                let everyone: Vec<_> = self.nodes.iter().map(|one| (one.id, &one.disk)).collect();
                let state = &self.nodes[node as usize - 1];
                let core = state.core.as_ref().expect("it just spoke");
                let checked = self.observer.elected(core, &state.disk, &everyone);
                self.insist(checked);
            }
            Event::Fatal(reason) => panic!("seed {}: node {node} failed: {reason}", self.seed),
            Event::Advice(_, text) => self.node_mut(node).advice.push(text),
            Event::ChangeRefused { why } => self.node_mut(node).changes_refused.push(why),
            Event::HandOverFailed { why } => self.node_mut(node).transfers_failed.push(why),
            _ => {}
        }
    }

    fn replay(&mut self, envelope: Envelope) {
        self.archive.push_back(envelope);
        if self.archive.len() > 500 {
            self.archive.pop_front();
        }
        if self.chance(self.faults.replay) {
            let which = self.rng.between(0, self.archive.len() as u64);
            let delay = self.rng.between(0, 10 * MS);
            let old = self.archive[which as usize].clone();
            self.schedule(self.now + delay, What::Deliver(old));
        }
    }
}

impl Harness for Cores {
    const ENTRY_BYTES: usize = ENTRY_BYTES;

    fn replica(&self, node: NodeId) -> ReplicaId {
        self.node(node).id
    }

    fn disk(&mut self, node: NodeId) -> &mut Disk {
        &mut self.node_mut(node).disk
    }

    fn step_core(&mut self, node: NodeId, input: Input, out: &mut Vec<Output>) {
        let (now, audited) = (self.now, self.audited);
        match &mut self.node_mut(node).core {
            Some(core) if audited => audit::step(core, now, input, out),
            Some(core) => core.step(now, input, out),
            None => {}
        }
        if self.verbose {
            for output in out {
                eprintln!("{now:>9} node {node}: {output:?}");
            }
        }
    }

    fn next_command(&mut self) -> u64 {
        self.next_payload += 1;
        self.next_payload - 1
    }

    fn write(&mut self, node: NodeId, id: WriteId, write: Write) {
        let (who, last) = (self.node(node).id, self.node(node).disk.live.last());
        assert!(
            !self.core(node).is_leader() || write.truncate_from.is_none(),
            "leader_append_only: {who} truncates while it leads"
        );
        let first = write.truncate_from.unwrap_or(last + 1);
        for (item, index) in write.items.iter().zip(first..) {
            self.observer.appended(who, index, *item);
        }
        let (min, max) = self.faults.disk;
        let at = self.now + self.node(node).disk_lag + self.rng.between(min, max);
        self.disk(node).write(id, write);
        self.schedule(at, What::Durable(node, self.node(node).life, id));
    }

    fn accept(&mut self, node: NodeId, to: NodeId, message: Message) -> Option<Message> {
        if let Message::Append(append) = message
            && self.chance(self.faults.refuse)
        {
            let (at, life) = (self.now + self.rng.between(0, 5 * MS), self.node(node).life);
            self.schedule(at, What::Writable(node, life, to, append.epoch));
            return None;
        }
        Some(message)
    }

    fn transmit(&mut self, envelope: Envelope) {
        let (from, to) = (envelope.from.node, envelope.to);
        // Snapshots share the data connection.
        let class = envelope.message.class().min(Class::Data);
        let stale = match envelope.message {
            Message::Append(append) => self.net.epoch(from, to, class) != Some(append.epoch),
            Message::Heartbeat(beat) => self.net.epoch(from, to, class) != Some(beat.epoch),
            _ => false,
        };
        if stale || !self.net.carries(from, to, class) || self.chance(self.faults.drop) {
            return;
        }

        let copies = 1 + u64::from(self.chance(self.faults.duplicate));
        for _ in 0..copies {
            let (min, max) = self.faults.delay;
            let mut delay = self.rng.between(min, max);
            if self.chance(self.faults.reorder) {
                delay *= self.rng.between(1, 10);
            }
            self.schedule(self.now + delay, What::Deliver(envelope.clone()));
        }

        if self.faults.replay > 0 {
            self.replay(envelope);
        }
    }

    fn notice(&mut self, node: NodeId, output: Output, cause: Option<&Envelope>) -> Checked<Option<Input>> {
        let offer = cause.ok_or("only an offer brings a snapshot");
        match output {
            Output::Commit { index } => self.commit(node, index)?,
            Output::ReadReady { id, index } => self.node_mut(node).reads.push((id, index)),
            Output::Event(event) => self.event(node, event),
            Output::OfferSnapshot { to, mark } => self.offer_snapshot(node, to, mark)?,
            Output::TakeOffer { .. } => return Ok(Some(Self::received(offer?))),
            Output::Restore { .. } => self.restore(node, offer?),
            Output::Install { id, .. } => self.install(id, offer?),
            other => return Err(format!("{node} has no chunks or repairs: {other:?}")),
        }
        Ok(None)
    }
}
