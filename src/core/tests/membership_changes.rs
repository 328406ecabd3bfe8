//! Changes of members.

use std::assert_matches;
use std::sync::Arc;

use super::super::{
    AppendSource, Change, Class, Configuration, Event, Input, MemberInfo, Message, Output, PeerHello, RaftRole,
    TimeoutNowReply, VoteReason,
};
use super::support::cores::{T_MAX, T_MIN, incarnation};
use super::support::disk::Image;
use super::support::script::{Script, beat_reply, image, matched, replica, request, voters};
use crate::core::ChangeError;
use crate::types::{LogId, LogIndex, NodeId, ReplicaId};

/// A node with its second data directory.
pub(super) fn reborn(node: NodeId) -> ReplicaId {
    ReplicaId::new(node, incarnation(node, 2))
}

pub(super) fn info(replica: ReplicaId) -> MemberInfo {
    MemberInfo { replica, ..MemberInfo::default() }
}

pub(super) fn nodes(members: &[MemberInfo]) -> Vec<NodeId> {
    members.iter().map(|member| member.replica.node).collect()
}

impl Script {
    pub(super) fn change(&mut self, changes: Vec<Change>) {
        self.feed(Input::Change { expected: None, changes });
        self.settle();
    }

    pub(super) fn refusals(&self) -> Vec<ChangeError> {
        let why = |event: Event| match event {
            Event::ChangeRefused { why } => Some(why),
            _ => None,
        };
        self.events().into_iter().filter_map(why).collect()
    }

    /// Connected to nodes 2 and 3, it leads; its no-op is durable here only.
    fn lead_connected(&mut self) {
        self.connect(2, 7);
        self.connect(3, 7);
        self.now += 2 * T_MAX;
        self.lead(2);
        self.sync();
    }

    /// `who` acknowledges the newest append.
    fn takes_as(&mut self, who: ReplicaId) {
        let append = *self.appends_to(who.node).last().expect("an append");
        let upto = append.prev.index + u64::from(append.count);
        let mut ack = matched(who.node, append, upto);
        ack.incarnation = who.incarnation;
        self.tell_as(who, Message::AppendAck(ack));
        self.settle();
    }

    pub(super) fn takes(&mut self, node: NodeId) {
        self.takes_as(replica(node));
    }

    pub(super) fn current(&self) -> Configuration {
        self.core.configuration().expect("a member").as_ref().clone()
    }

    pub(super) fn is_joint(&self) -> bool {
        !self.current().outgoing.is_empty()
    }

    /// Voters in force, and the old ones beside them.
    pub(super) fn voters(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let current = self.current();
        (nodes(&current.incoming), nodes(&current.outgoing))
    }

    fn connect_as(&mut self, peer: ReplicaId, epoch: u64) {
        for class in [Class::Control, Class::Data] {
            let hello = PeerHello::default();
            self.feed(Input::PeerUp { peer, class, epoch, hello });
        }
        self.settle();
    }

    /// Whether an entry is committed once this node and `node` have it.
    fn commits_with(&mut self, node: NodeId) -> bool {
        self.feed(Input::Propose { count: 1 });
        self.sync();
        self.takes(node);
        self.core.commit() == self.core.last().index
    }

    /// `node` and the own disk take what is under way, until no change is.
    pub(super) fn finish(&mut self, helpers: &[NodeId]) {
        for _ in 0..4 {
            self.sync();
            for node in helpers {
                if self.core.match_of(*node) < self.core.last().index {
                    self.takes(*node);
                }
            }
        }
        assert_eq!(self.core.commit(), self.core.last().index);
    }
}

/// Node 1 of three leads term 3 and has committed its no-op, entry 3.
pub(super) fn leading() -> Script {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.lead_connected();
    one.takes(2);
    one.takes(3);
    assert_eq!(one.core.commit(), 3);
    one
}

