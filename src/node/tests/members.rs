//! Changes of the members, as their callers see them.

use std::assert_matches;

use tokio::sync::oneshot;

use super::advice::kinds;
use super::drivers::{Drivers, arrival, led};
use crate::config::limits;
use crate::core::{AppendEntries, Change, MemberInfo, Message};
use crate::entry::{EntryBatch, frame};
use crate::error::{ChangeError, ProposeError, TransferError};
use crate::network::LocalFacts;
use crate::node::inbox::Request;
use crate::sim::invariants::node_state::dials_members;
use crate::types::{AdviceKind, EntryKind, Incarnation, LogId, LogIndex, NodeId, ReplicaId};
use crate::wal::{Crash, MemoryDisk};

const SECOND: u64 = 1_000_000;

pub(super) fn request(
    drivers: &Drivers,
    at: NodeId,
    change: Change,
) -> oneshot::Receiver<Result<LogIndex, ChangeError>> {
    let (reply, answer) = oneshot::channel();
    let request = Request::Change { expected: None, changes: vec![change], reply };
    drivers.node(at).context.inbox.request(request);
    answer
}

pub(super) fn change(drivers: &mut Drivers, at: NodeId, change: Change) -> Option<Result<LogIndex, ChangeError>> {
    let mut answer = request(drivers, at, change);
    let mut outcome = None;
    drivers.run(5 * SECOND, |_| {
        outcome = outcome.take().or_else(|| answer.try_recv().ok());
        outcome.is_some()
    });
    outcome
}

/// A leader answers its committed removal with success, although it steps down.
#[test]
fn removing_the_leader_succeeds() {
    let (mut drivers, leader) = led();
    let through = change(&mut drivers, leader, Change::Remove(leader));
    assert_matches!(through, Some(Ok(_)));
    let another = |drivers: &Drivers| drivers.leader().is_some_and(|now| now != leader);
    assert!(drivers.run(SECOND, another));
    let (_, committed) = drivers.node(leader).context.published().committed.clone().expect("one");
    assert_eq!(committed.members().count(), 2);
}

/// The first message of the next leader is an append that takes the change's place in the log.
#[test]
fn a_change_that_the_next_leader_drops_does_not_succeed() {
    let (mut drivers, leader) = led();
    let next = leader % 3 + 1;
    drivers.hub.isolate(leader, true);
    let (reply, mut answer) = oneshot::channel();
    let request = Request::Change { expected: None, changes: vec![Change::AddLearner(blank(4))], reply };
    let (term, prev) = {
        let published = drivers.node(leader).context.published();
        (published.term + 1, published.last)
    };

    drivers.node(leader).context.inbox.request(request);
    let begun = |drivers: &Drivers| drivers.node(leader).context.published().last.index > prev.index;
    assert!(drivers.run(1_000, begun));

    let noop = frame(LogId::new(term, prev.index + 1), EntryKind::Noop, 1, &[]);
    let entries = EntryBatch::verify(vec![noop], prev, 1, limits::MAX_ENTRY);
    let append = AppendEntries { term, epoch: 1, seq: 0, prev, commit: prev.index, sent_at: 0, count: 1 };
    let event = arrival(drivers.node(next).context.me, Message::Append(append), entries.expect("an entry"));
    drivers.node(leader).context.inbox.enqueue(|queues| queues.network.push(event));
    drivers.run(1_000, |_| false);
    assert_eq!(answer.try_recv(), Ok(Err(ChangeError::Unknown)));
}

#[test]
fn a_proposal_during_a_transfer_gets_the_new_leader() {
    let (mut drivers, leader) = led();
    let next = leader % 3 + 1;
    drivers.transfer(leader, Some(next));
    let mut answer = drivers.propose(leader, "late");
    let mut outcome = None;
    drivers.run(SECOND, |_| {
        outcome = outcome.take().or_else(|| answer.try_recv().ok());
        outcome.is_some()
    });
    let Some(Err(ProposeError::NotLeader(hint))) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(hint.node, Some(next));
}

