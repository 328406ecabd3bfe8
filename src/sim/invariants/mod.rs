//! The invariants, checked on what every disk and every message of the cluster shows.
//!
//! `observer` runs the checks after every step; `node_state` has those on the memory of one node.
//!
//! A failure begins with the name of its invariant. These are all of them, each with when or how it is checked:
//!
//! * `election_safety`: Each term has at most one leader (at every election).
//! * `single_vote`: A node votes once in a term, and its vote is durable (on the disks, at every election).
//! * `leader_append_only`: A leader only appends to its log (entry by entry).
//! * `log_matching`: Two logs with the same index and term have the same history (by a hash of each log up to each
//!   entry).
//! * `leader_completeness`: A leader has every committed entry (at every election).
//! * `committed_immutable`: A committed entry never changes (at every commit of every node, across restarts).
//! * `commit_rule`: A leader commits only by Raft's commit rule (on the disks of a quorum).
//! * `committed_durable`: No quorum lacks a committed entry (after each crash).
//! * `monotonic_state`, `index_order`: Term, commit index and applied index never fall, and applied ≤ commit ≤ last
//!   (after every turn).
//! * `state_machine_safety`: Entries are applied once and in order, and digests are equal at equal indexes (after every
//!   step of an applier).
//! * `quorum_overlap`: At most one configuration is uncommitted, and all quorums of two successive ones intersect (in
//!   the leader's log).
//! * `stale_messages`: Messages of older terms change nothing (in the small worlds).
//! * `read_consistency`: A local read shows a prefix of the log, never goes back, and includes what the node has
//!   answered, also if it forwarded the command (at local reads).
//! * `read_consistency`: A linearizable read shows everything that was acknowledged or shown before it began (at quorum
//!   and lease reads, with drifting clocks).
//! * `client_answers`: A command is in the log at most once, at the index that its answer names, and never if it was
//!   refused. It is committed if its error says that it was applied (for every client, at leaders and followers).
//! * `command_order`: Commands of one pipeline, connection or session, and a node's `submit`s, take effect in order. A
//!   `propose` stays behind earlier `submit`s, and a pipeline or a batch has no gaps. Outside those, a forwarded
//!   command may be passed if the leader changes or its outcome is unknown (at the end of each seed).
//! * `admission`: A leader appends no command behind more than 500 ms of work (in a quarter of the seeds, whose state
//!   machine is slow).
//! * `linearizability`: Histories of operations on registers are linearizable (by the two checkers).
//! * `client_answers`: A session's command takes effect once, and all its answers are equal (against a reference
//!   table). It does not take effect if each attempt was refused.
//! * `snapshot_integrity`: A whole snapshot reaches the log's start, with the right digest and configuration. Entries
//!   that a log has dropped are committed (whenever a disk is read).
//! * `snapshot_integrity`: A snapshot covers only durable entries, and stays while the log or a transfer needs it
//!   (before one is written or removed).
//! * `durable_promises`: Votes, acknowledgements and founding replies are durable when they are sent (on the sender's
//!   disk).
//! * `log_recovery`: A log opens with exactly its content, or is refused (whenever a log is opened).
//! * `bounded_memory`: Uncommitted bytes, bytes in flight, the applier's backlog and sessions stay within their limits
//!   (after every turn and every step of an applier).
//! * `no_panic`, `termination`: Nothing panics, and every call ends (one second after its deadline).
//! * `determinism`: A seed always gives the same run (by a hash of all events in a second run).
//! * `dialled_peers`: A node dials exactly the other members, or while it is blank the other founders (after every
//!   turn).
//! * `hello_facts`: A hello states the right founder, feature level and state of repair (after every turn).
//! * `leader_state`: A leader's reads, transfer, lease and proposals end with its term, and its count of bytes in
//!   flight is exact (after every turn).
//! * `verified_prefix`: What a follower has verified matches the log of its leader (after every turn).
//! * `match_index`: What a leader counts as stored at a peer is durable there (after every turn).
//! * `lease_safety`: A voter refuses votes while its leader's lease depends on it (after every turn, with drifting
//!   clocks).
//! * `no_leaks`: An idle node uses none of its budgets, and keeps no export and at most one snapshot (on the healed
//!   cluster).
//! * `status_consistency`: Status, lease, events, deadlines and snapshot transfers agree with the core and the log
//!   (after every turn).
//! * `divergence_detected`: A diverged state is found, and no correct replica stops (by changing one state, in a third
//!   of the seeds without snapshots).
//! * `poison_skipped`: A command that no state machine can apply is skipped, and all nodes continue (in a fifth of the
//!   seeds).
//! * `feature_level`: The feature level never falls, never exceeds what a replica supports, and rises once all support
//!   it (by upgrades and downgrades, in a third of the seeds). No large command or run is stored before its level, and
//!   a state has the level of the configuration at its applied index.
//! * `quorum_serves`: A quorum serves while the other nodes are down (after the faults).
//! * `changes_keep_quorum`: No change of members ends the quorum (with lost voters, in every second seed).
//! * `liveness`: The healed cluster serves, also at followers, on slow disks and on long links (at the end of each
//!   seed).
//! * `changes_finish`, `convergence`, `bounded_terms`: The healed cluster finishes changes of members and converges,
//!   within 20 terms (at the end of each seed).
//! * `stable_leader`: A slow cluster keeps its leader under load (in a quarter of the seeds).
//! * `slow_leader`: A slow leader notices that, and hands over only with the setting (in up to a fifth of the seeds).
//! * `stalled_leader`: A leader that has only its control connections is replaced, and the cluster serves (in every
//!   third seed).

