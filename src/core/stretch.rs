//! Longer election timeouts where disks or links are too slow for the configured ones.
//!
//! A campaign takes two round trips, and a write at the candidate and then at each voter. Only evidence stretches a
//! timeout: a slow write, a slow or late answer, or votes that elected no leader. Silence does not, so a partition
//! leaves no long timeouts behind. The time after which a follower misses its leader is never stretched, nor is the
//! time for which it refuses votes, on which leases rest.

use std::cmp::Reverse;

use super::message::{VoteReply, VoteRequest};
use super::{RaftCore, RaftRole, Settings};
use crate::types::{Backoff, Micros, NodeId, ReplicaId, Term, Timeouts};

/// The most that a timeout is stretched by. Election timeouts get up to half as much again, at random.
pub(super) const MAX_STRETCH: Micros = 5_000_000;
/// Campaigns that may fail without a stretch, since votes also split on a healthy network.
const FREE_FAILURES: u32 = 2;
/// A vote that is older than this says nothing about the present election.
const FORGET_AFTER: Micros = 3 * MAX_STRETCH;
/// Further election timeouts for the target of a transfer, which has no pre-vote to measure the round trip by.
const TRANSFER_TIMEOUTS: Timeouts = Timeouts(4);

/// Why timeouts were stretched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum StretchCause {
    #[error("the disk took {} ms to store a vote", .0 / 1000)]
    Disk(Micros),
    #[error("peers took {} ms to answer", .0 / 1000)]
    RoundTrip(Micros),
    #[error("voters answered after the timeout, because their disks or links are slow")]
    LateAnswers,
    #[error("{0} campaigns in a row have elected no leader")]
    Failures(u32),
    /// A leader times the answers of each peer.
    #[error("peers took {} ms to answer", .1 / 1000)]
    Follower(NodeId, Micros),
}

impl StretchCause {
    /// The peer that was slow to answer, if any. A candidate times only its quorum, so `slowest` stands for that.
    pub(crate) fn peer(self, slowest: Option<NodeId>) -> Option<NodeId> {
        match self {
            Self::Follower(peer, _) => Some(peer),
            Self::RoundTrip(_) | Self::LateAnswers => slowest,
            Self::Disk(_) | Self::Failures(_) => None,
        }
    }
}

/// What a replica has seen of the election since it last knew a leader.
#[derive(Clone, Debug, Default)]
pub(super) struct Stretch {
    /// When the requests of the current round left.
    asked_at: Micros,
    /// How long a quorum took to grant the last round that was won.
    pub(super) answer_time: Micros,
    /// An upper estimate of how long answers took that came after their round had ended.
    late: Micros,
    /// A better candidate asked for pre-votes during the current round.
    has_rival: bool,
    /// The last term in which this replica let another campaign first.
    yielded_in: Term,
    /// The number of votes that it has given, also to itself, and the time of the last.
    votes: u32,
    voted_at: Micros,
    /// The last vote is not durable yet.
    pub(super) stores_vote: bool,
    /// The last stretch that was reported.
    reported: Micros,
    /// The report that the driver has not taken yet.
    report: Option<(Micros, StretchCause)>,
}

impl Stretch {
    pub(super) fn begin_round(&mut self, now: Micros) {
        self.asked_at = now;
        self.has_rival = false;
    }

    pub(super) fn note_vote(&mut self, now: Micros) {
        if self.votes > 0 && now > self.voted_at + FORGET_AFTER {
            self.votes = 0;
            self.late = 0;
        }
        self.votes = self.votes.saturating_add(1);
        self.voted_at = now;
        self.stores_vote = true;
    }

    /// Another replica leads.
    pub(super) fn end_election(&mut self) {
        *self = Self { report: self.report, ..Self::default() };
    }

    /// This replica leads.
    pub(super) fn win_election(&mut self, now: Micros) {
        let answer_time = now.saturating_sub(self.asked_at);
        self.end_election();
        self.answer_time = answer_time;
    }

    /// Only a stretch that has doubled is reported again, which keeps the log short.
    pub(super) fn report(&mut self, by: Micros, cause: StretchCause) {
        if by > 0 && by >= 2 * self.reported {
            self.reported = by;
            self.report = Some((by, cause));
        }
    }
}

impl Settings {
    /// The time to add to a timeout that covers something which last `took` this long. It is 0 if the configured
    /// timeouts leave enough room.
    pub(super) fn allowance(&self, took: Micros) -> Micros {
        if took > self.election_timeout_min / 2 { took.saturating_mul(2).min(MAX_STRETCH) } else { 0 }
    }
}

