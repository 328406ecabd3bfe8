//! Feature levels.

use super::super::{
    AppendSource, Change, ChangeError, Class, Event, HeartbeatReply, Input, MemberInfo, Message, PeerHello,
    ReplicaState, Support, Unproven, Versions,
};
use super::support::cores::T_MIN;
use super::support::script::{Script, beat_reply, replica, voters};
use crate::types::{LogIndex, NodeId};

/// Node 1 of three, of a release that knows levels up to 2, leads and has applied its no-op.
fn newer() -> Script {
    let mut one = Script::leading();
    one.core.settings.features = (1, 2);
    one.acked(2);
    one.feed(Input::Applied { index: 3 });
    one.out.clear();
    one
}

impl Script {
    /// `node` answers with a release that knows levels up to this, and has applied the whole log.
    pub(super) fn knows(&mut self, node: NodeId, knows_level: u32) {
        self.greets(node, Class::Control, knows_level);
        self.replays(node, self.core.last().index, ReplicaState::Member);
    }

    fn replays(&mut self, node: NodeId, applied: LogIndex, state: ReplicaState) {
        let reply = HeartbeatReply { applied, state, ..beat_reply(node, self.core.term(), 8) };
        self.tell(node, Message::HeartbeatReply(reply));
        self.settle();
    }

    fn finalize(&mut self, target: u32) {
        (self.core).finalize_upgrade(self.now, Versions::unpack(target), &mut self.out);
    }

    /// Level 2 comes neither by itself nor by an operator, for this reason alone.
    #[track_caller]
    fn waits_for(&mut self, node: NodeId, why: Unproven) {
        self.settle();
        self.finalize(2);
        assert_eq!(self.core.feature_level(), 1);
        assert_eq!(Vec::from_iter(self.core.unproven(self.now)), [(node, why)]);
    }

    fn greets(&mut self, node: NodeId, class: Class, knows_level: u32) {
        self.feed(Input::PeerUp {
            peer: replica(node),
            class,
            epoch: 8,
            hello: PeerHello { knows_level, ..PeerHello::default() },
        });
        self.settle();
    }

    /// Levels of the configurations that were appended.
    fn levels(&self) -> Vec<u32> {
        let writes = self.writes();
        let level = |write: &super::super::Persist| match &write.append {
            AppendSource::Configuration { configuration, .. } => Some(configuration.feature_level),
            _ => None,
        };
        writes.iter().filter_map(level).collect()
    }
}

#[test]
fn the_level_rises_once_every_member_knows_it() {
    let mut one = newer();
    one.knows(2, 2);
    assert!(one.levels().is_empty(), "nothing is known of node 3");
    one.knows(3, 1);
    assert!(one.levels().is_empty());
    one.knows(3, 3);
    assert_eq!(one.levels(), [2], "what all know, and the leader");
    one.settle();
    assert_eq!(one.levels(), [2], "once");
    assert_eq!(one.core.feature_level(), 2);
}

/// A second upgrade, in the middle of which a member goes back to the release before it.
#[test]
fn the_level_follows_the_latest_hello_of_each_member() {
    let mut one = newer();
    one.core.settings.features = (1, 3);
    assert_eq!(one.core.packed_support(), 3, "what its own hello says");
    one.knows(2, 2);
    one.knows(3, 3);
    assert_eq!(one.levels(), [2]);
    one.sync();
    one.acked(2);
    one.knows(3, 2);
    one.knows(2, 3);
    assert_eq!(one.levels(), [2], "node 3 knew more, and does not now");
    one.knows(3, 3);
    assert_eq!(one.levels(), [2, 3]);
    assert_eq!(one.core.feature_level(), 3);
}

#[test]
fn a_member_whose_release_lacks_the_level_is_not_added() {
    let mut one = newer();
    one.knows(2, 2);
    one.knows(3, 2);
    let level = one.core.feature_level();
    one.sync();
    one.acked(2);
    assert_eq!((level, one.core.commit()), (2, 4));

    let new = |features| MemberInfo { replica: replica(4), features, ..MemberInfo::default() };
    let add = |features| Input::Change { expected: None, changes: vec![Change::AddLearner(new(features))] };
    one.feed(add((1, 1)));
    let refused = |event: &Event| {
        matches!(event, Event::ChangeRefused { why: ChangeError::Invalid(why) }
            if why.contains("feature level"))
    };
    assert!(one.events().iter().any(refused), "{:?}", one.events());

    one.feed(add((1, 2)));
    let learners = one.core.configuration().map(|c| c.learners.len());
    assert_eq!(learners, Some(1));

    one.sync();
    one.acked(2);
    one.core.settings.features = (1, 3);
    (2..=3).for_each(|node| one.knows(node, 3));
    one.knows(4, 2);
    assert_eq!(one.core.feature_level(), 2, "the learner holds it back");

    one.feed(Input::HandOver { to: Some(2) });
    one.knows(4, 3);
    assert_eq!(one.core.feature_level(), 2, "and so does a transfer");
}

