//! The Raft protocol as a pure state machine, [`RaftCore`].
//!
//! The core has no clock, randomness, file or socket. Time and a seed are arguments; what it wants done is
//! returned. A driver connects it to a log, a network and a state machine, as [`crate::node`] does, and
//! a test drives it in virtual time.
//!
//! # Using it
//! Create it with what the log held ([`Recovered`]), then call [`RaftCore::step`] with the time and one
//! [`Input`] for each event, and [`Input::Settle`] after a burst of them. Each call appends [`Output`]s,
//! which the driver carries out in their order:
//!
//! * [`Output::Persist`]: write term, vote and entries to the log. Writes may be queued and synced
//!   together; [`Input::Durable`] reports the last write that is synced.
//! * [`Output::Send`]: send a message, but not before the write `after` is durable. This is what makes a
//!   vote or an acknowledgement safe.
//! * [`Output::Replicate`]: read entries from the log, send them, and report how many were sent with
//!   [`Input::Replicated`] before any other input. The core itself knows the terms of its entries only.
//! * [`Output::Commit`]: entries up to this index may be applied.
//! * [`Output::ReadReady`]: a linearizable read may be served once this index is applied.
//!
//! [`RaftCore::deadline`] says when [`Input::Tick`] is due. Time is monotonic, in microseconds.
//!
//! ```
//! use conveyor_raft::core::{BootstrapMembers, Input, Output, RaftCore, Recovered, Settings};
//! use conveyor_raft::types::{Incarnation, ReplicaId};
//!
//! let me = ReplicaId::new(1, Incarnation([1; 16]));
//! let members = BootstrapMembers { single: true, ..Default::default() };
//! let mut core = RaftCore::new(me, Settings::default(), Recovered::default(), members, 0);
//!
//! // A cluster of one: entry 1 is its configuration, entry 2 opens the term, entry 3 is ours.
//! let mut log = Vec::new();
//! let mut committed = 0;
//! while committed < 3 {
//!     let now = core.deadline();
//!     let mut outputs = Vec::new();
//!     core.step(now, Input::Tick, &mut outputs);
//!     if core.is_leader() && core.last().index == 2 {
//!         core.step(now, Input::Propose { count: 1 }, &mut outputs);
//!     }
//!     core.step(now, Input::Settle, &mut outputs);
//!     while !outputs.is_empty() {
//!         match outputs.remove(0) {
//!             Output::Persist(write) => {
//!                 let id = write.id;
//!                 log.push(write); // a real driver syncs it first
//!                 core.step(now, Input::Durable { id }, &mut outputs);
//!             }
//!             Output::Commit { index } => committed = index,
//!             _ => {}
//!         }
//!     }
//! }
//! assert!(core.is_leader());
//! ```
//!
//! # Where things are
//! * Elections: `election` decides votes; `stretch` and `latency` adapt timeouts to slow disks and links.
//! * Leadership: `handover` decides when a leader gives it up, and `transfer` moves it. `priority` finds a preferred
//!   voter, and `stalled_leader` a leader that cannot replicate or write.
//! * Replication: `leader` sends and commits, `follower` appends and acknowledges, `peer` and `window`
//!   track each follower, `snapshots` replaces a log that is too far behind, and `import` waits for a store.
//! * Reads: `reads` (ReadIndex) and `leader_lease`.
//! * Members: `bootstrap` creates a cluster, `membership` changes it by joint consensus, and
//!   `silent_voters` keeps a change from ending the quorum.
//! * Faults: `repair` (a log that lost entries), `lost_data` (an older copy of a directory), `quarantine`
//!   (a state machine that stopped), `digests` (states that differ), `advice` (what the operator is told).
//!
//! Sections cited are those of the Raft paper (extended version) unless the thesis is named.
#![forbid(unsafe_code)]

mod advice;
mod bootstrap;
mod change;
mod commit_notice;
mod configuration;
mod digests;
mod election;
mod features;
mod follower;
mod handover;
mod import;
mod interface;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod invariants;
mod latency;
mod leader;
mod leader_lease;
mod lost_data;
mod membership;
mod message;
mod observation;
mod peer;
mod priority;
mod quarantine;
mod reads;
mod repair;
mod resources;
mod silent_voters;
mod snapshots;
mod stalled_leader;
mod stretch;
#[cfg(test)]
mod tests;
mod transfer;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

