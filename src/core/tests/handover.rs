//! A leader gives up the lead because its disk stalls, it imports, its log is full, or it is slow.

use super::super::{
    Event, Fitness, Input, Message, ReplicaState, SLOW_COOLDOWN, Slowness, TimeoutNow, TimeoutNowReply,
};
use super::support::cores::{HEARTBEAT, T_MAX};
use super::support::script::{Script, beat_reply, heartbeat, replica};
use crate::types::{LogIndex, Micros, NodeId};

/// Node 1 of three leads term 3 and has applied its log, which ends at entry 3. The others hold that log.
fn leading() -> Script {
    let mut one = Script::leading();
    one.acked(2);
    one.acked(3);
    one.feed(Input::Applied { index: 3 });
    one
}

/// The voter that was last told to campaign, while the transfer lasts.
fn target(one: &Script) -> Option<NodeId> {
    let told = one.sends().into_iter().rfind(|(_, message, _)| matches!(message, Message::TimeoutNow(_)));
    told.filter(|_| one.core.is_transferring()).map(|(to, ..)| to)
}

/// Nodes 2 and 3 report these applied indexes, and the time of a heartbeat passes.
fn beat(one: &mut Script, applied: [LogIndex; 2]) {
    for (node, applied) in [2, 3].into_iter().zip(applied) {
        let mut reply = beat_reply(node, 3, 7);
        reply.applied = applied;
        one.tell(node, Message::HeartbeatReply(reply));
    }
    one.now += HEARTBEAT;
    one.feed(Input::Tick);
}

/// Runs until a transfer begins, at most for `time`, and returns its target.
fn next_target(one: &mut Script, time: Micros, applied: [LogIndex; 2]) -> Option<NodeId> {
    let end = one.now + time;
    while one.now < end && !one.core.is_transferring() {
        beat(one, applied);
    }
    target(one)
}

fn refuse(one: &mut Script) {
    let node = target(one).expect("a transfer");
    let reply = TimeoutNowReply { term: 3, incarnation: replica(node).incarnation, accepted: false };
    one.tell(node, Message::TimeoutNowReply(reply));
}

/// Both others store an entry that the leader's disk does not.
fn outrun() -> Script {
    let mut one = leading();
    one.feed(Input::Propose { count: 1 });
    one.settle();
    one.acked(2);
    one.acked(3);
    one
}

#[test]
fn a_stalled_leader_transfers_once_and_steps_down_after_a_refusal() {
    let mut one = outrun();
    one.feed(Input::DiskStalls(true));
    refuse(&mut one);
    assert!(!one.core.is_leader());
}

#[test]
fn a_stalled_leader_waits_one_unstretched_timeout_for_its_target() {
    let mut one = outrun();
    for peer in one.core.peers.values_mut() {
        peer.latency.allowance = Some(10 * T_MAX);
    }
    let end = one.now + T_MAX;
    one.feed(Input::DiskStalls(true));
    while one.now < end {
        assert!(one.core.is_transferring());
        beat(&mut one, [4, 4]);
    }
    let events = one.events();
    let ended = matches!(events[..], [.., Event::HandOverFailed { .. }, Event::SteppedDown { .. }]);
    assert!(ended, "{events:?}");
}

#[test]
fn a_stalled_leader_without_a_target_steps_down_at_once() {
    let mut one = outrun();
    for peer in one.core.peers.values_mut() {
        peer.state = Some(ReplicaState::Quarantined);
    }
    one.feed(Input::DiskStalls(true));
    assert!(!one.core.is_leader());
}

#[test]
fn a_stalled_leader_commits_its_commands_before_its_target_campaigns() {
    let mut one = outrun();
    one.feed(Input::Propose { count: 1 });
    one.settle();
    one.acked(2);
    one.feed(Input::DiskStalls(true));
    assert_eq!(target(&one), None);
    one.acked(3);
    assert_eq!(target(&one), Some(2));
}

#[test]
fn each_stall_has_its_own_attempt_and_the_second_delays_the_priority() {
    let mut one = outrun();
    for declines in [false, true] {
        one.feed(Input::DiskStalls(true));
        one.feed(Input::DiskStalls(false));
        refuse(&mut one);
        assert!(one.core.is_leader(), "its disk answers again");
        assert_eq!(one.core.fitness(one.now).declines, declines);
    }
    assert!(!one.core.fitness(one.now + 10 * T_MAX).declines);
}

