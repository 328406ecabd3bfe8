//! Bootstrap, and replicas that lost their disk.

use std::sync::Arc;

use super::super::{
    BootstrapMembers, Class, Configuration, EntrySummary, Event, Found, FoundReply, FoundStatus, Input, Message,
    Output, PeerHello, RaftRole, Recovered,
};
use super::election::led;
use super::seeds::{Named, converged, heal, leader, recovers};
use super::support::cores::{Cores, HEARTBEAT, MS, T_MAX, incarnation};
use super::support::disk::mix;
use super::support::script::{Script, beat_reply, grant, heartbeat, image, replica, request, summary, voters};
use crate::types::test_tier::by_tier;
use crate::types::{LogId, NodeId, ReplicaId};

/// Node 1 or another, blank, that lists the rest of three.
fn blank(node: NodeId) -> Script {
    let others = (1..=3).filter(|other| *other != node).collect();
    blank_with(node, others, false)
}

fn blank_with(node: NodeId, others: Vec<NodeId>, single: bool) -> Script {
    let list = BootstrapMembers { others, single, ..BootstrapMembers::default() };
    let recovered = Recovered::default();
    Script::start(node, recovered, list)
}

fn other_life(node: NodeId) -> ReplicaId {
    ReplicaId::new(node, incarnation(node, 9))
}

fn greet(one: &mut Script, peer: ReplicaId, blank: bool) {
    one.feed(Input::PeerUp {
        peer,
        class: Class::Control,
        epoch: 7,
        hello: PeerHello { blank, ..PeerHello::default() },
    });
}

fn found_reply(from: ReplicaId, status: FoundStatus) -> Message {
    Message::FoundReply(FoundReply { term: 1, incarnation: from.incarnation, status })
}

fn offers(one: &Script) -> Vec<NodeId> {
    let offer = |output: &Output| match output {
        Output::SendFirstEntry { to, .. } => Some(*to),
        _ => None,
    };
    one.out.iter().filter_map(offer).collect()
}

fn advised(one: &Script) -> bool {
    let advice = |event: &Event| matches!(event, Event::Advice(..));
    one.events().iter().any(advice)
}

/// The founder with its entry written and not yet durable.
fn founder() -> Script {
    let mut one = blank(1);
    greet(&mut one, replica(2), true);
    assert!(one.core.is_blank(), "not everyone is here");
    greet(&mut one, replica(3), true);
    assert!(!one.core.is_blank());
    one
}

#[test]
fn the_founder_campaigns_only_when_all_have_stored() {
    let mut one = founder();
    one.now += HEARTBEAT;
    one.time_out();
    assert_eq!(offers(&one), [0_u64; 0], "the entry is not durable yet");

    one.tell(2, found_reply(replica(2), FoundStatus::Stored));
    one.durable(1);
    assert_eq!(offers(&one), [3]);

    one.tell_as(other_life(3), found_reply(other_life(3), FoundStatus::Stored));
    one.tell(3, found_reply(other_life(3), FoundStatus::Stored));
    for _ in 0..20 {
        one.time_out();
    }
    assert_eq!(one.core.role(), RaftRole::Follower, "two of three are not all");
    assert_eq!(one.core.term(), 1);
    assert!(offers(&one).len() > 10, "it goes on offering");

    one.tell(3, found_reply(replica(3), FoundStatus::Stored));
    assert_eq!((one.core.role(), one.core.term()), (RaftRole::Candidate, 2));
}

#[test]
fn a_refusal_that_arrives_after_the_founding_gives_no_advice() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.tell(2, found_reply(replica(2), FoundStatus::Refused));
    assert!(!advised(&one));
}

#[test]
fn a_founder_that_restarts_asks_all_again() {
    let mut image = super::support::script::image(3, &[1], 1);
    image.genesis = incarnation(1, 1);
    let list = BootstrapMembers { others: vec![2, 3], ..BootstrapMembers::default() };
    let mut one = Script::start(1, image.recovered(), list);
    one.time_out();
    assert_eq!(offers(&one), [2, 3]);
    one.tell(2, found_reply(replica(2), FoundStatus::Stored));
    assert_eq!(one.core.role(), RaftRole::Follower);
    one.tell(3, found_reply(replica(3), FoundStatus::Stored));
    assert_eq!(one.core.role(), RaftRole::Candidate);
}

