//! One core with scripted inputs, for rules that need an exact order of them.

use std::sync::Arc;

use super::audit;
use super::cores::{T_MAX, incarnation, settings};
use super::disk::Image;
use crate::core::{
    AppendAck, AppendEntries, AppendStatus, BootstrapMembers, Class, Configuration, EntrySummary, Event, Heartbeat,
    HeartbeatReply, Input, MemberInfo, Message, Output, PeerHello, Persist, RaftCore, Recovered, ReplicaState,
    Settings, VoteReason, VoteReply, VoteRequest,
};
use crate::types::{HardState, LogId, LogIndex, Micros, NodeId, ReplicaId, Term, WriteId};

/// After this time the next append is sent even if others are pending.
pub(crate) const PACED: Micros = 2_000;

/// Node `node` with its first data directory.
pub(crate) fn replica(node: NodeId) -> ReplicaId {
    ReplicaId::new(node, incarnation(node, 1))
}

/// The first `count` nodes as voters.
pub(crate) fn voters(count: usize) -> Arc<Configuration> {
    let member = |node| MemberInfo { replica: replica(node), ..MemberInfo::default() };
    Arc::new(Configuration {
        incoming: (1..=count as NodeId).map(member).collect(),
        feature_level: 1,
        ..Configuration::default()
    })
}

/// A log with these terms, the first entry a configuration of `count` voters, in term `term`.
pub(crate) fn image(count: usize, terms: &[Term], term: Term) -> Image {
    let mut image = Image {
        hard: HardState { term, voted_for: ReplicaId::default() },
        genesis: incarnation(1, 1),
        configurations: vec![(1, voters(count))],
        ..Image::default()
    };
    for term in terms {
        image.push(*term, u64::MAX);
    }
    image
}

/// A core and its outputs.
pub(crate) struct Script {
    pub(crate) core: RaftCore,
    pub(crate) now: Micros,
    pub(crate) out: Vec<Output>,
}

impl Script {
    /// Node `node` of `count`, with this log, long after its start.
    pub(crate) fn new(node: NodeId, count: usize, terms: &[Term], term: Term) -> Self {
        Self::open(node, &image(count, terms, term))
    }

    pub(crate) fn open(node: NodeId, image: &Image) -> Self {
        Self::with_settings(node, image, settings(node))
    }

    pub(crate) fn with_settings(node: NodeId, image: &Image, settings: Settings) -> Self {
        let members = BootstrapMembers::default();
        let core = RaftCore::new(replica(node), settings, image.recovered(), members, 0);
        Self::of(core)
    }

    /// Node `node` with this log, and these first members if the log is blank.
    pub(crate) fn start(node: NodeId, recovered: Recovered, members: BootstrapMembers) -> Self {
        let settings = settings(node);
        Self::of(RaftCore::new(replica(node), settings, recovered, members, 0))
    }

    fn of(core: RaftCore) -> Self {
        let (now, out) = (T_MAX, Vec::new());
        Self { core, now, out }
    }

    /// Node 1 of three, the leader of term 3, connected to both others in epoch 7. Its no-op, entry 3, is
    /// durable on no other node.
    pub(crate) fn leading() -> Self {
        let mut one = Self::new(1, 3, &[1, 2], 2);
        one.connect(2, 7);
        one.connect(3, 7);
        one.lead(2);
        one.sync();
        one
    }

    /// Everything written becomes durable.
    pub(crate) fn sync(&mut self) {
        let last = self.out.iter().rev().find_map(|output| match output {
            Output::Persist(write) => Some(write.id),
            _ => None,
        });
        if let Some(write) = last {
            self.durable(write);
        }
        self.settle();
    }

    /// `node` acknowledges the whole log.
    pub(crate) fn acked(&mut self, node: NodeId) {
        let append = self.last_append_to(node);
        let last = self.core.last().index;
        self.tell(node, Message::AppendAck(matched(node, append, last)));
        self.settle();
    }

