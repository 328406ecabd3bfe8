//! Each subject of advice has its own finding, which only the end of its cause removes.

use super::drivers::{Drivers, led};
use super::fault_isolation::others;
use super::members::change;
use super::quarantine::commit;
use super::watching::drain;
use crate::core::{AdviceSubject, Change, MemberInfo};
use crate::node::events::NodeEvent;
use crate::node::findings::{Check, Finding, Findings};
use crate::types::{LogIndex, Micros, NodeId, ReplicaId};
use crate::wal::{Crash, MemoryDisk};

const SECOND: Micros = 1_000_000;
const DIFFER: &str = "no majority agrees";

fn advice(drivers: &Drivers, node: NodeId) -> String {
    drivers.node(node).context.status().advice.unwrap_or_default()
}

/// Three nodes whose digests differ at the returned index, and their leader, which has reported that.
fn differing() -> (Drivers, NodeId, LogIndex) {
    let (mut drivers, leader) = led();
    commit(&mut drivers, leader, "a");
    drivers.run(SECOND / 5, |_| false);
    let index = drivers.node(leader).context.commit_index();

    (1..=3).for_each(|node| drivers.node(node).context.digests.note(index, node.into()));
    assert!(drivers.run(2 * SECOND, |drivers| advice(drivers, leader).contains(DIFFER)));
    (drivers, leader, index)
}

/// Commits a change of members, and returns before the pause after which the nodes compare their real digests.
fn add_learner(drivers: &mut Drivers, leader: NodeId) {
    let replica = ReplicaId::new(4, drivers.node(leader).context.me.incarnation);
    let learner = MemberInfo { replica, peer_address: "node-4:1".to_owned(), ..MemberInfo::default() };
    assert!(matches!(change(drivers, leader, Change::AddLearner(learner)), Some(Ok(_))));
    drivers.run(SECOND / 4, |_| false);
}

#[test]
fn states_that_differ_are_reported_across_a_change_of_members_until_a_majority_agrees() {
    let (mut drivers, leader, index) = differing();
    let mut events = drivers.node(leader).context.events.listen();

    add_learner(&mut drivers, leader);
    let text = advice(&drivers, leader);
    assert!(text.starts_with(&format!("the states of the members differ at index {index} ")), "{text}");

    // The real states are equal, which the next pause shows.
    assert!(drivers.run(3 * SECOND, |drivers| !advice(drivers, leader).contains(DIFFER)));
    assert!(!drain(&mut events).iter().any(|event| matches!(event, NodeEvent::Advice(_))));
}

#[test]
fn a_former_leader_reports_states_that_differ_until_a_majority_agrees() {
    let (mut drivers, old, _) = differing();
    let new = old % 3 + 1;

    drivers.transfer(old, Some(new));
    assert!(drivers.run(SECOND, |drivers| drivers.leader() == Some(new)));
    drivers.run(SECOND / 4, |_| false);
    assert!(advice(&drivers, old).contains(DIFFER));

    assert!(drivers.run(3 * SECOND, |drivers| advice(drivers, old).is_empty()));
    assert_eq!(drivers.leader(), Some(new));
}

#[test]
fn states_that_differ_are_reported_until_one_member_is_left_and_again_with_the_next() {
    let (mut drivers, leader, _) = differing();
    for (other, is_last) in others(leader).into_iter().zip([false, true]) {
        assert!(matches!(change(&mut drivers, leader, Change::Remove(other)), Some(Ok(_))));
        drivers.run(SECOND / 4, |_| false);
        assert_eq!(advice(&drivers, leader).contains(DIFFER), !is_last);
        drivers.stop(other);
    }

    let new = drivers.start_another();
    let replica = drivers.node(new).context.me;
    let voter = MemberInfo { replica, peer_address: "node-4:1".to_owned(), ..MemberInfo::default() };
    assert!(matches!(change(&mut drivers, leader, Change::AddVoter(voter)), Some(Ok(_))));
    let votes =
        |drivers: &Drivers| drivers.node(leader).driver.core().configuration().is_some_and(|all| all.is_voter(replica));
    assert!(drivers.run(5 * SECOND, votes));
    drivers.run(SECOND / 5, |_| false);
    let index = drivers.node(leader).context.commit_index();
    for node in [leader, new] {
        drivers.node(node).context.digests.note(index, node.into());
    }
    assert!(drivers.run(2 * SECOND, |drivers| advice(drivers, leader).contains(DIFFER)));
}

#[test]
fn only_an_agreement_at_that_index_or_later_ends_the_finding_on_states() {
    let mut findings = Findings::default();
    findings.set(Check::States, Finding::StatesDiffer { index: 7, digests: Vec::new() });

    findings.note_added();
    findings.note_member(false);
    findings.note_repaired();
    findings.note_agreement(6);
    assert!(findings.get(Check::States).is_some());

    findings.note_agreement(7);
    assert_eq!(findings.get(Check::States), None);
}

#[test]
fn the_advice_of_the_core_ends_by_its_subject() {
    use AdviceSubject::{Founding, LeftOut, Removed, Repair};
    let ended_by = |note: fn(&mut Findings)| {
        let mut subjects = vec![Founding, LeftOut, Removed, Repair];
        subjects.retain(|&subject| {
            let mut findings = Findings::default();
            findings.set(Check::Core, Finding::Core { subject, text: String::new() });
            note(&mut findings);
            findings.core_subject().is_none()
        });
        subjects
    };

    assert_eq!(ended_by(Findings::note_added), [LeftOut]);
    assert_eq!(ended_by(|findings| findings.note_member(true)), [Founding, LeftOut, Removed]);
    assert_eq!(ended_by(|findings| findings.note_member(false)), [Founding, LeftOut, Removed, Repair]);
}

#[test]
fn a_removed_node_says_so_beside_its_other_findings() {
    let (mut drivers, leader, _) = differing();
    assert!(!drivers.node(leader).context.published().findings.is_removed());
    // Without further digests, no majority comes to agree.
    (1..=3).for_each(|node| drivers.node_mut(node).next_work = drivers.now + 60 * SECOND);

    assert!(matches!(change(&mut drivers, leader, Change::Remove(leader)), Some(Ok(_))));
    assert!(drivers.run(5 * SECOND, |drivers| drivers.node(leader).context.published().findings.is_removed()));
    let text = advice(&drivers, leader);
    assert!(text.starts_with("this node was removed") && text.contains(DIFFER), "{text}");
}

#[test]
fn an_empty_node_names_itself_as_the_one_to_restore_or_replace() {
    let (mut drivers, leader) = led();
    let empty = leader % 3 + 1;
    drivers.crash(empty, Crash::PowerCut);
    drivers.disks[empty as usize - 1] = MemoryDisk::new();
    drivers.start(empty);

    let subject = |drivers: &Drivers| drivers.node(empty).context.published().findings.core_subject();
    assert!(drivers.run(5 * SECOND, |drivers| subject(drivers) == Some(AdviceSubject::LeftOut)));
    let text = advice(&drivers, empty);
    assert!(text.starts_with("this node's data directory is empty"), "{text}");
    assert!(text.contains(&format!("members replace {empty}`")), "{text}");
}