#[test]
fn a_preferred_voter_that_stalls_during_its_backoff_steps_down_at_once() {
    for priority in [0, 1] {
        let mut one = outrun();
        let (_, members) = one.core.configurations.last_mut().expect("members");
        std::sync::Arc::make_mut(members).incoming[0].priority = priority;
        for _ in 0..2 {
            one.feed(Input::DiskStalls(true));
            one.feed(Input::DiskStalls(false));
            refuse(&mut one);
        }
        next_target(&mut one, 4 * T_MAX, [4, 4]);
        one.feed(Input::DiskStalls(true));
        assert_eq!(one.core.is_leader(), priority == 0);
    }
}

#[test]
fn an_importing_leader_leads_until_a_voter_has_applied_its_export() {
    let mut one = leading();
    one.core.begin_import(one.now);
    assert_eq!(next_target(&mut one, 10 * T_MAX, [2, 2]), None);
    assert!(one.core.is_leader());
    assert_eq!(next_target(&mut one, HEARTBEAT, [3, 2]), Some(2));
    refuse(&mut one);
    assert_eq!(next_target(&mut one, T_MAX, [3, 2]), None, "not again at once");
    assert_eq!(next_target(&mut one, HEARTBEAT, [3, 3]), Some(3));
}

#[test]
fn an_importing_follower_is_a_member_that_avoids_the_lead() {
    let mut two = Script::new(2, 3, &[1, 2], 2);
    two.feed(Input::Applied { index: 2 });
    two.core.begin_import(two.now);
    for (index, told, imports) in [(1, 0, true), (2, 2, false)] {
        two.feed(Input::Applied { index });
        two.tell(1, Message::Heartbeat(heartbeat(3, 0)));
        let Some((_, Message::HeartbeatReply(reply), _)) = two.sends().pop() else {
            panic!("no reply");
        };
        assert_eq!((reply.applied, reply.state), (told, ReplicaState::Member));
        assert_eq!(two.core.deadline() > two.now + 4 * T_MAX, imports);
        assert_eq!(two.core.fitness(two.now).declines, imports);
    }
}

#[test]
fn an_importing_follower_accepts_a_transfer() {
    let mut two = Script::new(2, 3, &[1, 2], 2);
    two.core.begin_import(two.now);
    two.tell(1, Message::Heartbeat(heartbeat(3, 0)));
    let request = TimeoutNow { term: 3, target: replica(2).incarnation, last: two.core.last() };
    two.tell(1, Message::TimeoutNow(request));
    assert_eq!(two.core.term(), 4);
}

#[test]
fn a_full_leader_hands_over_only_to_a_voter_that_reports_room() {
    let mut one = leading();
    one.feed(Input::OutOfRoom(true));
    one.feed(Input::RoomOf(3, false));
    assert_eq!(next_target(&mut one, T_MAX, [3, 3]), None);
    one.feed(Input::RoomOf(2, true));
    assert_eq!(next_target(&mut one, T_MAX, [3, 3]), Some(2));
}

fn slow() -> Script {
    let mut one = leading();
    one.core.settings.hand_over_when_slow = true;
    one.feed(Input::Slowness(Slowness::DelaysCommands));
    one
}

#[test]
fn a_slow_leader_avoids_voters_that_decline_and_never_picks_a_slow_one() {
    let [fit, declining, as_slow] =
        [(false, false), (true, false), (false, true)].map(|(declines, is_slow)| Fitness { declines, is_slow });
    for (two, three, expected) in [(fit, declining, Some(2)), (declining, as_slow, Some(2)), (as_slow, as_slow, None)] {
        let mut one = slow();
        one.feed(Input::FitnessOf(2, two));
        one.feed(Input::FitnessOf(3, three));
        assert_eq!(next_target(&mut one, T_MAX, [3, 3]), expected);
    }
}

#[test]
fn a_slow_leader_tries_three_times_and_then_waits_ever_longer() {
    let mut one = slow();
    for cooldowns in [1, 2, 4] {
        for _ in 0..3 {
            next_target(&mut one, 4 * T_MAX, [3, 3]);
            refuse(&mut one);
        }
        one.now += cooldowns * SLOW_COOLDOWN - 5 * T_MAX;
        one.core.heartbeat_due = one.now;
        assert_eq!(next_target(&mut one, 4 * T_MAX, [3, 3]), None);
    }
}