#[test]
fn a_member_that_is_not_connected_holds_the_level_back() {
    let mut one = newer();
    one.knows(2, 2);
    one.feed(Input::PeerDown { node: 2, class: Class::Control, epoch: 8 });
    one.knows(3, 2);
    assert!(one.levels().is_empty());
}

#[test]
fn a_level_beyond_the_release_is_named() {
    let configuration = voters(3);
    assert_eq!(configuration.versions().check(Versions::unpack(1)), Ok(()));
    let why = configuration.versions().check(Versions::unpack(0)).expect_err("beyond").to_string();
    assert!(why.contains("level 1") && why.contains("up to 0"), "{why}");
}

fn hello(level: u32, machine: u16, holds: bool) -> u32 {
    let newest = Versions { level, machine };
    Support { newest, holds }.pack()
}

#[test]
fn each_number_rises_to_what_all_support() {
    let mut one = newer();
    one.core.settings.features = (1, hello(4, 3, false));
    one.knows(2, hello(3, 5, false));
    one.knows(3, hello(4, 2, false));
    assert_eq!(one.levels(), [0x1_0003]);
}

#[test]
fn a_hold_keeps_all_but_level_1_until_it_is_finalised() {
    assert_eq!(hello(3, 2, true), 0x1_8003, "these bits are on the wire");
    let (mut one, target) = (newer(), 0x1_0003);
    one.core.settings.features = (1, hello(3, 2, false));
    one.knows(2, hello(3, 2, true));
    one.knows(3, hello(3, 1, false));
    one.sync();
    one.acked(2);
    one.finalize(target);
    one.knows(3, hello(3, 2, false));
    assert_eq!(one.levels(), [2]);
    one.finalize(target);
    assert_eq!(one.levels(), [2, 0x1_0003]);
}

#[test]
fn a_member_must_apply_the_log_that_it_found_but_not_what_came_later() {
    let mut one = newer();
    one.knows(2, 2);
    one.greets(3, Class::Control, 2);
    one.replays(3, 2, ReplicaState::Member);
    one.waits_for(3, Unproven::CatchingUp);
    one.feed(Input::Propose { count: 5 });
    one.sync();
    one.acked(2);
    one.replays(3, 3, ReplicaState::Member);
    assert_eq!((one.core.commit(), one.levels()), (8, vec![2]));
}

#[test]
fn what_a_member_applied_before_it_reconnected_proves_nothing() {
    for (class, before) in [(Class::Control, 2), (Class::Data, 1)] {
        let mut one = newer();
        one.knows(3, before);
        one.greets(3, class, 2);
        one.knows(2, 2);
        one.waits_for(3, Unproven::Silent);
    }
}

#[test]
fn a_member_that_stops_or_falls_silent_after_catching_up_holds_the_level_back() {
    for why in [Unproven::Stopped, Unproven::Silent] {
        let mut one = newer();
        one.knows(2, 2);
        match why {
            Unproven::Stopped => one.replays(2, 3, ReplicaState::Quarantined),
            _ => one.now += T_MIN + 1,
        }
        one.knows(3, 2);
        one.waits_for(2, why);
        one.knows(2, 2);
        assert_eq!(one.levels(), [2]);
    }
}

#[test]
fn the_leaders_own_state_machine_must_run_and_reach_its_term() {
    let mut one = Script::leading();
    one.core.settings.features = (1, 2);
    one.acked(2);
    one.feed(Input::Applied { index: 2 });
    (2..=3).for_each(|node| one.knows(node, 2));
    one.waits_for(1, Unproven::CatchingUp);
    one.feed(Input::Applied { index: 3 });
    one.feed(Input::Quarantine { index: 4 });
    one.waits_for(1, Unproven::Stopped);
}

/// The cluster is at level 2, all members are ready for level 3, and the leader alone holds the upgrade.
fn held() -> Script {
    let mut one = newer();
    one.core.settings.features = (1, hello(3, 1, true));
    (2..=3).for_each(|node| one.knows(node, 3));
    one.sync();
    one.acked(2);
    assert_eq!(one.levels(), [2]);
    one
}

#[test]
fn only_a_leader_that_may_change_the_configuration_finalises() {
    let level_after = |obstacle: fn(&mut Script)| {
        let mut one = held();
        obstacle(&mut one);
        one.finalize(3);
        one.core.feature_level()
    };
    assert_eq!(level_after(|_| ()), 3);
    assert_eq!(level_after(|one| one.feed(Input::NoRoom(true))), 2, "no room");
    assert_eq!(level_after(|one| one.feed(Input::HandOver { to: Some(2) })), 2, "a transfer");
    assert_eq!(level_after(|one| one.core.step_down(one.now, "a test", &mut one.out)), 2, "a follower");
    assert_eq!(level_after(|one| one.replays(3, 4, ReplicaState::Repairing)), 2, "a repair");
}

#[test]
fn one_number_does_not_fall_when_the_other_rises() {
    let mut one = held();
    one.core.settings.features = (1, hello(3, 2, true));
    (2..=3).for_each(|node| one.knows(node, hello(3, 2, false)));
    one.finalize(0x1_0001);
    assert_eq!(one.levels(), [2, 0x1_0002]);
}
