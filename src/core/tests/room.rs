//! A log without room for the core's own entries: the replica does not fail, but it does not lead.

use super::support::script::{Script, grant};
use crate::core::{Input, Message, RaftRole};

/// A leader must be able to write the entry that opens its term.
#[test]
fn a_node_without_room_does_not_campaign() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.feed(Input::NoRoom(true));
    one.time_out();
    assert_eq!(one.core.role(), RaftRole::Follower);
    assert!(one.core.lacks_reserve());
    one.feed(Input::NoRoom(false));
    assert!(!one.core.lacks_reserve());
    one.lead(2);
}

#[test]
fn a_winner_without_room_steps_down() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    let write = one.campaign(2);
    one.durable(write);
    let asked = one.last_request();
    one.feed(Input::NoRoom(true));
    one.tell(2, Message::VoteReply(grant(2, asked)));
    assert_eq!(one.core.role(), RaftRole::Follower);
    assert_eq!(one.terms(), [1, 2], "nothing was written");
    one.feed(Input::NoRoom(false));
    one.lead(2);
    assert_eq!(one.core.term(), 4);
}
