//! Whether this node keeps up with its cluster, and which followers of a leader do not.

use std::collections::BTreeMap;

use prost::Message as _;

use super::follower_log::FollowerLine;
use super::lag::Lag;
use super::repeated_query::RepeatedQuery;
use super::subject::{Observation, Subject};
use crate::core::{Message, PeerProgress, RaftCore};
use crate::network::{Forward, LinkQuality};
use crate::node::facts::Facts;
use crate::node::status::Stale;
use crate::proto::StatusResponse;
use crate::types::{AdviceKind, LogIndex, Micros, NodeId, Timeouts};
use crate::wal::Medium;
use crate::wire::query::STATUS_QUERY;

/// Election timeouts without a leader after which the node is stale, and the shortest such time.
const LEADERLESS_TIMEOUTS: Timeouts = Timeouts(5);
const MIN_LEADERLESS: Micros = 3_000_000;
/// Election timeouts after which a member that is silent, or lacks entries and gets none, has stalled,
/// and the shortest such time.
const STALL_TIMEOUTS: Timeouts = Timeouts(10);
const MIN_STALL: Micros = 5_000_000;
/// The [lag](Lag) at which a node is behind, unless an election timeout is longer.
const MAX_LAG: Micros = 5_000_000;
/// How often a follower asks for the leader's commit index. Heartbeats carry only what the follower has acknowledged,
/// and appends may be late or missing.
const ASK_INTERVAL: Micros = 2_000_000;

/// Measures the lag of this node, and how long each follower of a leader has made no progress.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// A leader was heard since the last look.
    heard: bool,
    heard_at: Micros,
    leaderless_for: Micros,
    /// The last look at which there was a leader.
    led_at: Micros,
    /// The highest commit index that a leader has named.
    known_commit: LogIndex,
    /// The time since the leader was last asked for it.
    unasked_for: Micros,
    lag: Lag,
    /// The last entry at the last look.
    last_index: LogIndex,
    /// One bit for each recent look, which is set if an entry had waited for its sync since the look before.
    disk_waits: u32,
    leader_status: RepeatedQuery,
    /// The leader's view of the other members.
    followers: BTreeMap<NodeId, Follower>,
    /// The lines about the members that this node has led. Their limits outlast a term.
    follower_logs: BTreeMap<NodeId, Subject<FollowerLine>>,
    /// Chunks of snapshots that were sent until the last look.
    chunks_sent: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    match_index: LogIndex,
    stalled_for: Micros,
}

impl Progress {
    pub(crate) fn note_commit(&mut self, index: LogIndex) {
        self.known_commit = self.known_commit.max(index);
    }

    /// Notes a message of the current term. Only its leader sends appends and heartbeats.
    pub(crate) fn note_message(&mut self, now: Micros, message: &Message) {
        match message {
            Message::Append(append) => self.note_commit(append.commit),
            Message::Heartbeat(_) => {}
            _ => return,
        }
        self.heard = true;
        self.heard_at = now;
    }

    /// Returns when this node last heard a leader other than itself.
    pub(super) fn heard_leader_at(&self) -> Micros {
        self.heard_at
    }

    /// Returns how long a follower of this leader has been silent, or has lacked entries and received none.
    pub(crate) fn follower_stalled_for(&self, node: NodeId) -> Micros {
        self.followers.get(&node).map_or(0, |follower| follower.stalled_for)
    }

    fn staleness(&self, core: &RaftCore, is_behind: bool) -> Option<Stale> {
        if self.leaderless_for >= longest_election(core) {
            Some(Stale::NoLeader)
        } else {
            is_behind.then_some(Stale::Behind)
        }
    }

