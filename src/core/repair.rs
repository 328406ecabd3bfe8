//! Recovery of a replica whose log lost entries and was repaired.
//!
//! The replica may have acknowledged entries that it lacks. Until it holds every entry that was committed with its
//! help, it is a learner even if the configuration lists it as a voter: it receives the log, does not vote or campaign,
//! and counts towards no quorum. Its hello and its replies say so.
//!
//! The entries that it must hold end at a *floor*: the index of a ReadIndex answer (thesis, section 6.4) that was
//! requested after the start, from a leader that no longer counts this replica's old acknowledgements.
//! A leader answers after a commit of its own term, so by leader completeness its log holds them all. The
//! floor is durable before anything rests on it, and so is the end of the repair.

use std::collections::BTreeSet;

use super::message::{Class, ReadIndexReply, ReplicaState};
use super::peer::Peer;
use super::{Output, RaftCore};
use crate::types::{AdviceKind, LogId, NodeId, ReplicaId, Term, WriteId};

/// The state of a repair.
#[derive(Clone, Debug, Default)]
pub(super) struct Repair {
    /// 0.0 while it is unknown.
    floor: LogId,
    /// The pending write of the floor, or of the end of the repair.
    write: Option<WriteId>,
    ends: bool,
    contact: LeaderContact,
    /// The repair began in this process, so the hellos of the open streams do not mention it.
    began_here: bool,
    /// While term and vote are lost: the voters that have reported their terms. A reply returns on the stream
    /// of its request, so each was made after this process started.
    survey: Option<BTreeSet<ReplicaId>>,
}

/// Streams of the current leader that were opened to this process. Their hellos told the leader that the
/// log is under repair; once it has both, replies of an earlier process belong to old epochs and count no
/// more, however late they arrive.
#[derive(Clone, Copy, Debug, Default)]
struct LeaderContact {
    term: Term,
    leader: NodeId,
    control: bool,
    data: bool,
    /// An append continued the log. The leader sends none from below what it counts a follower for, so it
    /// has dropped the lost acknowledgements, or the log holds those entries again.
    matched: bool,
    /// The first read requested since.
    first_read: Option<u64>,
}

impl Repair {
    /// Starts a repair. The index of `floor` is 0 while the floor is not known.
    pub(super) fn new(floor: LogId) -> Self {
        Self { floor, survey: (floor == LogId::VOTE_LOST).then(BTreeSet::new), ..Self::default() }
    }
}

impl RaftCore {
    /// Whether the log lacks entries after a repair, so that this replica does not count.
    pub(crate) fn is_repairing(&self) -> bool {
        self.repair.is_some()
    }

    /// Whether hellos are to say that the log is under repair. They make a leader forget the acknowledgements
    /// by which a loss is noticed, so they wait until the repair is durable.
    pub(crate) fn announces_repair(&self) -> bool {
        let begins = |repair: &Repair| repair.survey.is_some() && repair.write.is_some();
        self.repair.as_ref().is_some_and(|repair| !begins(repair))
    }

    /// Enters a repair after a loss of entries, term and vote.
    pub(super) fn begin_repair(&mut self, out: &mut Vec<Output>) {
        self.repair = Some(Repair { began_here: true, ..Repair::new(LogId::VOTE_LOST) });
        self.persist_repair(Some(LogId::VOTE_LOST), out);
        // Replies wait for it as hellos do.
        self.term_write = self.repair.as_ref().and_then(|repair| repair.write);
    }

    pub(super) fn survey(&self) -> Option<&BTreeSet<ReplicaId>> {
        self.repair.as_ref()?.survey.as_ref()
    }

    pub(super) fn survey_mut(&mut self) -> Option<&mut BTreeSet<ReplicaId>> {
        self.repair.as_mut()?.survey.as_mut()
    }

    /// The entry that a log under repair must reach, once it is known.
    #[cfg(test)]
    pub(crate) fn repair_floor(&self) -> Option<LogId> {
        let repair = self.repair.as_ref()?;
        (repair.floor.index > 0).then_some(repair.floor)
    }

