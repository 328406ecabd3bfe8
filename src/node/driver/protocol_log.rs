//! Logs the protocol at the level `debug`: campaigns, votes, rejected appends and how a leader sends to each peer.
//!
//! The core does not log, so these lines come from its messages and accessors. Nothing that succeeds for a command or a
//! heartbeat has a line.

use std::collections::BTreeMap;

use tracing::level_filters::LevelFilter;

use crate::core::{AppendStatus, Message, RaftCore, RaftRole, Sending};
use crate::types::{NodeId, Term};

const TARGET: &str = "conveyor_raft::protocol";

/// What was logged last, so that only changes are.
#[derive(Debug, Default)]
pub(super) struct ProtocolLog {
    round: u64,
    led_term: Term,
    peers: BTreeMap<NodeId, Sending>,
}

impl ProtocolLog {
    /// Logs what the last input has changed in the core.
    #[inline]
    pub(super) fn note_step(&mut self, core: &RaftCore) {
        if LevelFilter::current() >= LevelFilter::DEBUG {
            self.log_changes(core);
        }
    }

    /// This must not ask `tracing::enabled!` first. If no event follows that call, tracing-subscriber applies the
    /// refusal of a layer's filter to the thread's next event, whatever its level.
    #[cold]
    fn log_changes(&mut self, core: &RaftCore) {
        let node = core.me().node;
        let term = core.term();
        let round = core.campaign_round();
        let pre_vote = core.role() == RaftRole::PreCandidate;
        let is_new = std::mem::replace(&mut self.round, round) != round;
        if is_new && (pre_vote || core.role() == RaftRole::Candidate) {
            let last = core.last();
            tracing::debug!(target: TARGET, node, term, round, pre_vote, %last, "this node campaigns");
        }

        if !core.is_leader() {
            return;
        }

        if std::mem::replace(&mut self.led_term, term) != term {
            self.peers.clear();
        }
        for peer in core.tracked() {
            if self.peers.insert(peer.node, peer.sending) != Some(peer.sending) {
                tracing::debug!(
                    target: TARGET,
                    node,
                    peer = peer.node,
                    term,
                    progress = ?peer.sending,
                    match_index = peer.match_index,
                    next = peer.next,
                    "the progress of a peer changes"
                );
            }
        }
    }
}

/// Whether a log may have something to say about a message. No message of a healthy cluster is notable.
#[inline]
pub(super) fn is_notable(message: &Message) -> bool {
    match message {
        Message::AppendAck(ack) => ack.status != AppendStatus::Matched,
        Message::PreVote(_)
        | Message::PreVoteReply(_)
        | Message::Vote(_)
        | Message::VoteReply(_)
        | Message::SnapshotOffer(_) => true,
        _ => false,
    }
}

/// Logs a [notable](is_notable) message that `node` sends to `peer`.
#[cold]
pub(super) fn sent(node: NodeId, peer: NodeId, message: &Message) {
    log_reply(node, peer, message, "this node");
}

/// Logs a [notable](is_notable) message that `node` has received from `peer`.
#[cold]
pub(super) fn received(node: NodeId, peer: NodeId, message: &Message) {
    log_reply(node, peer, message, "a peer");
}

fn log_reply(node: NodeId, peer: NodeId, message: &Message, sender: &str) {
    match message {
        Message::PreVoteReply(reply) | Message::VoteReply(reply) => tracing::debug!(
            target: TARGET,
            node,
            peer,
            term = reply.term,
            round = reply.round,
            pre_vote = matches!(message, Message::PreVoteReply(_)),
            reason = ?reply.reason,
            "{sender} {} a vote",
            if reply.granted { "grants" } else { "refuses" }
        ),
        Message::AppendAck(ack) => tracing::debug!(
            target: TARGET,
            node,
            peer,
            term = ack.term,
            status = ?ack.status,
            conflict = (ack.status == AppendStatus::Conflict).then(|| tracing::field::display(ack.conflict)),
            "{sender} rejects an append"
        ),
        _ => {}
    }
}