pub use change::Change;
pub use configuration::{Configuration, ConfigurationError, MemberInfo, Promotion};
pub use interface::{
    AppendSource, BootstrapMembers, ChangeError, EntrySummary, Event, Fitness, Input, Output, PeerHello, Persist,
    Recovered, Settings, Slowness, SnapshotInput, SnapshotMark, TransferError,
};
pub use message::*;

use crate::types::AdviceKind;
use crate::types::random::Random;
use crate::types::{HardState, Incarnation, LogId, LogIndex, Micros, NodeId, ReplicaId, Term, TermRuns, WriteId};
#[cfg(feature = "grpc")]
pub(crate) use advice::REMOVED;
use bootstrap::Bootstrap;
pub(crate) use configuration::{FEATURES, LEVEL_5, READ_LEVEL};
use digests::Digests;
pub(crate) use digests::digests_conflict;
use election::Campaign;
pub(crate) use features::{Support, Unproven, Unsupported, Versions, join_offer, split_offer};
use handover::Handover;
pub(crate) use handover::SLOW_COOLDOWN;
pub(crate) use observation::Sending;
use peer::Peer;
use priority::Takeovers;
use reads::Reads;
use repair::Repair;
use snapshots::Snapshots;
use stretch::Stretch;
use transfer::Transfer;

/// The role of a node (section 5.1; pre-candidate: thesis, section 9.6).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RaftRole {
    /// Follows a leader or waits for one.
    #[default]
    Follower,
    /// Asks whether it would win, without starting a term.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Replicates its log to the others.
    Leader,
}

/// A leader's view of one peer, for status and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// A data stream is up.
    pub connected: bool,
    /// The peer durably holds the leader's log up to this index.
    pub match_index: LogIndex,
    /// Entry bytes sent and not acknowledged.
    pub inflight_bytes: usize,
    /// Time of the last reply in this term.
    pub last_contact: Micros,
    /// The last entry of the snapshot that is being sent to it, if any.
    pub snapshot: Option<LogIndex>,
}