#[test]
fn a_listed_peer_that_is_not_blank_ends_the_attempt() {
    let mut one = blank(1);
    greet(&mut one, replica(2), true);
    greet(&mut one, replica(3), false);
    for _ in 0..10 {
        one.time_out();
    }
    assert!(one.core.is_blank() && advised(&one));
    assert!(one.writes().is_empty());
}

#[test]
fn a_founder_writes_nothing_while_it_or_a_listed_peer_abstains() {
    let waits = |one: &mut Script| {
        (0..10).for_each(|_| one.time_out());
        one.now += 2 * T_MAX;
        one.time_out();
        one.core.is_blank() && one.writes().is_empty() && advised(one)
    };

    let mut alone = blank_with(1, Vec::new(), true);
    alone.feed(Input::Abstain(Some("it has a backup".to_owned())));
    assert!(waits(&mut alone));
    alone.feed(Input::Abstain(None));
    alone.now += HEARTBEAT;
    alone.time_out();
    assert!(!alone.core.is_blank());

    let mut one = blank(1);
    greet(&mut one, replica(2), true);
    let hello = PeerHello { blank: true, abstains: true, ..PeerHello::default() };
    one.feed(Input::PeerUp { peer: replica(3), class: Class::Control, epoch: 6, hello });
    assert!(waits(&mut one));
    greet(&mut one, replica(3), true);
    assert!(!one.core.is_blank());
}

#[test]
fn a_node_that_abstains_stores_no_first_entry() {
    let mut two = blank(2);
    let offer = |two: &mut Script| {
        let found = Message::Found(Found { term: 1, founder: incarnation(1, 1) });
        let entries = EntrySummary { configurations: vec![(1, voters(3))], ..summary(1, &[1]) };
        two.tell_with(replica(1), found, entries);
    };

    two.feed(Input::Abstain(Some("it has a backup".to_owned())));
    offer(&mut two);
    assert!(two.core.is_blank() && two.out.is_empty());
    two.feed(Input::Abstain(None));
    offer(&mut two);
    assert!(!two.core.is_blank());
}

#[test]
fn a_peer_that_left_again_is_not_here() {
    let mut one = blank(1);
    greet(&mut one, replica(2), true);
    one.feed(Input::PeerDown { node: 2, class: Class::Control, epoch: 7 });
    greet(&mut one, replica(3), true);
    assert!(one.core.is_blank(), "a live hello from everyone is needed");
}

#[test]
fn a_recreated_member_ends_the_founding_with_advice() {
    let mut one = founder();
    one.durable(1);
    greet(&mut one, other_life(3), true);
    assert!(advised(&one));
    let at_the_hello = one.events().pop();
    let mut one = founder();
    one.durable(1);
    one.tell_as(other_life(3), found_reply(other_life(3), FoundStatus::Refused));
    assert_eq!(one.events().pop(), at_the_hello, "the founder is certain");
}

fn offer(one: &mut Script, from: ReplicaId, voters_of: usize) -> FoundStatus {
    let mut entries: EntrySummary = summary(1, &[1]);
    let mut configuration = (*voters(voters_of)).clone();
    let mine = |member: &&mut super::super::MemberInfo| member.replica.node == from.node;
    if let Some(member) = configuration.incoming.iter_mut().find(mine) {
        member.replica = from;
    }
    entries.configurations = vec![(1, Arc::new(configuration))];
    let found = Found { term: 1, founder: from.incarnation };
    one.tell_with(from, Message::Found(found), entries);
    match one.sends().last() {
        Some((_, Message::FoundReply(reply), _)) => reply.status,
        other => panic!("expected an answer, not {other:?}"),
    }
}

/// The directory of a member that is not the founder may hold committed entries.
#[test]
fn a_member_does_not_advise_to_delete_what_may_be_committed() {
    let mut one = blank(2);
    assert_eq!(offer(&mut one, replica(1), 3), FoundStatus::Stored);
    greet(&mut one, other_life(3), true);
    let said = one.events().into_iter().find_map(|event| match event {
        Event::Advice(_, text) => Some(text),
        _ => None,
    });
    let said = said.expect("it says something");
    assert!(!said.contains("nothing was committed"), "{said}");
}

#[test]
fn a_node_stores_one_first_entry_and_refuses_any_other() {
    let mut one = blank(2);
    assert_eq!(offer(&mut one, replica(1), 3), FoundStatus::Stored);
    let after = one.sends().last().and_then(|sent| sent.2);
    assert_eq!(after, Some(1), "it says so when it is durable");
    assert_eq!(offer(&mut one, other_life(1), 3), FoundStatus::Refused);
    assert_eq!(offer(&mut one, replica(1), 3), FoundStatus::Stored);
    assert_eq!(one.writes().len(), 1, "stored once");
    for _ in 0..10 {
        one.time_out();
    }
    assert_eq!(one.core.role(), RaftRole::Follower, "only the founder begins");
}