    /// Whether the driver should request a read now, to learn the floor.
    pub(crate) fn needs_repair_floor(&self) -> bool {
        self.repair
            .as_ref()
            .is_some_and(|repair| repair.floor.index == 0 && repair.contact.control && repair.contact.data)
            && self.leader.is_some()
            && self.repair.as_ref().is_some_and(|repair| !repair.began_here || repair.contact.matched)
    }

    /// An append of the current leader continues the log.
    pub(super) fn note_matching_append(&mut self) {
        if let Some(repair) = &mut self.repair {
            repair.contact.matched = true;
        }
    }

    /// A message of the current leader arrived on a stream of this class.
    pub(super) fn note_leader_message(&mut self, leader: NodeId, class: Class) {
        let term = self.hard.term;
        let Some(repair) = &mut self.repair else {
            return;
        };
        if (repair.contact.term, repair.contact.leader) != (term, leader) {
            repair.contact = LeaderContact { term, leader, ..LeaderContact::default() };
        }
        match class {
            Class::Control => repair.contact.control = true,
            Class::Data => repair.contact.data = true,
            Class::Bulk => {}
        }
    }

    /// Read `id` is sent to the leader; later reads have higher numbers.
    pub(super) fn note_read_attempt(&mut self, id: u64) {
        if self.needs_repair_floor()
            && let Some(repair) = &mut self.repair
        {
            repair.contact.first_read.get_or_insert(id);
        }
    }

    /// The leader answered a read: its index is the floor, if none is known.
    pub(super) fn set_repair_floor(&mut self, leader: NodeId, reply: &ReadIndexReply, out: &mut Vec<Output>) {
        let Some(index) = reply.index.filter(|_| self.needs_repair_floor()) else {
            return;
        };
        let Some(repair) = &mut self.repair else {
            return;
        };
        let contact = repair.contact;
        let asked = contact.first_read.is_some_and(|first| first <= reply.id);
        if asked && (contact.term, contact.leader) == (reply.term, leader) {
            repair.floor = LogId::new(reply.term, index);
            if repair.survey.is_none() {
                self.persist_repair(Some(LogId::new(reply.term, index)), out);
            }
        }
    }

    fn persist_repair(&mut self, floor: Option<LogId>, out: &mut Vec<Output>) {
        let id = self.begin_write();
        if let Some(repair) = &mut self.repair {
            repair.write = Some(id);
            repair.ends = floor.is_none();
        }
        out.push(Output::Repair { id, floor });
    }

    /// Ends the repair once the floor and all entries up to it are durable here.
    pub(super) fn settle_repair(&mut self, out: &mut Vec<Output>) {
        let Some(repair) = &self.repair else {
            return;
        };
        let floor = repair.floor;
        let start = self.log.snapshot().index;
        let held = floor.index < start || self.log.term_at(floor.index) == Some(floor.term);
        let durable = floor.index <= self.durable;
        if floor.index > 0 && repair.write.is_none() && held && durable {
            if repair.survey.is_none() {
                self.persist_repair(None, out);
            } else if self.finish_survey(out) {
                self.repair = Some(Repair::new(floor));
                self.persist_repair(Some(floor), out);
            }
        }
    }

    /// The writes up to `id` are durable.
    pub(super) fn repair_written(&mut self, id: WriteId) {
        let Some(repair) = &mut self.repair else {
            return;
        };
        if repair.write.is_some_and(|write| write <= id) {
            repair.write = None;
            if repair.ends {
                self.repair = None;
            }
        }
    }

    pub(super) fn advise_repair(&mut self, out: &mut Vec<Output>) {
        let text = "the log of this replica is under repair: it does not vote until it has caught up \
                    with a leader, which the other voters must elect without it";
        self.advise(AdviceKind::Repair, text.to_owned(), out);
    }
}

impl Peer {
    /// Records the state that a peer reports, on a stream of its running process. Returns whether it
    /// counts towards quorums.
    pub(super) fn record_state(&mut self, state: ReplicaState) -> bool {
        let repairing = state == ReplicaState::Repairing;
        if repairing && !self.repairing {
            // The peer's earlier acknowledgements and promises are void.
            self.start_term(self.next, self.last_contact);
        }
        self.repairing = repairing;
        self.state = Some(state);
        !repairing
    }
}
