//! Comparison of state digests.

use super::super::{Event, Input, Message};
use super::support::cores::T_MAX;
use super::support::script::{Script, beat_reply, grant, heartbeat};
use crate::types::{LogIndex, NodeId};

/// Node 1 leads, and all others are connected.
fn leading(count: usize) -> Script {
    let mut one = Script::new(1, count, &[1, 2], 2);
    (2..=count as NodeId).for_each(|node| one.connect(node, 7));
    one.time_out();
    for granted in [Message::PreVoteReply, Message::VoteReply] {
        let asked = one.last_request();
        for voter in 2..=1 + count as NodeId / 2 {
            one.tell(voter, granted(grant(voter, asked)));
        }
        if let Some(vote) = one.writes().last() {
            one.durable(vote.id);
        }
    }
    assert!(one.core.is_leader());
    one
}

impl Script {
    fn has(&mut self, index: LogIndex, digest: u128) {
        self.feed(Input::Digest { index, digest });
    }

    /// `node` answers a heartbeat, and tells the digest of its state.
    fn reports(&mut self, node: NodeId, index: LogIndex, digest: u128) {
        let mut reply = beat_reply(node, self.core.term(), 7);
        (reply.digest_index, reply.digest) = (index, digest);
        self.tell(node, Message::HeartbeatReply(reply));
    }

    /// What the newest heartbeat to `node` says of a quorum.
    fn agreed(&mut self, node: NodeId) -> (LogIndex, u128) {
        self.now = self.core.deadline();
        self.feed(Input::Tick);
        let sends = self.sends();
        let mut beats = sends.iter().filter_map(|(to, message, _)| match message {
            Message::Heartbeat(beat) if *to == node => Some((beat.digest_index, beat.digest)),
            _ => None,
        });
        beats.next_back().expect("a heartbeat")
    }

    fn told_of_a_difference(&self) -> usize {
        let events = self.events();
        let differ = |event: &&Event| matches!(event, Event::StatesDiffer { .. });
        events.iter().filter(differ).count()
    }
}

#[test]
fn a_replica_whose_digest_differs_from_a_quorum_s_stops() {
    let mut one = leading(3);
    one.has(64, 5);
    assert_eq!(one.agreed(2), (0, 0), "one voter is no quorum");
    one.reports(3, 64, 6);
    one.reports(2, 64, 5);
    assert_eq!(one.agreed(3), (64, 5));
    assert!(!one.core.failed());

    let mut three = Script::new(3, 3, &[1, 2], 2);
    three.has(32, 1);
    three.has(64, 6);
    let mut beat = heartbeat(3, 0);
    (beat.digest_index, beat.digest) = (32, 1);
    three.tell(1, Message::Heartbeat(beat));
    assert!(!three.core.failed());

    (beat.digest_index, beat.digest) = (64, 5);
    three.tell(1, Message::Heartbeat(beat));
    let (index, own, agreed) = (64, 6, 5);
    let diverged = Event::Diverged { index, own, agreed };
    assert!(three.events().contains(&diverged));
    assert!(three.core.failed());
}

#[test]
fn a_late_replica_compares_its_digest_when_it_applies() {
    let mut three = Script::new(3, 3, &[1, 2], 2);
    let mut beat = heartbeat(3, 0);
    (beat.digest_index, beat.digest) = (64, 5);
    three.tell(1, Message::Heartbeat(beat));
    (beat.digest_index, beat.digest) = (128, 9);
    // Repeats do not push the older digest out.
    (0..100).for_each(|_| three.tell(1, Message::Heartbeat(beat)));
    three.has(32, 1);
    assert!(!three.core.failed());
    three.has(64, 6);
    assert!(three.core.failed());
}

#[test]
fn a_leader_with_the_wrong_digest_stops_itself() {
    let mut one = leading(5);
    one.has(64, 6);
    one.reports(2, 64, 5);
    one.reports(3, 64, 5);
    assert_eq!(one.agreed(4), (0, 0), "two of five are no quorum");
    assert!(!one.core.failed());
    one.reports(4, 64, 5);
    assert!(one.core.failed());
    assert!(!one.core.is_leader());
}

#[test]
fn a_difference_without_a_quorum_is_reported_and_no_replica_stops() {
    let mut one = leading(3);
    one.has(64, 5);
    one.reports(2, 64, 6);
    assert_eq!(one.agreed(2), (0, 0));
    assert_eq!(one.told_of_a_difference(), 0, "the third may yet decide");

    for _ in 0..2 {
        let end = one.now + T_MAX;
        while one.now <= end {
            one.reports(2, 64, 6);
            one.agreed(2);
        }
        assert_eq!(one.told_of_a_difference(), 1);
    }
    assert!(one.core.is_leader() && !one.core.failed());

    one.reports(3, 64, 5);
    assert_eq!(one.agreed(2), (64, 5));
    assert!(!one.core.failed());
}

/// Digests of other incarnations or terms do not count.
#[test]
fn only_members_of_this_term_count() {
    let mut one = leading(3);
    one.has(64, 6);
    let mut late = beat_reply(2, one.core.term() - 1, 7);
    (late.digest_index, late.digest) = (64, 5);
    one.tell(2, Message::HeartbeatReply(late));
    let mut stranger = beat_reply(4, one.core.term(), 7);
    (stranger.digest_index, stranger.digest) = (64, 5);
    one.tell(4, Message::HeartbeatReply(stranger));
    one.reports(3, 64, 5);
    assert!(!one.core.failed());
    one.reports(2, 64, 5);
    assert!(one.core.failed());
}

