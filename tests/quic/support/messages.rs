//! Messages of the control and bulk classes.

use bytes::Bytes;
use conveyor_raft::core::{Heartbeat, HeartbeatReply, Message, ReplicaState, SnapshotChunk};

use super::Node;

pub(crate) fn beat(epoch: u64, seq: u64) -> Message {
    Message::Heartbeat(Heartbeat {
        term: 1,
        epoch,
        seq,
        commit: 0,
        sent_at: seq,
        read_id: 0,
        digest_index: 0,
        digest: 0,
    })
}

pub(crate) fn beat_reply(to: &Heartbeat, from: &Node) -> Message {
    Message::HeartbeatReply(HeartbeatReply {
        term: 1,
        incarnation: from.incarnation,
        epoch: to.epoch,
        seq: to.seq,
        sent_at: to.sent_at,
        read_id: 0,
        applied: 0,
        digest_index: 0,
        digest: 0,
        election_timeout_min_ms: 150,
        state: ReplicaState::Member,
    })
}

/// A chunk that lies at `offset`, and its bytes.
pub(crate) fn chunk(offset: u64, len: usize) -> (Message, Bytes) {
    let bytes = Bytes::from(vec![offset as u8; len]);
    let message = SnapshotChunk { term: 1, id: 9, offset, crc: crc32fast::hash(&bytes) };
    (Message::SnapshotChunk(message), bytes)
}