    /// Notes each follower that begins or ends a stall. Returns a sentence about each stalled one that still answers:
    /// the status shows the others as unreachable. It has other sentences for the `recipients` of an export.
    fn stalled_followers(
        &mut self,
        core: &RaftCore,
        chunks: u64,
        recipients: &[NodeId],
        now: Micros,
        elapsed: Micros,
    ) -> Vec<String> {
        let look = Observation::of(core, now);
        let last = core.last().index;
        let limit = MIN_STALL.max(STALL_TIMEOUTS * core.stall_limit());
        let sends_chunks = std::mem::replace(&mut self.chunks_sent, chunks) != chunks;

        let before = std::mem::take(&mut self.followers);
        let mut stalls = Vec::new();
        for (follower, peer) in followers(core) {
            let known = before.get(&follower).copied().unwrap_or_default();
            let match_index = peer.match_index;
            let advances = match_index != known.match_index || peer.snapshot.is_some() && sends_chunks;
            // Without writes, a dead member lacks no entry.
            let answers = now.saturating_sub(peer.last_contact) <= core.stall_limit();
            let stalled_for = if advances || match_index >= last && answers { 0 } else { known.stalled_for + elapsed };
            let seen = Follower { match_index, stalled_for };
            self.followers.insert(follower, seen);

            if answers && recipients.contains(&follower) {
                continue;
            }
            let log = self.follower_logs.entry(follower).or_default();
            if stalled_for == 0 {
                log.clear(look, FollowerLine::Advances);
            } else if stalled_for < limit {
                // A new term counts from zero again, which is no progress.
            } else if answers {
                let text = format!(
                    "node {follower} makes no progress: it has acknowledged entry {match_index} of {last}, \
                     so check its status, its disk and its connections"
                );
                stalls.push(text.clone());
                log.raise(look, FollowerLine::Stalls(text));
            } else {
                let text = format!(
                    "node {follower} makes no progress: it does not answer, so check that it runs and can be reached"
                );
                log.raise(look, FollowerLine::Stalls(text));
            }
        }
        stalls
    }
}

/// The result of [`Progress::follow_leader`].
pub(crate) struct Contact {
    /// No leader was heard for an election timeout.
    pub(crate) is_leaderless: bool,
    /// The node was without a leader for longer than an ordinary election, so it has to catch up again.
    pub(crate) was_away: bool,
    /// The leader is to be asked for its commit index.
    pub(crate) asks_for_commit: bool,
}

impl Progress {
    /// Notes whether a leader was heard in the `elapsed` time since the last look.
    pub(crate) fn follow_leader(&mut self, core: &RaftCore, now: Micros, elapsed: Micros) -> Contact {
        let heard = std::mem::take(&mut self.heard);
        let led = heard || core.is_leader();
        self.leaderless_for = if led { 0 } else { self.leaderless_for + elapsed };
        // Unlike staleness, this counts a pause of the process: the others have gone on meanwhile.
        let was_away = now >= self.led_at + longest_election(core);
        if led {
            self.led_at = now;
        }
        self.unasked_for += elapsed;
        let asks_for_commit = heard && self.unasked_for >= ASK_INTERVAL;
        if asks_for_commit {
            self.unasked_for = 0;
        }
        Contact { is_leaderless: self.leaderless_for > core.stall_limit(), was_away, asks_for_commit }
    }

    /// Measures the lag of this node. Returns a query for that of its leader, if one is due.
    pub(crate) fn measure_lag(&mut self, facts: &Facts<'_, impl Medium>, elapsed: Micros) -> Option<(NodeId, Forward)> {
        let core = facts.core;
        let applied = facts.context.applied_index();
        if applied != self.lag.applied() {
            facts.context.advise(AdviceKind::RestoreFails, None);
        }
        self.note_commit(core.commit());
        self.lag.observe(elapsed, self.known_commit, applied);
        let waits = core.durable() < std::mem::replace(&mut self.last_index, core.last().index);
        self.disk_waits = (self.disk_waits << 1) | u32::from(waits);

        let status = self.leader_status.take_response();
        let other = if core.is_leader() {
            core.applied_by_followers(facts.now)
        } else {
            status.and_then(|status| Some(StatusResponse::decode(status).ok()?.applied_index))
        };
        if let Some(applied) = other {
            self.lag.compare_with(applied);
        }

        let asks = !core.is_leader() && self.lag.own() >= lag_limit(core) / 2;
        let leader = core.leader().filter(|_| asks)?;
        Some((leader, self.leader_status.due(facts.now, STATUS_QUERY)?))
    }

