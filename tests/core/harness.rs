//! What scripts add to the driver: each step is printed, and a disk is durable at once unless it is manual.

use conveyor_raft::core::{Event, Input, Output, RaftCore};
use conveyor_raft::types::{LogIndex, Micros, NodeId, ReplicaId, WriteId};

use crate::disk::{Deferred, Disk, Envelope, Write};
use crate::driver::{Checked, Harness, drive, send_deferred};
use crate::entries::{listed, members, payload};
use crate::invariants::{Property, became_durable};
use crate::show;
use crate::world::{ENTRY_BYTES, MS, Node, World, replica};

impl World {
    pub(crate) fn feed(&mut self, node: NodeId, input: Input) -> Checked {
        self.burst(node, input, None)
    }

    pub(crate) fn propose(&mut self, node: NodeId, commands: Vec<String>) -> Checked {
        if !self.core(node)?.is_leader() {
            return Err(format!("node {node} does not lead"));
        }
        let count = commands.len() as u32;
        let payloads = commands.iter().map(|name| payload(name));
        self.commands = payloads.collect::<Checked<_>>()?;
        self.feed(node, Input::Propose { count })
    }

    pub(crate) fn deliver(&mut self, envelope: Envelope) -> Checked {
        self.detail(&show::envelope(&envelope));
        let input = Input::Message { from: envelope.from, message: envelope.message, entries: envelope.summary() };
        self.indent += 1;
        let result = self.burst(envelope.to, input, Some(&envelope));
        self.indent -= 1;
        result
    }

    /// The clock moves on to `at`, if that is to come, and a node's timer fires.
    pub(crate) fn tick(&mut self, node: NodeId, at: Micros) -> Checked {
        self.now = self.now.max(at);
        self.feed(node, Input::Tick)
    }

    /// Makes the write `id` and all before it durable.
    pub(crate) fn complete(&mut self, node: NodeId, id: WriteId) -> Checked {
        let state = self.node_mut(node)?;
        let before = state.disk.durable.hard;
        state.disk.complete(id);
        became_durable(node, before, state.disk.durable.hard)?;
        self.step(node, Input::Durable { id }, None)?;
        send_deferred(self, node, id)?;
        self.step(node, Input::Settle, None)
    }

    fn step(&mut self, node: NodeId, input: Input, cause: Option<&Envelope>) -> Checked {
        drive(self, node, input, cause)?;
        let state = self.node_mut(node)?;
        let core = state.core.as_ref().expect("it was just stepped");
        state.last_step.advance(core, &state.disk)
    }

    /// One input and what follows from it; with an automatic disk, until all is durable.
    fn burst(&mut self, node: NodeId, input: Input, cause: Option<&Envelope>) -> Checked {
        self.core(node)?;
        self.step(node, input, cause)?;
        self.step(node, Input::Settle, None)?;
        let newest = |world: &Self| {
            let state = world.node(node).ok().filter(|state| !state.manual)?;
            state.disk.pending.back().map(|write| write.0)
        };
        while let Some(id) = newest(self) {
            self.complete(node, id)?;
        }
        Ok(())
    }

    fn commit(&mut self, node: NodeId, to: LogIndex) -> Checked {
        let state = &self.nodes[node as usize - 1];
        let core = state.core.as_ref().expect("it just spoke");
        (self.history).commits(core, &state.disk.live, to, |property| quorum_has(core, &self.nodes, property))?;
        let state = &mut self.nodes[node as usize - 1];
        let before = std::mem::replace(&mut state.committed, to);
        let log = &state.disk.live;
        let new = listed(&log.items[before as usize..to as usize], &log.configurations);
        self.say(&format!("{node} commits up to {to}: {new}"));
        Ok(())
    }

    fn event(&mut self, node: NodeId, event: Event) -> Checked {
        match event {
            Event::BecameLeader { .. } => {
                let state = &self.nodes[node as usize - 1];
                let core = state.core.as_ref().expect("it just spoke");
                (self.history).elected(core, &state.disk, |property| quorum_has(core, &self.nodes, property))?;
            }
            Event::SteppedDown { term, why } => {
                self.say(&format!("{node} no longer leads term {term}: {why}"));
            }
            Event::ChangeRefused { why } => {
                self.say(&format!("{node} does not change the members: {why}"));
            }
            Event::HandOverFailed { why } => {
                self.say(&format!("{node} does not transfer leadership: {why}"));
            }
            // The write that follows says the same.
            Event::Truncated { .. } => {}
            Event::Configured { index, configuration } => {
                let text = members(&configuration);
                self.detail(&format!("{node} counts by the configuration at {index}: {text}"));
            }
            Event::Diverged { index, .. } => {
                self.say(&format!("{node} has another state than a quorum at {index}"));
            }
            Event::StatesDiffer { index, .. } => {
                self.say(&format!("{node} sees states that differ at {index}"));
            }
            Event::Advice(_, text) => self.say(&format!("{node} advises: {text}")),
            Event::Fatal(text) => self.say(&format!("{node} stops for good: {text}")),
        }
        Ok(())
    }