/// The old incarnation is a member until the new one has caught up.
#[test]
fn a_replacing_incarnation_gets_all_that_its_window_holds() {
    let mut one = leading();
    let (old, new) = (2, info(reborn(2)));
    one.change(vec![Change::Replace { old, new }]);
    one.finish(&[3]);
    one.connect_as(reborn(2), 8);
    one.takes_as(reborn(2));

    // So slow is none that votes yet.
    one.now += 2 * T_MIN;
    one.feed(Input::Propose { count: 2 });
    let first = one.core.last().index - 1;
    let mut out = Vec::new();
    one.core.step(one.now, Input::Settle, &mut out);
    let offered = |out: &[Output]| {
        out.iter().find_map(|output| match output {
            Output::Replicate { to: 2, append, .. } => Some((append.seq, append.prev.index)),
            _ => None,
        })
    };
    let (seq, prev) = offered(&out).expect("both entries");
    assert_eq!(prev, first - 1);

    out.clear();
    // Only one of the two fitted.
    let sent = Some((first, 100));
    let input = Input::Replicated { to: 2, seq, sent };
    one.core.step(one.now, input, &mut out);
    assert_eq!(offered(&out), Some((seq + 1, first)), "the rest, at once");
}

#[test]
fn voters_change_by_a_joint_configuration_which_both_majorities_commit() {
    let mut one = leading();
    one.change(vec![Change::Demote(2), Change::Demote(3)]);
    assert_eq!(one.voters(), (vec![1], vec![1, 2, 3]), "in force at once");
    one.sync();
    assert_eq!(one.core.commit(), 3, "a majority of the new voters alone");
    one.takes(2);
    assert_eq!(one.core.commit(), 4, "and one of the old");
    assert_eq!(one.voters(), (vec![1], vec![]), "left by itself");
    one.sync();
    assert_eq!(one.core.commit(), 5, "the new voters decide alone");
    assert_eq!(nodes(&one.current().learners), [2, 3]);
}

#[test]
fn a_leader_without_room_postpones_changes_of_members() {
    let mut one = leading();
    one.feed(Input::NoRoom(true));
    one.change(vec![Change::Demote(3)]);
    assert_eq!(one.refusals(), [ChangeError::NoRoom]);
    one.feed(Input::NoRoom(false));
    one.change(vec![Change::Demote(3)]);
    one.feed(Input::NoRoom(true));
    one.finish(&[2, 3]);
    assert!(one.core.is_leader() && one.is_joint(), "there is no room");
    one.feed(Input::NoRoom(false));
    one.finish(&[2, 3]);
    assert!(!one.is_joint());
}

#[test]
fn a_configuration_that_the_reserve_cannot_take_is_refused() {
    let mut one = leading();
    let long = |node: NodeId| MemberInfo { client_endpoint: "x".repeat(512), ..info(replica(node)) };
    let many = (4..100).map(|node| Change::AddLearner(long(node)));
    one.change(many.collect());
    let refused = one.refusals();
    assert_matches!(refused[..], [ChangeError::Invalid(why)] if why.contains("too large"), "{refused:?}");
}

#[test]
fn the_largest_configuration_leaves_room_to_become_joint() {
    let long = |node: NodeId| MemberInfo { client_endpoint: "x".repeat(512), ..info(replica(node)) };
    let updates = [1, 2, 3].map(|node| Change::Update(long(node)));
    let mut largest = voters(3).after(&updates).expect("valid");
    for node in 4.. {
        match largest.after(&[Change::AddLearner(long(node))]) {
            Ok(next) => largest = next,
            Err(_) => break,
        }
    }

    let removed = largest.after(&[Change::Remove(3)]).expect("it fits");
    let joint = largest.towards(removed);
    assert!(!joint.outgoing.is_empty());
    assert!(joint.encode().len() <= crate::types::MAX_CONFIGURATION);

    let mut whole = largest.clone();
    whole.outgoing = largest.incoming.clone();
    let room = crate::types::MAX_CONFIGURATION - whole.encode().len();
    let longer = |node, by: usize| {
        let mut member = long(node);
        member.peer_address += &"x".repeat(by);
        Change::Update(member)
    };

    for (more, fits) in [(room, true), (room + 1, false)] {
        let changes = [longer(4, more / 2), longer(5, more - more / 2)];
        assert_eq!(largest.after(&changes).is_ok(), fits, "{more} bytes more");
    }
}