    /// Feeds one input. Every append that follows is sent whole.
    pub(crate) fn feed(&mut self, input: Input) {
        let mut at = self.out.len();
        audit::step(&mut self.core, self.now, input, &mut self.out);
        while at < self.out.len() {
            if let Output::Replicate { to, append, last, .. } = &mut self.out[at] {
                append.count = (*last - append.prev.index.min(*last)) as u32;
                let (to, seq) = (*to, append.seq);
                let sent = Some((append.prev.index + u64::from(append.count), 100));
                let input = Input::Replicated { to, seq, sent };
                audit::step(&mut self.core, self.now, input, &mut self.out);
            }
            at += 1;
        }
    }

    pub(crate) fn tell(&mut self, from: NodeId, message: Message) {
        self.tell_as(replica(from), message);
    }

    pub(crate) fn tell_as(&mut self, from: ReplicaId, message: Message) {
        self.tell_with(from, message, EntrySummary::default());
    }

    pub(crate) fn tell_with(&mut self, from: ReplicaId, message: Message, entries: EntrySummary) {
        self.feed(Input::Message { from, message, entries });
    }

    /// An append from `from` of entries with these terms after `prev`, in epoch 1.
    pub(crate) fn append(&mut self, from: NodeId, term: Term, prev: LogId, terms: &[Term], commit: LogIndex) {
        let append =
            AppendEntries { term, epoch: 1, seq: 0, prev, commit, sent_at: self.now, count: terms.len() as u32 };
        let entries = summary(prev.index + 1, terms);
        self.tell_with(replica(from), Message::Append(append), entries);
    }

    pub(crate) fn durable(&mut self, id: WriteId) {
        self.feed(Input::Durable { id });
    }

    pub(crate) fn settle(&mut self) {
        self.feed(Input::Settle);
    }

    pub(crate) fn connect(&mut self, peer: NodeId, epoch: u64) {
        for class in [Class::Control, Class::Data] {
            self.feed(Input::PeerUp { peer: replica(peer), class, epoch, hello: PeerHello::default() });
        }
    }

    /// Lets the timer fire.
    pub(crate) fn time_out(&mut self) {
        self.now = self.now.max(self.core.deadline());
        self.feed(Input::Tick);
        let next = self.core.deadline();
        assert!(next > self.now, "the timer fires for ever at {next}");
    }

    /// Through pre-vote to a candidate whose own vote is under way; returns that write.
    pub(crate) fn campaign(&mut self, helper: NodeId) -> WriteId {
        self.time_out();
        let asked = self.last_request();
        self.tell(helper, Message::PreVoteReply(grant(helper, asked)));
        self.writes().last().expect("the own vote is written").id
    }

    /// Wins with the help of one voter.
    pub(crate) fn lead(&mut self, helper: NodeId) {
        let write = self.campaign(helper);
        self.durable(write);
        let asked = self.last_request();
        self.tell(helper, Message::VoteReply(grant(helper, asked)));
        assert!(self.core.is_leader(), "two of three are a quorum");
    }

    pub(crate) fn writes(&self) -> Vec<Persist> {
        let write = |output: &Output| match output {
            Output::Persist(persist) => Some(persist.clone()),
            _ => None,
        };
        self.out.iter().filter_map(write).collect()
    }

    pub(crate) fn sends(&self) -> Vec<(NodeId, Message, Option<WriteId>)> {
        let send = |output: &Output| match output {
            Output::Send { to, message, after } => Some((*to, *message, *after)),
            _ => None,
        };
        self.out.iter().filter_map(send).collect()
    }

    pub(crate) fn appends_to(&self, node: NodeId) -> Vec<AppendEntries> {
        let append = |output: &Output| match output {
            Output::Replicate { to, append, .. } if *to == node => Some(*append),
            _ => None,
        };
        self.out.iter().filter_map(append).collect()
    }