#[test]
fn a_first_entry_without_this_node_or_its_founder_is_refused() {
    let mut one = blank(3);
    assert_eq!(offer(&mut one, replica(1), 2), FoundStatus::Refused);
    let mut two = blank(2);
    assert_eq!(offer(&mut two, replica(9), 3), FoundStatus::Refused);
    assert!(one.core.is_blank() && two.core.is_blank());
}

#[test]
fn a_first_entry_of_another_founder_or_term_is_refused() {
    for (founder, term, blank_after) in [(replica(1), 1, false), (replica(1), 2, true), (replica(3), 1, true)] {
        let mut one = blank(2);
        let mut entries: EntrySummary = summary(1, &[1]);
        entries.configurations = vec![(1, voters(3))];
        let founder = founder.incarnation;
        let found = Found { term, founder };
        one.tell_with(replica(1), Message::Found(found), entries);
        assert_eq!(one.core.is_blank(), blank_after, "term {term}");
    }
}

#[test]
fn a_first_entry_is_refused_without_room_under_repair_or_in_a_later_term() {
    for (fits, repairing, term, stored) in
        [(true, false, 1, true), (false, false, 0, false), (true, true, 0, false), (true, false, 2, false)]
    {
        let mut recovered = Recovered::default();
        recovered.hard_state.term = term;
        recovered.repairing = repairing.then(LogId::default);
        let mut two = Script::start(2, recovered, BootstrapMembers::default());
        let mut entries = summary(1, &[1]);
        (entries.configurations, entries.fits) = (vec![(1, voters(3))], fits);
        let founder = replica(1).incarnation;
        let found = Message::Found(Found { term: 1, founder });
        two.tell_with(replica(1), found, entries);
        assert_eq!(!two.core.is_blank(), stored, "{fits} {repairing} {term}");
    }
}

#[test]
fn a_blank_founder_that_has_heard_of_term_1_only_founds() {
    let mut one = blank(1);
    one.tell(2, Message::Vote(request(2, 1, LogId::new(1, 1))));
    assert_eq!(one.core.term(), 1);
    greet(&mut one, replica(2), true);
    greet(&mut one, replica(3), true);
    assert!(!one.core.is_blank(), "no term has begun before this founding");
}

#[test]
fn a_founder_offers_nothing_once_a_term_has_begun_and_no_more_than_once() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.append(2, 2, LogId::new(2, 2), &[2], 0);
    one.durable(1);
    assert_eq!(offers(&one), [0_u64; 0], "the cluster was founded long ago");
    let mut one = founder();
    one.durable(1);
    one.durable(1);
    assert_eq!(offers(&one), [2, 3], "again only when the timer says so");
}

#[test]
fn advice_is_for_a_member_in_another_life_while_the_founding_is_open() {
    for (peer, advises) in [(replica(3), false), (replica(9), false), (other_life(3), true)] {
        let mut one = founder();
        one.durable(1);
        greet(&mut one, peer, false);
        assert_eq!(advised(&one), advises, "{peer}");
        let mut later = Script::new(1, 3, &[1, 2], 2);
        greet(&mut later, peer, false);
        assert!(!advised(&later), "{peer}, after the founding");
    }
}

#[test]
fn a_cluster_of_one_needs_confirmation() {
    let mut one = blank_with(1, Vec::new(), false);
    let mut sure = blank_with(1, Vec::new(), true);
    for _ in 0..10 {
        one.time_out();
    }
    assert!(one.core.is_blank() && one.writes().is_empty());
    sure.time_out();
    sure.durable(1);
    let vote = sure.writes().last().expect("the own vote").id;
    sure.durable(vote);
    assert!(sure.core.is_leader());
}

/// A cluster is founded in term 1, and a node's term must never fall.
#[test]
fn a_blank_node_that_knows_of_a_later_term_does_not_found() {
    let mut one = blank(1);
    one.tell(2, Message::Vote(request(2, 5, LogId::new(4, 9))));
    greet(&mut one, replica(2), true);
    greet(&mut one, replica(3), true);
    for _ in 0..10 {
        one.time_out();
    }
    assert_eq!(one.core.term(), 5, "terms never fall");
    assert!(one.core.is_blank() && advised(&one));
}

