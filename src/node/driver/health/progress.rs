//! Whether this node keeps up with its cluster, and which followers of a leader do not.

use std::collections::BTreeMap;

use prost::Message as _;

use super::lag::Lag;
use super::repeated_query::RepeatedQuery;
use crate::core::{Input, Message, PeerProgress, RaftCore};
use crate::network::RaftNetwork;
use crate::node::driver::{Cause, Driver, Now};
use crate::node::status::{Retried, Stale};
use crate::proto::StatusResponse;
use crate::types::{LogIndex, Micros, NodeId};
use crate::wal::Medium;
use crate::wire::query::STATUS_QUERY;

/// Election timeouts without a leader after which the node is stale, and the shortest such time.
const LEADERLESS_TIMEOUTS: Micros = 5;
const MIN_LEADERLESS: Micros = 3_000_000;
/// Election timeouts after which a member that is silent, or lacks entries and gets none, has stalled, and the shortest such time.
const STALL_TIMEOUTS: Micros = 10;
const MIN_STALL: Micros = 5_000_000;
/// The [lag](Lag) at which a node is behind, unless an election timeout is longer.
const MAX_LAG: Micros = 5_000_000;
/// How often a follower asks for the leader's commit index. Heartbeats carry only what the follower has acknowledged,
/// and appends may be late or missing.
const ASK_INTERVAL: Micros = 2_000_000;

/// Measures the lag of this node, and how long each follower of a leader has made no progress.
#[derive(Debug, Default)]
pub(in crate::node::driver) struct Progress {
    /// A leader was heard since the last look.
    heard: bool,
    leaderless_for: Micros,
    /// The last look at which there was a leader.
    led_at: Micros,
    /// The highest commit index that a leader has named.
    known_commit: LogIndex,
    /// The time since the leader was last asked for it.
    unasked_for: Micros,
    lag: Lag,
    leader_status: RepeatedQuery,
    /// The leader's view of the other members.
    followers: BTreeMap<NodeId, Follower>,
    /// Chunks of snapshots that were sent until the last look.
    chunks_sent: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    match_index: LogIndex,
    stalled_for: Micros,
}

impl Progress {
    pub(in crate::node::driver) fn note_commit(&mut self, index: LogIndex) {
        self.known_commit = self.known_commit.max(index);
    }

    /// Notes a message of the current term. Only its leader sends appends and heartbeats.
    pub(in crate::node::driver) fn note_message(&mut self, message: &Message) {
        match message {
            Message::Append(append) => self.note_commit(append.commit),
            Message::Heartbeat(_) => {}
            _ => return,
        }
        self.heard = true;
    }

    /// Returns how long a follower of this leader has been silent, or has lacked entries and received none.
    pub(in crate::node::driver) fn follower_stalled_for(&self, node: NodeId) -> Micros {
        self.followers.get(&node).map_or(0, |it| it.stalled_for)
    }

    fn staleness(&self, core: &RaftCore, is_behind: bool) -> Option<Stale> {
        if self.leaderless_for >= longest_election(core) {
            Some(Stale::NoLeader)
        } else {
            is_behind.then_some(Stale::Behind)
        }
    }