    pub(crate) fn last_append_to(&self, node: NodeId) -> AppendEntries {
        let last = self.out.iter().rev().find_map(|output| match output {
            Output::Replicate { to, append, .. } if *to == node => Some(*append),
            _ => None,
        });
        last.expect("an append")
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        let event = |output: &Output| match output {
            Output::Event(event) => Some(event.clone()),
            _ => None,
        };
        self.out.iter().filter_map(event).collect()
    }

    /// The request of the round going on.
    pub(crate) fn last_request(&self) -> VoteRequest {
        let request = |(_, message, _): &(NodeId, Message, Option<WriteId>)| match message {
            Message::PreVote(request) | Message::Vote(request) => Some(*request),
            _ => None,
        };
        self.sends().iter().rev().find_map(request).expect("a vote was requested")
    }

    pub(crate) fn last_vote_reply(&self) -> (VoteReply, Option<WriteId>) {
        match self.sends().last() {
            Some((_, Message::VoteReply(reply) | Message::PreVoteReply(reply), after)) => (*reply, *after),
            other => panic!("expected a vote reply, not {other:?}"),
        }
    }

    pub(crate) fn last_ack(&self) -> (AppendAck, Option<WriteId>) {
        match self.sends().last() {
            Some((_, Message::AppendAck(ack), after)) => (*ack, *after),
            other => panic!("expected an ack, not {other:?}"),
        }
    }

    /// The log as terms.
    pub(crate) fn terms(&self) -> Vec<Term> {
        (1..=self.core.last().index).filter_map(|at| self.core.term_at(at)).collect()
    }
}

pub(crate) fn summary(first: LogIndex, terms: &[Term]) -> EntrySummary {
    let mut runs: Vec<LogId> = Vec::new();
    for (term, index) in terms.iter().zip(first..) {
        if runs.last().is_none_or(|run| run.term != *term) {
            runs.push(LogId::new(*term, index));
        }
    }
    EntrySummary { first, count: terms.len() as u32, terms: runs, configurations: Vec::new(), fits: true }
}

pub(crate) fn grant(from: NodeId, asked: VoteRequest) -> VoteReply {
    VoteReply {
        term: asked.term,
        incarnation: incarnation(from, 1),
        round: asked.round,
        granted: true,
        reason: VoteReason::Granted,
        state: ReplicaState::Member,
    }
}

pub(crate) fn reject(from: NodeId, asked: VoteRequest, term: Term) -> VoteReply {
    VoteReply { term, granted: false, reason: VoteReason::StaleTerm, ..grant(from, asked) }
}

pub(crate) fn request(from: NodeId, term: Term, last: LogId) -> VoteRequest {
    VoteRequest { term, incarnation: incarnation(from, 1), round: 1, last, transfer: false }
}

/// What a follower answers to this append.
pub(crate) fn matched(from: NodeId, append: AppendEntries, index: LogIndex) -> AppendAck {
    AppendAck {
        term: append.term,
        incarnation: incarnation(from, 1),
        epoch: append.epoch,
        seq: append.seq,
        match_index: index,
        conflict: LogId::default(),
        sent_at: append.sent_at,
        status: AppendStatus::Matched,
        state: ReplicaState::Member,
    }
}

pub(crate) fn heartbeat(term: Term, commit: LogIndex) -> Heartbeat {
    Heartbeat { term, epoch: 1, seq: 0, commit, sent_at: 0, read_id: 0, digest_index: 0, digest: 0 }
}

pub(crate) fn beat_reply(from: NodeId, term: Term, epoch: u64) -> HeartbeatReply {
    HeartbeatReply {
        term,
        incarnation: incarnation(from, 1),
        epoch,
        seq: 0,
        sent_at: 0,
        read_id: 0,
        applied: 0,
        digest_index: 0,
        digest: 0,
        election_timeout_min_ms: 150,
        state: ReplicaState::Member,
    }
}