pub(crate) mod disk_image;
pub(crate) mod node_state;
mod observer;
pub(crate) mod sessions;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::core::{AppendStatus, Configuration, Message, ReplicaState};
use crate::snapshot::SnapshotHead;
use crate::types::{LogId, LogIndex, NodeId, ReplicaId, Term};
use disk_image::{ChainEntry, Image};
pub(crate) use sessions::SESSION_LIMITS;
use sessions::SessionModel;

/// A committed entry.
#[derive(Clone, Copy, Debug)]
struct Committed {
    item: ChainEntry,
    /// The term in which it was first seen committed.
    in_term: Term,
    /// How many commands took effect up to here.
    position: u64,
}

/// Everything that was ever seen and must stay true through all crashes.
#[derive(Debug, Default)]
pub(crate) struct Invariants {
    leaders: BTreeMap<Term, ReplicaId>,
    votes: BTreeMap<(ReplicaId, Term), ReplicaId>,
    terms: BTreeMap<ReplicaId, Term>,
    /// Replicas that ran on an old copy of their directory.
    lost_votes: BTreeSet<ReplicaId>,
    /// The hash of the log up to each entry ever seen.
    entries: HashMap<(LogIndex, Term), u64>,
    committed: Vec<Committed>,
    digests: BTreeMap<LogIndex, u128>,
    /// The number of each proposed command, by the hash of its payload.
    commands: HashMap<u64, u64>,
    /// The position of each command among the committed commands.
    positions: HashMap<u64, u64>,
    /// Commands whose clients were told that they will never be applied.
    refused: HashMap<u64, String>,
    /// For each command of a session, the number of attempts that were not refused.
    attempts: HashMap<u64, u64>,
    /// Commands that no state machine can apply, by the hash of their payload.
    poison: BTreeSet<u64>,
    /// The state machine proposes commands of its own.
    own_commands: bool,
    /// The last image of lost directories, and of logs before a repair that has not ended: their
    /// promises still hold. `None` if the image is unknown.
    pub(crate) lost_replicas: Durable,
    /// Replicas whose state was corrupted on purpose.
    pub(crate) diverged: BTreeSet<ReplicaId>,
    /// The newest configuration that is committed, and its index.
    committed_configuration: Option<(LogIndex, Arc<Configuration>)>,
    /// Every configuration that some replica knew to be committed, by its index.
    configured: BTreeMap<LogIndex, Arc<Configuration>>,
    pub(crate) sessions: SessionModel,
}

/// What is durable at every replica; `None` where a lying disk makes it meaningless.
pub(crate) type Durable = BTreeMap<ReplicaId, Option<Arc<Image>>>;

fn check(holds: bool, what: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what()) }
}

impl Invariants {
    pub(crate) fn new(own_commands: bool) -> Self {
        Self { own_commands, ..Self::default() }
    }

    pub(crate) fn committed(&self) -> LogIndex {
        self.committed.len() as LogIndex
    }

    /// Term of the newest committed entry.
    pub(crate) fn committed_term(&self) -> Term {
        self.committed.last().map_or(0, |entry| entry.item.term)
    }

    pub(crate) fn elections(&self) -> u64 {
        self.leaders.len() as u64
    }