impl RaftCore {
    /// By how much timeouts were stretched since the last call, and why.
    pub(crate) fn take_stretch(&mut self) -> Option<(Micros, StretchCause)> {
        self.stretch.report.take()
    }

    fn stretch_election_timer(&mut self, by: Micros, cause: StretchCause) {
        let by = by.min(MAX_STRETCH);
        if by > 0 {
            self.election_deadline += self.random.between(by, by + by / 2 + 1);
            self.stretch.report(by, cause);
        }
    }

    /// Starts the time of a candidate or a voter once its vote is durable, since its messages leave only then.
    pub(super) fn time_from_durable_vote(&mut self, now: Micros) {
        if self.term_write.is_some() || !std::mem::take(&mut self.stretch.stores_vote) {
            return;
        }

        // The timeout must outlast the worst of slow disks and links, late answers and repeated failures.
        let seen = &self.stretch;
        let longest = self.settings.election_timeout_max;
        // The voters' disks are taken to be like this one.
        let write = now.saturating_sub(seen.voted_at);
        let slower = if write > seen.answer_time {
            StretchCause::Disk(write)
        } else {
            StretchCause::RoundTrip(seen.answer_time)
        };
        let failures = seen.votes - 1;
        let doublings = failures.checked_sub(FREE_FAILURES + 1);
        let backoff = doublings.map_or(0, |times| Backoff::doubling(longest, 16).micros(times));
        let (by, cause) = (self.settings.allowance(write + seen.answer_time), slower)
            .max((seen.late, StretchCause::LateAnswers))
            .max((backoff, StretchCause::Failures(failures)));

        self.stretch.begin_round(now);
        if write < self.settings.election_timeout_min {
            // The timeout that was drawn with the vote is still running.
            self.election_deadline += write
        } else {
            self.restart_election_timer(now)
        }

        self.stretch_election_timer(by, cause);
        if self.role == RaftRole::Candidate && self.campaign.transfer {
            self.election_deadline += TRANSFER_TIMEOUTS * longest;
        }
    }

    /// A pre-vote for an earlier round does not count, but the current round then waits long enough for that voter.
    pub(super) fn note_late_pre_vote(&mut self, from: ReplicaId, reply: &VoteReply) {
        let rounds = self.campaign.round.saturating_sub(reply.round);
        let wanted = self.role == RaftRole::PreCandidate && reply.term == self.hard.term + 1;
        let votes = self.configuration().is_some_and(|configuration| configuration.is_voter(from));
        if rounds == 0 || !wanted || !votes || !reply.granted {
            return;
        }
        let longest = self.settings.election_timeout_max;
        let late = (rounds + 1).saturating_mul(longest).min(MAX_STRETCH);
        self.stretch.late = self.stretch.late.max(late);
        let end = self.stretch.asked_at + self.settings.election_timeout_min + late;
        self.election_deadline = self.election_deadline.max(end);
        self.stretch.report(late, StretchCause::LateAnswers);
    }

    /// A pre-vote was granted. Of two candidates the one with the longer log is better, or else the lower id.
    pub(super) fn note_rival(&mut self, rival: ReplicaId, request: &VoteRequest) {
        let own = (self.log.last(), Reverse(self.me.node));
        self.stretch.has_rival |= (request.last, Reverse(rival.node)) > own;
    }

    /// A quorum has granted its pre-votes. Returns whether this replica waits for another candidate instead of
    /// campaigning: slow rounds overlap, so that random timeouts alone would let most votes split. It waits only once
    /// in a term, because the other one may be unable to win.
    pub(super) fn yields_to_rival(&mut self, now: Micros) -> bool {
        let seen = &mut self.stretch;
        let term = self.hard.term;
        let took = now.saturating_sub(seen.asked_at);
        seen.answer_time = took;
        let wait = self.settings.allowance(took);
        let supports_another = seen.votes > 0 && self.hard.voted_for != self.me;
        let slow = wait > 0 || seen.late > 0;
        let yields = slow && (seen.has_rival || supports_another) && seen.yielded_in < term;
        if yields {
            seen.yielded_in = term;
            self.role = RaftRole::Follower;
            self.restart_election_timer(now);
            self.stretch_election_timer(wait, StretchCause::RoundTrip(took));
        }
        yields
    }
}
