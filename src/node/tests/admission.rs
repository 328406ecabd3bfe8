//! What a leader appends, holds back and refuses while its state machine is slow.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::drivers::{Answer, Drivers, Journal, led};
use crate::error::ProposeError;
use crate::node::apply::apply_time::Work;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::ordering::StreamPosition;
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::proposer::Proposer;
use crate::types::{EntryKind, Micros, NodeId};

const MILLISECOND: Micros = 1_000;
const IMPORT_COST: Micros = 20 * MILLISECOND;

/// Three nodes whose leader admits by the time that it is told, and applies only in [`work`].
fn measured() -> (Drivers, NodeId) {
    let (mut drivers, leader) = led();
    drivers.node(leader).context.apply_time.add(Work::default());
    drivers.node_mut(leader).next_work = Micros::MAX;
    (drivers, leader)
}

/// Lets the leader apply for `time`, at `cost` for each entry. It shows a job's entries when their time is over.
fn work(drivers: &mut Drivers, leader: NodeId, cost: Micros, time: Micros) {
    let end = drivers.now + time;
    while drivers.now < end {
        let entries = drivers.node(leader).next_entries();
        drivers.run((entries * cost).max(MILLISECOND), |_| false);
        let took = Duration::from_micros(entries * cost);
        let node = drivers.node_mut(leader);
        node.context.apply_time.add(Work { entries, took });
        // A job that came meanwhile has not had its time.
        if entries > 0 || node.next_entries() == 0 {
            node.work();
        }
    }
}

fn unapplied(drivers: &Drivers, leader: NodeId) -> u64 {
    let context = &drivers.node(leader).context;
    let last = context.published().last.index;
    last - context.applied_index()
}

/// How many are applied, refused as overload, and neither.
fn outcomes(answers: &mut [Answer]) -> [usize; 3] {
    let mut counts = [0; 3];
    for answer in answers {
        counts[match answer.try_recv() {
            Ok(Ok(_)) => 0,
            Ok(Err(ProposeError::Overloaded { .. })) => 1,
            _ => 2,
        }] += 1;
    }
    counts
}

#[test]
fn commands_beyond_what_fits_the_deadline_are_refused_before_they_are_appended() {
    for forwarded in [false, true] {
        let (mut drivers, leader) = measured();
        let propose = |_| {
            if forwarded { drivers.ask(leader % 3 + 1, "slow") } else { drivers.propose(leader, "slow") }
        };
        let mut answers: Vec<_> = (0..1500).map(propose).collect();
        work(&mut drivers, leader, 10 * MILLISECOND, 2_000 * MILLISECOND);
        let [_, refused_early, _] = outcomes(&mut answers[500..]);
        assert_eq!(refused_early, 1000, "long before their deadline");
        work(&mut drivers, leader, 10 * MILLISECOND, 4_000 * MILLISECOND);
        let [applied, refused, unknown] = outcomes(&mut answers[..500]);
        assert!(applied >= 400 && unknown == 0, "{applied} {refused} {unknown}");
        assert_eq!(drivers.applied(leader).len(), applied);
    }
}

#[test]
fn a_burst_of_fast_commands_is_appended_within_a_few_rounds_and_none_is_refused() {
    let (mut drivers, leader) = measured();
    // One command that took long says nothing about the next ones.
    let _slow = drivers.propose(leader, "slow");
    work(&mut drivers, leader, 2_000 * MILLISECOND, 2 * MILLISECOND);
    assert_eq!(drivers.applied(leader).len(), 1);
    let mut answers: Vec<_> = (0..5000).map(|_| drivers.propose(leader, "fast")).collect();
    work(&mut drivers, leader, 1, 20 * MILLISECOND);
    assert_eq!(outcomes(&mut answers), [5000, 0, 0]);
}

#[test]
fn an_idle_leader_admits_a_command_that_will_be_late_and_a_busy_one_admits_sessions() {
    let (mut drivers, leader) = measured();
    let (entries, took) = (1, Duration::from_secs(60));
    for _ in 0..2 {
        (drivers.node(leader).context.apply_time).add(Work { entries, took });
        drivers.run(100 * MILLISECOND, |_| false);
    }
    let mut answers = ["first", "second"].map(|command| drivers.propose(leader, command));
    drivers.run(MILLISECOND, |_| false);
    assert_eq!(unapplied(&drivers, leader), 1);
    let _session = drivers.open_session(leader);
    drivers.run(100 * MILLISECOND, |_| false);
    assert_eq!(unapplied(&drivers, leader), 2);
    let [first, second] = answers.each_mut().map(|answer| drivers.settle(answer));
    assert_matches!(first, Err(ProposeError::Unknown { .. }));
    assert_eq!(second, Err(ProposeError::Deadline));
}