    /// Publishes whether this node is stale, and which of its followers stall. It has sent `chunks` of snapshots so
    /// far, and `recipients` need an export of its store.
    pub(crate) fn report(
        &mut self,
        facts: &Facts<'_, impl Medium>,
        elapsed: Micros,
        chunks: u64,
        recipients: &[NodeId],
    ) {
        let core = facts.core;
        let context = facts.context;
        let node = context.me.node;
        let is_behind = self.lag.judge(lag_limit(core), core.is_leader());
        let stalls = self.stalled_followers(core, chunks, recipients, facts.now, elapsed);
        context.advise_all(AdviceKind::FollowerStalls, &stalls);
        self.follower_logs.retain(|follower, log| {
            log.log_due(facts.now, node, *follower, &context.links);
            // A member with the same id may be added later, and has its own history.
            core.tracked().any(|peer| peer.node == *follower) || !core.is_leader()
        });

        let failed = facts.has_failed.then_some(Stale::Failed);
        let stale = failed.or(self.staleness(core, is_behind));
        let lag = &self.lag;
        let commit = self.known_commit;
        let applied = lag.applied();
        let lag_seconds = lag.own() / 1_000_000;
        context.metrics.lag.set(lag.own() as f64 / 1e6);
        let lags =
            || format!("this node lags by {lag_seconds} s: it has applied entry {applied}, and {commit} is committed");
        context.advise(AdviceKind::Behind, (stale == Some(Stale::Behind)).then(lags));

        let differs = |shown: &mut Option<Stale>| std::mem::replace(shown, stale) != stale;
        if context.stale.send_if_modified(differs) {
            match stale {
                Some(Stale::Behind) => self.log_behind(facts),
                Some(why) => tracing::info!(node, %why, "the state is no longer kept current"),
                None => tracing::info!(node, lag_seconds, "the state is kept current again"),
            }
        }
    }

    fn log_behind(&self, facts: &Facts<'_, impl Medium>) {
        let core = facts.core;
        // The stage before which the entries have spent most of their wait.
        let explains = |reached: LogIndex| 2 * self.lag.at(reached) > self.lag.own();
        // A leader sends no more while a follower has not synced what it has.
        let (cause, peer) = if explains(core.commit()) && self.disk_waits.count_ones() >= u32::BITS / 4 {
            ("this node's disk is slow", None)
        } else if explains(core.commit()) {
            ("the entries have not arrived", core.leader())
        } else if facts.context.machine.on_disk && explains(core.durable()) {
            ("the store waits for the syncs of the log", None)
        } else {
            ("the state machine is slow", None)
        };

        let link = peer.and_then(|peer| facts.context.links.of(peer));
        tracing::warn!(
            node = core.me().node,
            lag_seconds = self.lag.own() / 1_000_000,
            applied = self.lag.applied(),
            commit = self.known_commit,
            cause,
            peer,
            rtt_ms = link.map(LinkQuality::rtt_ms),
            lost_percent = link.map(|link| link.lost_percent),
            "{}",
            Stale::Behind
        );
    }
}

fn lag_limit(core: &RaftCore) -> Micros {
    MAX_LAG.max(core.stall_limit())
}

/// The time without a leader that is more than an ordinary election.
pub(super) fn longest_election(core: &RaftCore) -> Micros {
    MIN_LEADERLESS.max(LEADERLESS_TIMEOUTS * core.stall_limit())
}

/// The other members, if this node leads.
fn followers(core: &RaftCore) -> BTreeMap<NodeId, PeerProgress> {
    let led = core.configuration().filter(|_| core.is_leader());
    let nodes = led.into_iter().flat_map(|configuration| configuration.members()).map(|member| member.replica.node);
    nodes.filter_map(|node| Some((node, core.peer(node)?))).collect()
}