#[test]
fn at_most_256_entries_are_skipped() {
    let skips: Vec<_> = (1..=256).map(Change::Skip).collect();
    let full = voters(3).after(&skips).expect("valid");
    let refused = full.after(&[Change::Skip(257)]);
    assert_eq!(refused, Err("too many entries are skipped"));
}

#[test]
fn a_change_that_leaves_the_voters_alone_is_not_joint() {
    let mut one = leading();
    let moved = MemberInfo { peer_address: "elsewhere:1".to_owned(), ..info(replica(2)) };
    one.change(vec![Change::AddLearner(info(replica(4))), Change::Update(moved)]);
    assert_eq!(one.voters(), (vec![1, 2, 3], vec![]));
    assert_eq!(nodes(&one.current().learners), [4]);
    let told = one.current().member(2).map(|member| member.peer_address.clone());
    assert_eq!(told.as_deref(), Some("elsewhere:1"));
}

#[test]
fn no_change_before_an_entry_of_the_term_is_committed() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.append(3, 2, LogId::new(2, 2), &[], 2);
    assert_eq!(one.core.commit(), 2, "the members are settled");
    one.lead_connected();
    // A change is also refused as busy until the voters that it needs have answered.
    one.tell(2, Message::HeartbeatReply(beat_reply(2, 3, 7)));
    one.change(vec![Change::Remove(3)]);
    assert_eq!(one.refusals(), [ChangeError::Busy]);
    assert_eq!(one.core.last(), LogId::new(3, 3), "nothing was appended");
    one.takes(2);
    one.change(vec![Change::Remove(3)]);
    assert!(one.is_joint());
}

#[test]
fn one_change_at_a_time() {
    let mut one = leading();
    one.change(vec![Change::Remove(3)]);

    let mut busy = 0;
    for done in ["appended", "joint and committed"] {
        one.change(vec![Change::AddLearner(info(replica(4)))]);
        busy += 1;
        assert_eq!(one.refusals(), vec![ChangeError::Busy; busy], "{done}");
        one.sync();
        one.takes(2);
    }

    one.sync();
    assert_eq!(one.core.commit(), 5);
    one.change(vec![Change::AddLearner(info(replica(4)))]);
    assert_eq!(one.refusals().len(), busy, "the one before is through");

    let mut other = leading();
    other.feed(Input::HandOver { to: Some(2) });
    other.change(vec![Change::Remove(3)]);
    assert_eq!(other.refusals(), [ChangeError::Busy], "leadership moves");
}

#[test]
fn a_change_applies_only_to_the_expected_configuration() {
    let mut one = leading();
    let mut ask = |expected: LogIndex, node: NodeId| {
        one.feed(Input::Change { expected: Some(expected), changes: vec![Change::AddLearner(info(replica(node)))] });
        one.finish(&[2, 3]);
        one.refusals()
    };
    assert_eq!(ask(1, 4), []);
    assert_eq!(ask(1, 5), [ChangeError::Changed { now: 4 }]);
    assert_eq!(ask(4, 5).len(), 1);
    assert_eq!(nodes(&one.current().learners), [4, 5]);
    let mut two = Script::new(2, 3, &[1, 2], 2);
    two.change(vec![Change::Remove(3)]);
    assert_eq!(two.refusals(), [ChangeError::NotLeader]);
}

