//! Every kind of message in every role, when it is of another term or its sender is no member.

use super::super::{
    AppendEntries, Heartbeat, Input, Message, Output, RaftRole, ReadIndex, ReadIndexReply, SnapshotAck, SnapshotChunk,
    SnapshotStatus, TimeoutNow, TimeoutNowReply, VoteRequest,
};
use super::snapshots::offer;
use super::support::cores::incarnation;
use super::support::script::{Script, beat_reply, grant, heartbeat, matched, reject, replica, request};
use crate::types::{Incarnation, LogId, ReplicaId, Term};

/// Node 1 of three in term 3, in each role, with work pending that node 2 could finish.
fn roles() -> [Script; 4] {
    let mut follower = Script::new(1, 3, &[1, 2], 2);
    follower.tell(2, Message::Heartbeat(heartbeat(3, 0)));
    let mut pre_candidate = Script::new(1, 3, &[1, 2], 3);
    pre_candidate.time_out();
    let mut candidate = Script::new(1, 3, &[1, 2], 2);
    candidate.campaign(3);
    let mut leader = Script::leading();
    leader.acked(3);
    leader.feed(Input::Read { id: 1 });
    leader.feed(Input::HandOver { to: Some(2) });
    leader.settle();
    [follower, pre_candidate, candidate, leader]
}

/// Messages of node 2 in `term`. Replies and reads name `incarnation` as their sender's.
fn messages(one: &Script, term: Term, incarnation: Incarnation) -> Vec<Message> {
    let (last, id) = (one.core.last(), 9);
    let vote = VoteRequest { round: one.core.campaign.round, transfer: true, ..request(2, term, last) };
    let mut pre_vote = vote;
    pre_vote.term += 1;
    let append = AppendEntries { term, epoch: 7, seq: 0, prev: last, commit: 2, sent_at: 0, count: 0 };
    let mut votes = [grant(2, pre_vote), grant(2, vote), reject(2, vote, term)];
    votes.iter_mut().for_each(|reply| reply.incarnation = incarnation);
    let (mut ack, mut beat) = (matched(2, append, last.index), beat_reply(2, term, 7));
    (ack.incarnation, beat.incarnation) = (incarnation, incarnation);
    let (index, target) = (Some(2), replica(1).incarnation);
    let (offset, crc) = (0, 0);

    vec![
        Message::Append(append),
        Message::AppendAck(ack),
        Message::PreVote(pre_vote),
        Message::Vote(vote),
        Message::PreVoteReply(votes[0]),
        Message::PreVoteReply(votes[2]),
        Message::VoteReply(votes[1]),
        Message::VoteReply(votes[2]),
        Message::Heartbeat(Heartbeat { digest_index: 2, ..heartbeat(term, 2) }),
        Message::HeartbeatReply(beat),
        Message::ReadIndex(ReadIndex { term, incarnation, id }),
        Message::ReadIndexReply(ReadIndexReply { term, id, index }),
        Message::TimeoutNow(TimeoutNow { term, target, last }),
        Message::TimeoutNowReply(TimeoutNowReply { term, incarnation, accepted: false }),
        offer(term, LogId::new(term, 9)),
        Message::SnapshotChunk(SnapshotChunk { term, id: 9, offset, crc }),
        snapshot_ack(term, incarnation),
    ]
}

fn snapshot_ack(term: Term, incarnation: Incarnation) -> Message {
    Message::SnapshotAck(SnapshotAck { term, incarnation, id: 9, next_offset: 0, status: SnapshotStatus::Installed })
}

/// A copy of `one` that got the message a moment later.
fn told(one: &Script, from: ReplicaId, message: Message) -> Script {
    let (core, now, out) = (one.core.clone(), one.now + 1, Vec::new());
    let mut copy = Script { core, now, out };
    copy.tell_as(from, message);
    copy
}

fn assert_changes_nothing(one: &Script, from: ReplicaId, message: Message) {
    let after = told(one, from, message);
    let [before, now] = [one, &after].map(|script| format!("{:?}", script.core));
    assert_eq!(now, before, "{message:?} from {from}");
    let reply = |out: &Output| matches!(out, Output::Send { message, .. } if message.is_reply());
    assert!(after.out.iter().all(reply), "{message:?}: {:?}", after.out);
}

#[test]
fn no_message_of_an_older_term_changes_anything() {
    for one in roles() {
        for message in messages(&one, 2, incarnation(2, 1)) {
            assert_changes_nothing(&one, replica(2), message);
        }
    }
}

#[test]
fn a_newer_term_is_adopted_or_its_message_changes_nothing() {
    for one in roles() {
        for message in messages(&one, 5, incarnation(2, 1)) {
            let ignored = match message {
                Message::PreVoteReply(reply) | Message::VoteReply(reply) => reply.granted,
                Message::PreVote(_) | Message::ReadIndex(_) | Message::TimeoutNow(_) => true,
                _ => false,
            };
            if ignored {
                assert_changes_nothing(&one, replica(2), message);
            } else {
                let core = told(&one, replica(2), message).core;
                let now = (core.term(), core.role());
                assert_eq!(now, (5, RaftRole::Follower), "{message:?}");
            }
        }
    }
}

#[test]
fn no_reply_or_read_of_another_incarnation_changes_anything() {
    let (member, other) = (incarnation(2, 1), incarnation(2, 2));
    for one in roles() {
        let pairs = messages(&one, 3, other).into_iter();
        for (foreign, own) in pairs.zip(messages(&one, 3, member)) {
            if foreign != own {
                assert_changes_nothing(&one, replica(2), foreign);
                assert_changes_nothing(&one, ReplicaId::new(2, other), foreign);
            }
        }
    }
}
