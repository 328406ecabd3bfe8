//! Linearizable reads by ReadIndex (section 8; thesis, section 6.4).
//!
//! The leader notes its commit index for a read, and its next heartbeats confirm with a quorum that it is
//! still the leader. One round of heartbeats confirms all reads that arrived before it began; reads that
//! arrive meanwhile wait for the next round. A follower asks its leader.

use super::message::{Message, ReadIndex, ReadIndexReply};
use super::{Output, RaftCore, RaftRole};
use crate::types::{LogIndex, Micros, NodeId, ReplicaId};

/// Pending reads of a leader. Further ones are dropped, and requested again by their callers.
const MAX_PENDING_READS: usize = 4_096;

/// Where a read was requested, with its number.
#[derive(Clone, Copy, Debug)]
enum ReadOrigin {
    Local(u64),
    Peer(NodeId, u64),
}

/// A read that waits for a round of heartbeats.
#[derive(Clone, Copy, Debug)]
struct PendingRead {
    round: u64,
    index: LogIndex,
    origin: ReadOrigin,
}

/// The pending reads of a leader.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Reads {
    /// The current round, which heartbeats carry. It rises as long as the process runs, so that no reply
    /// to an earlier round counts for it.
    round: u64,
    confirmed: u64,
    /// The reads that wait for confirmation, in the order of their rounds.
    pending: Vec<PendingRead>,
    /// Reads that arrived before an entry of this term was committed: until then a leader does not know
    /// the commit index.
    early: Vec<ReadOrigin>,
}

impl Reads {
    /// The current round.
    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// The number of pending reads.
    pub(super) fn len(&self) -> usize {
        self.pending.len() + self.early.len()
    }

    /// The round of the newest pending read.
    fn newest_round(&self) -> u64 {
        self.pending.last().map_or(0, |read| read.round)
    }

    /// Heartbeats are about to go out: they serve all pending reads.
    pub(super) fn begin_round(&mut self) {
        if self.newest_round() > self.round {
            self.round += 1;
        }
    }

    fn needs_round(&self) -> bool {
        self.newest_round() > self.round && self.confirmed == self.round
    }

    fn add(&mut self, index: LogIndex, origin: ReadOrigin) {
        let round = self.round + 1;
        self.pending.push(PendingRead { round, index, origin });
    }
}

impl RaftCore {
    /// Requests read `id` for this node.
    pub(super) fn read(&mut self, id: u64, out: &mut Vec<Output>) {
        match (self.role, self.leader) {
            (RaftRole::Leader, _) => self.queue_read(ReadOrigin::Local(id)),
            (_, Some(leader)) => {
                let ask = ReadIndex { term: self.hard.term, incarnation: self.me.incarnation, id };
                self.note_read_attempt(id);
                self.reply(leader, Message::ReadIndex(ask), out);
            }
            // The driver repeats the request until there is a leader.
            (_, None) => {}
        }
    }

    fn queue_read(&mut self, origin: ReadOrigin) {
        if self.reads.len() >= MAX_PENDING_READS {
            return;
        }
        if self.has_committed_in_term() {
            self.reads.add(self.commit, origin);
        } else {
            self.reads.early.push(origin);
        }
    }

    /// Whether an entry of the current term is committed.
    pub(super) fn has_committed_in_term(&self) -> bool {
        self.log.term_at(self.commit) == Some(self.hard.term)
    }

    pub(super) fn on_read_index(&mut self, from: ReplicaId, ask: ReadIndex, out: &mut Vec<Output>) {
        let member = self.configuration().is_some_and(|configuration| {
            let mut members = configuration.members();
            members.any(|member| member.replica == from)
        });
        if !member || ask.incarnation != from.incarnation {
            return;
        }
        if self.role == RaftRole::Leader && ask.term == self.hard.term {
            return self.queue_read(ReadOrigin::Peer(from.node, ask.id));
        }
        self.answer_read(from.node, ask.id, None, out);
    }

    fn answer_read(&self, to: NodeId, id: u64, index: Option<LogIndex>, out: &mut Vec<Output>) {
        let reply = ReadIndexReply { term: self.hard.term, id, index };
        self.reply(to, Message::ReadIndexReply(reply), out);
    }

    pub(super) fn on_read_index_reply(
        &mut self,
        now: Micros,
        from: ReplicaId,
        reply: ReadIndexReply,
        out: &mut Vec<Output>,
    ) {
        if reply.term > self.hard.term {
            return self.enter_term(now, reply.term, out);
        }
        let current = reply.term == self.hard.term && self.leader == Some(from.node);
        if let Some(index) = reply.index.filter(|_| current) {
            self.set_repair_floor(from.node, &reply, out);
            out.push(Output::ReadReady { id: reply.id, index });
        }
    }

    /// Gives early reads their index, and begins a round if none is in progress.
    pub(super) fn settle_reads(&mut self, now: Micros, out: &mut Vec<Output>) {
        if !self.reads.early.is_empty() && self.has_committed_in_term() {
            for origin in std::mem::take(&mut self.reads.early) {
                self.reads.add(self.commit, origin);
            }
        }
        if self.reads.needs_round() {
            self.heartbeat(now, out);
            self.confirm_reads(out);
        }
    }

    /// Answers the reads of rounds that a quorum has confirmed. A member that answers a heartbeat knows no
    /// later term, so no later leader had committed anything when the round began.
    pub(super) fn confirm_reads(&mut self, out: &mut Vec<Output>) {
        if self.reads.confirmed == self.reads.round {
            return;
        }
        let confirmed = self.quorum_value(self.reads.round, |peer| peer.read_round);
        self.reads.confirmed = self.reads.confirmed.max(confirmed);
        let done = self.reads.pending.partition_point(|read| read.round <= self.reads.confirmed);
        let done: Vec<_> = self.reads.pending.drain(..done).collect();
        for read in done {
            match read.origin {
                ReadOrigin::Local(id) => out.push(Output::ReadReady { id, index: read.index }),
                ReadOrigin::Peer(node, id) => self.answer_read(node, id, Some(read.index), out),
            }
        }
    }

    /// Leadership has ended: pending reads cannot be confirmed.
    pub(super) fn drop_reads(&mut self, out: &mut Vec<Output>) {
        self.reads.early.clear();
        self.reads.confirmed = self.reads.round;
        for read in std::mem::take(&mut self.reads.pending) {
            if let ReadOrigin::Peer(node, id) = read.origin {
                self.answer_read(node, id, None, out);
            }
        }
    }
}