/// The Raft protocol of one replica, which most applications do not need, since a [`RaftNode`](crate::RaftNode) drives
/// it.
///
/// The core is a pure state machine without clock, file or socket. Its inputs and outputs are in the
/// module `conveyor_raft::core`, which is left out of the documentation; its source explains how to drive it.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct RaftCore {
    /// This replica's id, which never changes.
    me: ReplicaId,
    /// The timeouts and limits, which are fixed at the start.
    settings: Settings,
    /// The only source of randomness. It is seeded from `settings`, so equal inputs give equal outputs.
    random: Random,
    /// The term never falls, and has at most one vote. Both may be ahead of the disk while `term_write` is set.
    hard: HardState,
    /// The incarnation that created the cluster. It is none until the first entry or snapshot arrives, and then stays.
    genesis: Incarnation,
    /// The terms of the entries, including those that are not durable yet. A leader never truncates it.
    log: TermRuns,
    /// The configurations by rising index: the one in force at the log's start, and those in the log. The last one is
    /// in force, committed or not. Each change of the last one is followed by `configuration_changed`.
    configurations: Vec<(LogIndex, Arc<Configuration>)>,
    /// The other members of the configuration in force, learners included. Only `configuration_changed` sets it.
    others: Arc<[ReplicaId]>,
    /// The role is `Leader` only after a quorum has voted for this replica in the current term.
    role: RaftRole,
    /// The leader of the current term, if it is known. It is this node while it leads, and none while it campaigns.
    leader: Option<NodeId>,
    /// The last round of requests for pre-votes or votes. Only replies to that round count.
    campaign: Campaign,
    /// The evidence for longer election timeouts. A new collection begins whenever a leader is known.
    stretch: Stretch,
    /// The progress of creating the cluster. None of it is stored.
    bootstrap: Bootstrap,
    /// What the operator was told last. It is not stored.
    last_advice: Option<(AdviceKind, String)>,
    /// The nodes that have connected or were led, members or not; none is ever removed. A leader has one for each of
    /// `others`, whose `match_index` lies within its log. In other roles only what concerns the streams is current.
    peers: BTreeMap<NodeId, Peer>,
    /// The reads that wait for a quorum. Only a leader accepts any, and it drops them when it steps down.
    reads: Reads,
    /// The transfers of leadership in this term. It is reset when this replica begins to lead and when it steps down.
    transfer: Transfer,
    /// What decides whether a leader hands over. Its cooldowns outlast the term, and the voters' reports do not.
    handover: Handover,
    /// The attempts of voters with a higher priority to take the lead. The counts outlast the term.
    takeovers: Takeovers,
    /// The snapshot that can be sent, and at most one that is being installed. Appends are refused during an install.
    snapshots: Snapshots,
    /// The recent digests of the own state and of a quorum's. A binding conflict between the two fails this replica.
    digests: Digests,
    /// Set until the end of a repair is durable. Meanwhile this replica does not vote, campaign or count for a quorum.
    repair: Option<Repair>,
    /// The highest index that the leader of that term is known to count this replica for. Within a term it never
    /// falls. While that term is current, a log that lacks an entry up to it has lost data.
    acknowledged: LogId,
    /// The highest index known to be committed. It never falls, and no entry up to it is truncated. A leader raises it
    /// only to an entry of its own term, and a follower only up to `verified`.
    commit: LogIndex,
    /// What the driver has reported as applied, or the end of a later snapshot that was installed. It never falls.
    applied: LogIndex,
    /// Whether the store is importing the snapshot that ends at `applied`. A report of at least that index ends it.
    is_importing: bool,
    /// The log is durable up to here, which is at most its last index. A leader counts itself only this far. It falls
    /// only when entries are truncated or a snapshot replaces the log.
    durable: LogIndex,
    /// The log equals the current leader's up to here, which is at most its last index. Each term begins with 0.
    verified: LogIndex,
    /// The writes that are not durable yet, by rising id, with the log's last index after each. That index is lowered
    /// when entries are dropped, so that an old write never makes their replacements count as durable.
    writes: VecDeque<(WriteId, LogIndex)>,
    /// The id of the next write, which is above all earlier ones.
    next_write: WriteId,
    /// The newest of `writes` that stores term and vote, or the start of a repair. Requests for votes and replies wait
    /// for it.
    term_write: Option<WriteId>,
    /// When the election timer runs out. It has no meaning while this replica leads, and is drawn anew at a step down.
    election_deadline: Micros,
    /// When a leader sends its next heartbeats, or the founder repeats its step of the bootstrap. A leader that misses
    /// it by more than the longest election timeout was paused, and steps down.
    heartbeat_due: Micros,
    /// Votes are refused until then, except in a transfer: a leader was heard from, or may exist after a restart. It
    /// never falls, since leases rest on it.
    sticky_until: Micros,
    /// A promise from before the start may last until then. It is longer than a timeout if the settings have changed.
    /// No earlier timeout begins a campaign, unless this replica is a quorum alone.
    promised_until: Micros,
    /// When the clock was last found to have missed some time. Heartbeats sent until then grant no lease.
    clock_jumped_at: Option<Micros>,
    /// The disk has not answered for an election timeout. Meanwhile no timeout or transfer begins a campaign.
    disk_stalls: bool,
    /// When `disk_stalls` was last reported. It is used only during a stall.
    stall_reported_at: Micros,
    /// The log has no room for an entry that the core itself appends, so the core appends none and wins no election.
    lacks_reserve: bool,
    /// The log cannot take the commands of clients, so this replica accepts no transfer of leadership.
    out_of_room: bool,
    /// The state machine stopped at this entry. It is never cleared, and the replica still votes and stores entries.
    quarantined: Option<LogIndex>,
    /// Once it is set it stays so, and `step` ignores every input.
    failed: bool,
}

impl RaftCore {
    /// Starts a replica at time `now` with what its log held.
    pub fn new(
        me: ReplicaId,
        settings: Settings,
        recovered: Recovered,
        bootstrap: BootstrapMembers,
        now: Micros,
    ) -> Self {
        let fresh = recovered.last.index == 0 && recovered.hard_state.term == 0;
        // Snapshots hold committed entries only.
        let applied = recovered.stored.map_or(recovered.snapshot.index, |mark| mark.last.index);
        let mut core = Self {
            me,
            random: Random::new(settings.seed),
            hard: recovered.hard_state,
            genesis: recovered.genesis,
            log: TermRuns::new(recovered.snapshot, recovered.last.index, recovered.terms),
            configurations: recovered.configurations,
            others: Arc::default(),
            role: RaftRole::Follower,
            leader: None,
            campaign: Campaign::default(),
            stretch: Stretch::default(),
            bootstrap: Bootstrap::new(bootstrap),
            last_advice: None,
            peers: BTreeMap::new(),
            reads: Reads::default(),
            transfer: Transfer::default(),
            handover: Handover::default(),
            takeovers: Takeovers::default(),
            snapshots: Snapshots::new(recovered.stored),
            digests: Digests::default(),
            repair: recovered.repairing.map(Repair::new),
            acknowledged: LogId::default(),
            commit: applied,
            applied,
            is_importing: false,
            durable: recovered.last.index,
            verified: 0,
            writes: VecDeque::new(),
            next_write: 1,
            term_write: None,
            election_deadline: 0,
            heartbeat_due: 0,
            sticky_until: if fresh {
                0
            } else {
                now + settings.election_timeout_max.max(recovered.told_election_timeout)
            },
            promised_until: now + recovered.told_election_timeout,
            clock_jumped_at: None,
            disk_stalls: false,
            stall_reported_at: 0,
            lacks_reserve: false,
            out_of_room: false,
            quarantined: None,
            failed: false,
            settings,
        };

        core.configuration_changed();
        core.restart_election_timer(now);
        core
    }