    /// Logs each follower that begins or ends a stall. Returns a sentence about each stalled one that still answers:
    /// the status shows the others as unreachable. It has other sentences for the `recipients` of an export.
    fn stalled_followers(
        &mut self,
        core: &RaftCore,
        chunks: u64,
        recipients: &[NodeId],
        now: Now,
        elapsed: Micros,
    ) -> Vec<String> {
        let (node, last, limit) = (
            core.me().node,
            core.last().index,
            MIN_STALL.max(STALL_TIMEOUTS * core.stall_limit()),
        );
        let sends_chunks = std::mem::replace(&mut self.chunks_sent, chunks) != chunks;
        let before = std::mem::take(&mut self.followers);
        let mut stalls = Vec::new();
        for (follower, peer) in followers(core) {
            let known = before.get(&follower).copied().unwrap_or_default();
            let match_index = peer.match_index;
            let advances =
                match_index != known.match_index || peer.snapshot.is_some() && sends_chunks;
            // Without writes, a dead member lacks no entry.
            let answers = now.mono.saturating_sub(peer.last_contact) <= core.stall_limit();
            let stalled_for = if advances || match_index >= last && answers {
                0
            } else {
                known.stalled_for + elapsed
            };
            let seen = Follower {
                match_index,
                stalled_for,
            };
            self.followers.insert(follower, seen);
            if answers && recipients.contains(&follower) {
                continue;
            }
            if stalled_for >= limit {
                let text = if answers {
                    format!(
                        "node {follower} makes no progress: it has acknowledged entry {match_index} of {last}, \
                         so check its status, its disk and its connections"
                    )
                } else {
                    format!(
                        "node {follower} makes no progress: it does not answer, so check that it runs and can be reached"
                    )
                };
                if known.stalled_for < limit {
                    tracing::warn!(node, follower, "{text}");
                }
                if answers {
                    stalls.push(text);
                }
            } else if known.stalled_for >= limit {
                tracing::info!(node, follower, "a follower makes progress again");
            }
        }
        stalls
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn check_progress(&mut self, now: Now, elapsed: Micros) {
        self.follow_leader(now, elapsed);
        let is_behind = self.check_lag(now, elapsed);
        let (progress, node) = (&mut self.health.progress, self.shared.me.node);
        let chunks = self.snapshots.counters().chunks_sent;
        let recipients = self.snapshots.export_recipients();
        let mut stalls = progress.stalled_followers(&self.core, chunks, &recipients, now, elapsed);
        let failed = self.failure.as_ref().map(|_| Stale::Failed);
        let stale = failed.or(progress.staleness(&self.core, is_behind));
        let (lag, commit) = (&progress.lag, progress.known_commit);
        let (applied, lag_seconds) = (lag.applied(), lag.own() / 1_000_000);
        self.shared.metrics.lag.set(lag.own() as f64 / 1e6);
        if stale == Some(Stale::Behind) {
            stalls.push(format!(
                "this node lags by {lag_seconds} s: it has applied entry {applied}, and {commit} is committed"
            ));
        }
        self.shared.published().stalls = stalls;
        let differs = |shown: &mut Option<Stale>| std::mem::replace(shown, stale) != stale;
        if self.shared.stale.send_if_modified(differs) {
            match stale {
                Some(why @ Stale::Behind) => {
                    tracing::warn!(node, lag_seconds, applied, commit, "{why}")
                }
                Some(why) => tracing::info!(node, %why, "the state is no longer kept current"),
                None => tracing::info!(node, lag_seconds, "the state is kept current again"),
            }
        }
    }

    fn follow_leader(&mut self, now: Now, elapsed: Micros) {
        let progress = &mut self.health.progress;
        let lasted = |holds: bool, before: Micros| if holds { before + elapsed } else { 0 };
        let heard = std::mem::take(&mut progress.heard);
        let led = heard || self.core.is_leader();
        progress.leaderless_for = lasted(!led, progress.leaderless_for);
        if progress.leaderless_for > self.core.stall_limit() {
            // No successor has come to commit the last proposals of this node.
            self.shared.pending.abandon_after(self.core.commit());
        }
        if !self.core.is_leader() {
            self.shared.clear_failure(Retried::Timers);
        }
        // Unlike staleness, this counts a pause of the process: the others have gone on meanwhile.
        if now.mono >= progress.led_at + longest_election(&self.core) {
            (self.readiness).start_over(&mut self.shared.published().standing);
        }
        if led {
            progress.led_at = now.mono;
        }
        progress.unasked_for += elapsed;
        if heard && progress.unasked_for >= ASK_INTERVAL {
            progress.unasked_for = 0;
            let id = self.reads.next_attempt();
            self.step(now, Input::Read { id }, Cause::Other);
        }
    }

    /// Returns whether this node is behind.
    fn check_lag(&mut self, now: Now, elapsed: Micros) -> bool {
        let (progress, applied) = (&mut self.health.progress, self.shared.applied_index());
        if applied != progress.lag.applied() {
            self.shared.clear_failure(Retried::Restore);
        }
        progress.note_commit(self.core.commit());
        progress
            .lag
            .observe(elapsed, progress.known_commit, applied);
        let (leads, limit) = (self.core.is_leader(), MAX_LAG.max(self.core.stall_limit()));
        let status = progress.leader_status.take_response();
        let other = if leads {
            self.core.applied_by_followers(now.mono)
        } else {
            status.and_then(|it| Some(StatusResponse::decode(it).ok()?.applied_index))
        };
        if let Some(applied) = other {
            progress.lag.compare_with(applied);
        }
        if let Some(leader) = self.core.leader().filter(|_| !leads)
            && progress.lag.own() >= limit / 2
            && let Some(query) = progress.leader_status.due(now.mono, STATUS_QUERY)
        {
            self.query(leader, query);
        }
        self.health.progress.lag.judge(limit, leads)
    }
}

/// The time without a leader that is more than an ordinary election.
fn longest_election(core: &RaftCore) -> Micros {
    MIN_LEADERLESS.max(LEADERLESS_TIMEOUTS * core.stall_limit())
}

/// The other members, if this node leads.
fn followers(core: &RaftCore) -> BTreeMap<NodeId, PeerProgress> {
    let led = core.configuration().filter(|_| core.is_leader());
    let members = led.into_iter().flat_map(|it| it.members());
    let nodes = members.map(|member| member.replica.node);
    let peers = nodes.filter_map(|node| Some((node, core.peer(node)?)));
    peers.collect()
}