const ORDERS: [[NodeId; 3]; 6] = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];

#[test]
fn every_order_of_starts_founds_one_cluster() {
    for order in ORDERS {
        for gap in [0, 3 * MS, 20 * MS, 3 * T_MAX] {
            let mut cores = Cores::dormant(order[0] * 10 + order[1], 3);
            for node in order {
                cores.start(node);
                cores.run_for(gap);
            }
            recovers(&mut cores);
            assert_eq!(cores.observer.elections(), 1, "the founder needs one campaign");
        }
    }
}

/// One of six: start or crash node 1..=3, or wipe it. Whether a life ended that others may have met.
fn act(cores: &mut Cores, action: u64) -> bool {
    let node = action % 3 + 1;
    if action >= 3 {
        let was_up = cores.is_up(node);
        cores.wipe(node);
        if was_up {
            cores.start(node);
        }
        return true;
    }
    if cores.is_up(node) {
        cores.crash(node);
    } else {
        cores.start(node);
    }
    false
}

#[test]
fn no_order_of_starts_crashes_and_wipes_creates_two_clusters() {
    // The observer asserts at every election that there is one genesis, and one history.
    let (mut founded, mut stuck) = (0, 0);
    for (nth, order) in ORDERS.into_iter().enumerate() {
        // The quick tier spreads the sequences of faults over the orders.
        for code in (by_tier(nth as u64, 0)..6_u64.pow(3)).step_by(by_tier(5, 1)) {
            let mut cores = Cores::dormant(mix(order[0] * 10 + order[1], code), 3);
            for node in order {
                cores.start(node);
                let pause = cores.rng.between(0, 3 * MS);
                cores.run_for(pause);
            }

            let _named = Named(cores.seed);
            let mut lost = false;
            for at in 0..3 {
                lost |= act(&mut cores, code / 6_u64.pow(at) % 6);
                let pause = cores.rng.between(0, 6 * MS);
                cores.run_for(pause);
            }

            let ended = if ends_well(&mut cores, lost) { &mut founded } else { &mut stuck };
            *ended += 1;
        }
    }

    eprintln!("{founded} founded, {stuck} ended with advice");
    assert!(founded > 0 && stuck > 0, "{founded} founded, {stuck} stuck");
}

/// After a loss the cluster works or a node gives advice; without a loss it must work.
fn ends_well(cores: &mut Cores, lost: bool) -> bool {
    heal(cores);
    let elected = cores.run_while(10 * T_MAX, |cores| leader(cores).is_some());
    if elected {
        recovers(cores);
    } else {
        assert!(lost, "nothing was lost, and there is no leader");
        let advised = cores.nodes.iter().any(|node| !node.advice.is_empty());
        assert!(advised, "no node gives advice");
    }
    elected
}

#[test]
fn a_wiped_voter_does_not_count() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.time_out();
    let asked = one.last_request();

    let wiped = other_life(2);
    let mut reborn = grant(2, asked);
    reborn.incarnation = wiped.incarnation;
    one.tell_as(wiped, Message::PreVoteReply(grant(2, asked)));
    one.tell_as(wiped, Message::PreVoteReply(reborn));
    one.tell(2, Message::PreVoteReply(reborn));
    assert_eq!(one.core.role(), RaftRole::PreCandidate);

    one.tell(3, Message::PreVoteReply(grant(3, asked)));
    let write = one.writes().last().expect("the own vote").id;
    one.durable(write);

    let asked = one.last_request();
    let mut reborn = grant(2, asked);
    reborn.incarnation = wiped.incarnation;
    one.tell_as(wiped, Message::VoteReply(grant(2, asked)));
    one.tell_as(wiped, Message::VoteReply(reborn));
    one.tell(2, Message::VoteReply(reborn));
    assert_eq!(one.core.role(), RaftRole::Candidate);
}

#[test]
fn a_wiped_voter_does_not_keep_a_leader_nor_get_entries() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    one.lead(2);
    for class in [Class::Control, Class::Data] {
        one.feed(Input::PeerUp { peer: other_life(2), class, epoch: 7, hello: PeerHello::default() });
    }
    one.settle();
    assert!(one.appends_to(2).is_empty(), "it joins by a membership change");
    let start = one.now;
    while one.core.is_leader() && one.now < start + 3 * T_MAX {
        one.time_out();
        let mut reply = beat_reply(2, 3, 7);
        reply.incarnation = other_life(2).incarnation;
        one.tell_as(other_life(2), Message::HeartbeatReply(reply));
    }
    assert!(!one.core.is_leader());
}