#[test]
fn an_idle_leader_forgets_one_slow_measurement_and_appends_a_first_window() {
    let (mut drivers, leader) = measured();
    let (entries, took) = (1, Duration::from_secs(1));
    (drivers.node(leader).context.apply_time).add(Work { entries, took });
    drivers.run(1_000 * MILLISECOND, |_| false);
    let _answers: Vec<_> = (0..100).map(|_| drivers.propose(leader, "next")).collect();
    drivers.run(MILLISECOND, |_| false);
    assert_eq!(unapplied(&drivers, leader), 64);
}

/// Sends a command to any node. `edit` changes the proposal.
fn send(drivers: &Drivers, to: NodeId, command: &str, edit: impl FnOnce(&mut PendingProposal)) -> Answer {
    let (reply, answer) = oneshot::channel();
    let payload = encode::<Journal>(None, &command.to_owned()).expect("a command");
    let mut proposal = drivers.proposal(EntryKind::Command, payload, reply);
    proposal.forward = true;
    edit(&mut proposal);
    drivers.submit(to, proposal);
    answer
}

/// Queues 8 s of work with a deadline of 30 s, and lets the leader begin with it.
fn import(drivers: &mut Drivers, leader: NodeId, at: NodeId, proposer: Proposer) -> Vec<Answer> {
    let send = |number: u32| {
        send(drivers, at, &number.to_string(), |proposal| {
            proposal.proposer = proposer;
            proposal.deadline = drivers.now + 30_000 * MILLISECOND;
        })
    };
    let answers = (0..400).map(send).collect();
    work(drivers, leader, IMPORT_COST, 2_000 * MILLISECOND);
    answers
}

#[test]
fn commands_that_would_be_late_pass_an_import_at_any_node() {
    // The nodes of the importer and of the holder, counted from the leader.
    for offsets in [[1, 2], [0, 0], [0, 1], [1, 0], [1, 1]] {
        let (mut drivers, leader) = measured();
        let [importer, holder] = offsets.map(|offset| (leader - 1 + offset) % 3 + 1);
        let mut imports = import(&mut drivers, leader, importer, Proposer::Connection(1));
        let stream = Arc::default();
        let commands = [("a", false), ("b", true), ("c", true), ("d", false)];
        let mut urgent = commands.map(|(command, is_ordered)| {
            send(&drivers, holder, command, |proposal| {
                proposal.proposer = Proposer::Connection(2);
                proposal.position = is_ordered.then(|| StreamPosition::next_of(&stream));
            })
        });

        work(&mut drivers, leader, IMPORT_COST, 2_000 * MILLISECOND);
        assert_eq!(outcomes(&mut urgent), [4, 0, 0], "{offsets:?}");
        work(&mut drivers, leader, IMPORT_COST, 5_000 * MILLISECOND);
        assert_eq!(outcomes(&mut imports), [400, 0, 0], "{offsets:?}");

        let applied = drivers.applied(leader);
        let numbers = applied.iter().filter_map(|text| text.parse::<u32>().ok());
        assert!(numbers.is_sorted());
        let letters = applied.iter().filter(|text| text.parse::<u32>().is_err());
        assert!(letters.eq(["a", "b", "c", "d"]));
    }
}

#[test]
fn a_command_is_refused_rather_than_pass_one_of_its_own_proposer() {
    let pairs = [[Proposer::Connection(1); 2], [Proposer::Submit; 2], [Proposer::Submit, Proposer::Call]];
    for [importer, proposer] in pairs {
        for offset in [0, 1] {
            let (mut drivers, leader) = measured();
            let node = (leader - 1 + offset) % 3 + 1;
            let _imports = import(&mut drivers, leader, node, importer);
            let mut urgent = [proposer, Proposer::Pipeline(1)].map(|proposer| {
                send(&drivers, node, "urgent", |proposal| {
                    proposal.proposer = proposer;
                })
            });

            work(&mut drivers, leader, IMPORT_COST, 2_000 * MILLISECOND);
            assert_eq!(outcomes(&mut urgent[..1]), [0, 1, 0], "{proposer:?}");
            assert_eq!(outcomes(&mut urgent[1..]), [1, 0, 0]);
        }
    }
}
