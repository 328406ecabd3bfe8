//! The delay of each limit, and the bytes in which a leader sends it. Other releases tell the limit from them.

use std::assert_matches;

use bytes::BytesMut;

use crate::error::ProposeError;
use crate::network::LinkClass;
use crate::types::Limit;
use crate::wire::{ForwardAssembler, ForwardFrame, FrameLimits, encode_reply};

/// The frame of an overload up to its delay, for the request with the id 7.
const HEAD: &str = "3d00180008000000 0000000000000000 0700000000000000 0000000000000000 0200000000000000";

/// Returns the frame of a leader's refusal, and the error that a follower makes of it.
fn forwarded(refusal: ProposeError) -> (String, ProposeError) {
    let mut frame = BytesMut::new();
    let body = encode_reply(7..8, refusal.into(), &FrameLimits::default(), &mut frame);
    frame.extend_from_slice(&body);
    let hex = |word: &[u8]| format!("{:016x}", u64::from_be_bytes(word.try_into().expect("eight bytes")));
    let words = Vec::from_iter(frame.chunks(8).map(hex));

    let mut frames = ForwardAssembler::new(LinkClass::Forward, true, FrameLimits::default());
    frames.feed(frame.freeze());
    let Ok(Some(ForwardFrame::Reply(_, outcome))) = frames.next_frame() else {
        panic!("no reply");
    };
    (words.join(" "), outcome.into())
}

#[test]
fn each_limit_of_a_leader_is_forwarded_as_its_delay() {
    let late = |retry_after_ms| ProposeError::Overloaded { limit: Limit::ApplyTime, retry_after_ms };
    for (refusal, delay, bytes) in [
        (Limit::Forwards.reached(), 10, "0a00000000000000"),
        (Limit::Queue.reached(), 20, "1400000000000000"),
        (Limit::Uncommitted.reached(), 40, "2800000000000000"),
        (Limit::StalledDisk.reached(), 60, "3c00000000000000"),
        (Limit::Shortage.reached(), 80, "5000000000000000"),
        (Limit::Disk.reached(), 100, "6400000000000000"),
        (Limit::Store.reached(), 120, "7800000000000000"),
        (Limit::Sessions.reached(), 1000, "e803000000000000"),
        (late(51), 51, "3300000000000000"),
        (late(101), 101, "6500000000000000"),
        (late(999), 999, "e703000000000000"),
    ] {
        assert_matches!(refusal, ProposeError::Overloaded { retry_after_ms, .. } if retry_after_ms == delay);
        assert_eq!(forwarded(refusal.clone()), (format!("{HEAD} {bytes}"), refusal));
    }

    assert_eq!(forwarded(late(100)).1, late(101), "it is not taken for a full disk");
}

/// gRPC clients see the names.
#[test]
fn the_other_limits_keep_their_names_and_delays() {
    for (limit, name, delay) in [
        (Limit::MemberChange, "MemberChange", 1000),
        (Limit::Reads, "Reads", 10),
        (Limit::Calls, "Calls", 500),
        (Limit::WaitingCalls, "WaitingCalls", 1000),
        (Limit::LargeRequests, "LargeRequests", 500),
        (Limit::ProposalStreams, "ProposalStreams", 1000),
        (Limit::Watches, "Watches", 1000),
        (Limit::StateTransfers, "StateTransfers", 1000),
        (Limit::SlowReader, "SlowReader", 1000),
        (Limit::ClusterStatus, "ClusterStatus", 1000),
        (Limit::Backups, "Backups", 1000),
        (Limit::Downloads, "Downloads", 1000),
        (Limit::LongLists, "LongLists", 1000),
        (Limit::Descriptions, "Descriptions", 1000),
    ] {
        assert_eq!((format!("{limit:?}").as_str(), limit.retry_after_ms()), (name, delay));
    }
}
