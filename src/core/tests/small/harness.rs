//! What the search adds to the driver: messages without times, each kept once, and the invariants.

use std::rc::Rc;

use super::fingerprint;
use super::world::{Letter, Note, World, replica, slot};
use crate::core::tests::support::disk::{Deferred, Disk, Envelope, Write};
use crate::core::tests::support::driver::{Checked, Harness, drive, send_deferred};
use crate::core::{AppendStatus, Event, Input, Message, Output, VoteReason};
use crate::types::{NodeId, ReplicaId, WriteId};

impl World {
    /// One step of one core, its outputs carried out in order, and the invariants.
    pub(super) fn feed(&mut self, at: usize, input: Input, beside: Option<&Envelope>) {
        let before = Rc::clone(&self.nodes[at]);
        match drive(self, before.id.node, input, beside) {
            Ok(()) => self.observe(at, &before),
            Err(why) => self.fail(why),
        }
    }

    fn event(&mut self, at: usize, event: Event) {
        match event {
            Event::BecameLeader { .. } => self.elected(at),
            Event::Truncated { .. } => {
                self.note(Note::Truncated);
                if self.nodes[at].disk.pending() > 0 {
                    self.note(Note::TruncatedWhileWriting);
                }
            }
            Event::Fatal(reason) => self.fail(format!("node {} failed: {reason}", at + 1)),
            Event::Advice(_, text) => self.fail(format!("node {} advises: {text}", at + 1)),
            Event::HandOverFailed { .. } | Event::ChangeRefused { .. } => {
                self.fail("unexpected output".into());
            }
            Event::Diverged { .. } | Event::StatesDiffer { .. } => {
                self.fail("there is no state that could differ".into());
            }
            Event::SteppedDown { .. } | Event::Configured { .. } => {}
        }
    }

    /// The oldest write under way is durable, and what waited for it goes out.
    pub(super) fn complete_write(&mut self, at: usize) {
        let Some((id, _)) = self.nodes[at].disk.pending.front() else {
            return;
        };
        let (id, before) = (*id, self.nodes[at].disk.durable.hard);
        self.node_mut(at).disk.complete(id);
        self.became_durable(at, before);
        self.feed(at, Input::Durable { id }, None);
        send_deferred(self, replica(at).node, id).unwrap_or_else(|why| self.fail(why));
    }
}

impl Harness for World {
    const ENTRY_BYTES: usize = 1;

    fn replica(&self, node: NodeId) -> ReplicaId {
        replica(slot(node))
    }

    fn disk(&mut self, node: NodeId) -> &mut Disk {
        &mut self.node_mut(slot(node)).disk
    }

    fn step_core(&mut self, node: NodeId, input: Input, out: &mut Vec<Output>) {
        let node = self.node_mut(slot(node));
        node.core.step(node.clock, input, out);
    }

    fn next_command(&mut self) -> u64 {
        self.used.proposals += 1;
        self.used.proposals.into()
    }

    fn write(&mut self, node: NodeId, id: WriteId, write: Write) {
        let disk = self.disk(node);
        let before = disk.deferred.len();
        disk.write(id, write);
        if disk.deferred.len() < before {
            self.note(Note::DeferredDropped);
        }
    }

    /// The message without what is only echoed; none if it says nothing that the step `hear` does
    /// not say, which tells of a newer term. See the module `small`.
    fn accept(&mut self, _: NodeId, _: NodeId, mut message: Message) -> Option<Message> {
        match &mut message {
            Message::Append(append) => append.sent_at = 0,
            Message::Heartbeat(beat) => (beat.sent_at, beat.seq) = (0, 0),
            Message::AppendAck(ack) if ack.status == AppendStatus::StaleTerm => return None,
            Message::AppendAck(ack) => {
                ack.sent_at = 0;
                if ack.status == AppendStatus::Conflict {
                    self.note(Note::Conflict);
                }
            }
            Message::HeartbeatReply(_) => return None,
            Message::VoteReply(reply) if !reply.granted => {
                if reply.reason == VoteReason::LogBehind {
                    self.note(Note::VoteRefused);
                }
                return None;
            }
            Message::PreVoteReply(reply) if !reply.granted => return None,
            Message::PreVote(_) if self.bounds.pre_votes == 0 => return None,
            _ => {}
        }
        Some(message)
    }

    /// What waits already is not sent again by waiting twice.
    fn defer(&mut self, node: NodeId, new: Deferred) {
        let (deferred, print) = (&mut self.disk(node).deferred, fingerprint::own(&new.envelope));
        let same = |old: &Deferred| old.after <= new.after && fingerprint::own(&old.envelope) == print;
        if !deferred.iter().any(same) {
            deferred.push(new);
        }
    }

    fn transmit(&mut self, envelope: Envelope) {
        if matches!(envelope.message, Message::Found(_)) {
            return self.fail("a founded cluster founds".into());
        }
        let print = fingerprint::own(&envelope);
        if self.sent.iter().all(|letter| letter.prints[0] != print) {
            let prints = fingerprint::of_letter(&envelope);
            self.sent.push(Rc::new(Letter { envelope, prints }));
        }
    }

    fn notice(&mut self, node: NodeId, output: Output, _: Option<&Envelope>) -> Checked<Option<Input>> {
        match output {
            Output::Commit { index } => self.commits(slot(node), index),
            Output::Event(event) => self.event(slot(node), event),
            other => return Err(format!("there are no reads or snapshots: {other:?}")),
        }
        Ok(None)
    }
}