#[test]
fn a_new_leader_finishes_what_another_began() {
    let mut log = image(3, &[1, 2], 2);
    let joint = Configuration {
        incoming: [1, 2].map(|node| info(replica(node))).to_vec(),
        outgoing: voters(3).incoming.clone(),
        ..Configuration::default()
    };
    log.configurations.push((2, Arc::new(joint)));
    let mut one = Script::open(1, &log);
    one.lead_connected();
    assert_eq!(one.core.last().index, 3, "not before it is committed");
    one.takes(2);
    assert_eq!(one.voters(), (vec![1, 2], vec![]));
    let write = one.writes().pop().expect("the end of the change");
    assert_matches!(write.append, AppendSource::Configuration { index: 4, .. });
}

#[test]
fn a_removed_leader_does_not_count_itself_and_steps_down_after_the_commit() {
    let mut one = leading();
    one.change(vec![Change::Remove(1)]);
    one.sync();
    one.takes(2);
    assert_eq!(one.core.commit(), 3, "of the new voters only one has it");

    one.takes(3);
    assert_eq!(one.voters(), (vec![2, 3], vec![]));
    one.sync();
    one.takes(3);
    assert_eq!(one.core.commit(), 4, "its own disk does not count");
    assert!(one.core.is_leader(), "it sees its removal through");
    assert!(one.sends().iter().all(|(_, message, _)| !is_urge(message)));

    one.takes(2);
    assert_eq!(one.core.commit(), 5);
    assert_eq!(one.core.role(), RaftRole::Follower);
    let urged: Vec<_> = one.sends().into_iter().filter(|sent| is_urge(&sent.1)).collect();
    assert_eq!(urged.len(), 1, "and names its successor: {urged:?}");

    one.out.clear();
    for _ in 0..20 {
        one.time_out();
    }
    assert_eq!(one.sends(), [], "it never campaigns again");
}

/// An earlier transfer had failed, and a command follows its removal in the log.
#[test]
fn a_removed_leader_transfers_leadership_after_a_failed_attempt() {
    let mut one = leading();
    one.feed(Input::HandOver { to: Some(2) });
    one.settle();
    let refusal = TimeoutNowReply { term: 3, incarnation: replica(2).incarnation, accepted: false };
    one.tell(2, Message::TimeoutNowReply(refusal));

    one.change(vec![Change::Remove(1)]);
    one.sync();
    one.takes(2);
    one.takes(3);
    one.sync();

    one.feed(Input::Propose { count: 1 });
    one.out.retain(|output| !matches!(output, Output::Send { .. }));
    one.takes(3);
    one.takes(2);
    assert_eq!(one.core.commit(), 5, "its removal");
    assert!(one.core.is_leader(), "no voter has its whole log");

    one.takes(3);
    one.takes(2);
    assert!(!one.core.is_leader());
    let urged = one.sends().iter().any(|(_, message, _)| is_urge(message));
    assert!(urged, "it names its successor");
}

fn is_urge(message: &Message) -> bool {
    matches!(message, Message::TimeoutNow(_))
}

/// Node 2 of three, whose log says in entry 3 that node 1 is gone.
fn removed_one(committed: bool) -> Script {
    let mut log = image(3, &[1, 2, 2], 2);
    let without = Configuration {
        incoming: [2, 3].map(|node| info(replica(node))).to_vec(),
        tombstones: vec![replica(1)],
        ..Configuration::default()
    };
    log.configurations.push((3, Arc::new(without)));
    let mut two = Script::open(2, &log);
    let commit = if committed { 3 } else { 2 };
    two.append(3, 2, LogId::new(2, 3), &[], commit);
    two.now += 2 * T_MAX;
    two
}