    /// Time runs: timers fire when they are due, and messages arrive at once. How many did.
    pub(crate) fn run(&mut self, time: Micros) -> Result<usize, String> {
        let end = self.now + time;
        let mut delivered = 0;
        loop {
            while let Some(envelope) = self.way.pop_front() {
                delivered += 1;
                self.deliver(envelope)?;
                if delivered > 100_000 {
                    return Err("messages without end".to_owned());
                }
            }
            let due = self.nodes.iter().filter_map(|node| {
                let core = node.core.as_ref()?;
                Some((core.deadline(), node.id.node))
            });
            match due.min() {
                Some((at, node)) if at <= end => {
                    self.tick(node, at)?;
                    let next = self.core(node)?.deadline();
                    if next <= self.now && self.way.is_empty() {
                        return Err(format!("the timer of {node} fires for ever at {}", next / MS));
                    }
                }
                _ => break,
            }
        }
        self.now = end;
        Ok(delivered)
    }
}

fn quorum_has(leader: &RaftCore, nodes: &[Node], property: Property<'_>) -> bool {
    let configuration = leader.configuration().expect("a leader has one");
    configuration.is_quorum(|who| nodes.iter().any(|node| node.id == who && property(&node.disk.durable)))
}

impl Harness for World {
    const ENTRY_BYTES: usize = ENTRY_BYTES;

    fn replica(&self, node: NodeId) -> ReplicaId {
        replica(node)
    }

    fn disk(&mut self, node: NodeId) -> &mut Disk {
        &mut self.nodes[node as usize - 1].disk
    }

    fn step_core(&mut self, node: NodeId, input: Input, out: &mut Vec<Output>) {
        let core = self.nodes[node as usize - 1].core.as_mut().expect("up");
        core.step(self.now, input, out);
        let face = (core.role(), core.term(), core.leader());
        if std::mem::replace(&mut self.nodes[node as usize - 1].face, face) != face {
            let (role, term) = (show::role(face.0), face.1);
            let of = match face.2 {
                Some(leader) if leader != node => format!(" of {leader}"),
                _ => String::new(),
            };
            self.say(&format!("{node} is {role}{of}, term {term}"));
        }
    }

    fn next_command(&mut self) -> u64 {
        self.commands.pop_front().expect("a proposed command")
    }

    fn write(&mut self, node: NodeId, id: WriteId, write: Write) {
        let manual = self.nodes[node as usize - 1].manual;
        let verb = if manual { "writes" } else { "stores" };
        self.detail(&format!("{node} {verb} w{id}: {}", show::write(&write)));
        self.disk(node).write(id, write);
    }

    fn defer(&mut self, node: NodeId, message: Deferred) {
        if self.nodes[node as usize - 1].manual {
            let (after, text) = (message.after, show::envelope(&message.envelope));
            self.detail(&format!("{node} holds until w{after} is durable: {text}"));
        }
        self.disk(node).deferred.push(message);
    }

    fn transmit(&mut self, envelope: Envelope) {
        let lost = !self.carries(envelope.from.node, envelope.to);
        let text = show::envelope(&envelope);
        self.detail(&format!("{text}{}", if lost { " (lost)" } else { "" }));
        if !lost {
            self.way.push_back(envelope);
        }
    }

    fn notice(&mut self, node: NodeId, output: Output, _: Option<&Envelope>) -> Checked<Option<Input>> {
        match output {
            Output::Commit { index } => self.commit(node, index)?,
            Output::ReadReady { id, index } => self.say(&format!("{node} may answer read {id} from entry {index} on")),
            Output::Event(event) => self.event(node, event)?,
            other => return Err(format!("scripts know no snapshots: {other:?}")),
        }
        Ok(None)
    }
}