    pub(crate) fn highest_term(&self) -> Term {
        self.leaders.last_key_value().map_or(0, |(term, _)| *term)
    }

    pub(crate) fn mark_lost(&mut self, who: ReplicaId, image: Option<Arc<Image>>) {
        self.lost_replicas.entry(who).or_insert(image);
    }

    /// The log of `who` was repaired: a term known from lost entries only may be forgotten with them.
    pub(crate) fn mark_repaired(&mut self, who: ReplicaId, before: Option<Arc<Image>>) {
        self.terms.remove(&who);
        self.mark_lost(who, before);
    }

    /// The replica `who` was given an old copy of its directory. Its earlier votes still bind it.
    pub(crate) fn mark_vote_lost(&mut self, who: ReplicaId) {
        self.lost_votes.insert(who);
        self.mark_repaired(who, None);
    }

    /// A node crashed before the cluster's first entry was durable, so before any peer received it: it
    /// may bootstrap again, with another entry.
    pub(crate) fn forget_bootstrap(&mut self) {
        self.entries.remove(&(1, 1));
    }

    /// A client is about to propose this command.
    pub(crate) fn propose(&mut self, id: u64, payload: &[u8]) -> Result<(), String> {
        let hash = xxhash_rust::xxh3::xxh3_64(payload);
        let before = self.commands.insert(hash, id);
        check(before.is_none(), || format!("the workload encodes commands {before:?} and {id} alike"))
    }

    /// Registers a command that no state machine can apply: the cluster has to skip it.
    pub(crate) fn add_poison(&mut self, payload: &[u8]) {
        self.poison.insert(xxhash_rust::xxh3::xxh3_64(payload));
    }

    /// `log_matching`, for an entry that a log holds.
    pub(crate) fn check_entry(&mut self, who: ReplicaId, at: LogIndex, item: &ChainEntry) -> Result<(), String> {
        let known = *self.entries.entry((at, item.term)).or_insert(item.hash);
        check(known == item.hash, || format!("log_matching: {who} holds another history at {}.{at}", item.term))
    }

    /// `single_vote` and `monotonic_state`, for term and vote as read back from a disk.
    pub(crate) fn check_hard_state(&mut self, who: ReplicaId, image: &Image) -> Result<(), String> {
        let hard = image.hard;
        let term = self.terms.entry(who).or_default();
        check(hard.term >= *term, || {
            format!("monotonic_state: {who} forgot term {term} and is back in {}", hard.term)
        })?;
        *term = hard.term;
        if hard.voted_for.node == 0 {
            return Ok(());
        }
        let vote = *self.votes.entry((who, hard.term)).or_insert(hard.voted_for);
        // A replica that has lost its vote records it as spent by a vote for itself.
        let spent = hard.voted_for == who && self.lost_votes.contains(&who);
        check(vote == hard.voted_for || spent, || {
            format!("single_vote: {who} voted for {vote} and {} in term {}", hard.voted_for, hard.term)
        })
    }

    /// `election_safety` and `leader_completeness`, for a leader. Returns whether its term had no leader before.
    pub(crate) fn check_leader(
        &mut self,
        who: ReplicaId,
        term: Term,
        hash_at: impl Fn(LogIndex) -> Option<u64>,
    ) -> Result<bool, String> {
        let fresh = !self.leaders.contains_key(&term);
        let leader = *self.leaders.entry(term).or_insert(who);
        check(leader == who, || format!("election_safety: {leader} and {who} lead term {term}"))?;
        let older = self.committed.partition_point(|entry| entry.in_term < term);
        if let Some(entry) = older.checked_sub(1).and_then(|nth| self.committed.get(nth)) {
            check(hash_at(older as LogIndex) == Some(entry.item.hash), || {
                format!("leader_completeness: {who} leads term {term} without what was committed up to {older}")
            })?;
        }
        Ok(fresh)
    }

    /// `single_vote`: a leader's votes are on the disks of a quorum.
    pub(crate) fn check_votes(
        &mut self,
        who: ReplicaId,
        term: Term,
        configuration: &Arc<Configuration>,
        durable: &Durable,
    ) -> Result<(), String> {
        let voted = |voter: ReplicaId| match durable.get(&voter) {
            Some(Some(image)) => {
                let hard = image.hard;
                hard.term > term || hard.term == term && hard.voted_for == who
            }
            Some(None) => true,
            None => false,
        };
        check(configuration.is_quorum(voted), || {
            format!("single_vote: {who} leads term {term} without a durable quorum of votes")
        })
    }