#[test]
fn equal_digests_of_a_minority_are_no_difference() {
    let mut one = leading(5);
    one.has(64, 5);
    one.reports(2, 64, 5);
    let end = one.now + 3 * T_MAX;
    while one.now <= end {
        (2..=3).for_each(|node| one.reports(node, 0, 0));
        one.agreed(2);
    }
    assert!(one.core.is_leader());
    assert_eq!(one.told_of_a_difference(), 0);
}

/// The own digest comes last each time, and the state moves on with every heartbeat.
#[test]
fn digests_are_compared_under_load_in_bounded_memory() {
    for (theirs, differences) in [(5, 0), (6, 1)] {
        let mut one = leading(3);
        let mut sizes = Vec::new();
        for index in 100..240 {
            one.reports(2, index, theirs);
            one.has(index, 5);
            assert_eq!(one.agreed(2) == (index, 5), theirs == 5);
            if index % 70 == 29 {
                sizes.push(format!("{:?}", one.core.digests).len());
            }
        }
        assert_eq!(one.told_of_a_difference(), differences);
        assert_eq!(sizes[0], sizes[1]);
    }
}

#[test]
fn a_leader_forgets_the_digests_of_its_earlier_term() {
    let mut one = leading(3);
    one.has(64, 5);
    one.reports(2, 64, 6);
    one.tell(3, Message::Heartbeat(heartbeat(4, 0)));
    one.now += T_MAX;
    one.lead(3);
    assert_eq!(one.told_of_a_difference(), 0);
    one.reports(3, 64, 6);
    assert!(!one.core.failed());
}

#[test]
fn a_follower_answers_a_heartbeat_with_its_newest_digest() {
    let mut three = Script::new(3, 3, &[1, 2], 2);
    three.has(32, 1);
    three.has(64, 6);
    three.tell(1, Message::Heartbeat(heartbeat(3, 0)));
    let Some((_, Message::HeartbeatReply(reply), _)) = three.sends().pop() else {
        panic!("no reply: {:?}", three.out);
    };
    assert_eq!((reply.digest_index, reply.digest), (64, 6));
}

#[test]
fn a_leader_keeps_the_digests_of_64_indexes() {
    for (newest, agreed) in [(64, (1, 5)), (65, (0, 0))] {
        let mut one = leading(3);
        (1..=newest).for_each(|index| one.reports(2, index, 5));
        one.has(1, 5);
        assert_eq!(one.agreed(2), agreed);
    }
}

#[test]
fn a_difference_is_settled_by_a_quorum_at_its_index_or_later() {
    for (index, differences) in [(32, 1), (64, 0), (128, 0)] {
        let mut one = leading(3);
        [32, 64, 128].into_iter().for_each(|at| one.has(at, 5));
        one.reports(2, 64, 6);
        one.reports(3, index, 5);
        let end = one.now + 2 * T_MAX;
        while one.now <= end {
            // Index 0 means that a member has no digest, whatever comes with it.
            (2..=3).for_each(|node| one.reports(node, 0, node.into()));
            one.agreed(2);
        }
        assert_eq!(one.told_of_a_difference(), differences, "at {index}");
    }
}

/// The tag of a program whose newest version is 2.
const NEW: u128 = 1 << 112;

impl Script {
    fn with_tags(mut self) -> Self {
        self.core.settings.digest_tag = u128::MAX << 112;
        self
    }

    fn hears_agreed(&mut self, index: LogIndex, digest: u128) {
        let mut beat = heartbeat(3, 0);
        (beat.digest_index, beat.digest) = (index, digest);
        self.tell(1, Message::Heartbeat(beat));
    }
}

#[test]
fn before_a_program_s_version_is_reached_a_difference_is_advice() {
    for (own, agreed, advised, stops) in [
        (NEW | 5, 5, false, false),
        (NEW | 6, 5, true, false),
        (6, NEW | 5, true, false),
        (NEW | 6, NEW | 5, true, false),
        (6, 5, false, true),
    ] {
        let mut three = Script::new(3, 3, &[1, 2], 2).with_tags();
        three.core.recover_commit(1);
        three.has(64, own);
        three.hears_agreed(64, agreed);
        let advice = three.core.digests_differ_in_upgrade();
        assert_eq!((advice.is_some(), three.core.failed()), (advised, stops));
    }
}

#[test]
fn a_leader_names_the_members_that_differ_in_an_upgrade_until_they_agree() {
    let mut one = leading(5).with_tags();
    one.core.recover_commit(1);
    one.has(64, NEW | 5);
    one.reports(2, 64, 5);
    one.reports(3, 64, NEW | 6);
    assert_eq!(one.core.digests_differ_in_upgrade(), Some(vec![3]));
    let mut reported = Vec::new();
    one.core.report_disagreement(one.now + 2 * T_MAX, &mut reported);
    assert!(reported.is_empty(), "it advises no replacement");
    one.has(128, NEW | 7);
    one.reports(3, 128, NEW | 7);
    assert_eq!(one.core.digests_differ_in_upgrade(), None);
}

#[test]
fn digests_bind_from_the_entry_of_the_upgrade_on() {
    let mut three = Script::new(3, 3, &[1, 2], 2).with_tags();
    let mut risen = three.core.configuration().expect("members").clone();
    std::sync::Arc::make_mut(&mut risen).feature_level |= 1 << 16;
    three.core.configurations.push((2, risen));
    three.core.recover_commit(2);
    let mut out = Vec::new();
    for (index, stops) in [(1, false), (2, true)] {
        three.core.note_digest(0, index, NEW | 6, &mut out);
        three.core.on_agreed_digest(index, NEW | 5, &mut out);
        assert_eq!(three.core.failed(), stops);
        assert_eq!(three.core.digests_differ_in_upgrade(), None);
    }
}