/// The target is gone before it takes over, and the old leader is elected again.
#[test]
fn a_failed_transfer_can_be_repeated() {
    let (mut drivers, leader) = led();
    let (gone, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let transfer = |drivers: &Drivers, to| {
        let (reply, answer) = oneshot::channel();
        let request = Request::Transfer { to: Some(to), reply };
        drivers.node(leader).context.inbox.request(request);
        answer
    };

    // So that only the old leader can be elected afterwards.
    drivers.hub.isolate(behind, true);
    let mut applied = drivers.propose(leader, "a");
    assert!(drivers.run(SECOND / 10, |_| applied.try_recv().is_ok()));
    drivers.crash(gone, Crash::PowerCut);
    // No member answers any more before the attempt has had its time.
    drivers.run(SECOND / 100, |_| false);

    let mut first = transfer(&drivers, gone);
    assert!(drivers.run(SECOND, |drivers| drivers.leader().is_none()));
    drivers.hub.isolate(behind, false);
    assert!(drivers.run(5 * SECOND, |drivers| drivers.leader() == Some(leader)));
    assert_eq!(first.try_recv(), Ok(Err(TransferError::TimedOut)));

    drivers.run(SECOND, |_| false);
    let in_use = drivers.node(leader).driver.in_use();
    assert!(in_use.contains(&("leadership transfers under way", 0)), "{in_use:?}");
    let mut second = transfer(&drivers, behind);
    let mut outcome = None;
    drivers.run(SECOND, |_| {
        outcome = outcome.take().or_else(|| second.try_recv().ok());
        outcome.is_some()
    });
    assert_eq!(outcome, Some(Ok(behind)));
}

#[test]
fn leadership_goes_to_the_preferred_member_and_comes_back() {
    let (mut drivers, leader) = led();
    let wanted = leader % 3 + 1;
    let (_, current) = drivers.node(leader).context.published().committed.clone().expect("one");
    let preferred = MemberInfo { priority: 5, ..current.member(wanted).expect("a member").clone() };
    let through = change(&mut drivers, leader, Change::Update(preferred));
    assert_matches!(through, Some(Ok(_)));

    let leads = |drivers: &Drivers| drivers.leader() == Some(wanted);
    assert!(!drivers.run(SECOND, leads), "not before it has been fit for a while");
    assert!(drivers.run(4 * SECOND, leads));
    let term = drivers.node(wanted).context.published().term;
    drivers.run(20 * SECOND, |_| false);
    assert_eq!(drivers.node(wanted).context.published().term, term, "and stays there");

    drivers.crash(wanted, Crash::PowerCut);
    let another = |drivers: &Drivers| drivers.leader().is_some();
    assert!(drivers.run(SECOND, another), "elections do not wait for it");
    drivers.start(wanted);
    assert!(drivers.run(6 * SECOND, leads), "it gets leadership back");
}

/// A member as the newest configuration of a node has it.
fn entry(drivers: &Drivers, at: NodeId, member: NodeId) -> MemberInfo {
    let configuration = drivers.node(at).context.published().configuration.clone();
    configuration.expect("one").member(member).cloned().expect("a member")
}

/// Changes a member as `members update` does.
pub(super) fn update(drivers: &mut Drivers, leader: NodeId, member: NodeId, edit: impl FnOnce(&mut MemberInfo)) {
    let mut new = entry(drivers, leader, member);
    edit(&mut new);
    let through = change(drivers, leader, Change::Update(new));
    assert_matches!(through, Some(Ok(_)));
}

/// Three nodes, their leader, and a member that was started after it got another address in the configuration than it
/// advertises. The member takes its turn before the leader.
fn with_moved_member() -> (Drivers, NodeId, NodeId) {
    let (mut drivers, first) = led();
    let (leader, member) = (3, 1);
    drivers.transfer(first, Some(leader));
    assert!(drivers.run(5 * SECOND, |drivers| drivers.leader() == Some(leader)));
    drivers.run(SECOND, |_| false);
    // A network may keep only the last address that it is given for a node; this one checks that there is one.
    update(&mut drivers, leader, member, |info| {
        info.peer_address = "old:1".to_owned();
        info.client_endpoint = "https://old:2".to_owned();
    });
    drivers.crash(member, Crash::PowerCut);
    drivers.start(member);
    drivers.run(SECOND, |_| false);
    (drivers, leader, member)
}

/// The leader reaches a member only at the address that it advertises.
fn find_moved(drivers: &Drivers, member: NodeId) {
    let facts = LocalFacts {
        peer_address: format!("node-{member}:1"),
        client_endpoint: "https://new:2".to_owned(),
        ..LocalFacts::default()
    };
    let found = (drivers.node(member).context.me, facts);
    drivers.moved.lock().expect("moved").push(found);
}

#[test]
fn the_configuration_follows_a_member_that_is_found_at_its_new_address_only() {
    let (mut drivers, leader, member) = with_moved_member();
    let command = format!("members update {member} --address node-{member}:1");
    let advice = |drivers: &Drivers| drivers.node(member).context.published().all_advice();
    let moved = |drivers: &Drivers| entry(drivers, leader, member).peer_address == format!("node-{member}:1");

    assert!(!drivers.run(20 * SECOND, moved), "not before it is found there");
    assert!(advice(&drivers).is_some_and(|advice| advice.contains(&command)));
    let alternatives = |drivers: &Drivers| {
        let all = drivers.node(leader).alternatives.lock().expect("alternatives");
        all.iter().map(|alternative| alternative.address.clone()).collect::<Vec<_>>()
    };
    assert_eq!(alternatives(&drivers), [format!("node-{member}:1")]);

    find_moved(&drivers, member);
    drivers.moved.lock().expect("moved")[0].1.peer_address = "other:1".to_owned();
    drivers.run(10 * SECOND, |_| false);
    let address = entry(&drivers, leader, member).peer_address;
    assert_eq!(address, "old:1", "the member does not offer that one");

    find_moved(&drivers, member);
    assert!(drivers.run(10 * SECOND, moved));
    assert!(alternatives(&drivers).is_empty());
    assert_eq!(entry(&drivers, leader, member).client_endpoint, "https://new:2");
    assert!(drivers.run(SECOND, |drivers| advice(drivers).is_none()));

    for id in 1..=3 {
        let (core, dialled) = (drivers.node(id).driver.core(), &drivers.node(id).dialled);
        let dials = dials_members(core, 3, &dialled.lock().expect("dialled"));
        assert_eq!(dials, Ok(()), "node {id}");
    }
}

#[test]
fn a_later_update_by_an_operator_stands() {
    let (mut drivers, leader, member) = with_moved_member();
    update(&mut drivers, leader, member, |info| {
        info.peer_address = "planned:1".to_owned();
    });
    find_moved(&drivers, member);
    drivers.run(20 * SECOND, |_| false);
    assert!(drivers.moved.lock().expect("moved").is_empty(), "it was asked");
    assert_eq!(entry(&drivers, leader, member).peer_address, "planned:1");
}

#[test]
fn a_joiner_offers_its_address_only_if_an_earlier_start_may_have_had_another() {
    for (has_restarted, expected) in [(false, "proxy:1"), (true, "node-4:1")] {
        let (mut drivers, leader) = led();
        let joiner = drivers.start_another();
        if has_restarted {
            drivers.crash(joiner, Crash::PowerCut);
            drivers.start(joiner);
        }
        drivers.run(SECOND, |_| false);

        let member = MemberInfo {
            replica: drivers.node(joiner).context.me,
            peer_address: "proxy:1".to_owned(),
            ..entry(&drivers, leader, leader)
        };
        let added = change(&mut drivers, leader, Change::AddLearner(member));
        assert_matches!(added, Some(Ok(_)));
        drivers.run(SECOND, |_| false);

        find_moved(&drivers, joiner);
        drivers.run(20 * SECOND, |_| false);
        assert_eq!(entry(&drivers, leader, joiner).peer_address, expected);
    }
}

/// Both are found again and again, and the first offers nothing.
#[test]
fn a_member_that_stays_does_not_keep_another_from_moving() {
    let (mut drivers, leader, member) = with_moved_member();
    let stays = 2;
    update(&mut drivers, leader, stays, |info| {
        info.peer_address = "planned:1".to_owned();
    });
    for _ in 0..12 {
        drivers.moved.lock().expect("moved").clear();
        find_moved(&drivers, stays);
        find_moved(&drivers, member);
        drivers.run(SECOND, |_| false);
    }
    let addresses = [stays, member].map(|node| entry(&drivers, leader, node).peer_address);
    assert_eq!(addresses, ["planned:1", "node-1:1"]);
}

/// The member has offered its address before it knows of the change.
#[test]
fn an_update_during_the_query_stands() {
    let (mut drivers, leader, member) = with_moved_member();
    find_moved(&drivers, member);
    let asked = |drivers: &Drivers| drivers.moved.lock().expect("moved").is_empty();
    assert!(drivers.run(10 * SECOND, asked));
    drivers.node_mut(member).next_turn = drivers.now + SECOND / 10;
    update(&mut drivers, leader, member, |info| {
        info.client_endpoint = "https://planned:2".to_owned();
    });
    drivers.run(SECOND, |_| false);
    let stands = entry(&drivers, leader, member);
    let addresses = (&*stands.peer_address, &*stands.client_endpoint);
    assert_eq!(addresses, ("old:1", "https://planned:2"));
}

/// The advice to add a node leaves its status once it is added.
#[test]
fn advice_disappears_once_followed() {
    let (mut drivers, leader) = led();
    let wiped = leader % 3 + 1;
    drivers.crash(wiped, Crash::PowerCut);
    drivers.disks[wiped as usize - 1] = MemoryDisk::new();
    drivers.start(wiped);
    let advised = |drivers: &Drivers| kinds(drivers, wiped) == [AdviceKind::LeftOut];
    assert!(drivers.run(5 * SECOND, advised), "it waits, and says for what");

    let new = MemberInfo {
        replica: drivers.node(wiped).context.me,
        peer_address: format!("node-{wiped}:1"),
        ..MemberInfo::default()
    };
    let replace = Change::Replace { old: wiped, new };
    let through = change(&mut drivers, leader, replace);
    assert_matches!(through, Some(Ok(_)));

    let votes = |drivers: &Drivers| {
        let committed = drivers.node(wiped).context.published().committed.clone();
        committed
            .is_some_and(|(_, members)| members.outgoing.is_empty() && members.is_voter(drivers.node(wiped).context.me))
    };
    assert!(drivers.run(5 * SECOND, votes), "it votes again");
    assert_eq!(kinds(&drivers, wiped), []);
}

/// Adds a new node as a learner at `leader`, and waits until that node knows of it.
fn offer_log(drivers: &mut Drivers, leader: NodeId, new: NodeId) {
    let member = MemberInfo {
        replica: drivers.node(new).context.me,
        peer_address: format!("node-{new}:1"),
        ..entry(drivers, leader, leader)
    };
    drop(request(drivers, leader, Change::AddLearner(member)));
    let has_log = |drivers: &Drivers| drivers.node(new).context.published().configuration.is_some();
    assert!(drivers.run(SECOND, has_log));
}

fn is_told_to_start_empty(drivers: &Drivers, node: NodeId) -> bool {
    let advice = drivers.node(node).context.status().advice;
    advice.is_some_and(|advice| advice.contains("needs an empty data directory"))
}

#[test]
fn a_node_whose_addition_was_dropped_says_that_it_needs_an_empty_directory() {
    let (mut drivers, former) = led();
    let new = drivers.start_another();
    drivers.pass(SECOND);
    drivers.hub.partition(&[former, new]);
    offer_log(&mut drivers, former, new);
    drivers.pass(2 * SECOND);
    drivers.hub.heal();
    assert!(drivers.run(10 * SECOND, |drivers| is_told_to_start_empty(drivers, new)));
    let members = drivers.node(former).context.published().configuration.clone();
    assert!(members.expect("a voter").member(new).is_none());
    assert_eq!(kinds(&drivers, new), [AdviceKind::Stranded]);
}

#[test]
fn only_a_learner_gets_that_advice_and_only_while_it_hears_no_leader() {
    let (mut drivers, leader) = led();
    let learner = drivers.start_another();
    drivers.pass(SECOND);
    offer_log(&mut drivers, leader, learner);
    let is_told = |drivers: &Drivers| is_told_to_start_empty(drivers, learner);
    drivers.crash(leader, Crash::Kill);
    assert!(!drivers.run(5 * SECOND, is_told), "an election is ordinary");
    let voter = drivers.leader().expect("a successor");
    drivers.hub.isolate(voter, true);
    assert!(drivers.run(10 * SECOND, is_told));
    drivers.pass(5 * SECOND);
    assert!(!is_told_to_start_empty(&drivers, voter));
    drivers.hub.isolate(voter, false);
    assert!(drivers.run(5 * SECOND, |drivers| !is_told(drivers)));
}

/// A node with a new data directory.
pub(super) fn blank(node: NodeId) -> MemberInfo {
    MemberInfo { replica: ReplicaId::new(node, Incarnation([77; 16])), ..MemberInfo::default() }
}

/// The voter is lost at the moment of the request, so its last answer is recent.
#[test]
fn a_change_that_needs_a_lost_voter_is_refused_and_names_it() {
    for case in 0..4 {
        let (mut drivers, leader) = led();
        let (living, lost) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let mistake = match case {
            0 => Change::Remove(living),
            1 => Change::Demote(living),
            2 => Change::Remove(leader),
            _ => Change::Replace { old: living, new: blank(living) },
        };

        let last = drivers.node(leader).driver.core().last();
        drivers.crash(lost, Crash::Kill);
        let refused = change(&mut drivers, leader, mistake);
        let name = format!("node {lost}");
        assert_matches!(refused, Some(Err(ChangeError::Invalid(why))) if why.contains(&name), "{case}: {refused:?}");
        assert_eq!(drivers.node(leader).driver.core().last(), last);

        let removed = change(&mut drivers, leader, Change::Remove(lost));
        assert_matches!(removed, Some(Ok(_)));
    }
}

#[test]
fn a_change_right_after_an_election_waits_for_the_voter_that_it_needs() {
    let (mut drivers, first) = led();
    let (next, late) = (first % 3 + 1, (first + 1) % 3 + 1);
    drivers.node_mut(late).next_turn = drivers.now + SECOND / 2;
    drivers.transfer(first, Some(next));
    let leads = |drivers: &Drivers| drivers.node(next).context.leading.borrow().is_some();
    assert!(drivers.run(SECOND / 4, leads));
    let removed = change(&mut drivers, next, Change::Remove(first));
    assert_matches!(removed, Some(Ok(_)));
}

#[test]
fn a_held_change_is_refused_for_certain_once_its_leader_steps_down() {
    let (mut drivers, leader) = led();
    drivers.hub.isolate(leader, true);
    let refused = change(&mut drivers, leader, Change::Remove(leader % 3 + 1));
    assert_eq!(refused, Some(Err(ChangeError::NotLeader)));
}

/// The preferred voter is not part of the fastest quorum, so it nearly always lacks a committed entry.
#[test]
fn the_preferred_voter_takes_over_while_commands_flow() {
    let (mut drivers, leader) = led();
    let preferred = leader % 3 + 1;
    update(&mut drivers, leader, preferred, |member| member.priority = 1);
    drivers.node_mut(preferred).pace = 37_000;
    assert!((0..400).any(|_| {
        drop(drivers.propose(leader, "busy"));
        drivers.run(10_000, |drivers| drivers.leader() == Some(preferred))
    }));
}

#[test]
fn the_preferred_voter_takes_over_an_idle_cluster_soon_after_a_slow_catch_up() {
    let (mut drivers, leader) = led();
    let preferred = leader % 3 + 1;
    update(&mut drivers, leader, preferred, |member| member.priority = 1);
    drivers.stop(preferred);
    drivers.pass(SECOND);
    drivers.command(leader, "missed").expect("a quorum");
    drivers.start(preferred);
    drivers.node_mut(preferred).disk_stalls = true;
    drivers.pass(SECOND);
    drivers.node_mut(preferred).disk_stalls = false;
    assert!(drivers.run(4 * SECOND, |drivers| drivers.leader() == Some(preferred)));
}