    /// The newest configuration that is committed.
    pub(crate) fn committed_configuration(&self) -> Option<(LogIndex, Arc<Configuration>)> {
        self.committed_configuration.clone()
    }

    /// `quorum_overlap`, for the configurations in a leader's log, which has committed up to `commit`: at most
    /// one is not committed, and any two quorums of neighbours have a replica in common.
    pub(crate) fn check_configurations(
        &mut self,
        who: ReplicaId,
        commit: LogIndex,
        configurations: &[(LogIndex, Arc<Configuration>)],
    ) -> Result<(), String> {
        let open = configurations.iter().filter(|(index, _)| *index > commit);
        check(open.count() <= 1, || format!("quorum_overlap: {who} has more than one change under way"))?;

        for pair in configurations.windows(2) {
            let [(_, before), (index, after)] = pair else {
                continue;
            };
            let known = self.committed_configuration.as_ref().map_or(0, |(known, _)| *known);
            check(*index <= known || intersect(before, after), || {
                format!("quorum_overlap: quorums of the configurations at {index} and before do not intersect")
            })?;
        }

        let newest = configurations.iter().rev().find(|(index, _)| *index <= commit);
        if let Some((index, newest)) = newest
            && self.committed_configuration.as_ref().is_none_or(|(known, _)| known < index)
        {
            let level = |of: &Configuration| of.feature_level;
            let before = self.committed_configuration.as_ref().map_or(0, |(_, before)| level(before));
            self.committed_configuration = Some((*index, Arc::clone(newest)));
            check(level(newest) >= before, || format!("feature_level: the level falls from {before} at {index}"))?;
        }
        Ok(())
    }

    /// `snapshot_integrity`: a committed configuration is the same on all nodes, from a log or from a snapshot.
    pub(crate) fn check_configuration(
        &mut self,
        who: ReplicaId,
        at: LogIndex,
        configuration: &Arc<Configuration>,
    ) -> Result<(), String> {
        let known = self.configured.entry(at).or_insert_with(|| Arc::clone(configuration));
        check(known == configuration, || format!("snapshot_integrity: {who} has another configuration at {at}"))
    }

    /// `snapshot_integrity`: a snapshot has the digest and the members that the cluster had at its last entry.
    pub(crate) fn check_snapshot(&self, head: &SnapshotHead) -> Result<(), String> {
        let last = head.last;
        let term = self.item(last.index).map(|item| item.term);
        check(term == Some(last.term), || {
            format!("snapshot_integrity: a snapshot stands for {last}, which is not committed")
        })?;
        let digest = self.digests.get(&last.index);
        check(digest.is_none_or(|digest| *digest == head.digest), || {
            format!("snapshot_integrity: the snapshot of {last} has another digest than the cluster had")
        })?;
        let (index, payload) = &head.configuration;
        let newest = self.configured.range(..=last.index).next_back();
        let same = newest.is_none_or(|(at, known)| at == index && known.encode() == *payload);
        check(same, || {
            format!("snapshot_integrity: the snapshot of {last} has another configuration than the cluster had")
        })
    }

    /// The committed entries up to the start of a log.
    pub(crate) fn prefix(&self, start: LogId) -> Result<Vec<ChainEntry>, String> {
        let term = self.item(start.index).map(|item| item.term);
        check(term == Some(start.term), || {
            format!("snapshot_integrity: a log begins after {start}, which is not committed")
        })?;
        Ok(self.committed.iter().take(start.index as usize).map(|entry| entry.item).collect())
    }

    /// `committed_immutable`, for an entry that a node commits.
    pub(crate) fn commit(&mut self, who: ReplicaId, term: Term, at: LogIndex, item: &ChainEntry) -> Result<(), String> {
        if let Some(known) = self.committed.get((at as usize).saturating_sub(1)) {
            return check(known.item.hash == item.hash, || {
                format!("committed_immutable: {who} commits another entry {at}")
            });
        }

        let last = self.committed.last();
        let fell = last.is_some_and(|last| item.time_us < last.item.time_us);
        check(!fell, || format!("entry {at} is of an earlier log time than the one before"))?;

        let mut position = last.map_or(0, |entry| entry.position);
        let takes_effect = self.sessions.commit(at, item.time_us, item.session);
        let applies = |command: &u64| takes_effect && !self.poison.contains(command);
        if let Some(command) = item.command.filter(applies) {
            position += 1;
            self.commits_command(command, at, position)?;
        }
        self.committed.push(Committed { item: *item, in_term: term, position });
        Ok(())
    }