    /// Takes over a commit index that the log of an earlier process proves. To be called before the first step.
    pub(crate) fn recover_commit(&mut self, commit: LogIndex) {
        if self.repair.is_some() {
            return;
        }
        self.commit = self.commit.max(commit.min(self.log.last().index));

        // A sole voter acknowledges an entry as soon as it is durable, before any later write can record that.
        if self.is_log_committed_alone() {
            self.commit = self.log.last().index;
        }
    }

    /// Lets a test change a running replica, as a restart with other settings would.
    #[cfg(test)]
    pub(crate) fn settings_mut(&mut self) -> &mut Settings {
        &mut self.settings
    }

    /// Whether this node is the only voter, and no other leader can ever replace an entry of its log.
    fn is_log_committed_alone(&self) -> bool {
        let committed_at = self.committed_configuration().map_or(0, |(index, _)| *index);
        let mut may_be_in_force = self.configurations.iter().filter(|(index, _)| *index >= committed_at);
        let has_no_rival = may_be_in_force.all(|(_, members)| members.is_quorum(|who| who == self.me));
        // Otherwise a former voter may lead again, and only an entry of the present term is safe (section 5.4.2).
        self.is_quorum_alone() && (has_no_rival || self.log.last().term == self.hard.term)
    }

    /// Handles one input at time `now` and appends the resulting outputs to `out`.
    ///
    /// A burst of inputs ends with one [`Input::Settle`], which commits and replicates for all of them,
    /// so that batches form under load.
    pub fn step(&mut self, now: Micros, input: Input, out: &mut Vec<Output>) {
        if self.failed {
            return;
        }

        match input {
            Input::Tick => self.tick(now, out),
            Input::Message { from, message, entries } => {
                self.receive(now, from, message, entries, out);
            }
            Input::PeerUp { peer, class, epoch, hello } => {
                self.peers.entry(peer.node).or_default().link_up(peer, class, epoch, hello);
                self.on_link_up(now, peer, class, out);
            }
            Input::PeerDown { node, class, epoch } => {
                if let Some(peer) = self.peers.get_mut(&node) {
                    peer.link_down(class, epoch);
                }
            }
            Input::Writable { node, epoch } => {
                if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.data == Some(epoch)) {
                    peer.refused = false;
                }
            }
            Input::GetsThrough { node, epoch } => self.on_transport_progress(now, node, epoch),
            Input::Propose { count } => self.propose(count, out),
            Input::Replicated { to, seq, sent } => self.replicated(now, to, seq, sent, out),
            Input::Durable { id } => self.on_durable(now, id, out),
            Input::Read { id } => self.read(id, out),
            Input::HandOver { to } => self.begin_transfer(now, to, out),
            Input::Change { expected, changes } => self.change(now, expected, &changes, out),
            Input::DiskStalls(stalls) => self.on_disk_stalls(now, stalls, out),
            Input::NoRoom(lacks) => self.lacks_reserve = lacks,
            Input::OutOfRoom(is_out) => self.out_of_room = is_out,
            Input::Slowness(slowness) => self.handover.slowness = slowness,
            Input::RoomOf(node, has_room) => self.note_room(now, node, has_room),
            Input::FitnessOf(node, fitness) => self.note_fitness(now, node, fitness),
            Input::Abstain(why) => self.abstain(why),
            Input::Snapshot(input) => self.on_snapshot_input(input, out),
            Input::Applied { index } => self.on_applied(index),
            Input::Digest { index, digest } => self.note_digest(now, index, digest, out),
            Input::Settle => {
                self.settle_repair(out);
                self.settle(now, out);
            }
            Input::Quarantine { index } => self.quarantine(now, index),
            Input::Fail { reason } => self.fail(reason, out),
        }
    }

    /// When [`Input::Tick`] is due; `Micros::MAX` once the replica has failed.
    pub fn deadline(&self) -> Micros {
        match self.role {
            _ if self.failed => Micros::MAX,
            RaftRole::Leader => self.leader_deadline(),
            _ if self.drives_bootstrap() => self.heartbeat_due.min(self.election_deadline),
            _ => self.election_deadline,
        }
    }

    fn tick(&mut self, now: Micros, out: &mut Vec<Output>) {
        self.tick_bootstrap(now, out);
        match self.role {
            RaftRole::Leader => self.tick_leader(now, out),
            _ if now >= self.election_deadline => self.election_timeout(now, out),
            _ => {}
        }
    }

    fn receive(
        &mut self,
        now: Micros,
        from: ReplicaId,
        message: Message,
        entries: EntrySummary,
        out: &mut Vec<Output>,
    ) {
        match message {
            Message::Append(append) => self.on_append(now, from, append, entries, out),
            Message::AppendAck(ack) => self.on_append_ack(now, from, ack, out),
            Message::Heartbeat(heartbeat) => self.on_heartbeat(now, from, heartbeat, out),
            Message::HeartbeatReply(reply) => self.on_heartbeat_reply(now, from, reply, out),
            Message::ReadIndex(ask) => self.on_read_index(from, ask, out),
            Message::ReadIndexReply(reply) => self.on_read_index_reply(now, from, reply, out),
            Message::TimeoutNow(urge) => self.on_timeout_now(now, from, urge, out),
            Message::TimeoutNowReply(reply) => self.on_timeout_now_reply(now, from, reply, out),
            Message::PreVote(request) => self.on_pre_vote(now, from, request, out),
            Message::PreVoteReply(reply) => self.on_pre_vote_reply(now, from, reply, out),
            Message::Vote(request) => self.on_vote(now, from, request, out),
            Message::VoteReply(reply) => self.on_vote_reply(now, from, reply, out),
            Message::Found(found) => self.on_found(from, found, entries, out),
            Message::FoundReply(reply) => self.on_found_reply(now, from, reply, out),
            Message::SnapshotOffer(offer) => self.on_snapshot_offer(now, from, offer, out),
            Message::SnapshotChunk(chunk) => self.on_snapshot_chunk(now, from, chunk, out),
            Message::SnapshotAck(ack) => self.on_snapshot_ack(now, from, ack, out),
        }
    }

    /// A control stream came up: repeats the vote request or heartbeat that it missed.
    fn on_link_up(&mut self, now: Micros, peer: ReplicaId, class: Class, out: &mut Vec<Output>) {
        if class != Class::Control {
            return;
        }
        match self.role {
            RaftRole::PreCandidate | RaftRole::Candidate => self.request_vote(peer.node, out),
            RaftRole::Leader => self.send_heartbeat(now, peer.node, out),
            RaftRole::Follower => self.bootstrap_link_up(now, peer, out),
        }
    }

    // ---- writes ----

    /// Numbers a write after which the log ends where it ends now.
    fn begin_write(&mut self) -> WriteId {
        let id = self.next_write;
        self.next_write += 1;
        self.writes.push_back((id, self.log.last().index));
        id
    }

    fn persist(&mut self, out: &mut Vec<Output>, write: impl FnOnce(&mut Persist)) -> WriteId {
        let id = self.begin_write();
        let mut persist = Persist {
            id,
            hard_state: None,
            genesis: None,
            truncate_from: None,
            term: self.hard.term,
            append: AppendSource::None,
        };
        write(&mut persist);
        if persist.hard_state.is_some() {
            self.term_write = Some(id);
        }
        out.push(Output::Persist(persist));
        id
    }

    fn on_durable(&mut self, now: Micros, id: WriteId, out: &mut Vec<Output>) {
        while let Some(&(write, last)) = self.writes.front().filter(|(write, _)| *write <= id) {
            self.durable = self.durable.max(last);
            self.writes.pop_front();
            if self.term_write == Some(write) {
                self.term_write = None;
            }
        }
        self.repair_written(id);
        self.time_from_durable_vote(now);
        self.own_vote_durable(now, out);
        self.first_entry_durable(now, out);
    }

    /// The pending write after which everything up to `index` and the current term are durable.
    fn write_covering(&self, index: LogIndex) -> Option<WriteId> {
        let entries = if index <= self.durable {
            None
        } else {
            self.writes.iter().find(|(_, last)| *last >= index).map(|(id, _)| *id)
        };
        entries.max(self.term_write)
    }

    /// Drops the entries from `from` on. Pending writes no longer make them durable.
    fn truncate(&mut self, from: LogIndex, out: &mut Vec<Output>) {
        self.log.truncate(from);
        self.durable = self.durable.min(from - 1);
        for (_, last) in &mut self.writes {
            *last = (*last).min(from - 1);
        }
        let before = self.configurations.len();
        self.configurations.retain(|(index, _)| *index < from);
        self.configuration_changed();
        out.push(Output::Event(Event::Truncated { from }));
        if self.configurations.len() < before
            && let Some((index, configuration)) = self.configurations.last().cloned()
        {
            out.push(Output::Event(Event::Configured { index, configuration }));
        }
    }

    fn adopt_configuration(&mut self, index: LogIndex, configuration: Arc<Configuration>, out: &mut Vec<Output>) {
        let before = self.others();
        self.configurations.push((index, Arc::clone(&configuration)));
        self.configuration_changed();
        if self.role == RaftRole::Leader {
            self.track_new_members(&before);
        }
        out.push(Output::Event(Event::Configured { index, configuration }));
    }

    // ---- terms and failure ----

    /// Enters a newer term as a follower without a vote.
    fn enter_term(&mut self, now: Micros, term: Term, out: &mut Vec<Output>) {
        debug_assert!(term > self.hard.term);
        self.step_down(now, "a newer term", out);
        self.hard = HardState { term, voted_for: ReplicaId::default() };
        self.leader = None;
        self.verified = 0;
        let hard = self.hard;
        self.persist(out, |write| write.hard_state = Some(hard));
    }

    /// Becomes a follower in the same term and keeps its vote.
    fn step_down(&mut self, now: Micros, why: &'static str, out: &mut Vec<Output>) {
        if self.role == RaftRole::Leader {
            out.push(Output::Event(Event::SteppedDown { term: self.hard.term, why }));
            self.leader = None;
            self.transfer = Transfer::default();
            self.drop_reads(out);
        }
        if self.role != RaftRole::Follower {
            self.role = RaftRole::Follower;
            self.restart_election_timer(now);
        }
    }

    fn fail(&mut self, reason: String, out: &mut Vec<Output>) {
        if self.role == RaftRole::Leader {
            let why = "the replica failed";
            out.push(Output::Event(Event::SteppedDown { term: self.hard.term, why }));
        }
        self.role = RaftRole::Follower;
        self.leader = None;
        self.failed = true;
        out.push(Output::Event(Event::Fatal(reason)));
    }

    /// Draws a new timeout for every attempt, so that two candidates do not split the vote again and again.
    fn restart_election_timer(&mut self, now: Micros) {
        let min = self.settings.election_timeout_min;
        let max = self.settings.election_timeout_max;
        self.election_deadline = now + self.random.between(min, max) + self.campaign_delay();
    }

    fn advance_commit(&mut self, to: LogIndex, out: &mut Vec<Output>) {
        if to > self.commit {
            self.commit = to;
            out.push(Output::Commit { index: to });
        }
    }

    // ---- state ----

    /// This replica's id.
    pub fn me(&self) -> ReplicaId {
        self.me
    }

    /// Returns the role of this replica.
    pub fn role(&self) -> RaftRole {
        self.role
    }

    /// Whether it is the leader, so that [`Input::Propose`] is allowed.
    pub fn is_leader(&self) -> bool {
        self.role == RaftRole::Leader
    }

    /// The leader of the current term, if it is known.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.hard.term
    }

    /// Term and vote.
    pub fn hard_state(&self) -> HardState {
        self.hard
    }

    /// The incarnation that created the cluster; none while blank.
    pub fn genesis(&self) -> Incarnation {
        self.genesis
    }

    /// The last entry.
    pub fn last(&self) -> LogId {
        self.log.last()
    }

    /// Term of the entry at `index`, if the log has it.
    pub(crate) fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term_at(index)
    }

    /// Highest index that the state machine has applied, as far as reported.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Highest index known committed.
    pub fn commit(&self) -> LogIndex {
        self.commit
    }

    /// Highest own entry known durable.
    pub fn durable(&self) -> LogIndex {
        self.durable
    }

    /// Whether the log has no room for the core's own entries; see [`Input::NoRoom`].
    pub(crate) fn lacks_reserve(&self) -> bool {
        self.lacks_reserve
    }

    /// A write that waits for longer than this means that the disk has stalled, microseconds.
    pub(crate) fn stall_limit(&self) -> Micros {
        self.settings.election_timeout_max
    }

    /// Interval of a leader's heartbeats, microseconds.
    pub(crate) fn heartbeat_interval(&self) -> Micros {
        self.settings.heartbeat_interval
    }

    /// Whether it has failed and takes no further part.
    pub fn failed(&self) -> bool {
        self.failed
    }

    /// The configuration in force: the last one in the log, committed or not.
    pub fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.configurations.last().map(|(_, configuration)| configuration)
    }

    /// Index of the configuration in force; 0 while there is none.
    pub(crate) fn configured_at(&self) -> LogIndex {
        self.configurations.last().map_or(0, |(index, _)| *index)
    }

    /// All configurations in the log, by index.
    pub(crate) fn configurations(&self) -> &[(LogIndex, Arc<Configuration>)] {
        &self.configurations
    }

    /// Whether the log holds no configuration.
    pub fn is_blank(&self) -> bool {
        self.configurations.is_empty()
    }

    /// The leader's view of a peer.
    pub fn peer(&self, node: NodeId) -> Option<PeerProgress> {
        self.peers.get(&node).map(|peer| PeerProgress {
            connected: peer.data.is_some(),
            match_index: peer.match_index,
            inflight_bytes: peer.window.bytes(),
            last_contact: peer.last_contact,
            snapshot: peer.snapshot_sent().map(|mark| mark.last.index),
        })
    }

    fn state(&self) -> ReplicaState {
        if self.is_repairing() {
            ReplicaState::Repairing
        } else if self.is_blank() {
            ReplicaState::Blank
        } else if self.quarantined.is_some() {
            ReplicaState::Quarantined
        } else {
            ReplicaState::Member
        }
    }

    fn others(&self) -> Arc<[ReplicaId]> {
        Arc::clone(&self.others)
    }

    fn configuration_changed(&mut self) {
        let members = self.configurations.last().map(|(_, configuration)| {
            configuration.members().map(|member| member.replica).filter(|who| *who != self.me).collect()
        });
        self.others = members.unwrap_or_default();
        // Lease promises were made under another configuration.
        self.void_leases();
    }

    /// The progress of a member, for everything that is counted towards a quorum. None if the peer
    /// answers as another incarnation or has lost entries.
    fn counted_peer(&self, who: ReplicaId) -> Option<&Peer> {
        let peer = self.peers.get(&who.node);
        peer.filter(|peer| peer.answered == Some(who) && !peer.repairing)
    }

    /// The progress of a member that has answered within an election timeout.
    fn active_peer(&self, now: Micros, who: ReplicaId) -> Option<&Peer> {
        let horizon = now.saturating_sub(self.settings.election_timeout_min);
        self.counted_peer(who).filter(|peer| peer.last_contact >= horizon)
    }

    /// Whether this replica and the peers for which `has` is true are a quorum.
    fn is_quorum_with(&self, has: impl Fn(&Peer) -> bool) -> bool {
        self.quorum_value(1, |peer| u64::from(has(peer))) == 1
    }

    /// The highest value that a quorum has reached, where `own` is that of this replica.
    fn quorum_value(&self, own: u64, reached: impl Fn(&Peer) -> u64) -> u64 {
        self.configuration().map_or(0, |configuration| {
            configuration.quorum_index(
                |who| {
                    if who == self.me { own } else { self.counted_peer(who).map_or(0, &reached) }
                },
            )
        })
    }

    fn is_voter(&self) -> bool {
        self.configuration().is_some_and(|configuration| configuration.is_voter(self.me))
    }

    fn send(&self, to: NodeId, message: Message, after: Option<WriteId>, out: &mut Vec<Output>) {
        out.push(Output::Send { to, message, after });
    }

    /// Sends a message once the current term and vote are durable.
    fn reply(&self, to: NodeId, message: Message, out: &mut Vec<Output>) {
        self.send(to, message, self.term_write, out);
    }
}