#[test]
fn a_removed_replica_gets_no_vote_and_gives_advice() {
    let mut two = removed_one(true);
    let asked = request(1, 9, LogId::new(8, 8));
    for message in [Message::PreVote(asked), Message::Vote(asked)] {
        two.tell(1, message);
        let reply = two.last_vote_reply().0;
        assert_eq!((reply.granted, reply.reason), (false, VoteReason::NoVoter));
    }
    assert_eq!(two.core.term(), 2, "its term is not adopted");

    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.time_out();
    let asked = one.last_request();
    let mut told = super::support::script::reject(2, asked, 2);
    told.reason = VoteReason::NoVoter;
    one.tell(2, Message::PreVoteReply(told));
    let advice = |event: &Event| matches!(event, Event::Advice(_, text) if text.contains("removed"));
    assert!(one.events().iter().any(advice));
}

/// A node that has advised to add it still reports its later removal.
#[test]
fn each_advice_is_given_once() {
    let mut four = Script::open(4, &Image::default());
    four.connect(1, 7);
    four.time_out();
    let advice = |four: &Script| {
        let text = |event: Event| match event {
            Event::Advice(_, text) => Some(text),
            _ => None,
        };
        four.events().into_iter().filter_map(text).collect::<Vec<_>>()
    };

    assert!(advice(&four)[0].contains("directory is empty"));
    for _ in 0..3 {
        let mut told = super::support::script::reject(1, request(4, 1, LogId::default()), 0);
        told.reason = VoteReason::NoVoter;
        four.tell(1, Message::PreVoteReply(told));
    }
    assert_eq!(advice(&four).len(), 2, "each once");
    assert!(advice(&four)[1].contains("removed"));
}

/// An uncommitted removal may be undone, and the cluster may need that election to get a leader.
#[test]
fn only_a_committed_removal_costs_a_vote() {
    let mut two = removed_one(false);
    let asked = request(1, 9, LogId::new(8, 8));
    for message in [Message::PreVote(asked), Message::Vote(asked)] {
        two.tell(1, message);
        assert!(two.last_vote_reply().0.granted);
    }
}

#[test]
fn a_candidate_that_the_committed_configuration_does_not_name_gets_a_vote() {
    let mut two = removed_one(true);
    two.tell(7, Message::Vote(request(7, 9, LogId::new(8, 8))));
    assert!(two.last_vote_reply().0.granted, "it may be a voter already");
}

#[test]
fn answers_of_a_removed_replica_do_not_count() {
    let mut one = leading();
    one.change(vec![Change::Remove(3)]);
    one.sync();
    let late = *one.appends_to(3).last().expect("the joint configuration");
    one.takes(2);
    one.sync();
    one.takes(2);
    assert_eq!((one.core.commit(), one.is_joint()), (5, false));

    one.tell(3, Message::AppendAck(matched(3, late, 4)));
    assert_eq!(one.core.match_of(3), 3, "its ack is late");

    let start = one.now;
    while one.core.is_leader() && one.now < start + 3 * T_MAX {
        one.time_out();
        one.tell(3, Message::HeartbeatReply(beat_reply(3, 3, 7)));
    }
    assert!(!one.core.is_leader(), "nor does it keep a leader");
}

#[test]
fn only_the_newest_removed_replicas_are_kept() {
    let mut full = Configuration::clone(&voters(3));
    full.tombstones = (10..10 + 512).map(replica).collect();
    let next = full.after(&[Change::Remove(3)]).expect("valid");
    let kept = [&full.tombstones[1..], &[replica(3)]].concat();
    assert_eq!(next.tombstones, kept);
}

/// A member counts exactly while it is a voter.
#[test]
fn a_voter_is_demoted_and_promoted_again_twice() {
    let mut one = leading();
    for round in 1..=2 {
        one.change(vec![Change::Demote(3)]);
        one.finish(&[2, 3]);
        assert_eq!(one.voters(), (vec![1, 2], vec![]), "round {round}");
        assert!(!one.commits_with(3), "a learner, round {round}");
        one.finish(&[2, 3]);
        one.change(vec![Change::Promote(3)]);
        one.finish(&[2, 3]);
        assert_eq!(one.voters(), (vec![1, 2, 3], vec![]), "round {round}");
        assert!(one.current().promotions.is_empty() && one.current().learners.is_empty());
        assert!(one.commits_with(3), "a voter, round {round}");
        one.finish(&[2, 3]);
    }
    assert_eq!(one.refusals(), []);
}