    fn commits_command(&mut self, command: u64, at: LogIndex, position: u64) -> Result<(), String> {
        let Some(&id) = self.commands.get(&command) else {
            if self.own_commands {
                return Ok(());
            }
            return Err(format!("client_answers: entry {at} is a command that no client proposed"));
        };
        let refused = self.refused.get(&id);
        check(refused.is_none(), || {
            format!("client_answers: command {id} is committed at {at}, its client was told: {refused:?}")
        })?;
        let before = self.positions.insert(id, position);
        check(before.is_none(), || format!("client_answers: command {id} takes effect a second time, at {at}"))
    }

    /// `commit_rule`, first half: a leader commits by counting only entries of its own term.
    pub(crate) fn check_commit_term(&self, who: ReplicaId, term: Term, at: LogIndex) -> Result<(), String> {
        let of = self.item(at).map(|item| item.term);
        check(of == Some(term), || format!("commit_rule: {who} commits {at} of term {of:?} in term {term}"))
    }

    /// `commit_rule`, second half: the committed entry is on the disks of a quorum.
    pub(crate) fn check_commit_durable(
        &self,
        who: ReplicaId,
        at: LogIndex,
        configuration: &Configuration,
        durable: &Durable,
    ) -> Result<(), String> {
        let hash = self.item(at).map(|item| item.hash);
        let holds = |voter: ReplicaId| match durable.get(&voter) {
            Some(Some(image)) => image.chain.hash_at(at) == hash,
            Some(None) => true,
            None => false,
        };
        check(configuration.is_quorum(holds), || {
            format!("commit_rule: {who} commits {at} and no quorum holds it durably")
        })
    }

    fn item(&self, at: LogIndex) -> Option<ChainEntry> {
        let entry = self.committed.get((at as usize).checked_sub(1)?)?;
        Some(entry.item)
    }

    /// `committed_durable`: the replicas that lack the last committed entry are no quorum. Lost replicas never vote
    /// again.
    pub(crate) fn check_survives(&self, durable: &Durable) -> Result<(), String> {
        let (Some((_, configuration)), Some(last)) = (&self.committed_configuration, self.committed.last()) else {
            return Ok(());
        };
        let at = self.committed();
        let lacks = |voter: ReplicaId| {
            let lost = self.lost_replicas.contains_key(&voter);
            let image = durable.get(&voter).and_then(Option::as_ref);
            !lost && image.is_some_and(|image| image.chain.hash_at(at) != Some(last.item.hash))
        };
        check(!configuration.is_quorum(lacks), || {
            format!("committed_durable: entry {at} is committed, and a quorum is left that lacks it")
        })
    }

    /// `index_order` and `state_machine_safety`, for the applied state of a node.
    pub(crate) fn check_applied(&mut self, who: ReplicaId, at: LogIndex, digest: u128) -> Result<(), String> {
        check(at <= self.committed(), || {
            format!("index_order: {who} has applied {at}, {} is committed", self.committed())
        })?;
        if self.diverged.contains(&who) {
            return Ok(());
        }
        let known = *self.digests.entry(at).or_insert(digest);
        check(known == digest, || format!("state_machine_safety: {who} has another digest at {at}"))
    }

    /// A digest that a replica remembers, of its own state or a quorum's, is the cluster's.
    pub(crate) fn check_digest(&self, who: ReplicaId, at: LogIndex, digest: u128) -> Result<(), String> {
        let known = self.digests.get(&at).filter(|_| at > 0);
        let right = known.is_none_or(|known| *known == digest);
        check(right || self.diverged.contains(&who), || {
            format!("{who} remembers another digest at {at} than the cluster had")
        })
    }

    /// The position of a command among the committed ones.
    pub(crate) fn position(&self, id: u64) -> Option<u64> {
        self.positions.get(&id).copied()
    }

    /// The term of the command at this position.
    pub(crate) fn term_of(&self, position: u64) -> Option<Term> {
        let nth = self.committed.partition_point(|entry| entry.position < position);
        self.committed.get(nth).map(|entry| entry.item.term)
    }

    /// How many committed commands took effect up to entry `at`.
    pub(crate) fn position_at(&self, at: LogIndex) -> u64 {
        let last = (at as usize).min(self.committed.len()).checked_sub(1);
        last.and_then(|nth| self.committed.get(nth)).map_or(0, |entry| entry.position)
    }

