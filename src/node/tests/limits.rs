//! The delay of each limit, and the bytes in which a leader sends it. Other releases tell the limit from them.

use bytes::BytesMut;

use crate::error::{LeaderLimit, ProposeError};
use crate::network::LinkClass;
use crate::wire::{ForwardAssembler, ForwardFrame, FrameLimits, encode_reply};

/// The frame of an overload up to its delay, for the request with the id 7.
const HEAD: &str = "3d00180008000000 0000000000000000 0700000000000000 0000000000000000 0200000000000000";

/// Returns the frame of a leader's refusal, and the error that a follower makes of it.
fn forwarded(refusal: ProposeError) -> (String, ProposeError) {
    let mut frame = BytesMut::new();
    let body = encode_reply(7, refusal.into(), &FrameLimits::default(), &mut frame);
    frame.extend_from_slice(&body);
    let hex = |word: &[u8]| format!("{:016x}", u64::from_be_bytes(word.try_into().expect("eight bytes")));
    let words = Vec::from_iter(frame.chunks(8).map(hex));

    let mut frames = ForwardAssembler::new(LinkClass::Forward, true, FrameLimits::default());
    frames.feed(frame.freeze());
    let Ok(Some(ForwardFrame::Reply(7, outcome))) = frames.next_frame() else {
        panic!("no reply");
    };
    (words.join(" "), outcome.into())
}

#[test]
fn each_limit_of_a_leader_is_forwarded_as_its_delay() {
    let delayed = |retry_after_ms| ProposeError::Overloaded { budget: "", retry_after_ms };
    for (refusal, delay, bytes, name) in [
        (delayed(10), 10, "0a00000000000000", "forwarded proposals"),
        (LeaderLimit::QUEUE.used_up(), 20, "1400000000000000", "queue of proposals"),
        (LeaderLimit::UNCOMMITTED.used_up(), 40, "2800000000000000", "uncommitted entries"),
        (LeaderLimit::STALLED_DISK.used_up(), 60, "3c00000000000000", "stalled disk"),
        (LeaderLimit::SHORTAGE.used_up(), 80, "5000000000000000", "open files or memory"),
        (LeaderLimit::DISK.used_up(), 100, "6400000000000000", "leader's disk"),
        (LeaderLimit::STORE.used_up(), 120, "7800000000000000", "store"),
        (LeaderLimit::SESSIONS.used_up(), 1000, "e803000000000000", "sessions"),
        (delayed(51), 51, "3300000000000000", "state machine"),
        (delayed(101), 101, "6500000000000000", "state machine"),
        (delayed(999), 999, "e703000000000000", "state machine"),
    ] {
        let (frame, at_follower) = forwarded(refusal);
        assert_eq!(frame, format!("{HEAD} {bytes}"), "{name}");
        let ProposeError::Overloaded { budget, retry_after_ms } = at_follower else {
            panic!("{at_follower}");
        };
        assert!(budget.contains(name) && retry_after_ms == delay, "{at_follower}");
    }
}