/// Each time with an empty data directory; removed ones cannot come back.
#[test]
fn a_node_is_added_and_removed_again_twice() {
    let mut one = leading();
    let mut gone = Vec::new();
    for (life, epoch) in [(1, 7), (2, 8)] {
        let four = ReplicaId::new(4, incarnation(4, life));
        one.change(vec![Change::AddVoter(info(four))]);
        one.finish(&[2, 3]);
        assert_eq!(one.voters().0, [1, 2, 3], "it has nothing, life {life}");

        one.connect_as(four, epoch);
        assert_eq!(one.core.match_of(4), 0, "life {life}");
        one.takes_as(four);
        one.takes_as(four);
        one.finish(&[2, 3]);
        assert!(one.current().is_voter(four), "life {life}");

        one.change(vec![Change::Remove(4)]);
        one.finish(&[2, 3]);
        gone.push(four);
        assert_eq!(one.current().tombstones, gone);
        assert_eq!(one.voters(), (vec![1, 2, 3], vec![]));
    }

    assert_eq!(one.refusals(), []);
    for who in gone {
        one.change(vec![Change::AddVoter(info(who))]);
    }
    assert_eq!(one.refusals().len(), 2, "neither comes back");
}

#[test]
fn a_replacement_is_another_voter_than_the_replica_before() {
    let mut one = leading();
    let new = info(reborn(3));
    one.change(vec![Change::Replace { old: 3, new }]);
    one.finish(&[2]);
    assert!(one.current().is_voter(replica(3)), "until the new one can");

    one.connect_as(reborn(3), 8);
    one.takes_as(reborn(3));
    one.takes_as(reborn(3));
    one.settle();

    let (old, new) = (replica(3), reborn(3));
    let joint = one.current();
    assert_eq!(joint.outgoing, voters(3).incoming);
    assert!(joint.incoming.iter().any(|one| one.replica == new));
    assert!(joint.incoming.iter().all(|one| one.replica != old));

    one.sync();
    one.takes_as(new);
    assert!(one.is_joint(), "the new life does not count as the old");
    one.takes(2);
    assert!(!one.is_joint());
    assert_eq!(one.current().tombstones, [old]);
}

#[test]
fn invalid_changes_are_refused_without_effect() {
    let mut one = leading();
    let gone = replica(4);
    one.change(vec![Change::AddLearner(info(gone))]);
    one.finish(&[2, 3]);
    one.change(vec![Change::Remove(4)]);
    one.finish(&[2, 3]);

    let last = one.core.last();
    let removed = "that data directory was removed from the cluster; start with an empty one";
    let taken = "a node with that id is a member already; use replace";
    let all = |change: fn(NodeId) -> Change| (1..=3).map(change).collect();
    let cases: Vec<(Vec<Change>, &str)> = vec![
        (all(Change::Remove), "no voter"),
        (all(Change::Demote), "no voter"),
        (vec![Change::Remove(9)], "there is no such member"),
        (vec![Change::Demote(9)], "there is no such voter"),
        (vec![Change::Promote(2)], "there is no such learner"),
        (vec![Change::AddLearner(info(gone))], removed),
        (vec![Change::AddVoter(info(reborn(2)))], taken),
        (vec![Change::Replace { old: 2, new: info(gone) }], removed),
        (vec![Change::Replace { old: 2, new: info(replica(2)) }], "that data directory is a member already"),
        (vec![Change::Replace { old: 9, new: info(reborn(9)) }], "there is no such voter"),
        (vec![Change::Update(info(reborn(2)))], "there is no such member with that data directory"),
        (vec![Change::AddLearner(info(ReplicaId::default()))], "a member without id or incarnation"),
        // One invalid change is enough.
        (vec![Change::Remove(3), Change::Remove(9)], "there is no such member"),
    ];

    for (changes, why) in cases {
        one.out.clear();
        one.change(changes.clone());
        let refused = [ChangeError::Invalid(why)];
        assert_eq!(one.refusals(), refused, "{changes:?}");
        assert_eq!((one.core.last(), one.writes().len()), (last, 0));
    }

    one.out.clear();
    one.change(vec![Change::AddLearner(info(reborn(4)))]);
    assert_eq!(one.refusals(), [], "another directory of that number may");
}