    /// `client_answers`, for an answered command. Returns its position among the commands.
    pub(crate) fn check_answer(&self, id: u64, floor: u64) -> Result<u64, String> {
        let Some(&position) = self.positions.get(&id) else {
            return Err(format!("client_answers: command {id} was answered and is not committed"));
        };
        check(position > floor, || {
            format!(
                "client_answers: command {id} was proposed after number {floor} was answered, and is number \
                 {position}: the history is not linearizable"
            )
        })?;
        Ok(position)
    }

    /// `client_answers`, for a command whose client was told that it will never be applied.
    pub(crate) fn refuse(&mut self, id: u64, why: String) -> Result<(), String> {
        check(!self.positions.contains_key(&id), || {
            format!("client_answers: command {id} is committed and its client was told: {why}")
        })?;
        self.refused.insert(id, why);
        Ok(())
    }

    /// A command of a session is sent, perhaps after all its earlier attempts were refused.
    pub(crate) fn attempt(&mut self, id: u64) {
        *self.attempts.entry(id).or_default() += 1;
        self.refused.remove(&id);
    }

    /// `client_answers`: a command of a session does not take effect if each attempt was refused.
    pub(crate) fn refuse_attempt(&mut self, id: u64, why: String) -> Result<(), String> {
        let left = self.attempts.entry(id).or_default();
        *left -= 1;
        if *left == 0 { self.refuse(id, why) } else { Ok(()) }
    }

    /// `durable_promises`: what a message promises is on the sender's disk; a replica under repair promises nothing.
    pub(crate) fn check_promise(
        &self,
        who: ReplicaId,
        to: NodeId,
        message: &Message,
        image: &Image,
    ) -> Result<(), String> {
        let hard = image.hard;
        check(!image.repairing || is_allowed_under_repair(message), || {
            format!("durable_promises: {who} counts while its log is under repair: {message:?}")
        })?;

        let term = match message {
            Message::PreVote(_) | Message::PreVoteReply(_) => return Ok(()),
            other => other.term(),
        };
        check(hard.term >= term, || {
            format!("durable_promises: {who} spoke in term {term}, its disk is in {}: {message:?}", hard.term)
        })?;

        match message {
            Message::VoteReply(reply) if reply.granted => {
                let kept = hard.term > term || hard.voted_for.node == to;
                check(kept, || format!("durable_promises: {who} gave node {to} a vote that is not durable"))
            }
            Message::AppendAck(ack) if ack.status == AppendStatus::Matched => {
                // In a newer term the entry may have been truncated.
                let kept = hard.term > term || image.chain.last() >= ack.match_index;
                check(kept, || {
                    let last = image.chain.last();
                    format!("durable_promises: {who} acknowledged {}, durable is {last}", ack.match_index)
                })
            }
            _ => Ok(()),
        }
    }
}

/// Whether a replica whose log is under repair may send this message.
fn is_allowed_under_repair(message: &Message) -> bool {
    let under_repair = |state| state == ReplicaState::Repairing;
    match message {
        Message::AppendAck(ack) => under_repair(ack.state),
        Message::HeartbeatReply(reply) => under_repair(reply.state),
        Message::VoteReply(reply) | Message::PreVoteReply(reply) => !reply.granted && under_repair(reply.state),
        Message::Vote(_) | Message::PreVote(_) => false,
        _ => true,
    }
}

/// Whether a message makes a promise that has to be durable.
pub(crate) fn is_promise(message: &Message) -> bool {
    match message {
        Message::VoteReply(reply) => reply.granted,
        Message::AppendAck(ack) => ack.status == AppendStatus::Matched,
        Message::Vote(_) | Message::FoundReply(_) => true,
        _ => false,
    }
}

/// Whether every quorum of one configuration shares a replica with every quorum of the other.
fn intersect(one: &Configuration, other: &Configuration) -> bool {
    let mut all: Vec<_> = one.members().chain(other.members()).map(|who| who.replica).collect();
    all.sort_unstable();
    all.dedup();
    (0..1_u32 << all.len().min(16)).all(|chosen| {
        let is_in = |who: ReplicaId| {
            let at = all.iter().position(|known| *known == who);
            at.is_some_and(|at| chosen >> at & 1 == 1)
        };
        !(one.is_quorum(is_in) && other.is_quorum(|who| !is_in(who)))
    })
}