#[test]
fn a_wiped_node_waits_and_gives_advice() {
    let mut one = blank(3);
    greet(&mut one, replica(2), true);
    one.time_out();
    assert!(!advised(&one), "a founding may be going on");
    greet(&mut one, replica(1), false);
    let (node, class, epoch) = (1, Class::Control, 7);
    one.feed(Input::PeerDown { node, class, epoch });
    one.time_out();
    assert!(!advised(&one), "that hello may be out of date");
    greet(&mut one, replica(1), false);
    one.time_out();
    one.time_out();
    assert_eq!(one.events().len(), 1, "said once");
    assert!(advised(&one) && one.sends().is_empty());
}

#[test]
fn a_wiped_node_never_campaigns() {
    let mut one = blank(2);
    for _ in 0..20 {
        one.time_out();
    }
    assert_eq!((one.core.role(), one.core.term()), (RaftRole::Follower, 0));
    assert!(one.sends().is_empty());
}

#[test]
fn amnesia_does_not_lose_a_committed_entry() {
    for seed in 0..20 {
        let mut cores = led(seed, 3);
        let first = leader(&cores).expect("led");
        let (wiped, away) = (1 + first % 3, 1 + (first + 1) % 3);

        cores.crash(away);
        cores.propose(first, 3);
        cores.run_for(T_MAX);
        let committed = cores.observer.committed();
        assert!(committed >= 4);

        cores.wipe(wiped);
        cores.start(wiped);
        cores.crash(first);
        cores.start(away);
        let elections = cores.observer.elections();
        cores.run_for(10 * T_MAX);
        assert_eq!(cores.observer.elections(), elections, "{away} and an empty disk");

        cores.start(first);
        recovers(&mut cores);
        assert!(cores.observer.committed() > committed && converged(&cores));
    }
}

#[test]
fn amnesia_does_not_vote_twice_in_a_term() {
    for seed in 0..20 {
        let mut cores = Cores::with_images(seed, vec![super::support::script::image(3, &[1], 2); 3]);
        cores.crash(3);
        assert!(cores.run_while(10 * T_MAX, |cores| leader(cores).is_some()));
        let first = leader(&cores).expect("just seen");
        let other = 3 - first;
        cores.partition(&[first]);
        cores.wipe(other);
        cores.start(other);
        cores.start(3);
        let elections = cores.observer.elections();
        cores.run_for(10 * T_MAX);
        assert_eq!(cores.observer.elections(), elections, "its second vote counts nowhere");
        recovers(&mut cores);
    }
}

#[test]
fn a_seeded_node_leads_unless_its_founding_list_has_a_lower_id() {
    for (others, single, leads) in
        [(vec![], true, true), (vec![], false, true), (vec![3], false, true), (vec![1, 3], false, false)]
    {
        let mut alone = Configuration::clone(&voters(2));
        alone.incoming.remove(0);
        let mut seeded = image(2, &[1], 1);
        seeded.genesis = incarnation(2, 1);
        seeded.configurations = vec![(1, Arc::new(alone))];
        let list = BootstrapMembers { others, single, ..BootstrapMembers::default() };
        let mut two = Script::start(2, seeded.recovered(), list);

        for _ in 0..5 {
            two.time_out();
            two.sync();
        }

        assert_eq!(two.core.is_leader(), leads);
        let advises = |event: &Event| matches!(event, Event::Advice(_, text) if text.contains("seeded"));
        assert_eq!(two.events().iter().any(advises), !leads);
    }
}

/// Node 1 would found a cluster, and node 3 would wait for that.
#[test]
fn a_blank_node_asks_to_be_added_only_while_no_leader_sends_it_heartbeats() {
    for node in [1, 3] {
        let mut new = blank(node);
        greet(&mut new, replica(2), false);
        let mut asks = |is_member: bool| {
            let end = new.now + 10 * T_MAX;
            while new.now < end {
                if is_member {
                    new.tell(2, Message::Heartbeat(heartbeat(3, 0)));
                }
                new.time_out();
            }
            let has_asked = advised(&new);
            new.out.clear();
            has_asked
        };

        assert!(asks(false), "node {node} was not added yet");
        assert!(!asks(true), "node {node} waits for its first snapshot");
        assert!(asks(false), "node {node} was removed again");
    }
}