/// Followers and restarted nodes must be able to decode every configuration in the log.
#[test]
fn members_that_could_not_be_read_back_are_refused() {
    let mut one = leading();
    let far = MemberInfo { peer_address: "a".repeat(513), ..info(replica(5)) };
    one.change(vec![Change::AddLearner(far)]);
    let many = (5..=1029).map(|node| Change::AddLearner(info(replica(node))));
    one.change(many.collect());
    let why = ["an address over 512 bytes", "more than 1024 members"];
    assert_eq!(one.refusals(), why.map(ChangeError::Invalid));
    assert_eq!(one.core.last().index, 3, "nothing was appended");
}

/// Two incarnations of one node are never voters of one set, since no follower could read that configuration.
#[test]
fn a_promoted_replacement_replaces_its_voter() {
    let mut one = leading();
    let new = info(reborn(3));
    one.change(vec![Change::Replace { old: 3, new }]);
    one.finish(&[2]);
    // The replacement is on its way in already, so a further promotion must not make it a fourth voter.
    one.change(vec![Change::Promote(3)]);
    one.finish(&[2]);
    one.connect_as(reborn(3), 8);
    one.takes_as(reborn(3));
    one.takes_as(reborn(3));
    one.finish(&[2]);
    let current = one.current();
    assert!(current.is_voter(reborn(3)) && !current.is_voter(replica(3)));
    assert_eq!(current.check(), Ok(()));
    assert_eq!(one.refusals(), []);
}

/// The step that the leader adds by itself would make two incarnations of node 2 voters, in a configuration
/// that no follower can read.
#[test]
fn a_change_whose_promotion_would_be_invalid_is_refused() {
    let mut one = leading();
    let new = info(reborn(2));
    one.change(vec![Change::Replace { old: 3, new }]);
    let why = "a node with that id is a voter already; use replace";
    assert_eq!(one.refusals(), [ChangeError::Invalid(why)]);
    assert_eq!(one.core.last().index, 3, "nothing was appended");
}

#[test]
fn a_change_needs_a_quorum_of_voters_that_have_answered_lately_in_this_term() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.lead_connected();
    one.takes(2);
    one.change(vec![Change::Remove(2)]);
    one.now += 2 * T_MAX;
    one.tell(2, Message::HeartbeatReply(beat_reply(2, 3, 7)));
    one.change(vec![Change::Remove(2)]);
    let refused = one.refusals();
    assert_matches!(refused[..], [ChangeError::Busy, ChangeError::Invalid(_)], "{refused:?}");
    one.change(vec![Change::Remove(3)]);
    assert!(one.is_joint());
}

#[test]
fn a_silent_learner_is_not_promoted_if_the_quorum_would_need_it() {
    let mut one = leading();
    one.change(vec![Change::Demote(2), Change::Demote(3)]);
    one.finish(&[2, 3]);
    one.change(vec![Change::Promote(2)]);
    one.takes(2);
    one.now += 2 * T_MAX;
    one.sync();
    one.settle();
    assert_eq!(one.voters(), (vec![1], vec![]));
    one.tell(2, Message::HeartbeatReply(beat_reply(2, 3, 7)));
    one.settle();
    assert_eq!(one.voters(), (vec![1, 2], vec![1]));
}
