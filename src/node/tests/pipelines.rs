//! Commands of a pipeline: none overtakes another, and each has an outcome.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::drivers::{Drivers, Journal, led};
use crate::error::ProposeError;
use crate::node::inbox::Queues;
use crate::node::metrics::proposals::ProposalTimer;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::open_runs::PipelineCommand;
use crate::node::proposal::ordering::OrderedStream;
use crate::node::proposal::pipeline_reply::{self, IndexedOutcome, OutcomeReceiver, OutcomeSink};
use crate::node::proposal::proposer::Proposer;
use crate::types::{Micros, NodeId, run};
use crate::wal::Crash;

const SECOND: u64 = 1_000_000;

type Outcomes = BTreeMap<u64, Result<usize, ProposeError>>;

/// A pipeline without a handle, whose commands a follower forwards.
pub(super) struct Lined {
    sink: Arc<OutcomeSink>,
    stream: Arc<OrderedStream>,
    proposer: Proposer,
    receiver: OutcomeReceiver,
    pub(super) outcomes: Outcomes,
}

impl Lined {
    pub(super) fn new() -> Self {
        let (sink, receiver) = pipeline_reply::channel(None);
        Self { sink, stream: Arc::default(), proposer: Proposer::new_pipeline(), receiver, outcomes: Outcomes::new() }
    }

    pub(super) fn next(&self, drivers: &Drivers, ticket: u64, payload: Bytes) -> PipelineCommand<'_> {
        PipelineCommand {
            sink: &self.sink,
            stream: Some(&self.stream),
            proposer: self.proposer,
            ticket,
            payload,
            deadline: drivers.now + 5 * SECOND,
            forward: true,
            awaits_local_apply: true,
            timer: ProposalTimer::default(),
            permit: None,
        }
    }

    pub(super) fn ask(&self, drivers: &Drivers, to: NodeId, ticket: u64, payload: Bytes, ordered: bool) {
        let command = self.next(drivers, ticket, payload);
        submit(drivers, to, PipelineCommand { stream: command.stream.filter(|_| ordered), ..command });
    }

    pub(super) fn command(&self, drivers: &Drivers, to: NodeId, ticket: u64) {
        self.ask(drivers, to, ticket, payload(&format!("c{ticket}")), true);
    }

    fn propose(&self, drivers: &Drivers, to: NodeId, ticket: u64, command: &str, timeout: Micros) {
        let command = self.next(drivers, ticket, payload(command));
        submit(drivers, to, PipelineCommand { deadline: drivers.now + timeout, ..command });
    }

    pub(super) fn known(&mut self) -> &Outcomes {
        self.receiver.try_receive(usize::MAX, |ticket, outcome: IndexedOutcome| {
            let before = self.outcomes.insert(ticket, outcome.map(|(_, response)| response.into_typed()));
            assert!(before.is_none(), "number {ticket} is answered twice");
        });
        &self.outcomes
    }

    /// The tickets of the commands that are known to be applied.
    pub(super) fn appended(&self) -> Vec<u64> {
        self.outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(ticket, _)| *ticket).collect()
    }
}

fn payload(command: &str) -> Bytes {
    encode::<Journal>(None, &command.to_owned()).expect("a command")
}

fn submit(drivers: &Drivers, to: NodeId, mut command: PipelineCommand<'_>) {
    if !drivers.node(to).context.inbox.join_run(&mut command, usize::MAX) {
        drivers.submit(to, command.into_proposal());
    }
}

/// Takes the proposals out of a node's inbox, and returns the number of commands in each.
fn take_runs(drivers: &Drivers, node: NodeId) -> Vec<usize> {
    let mut queues = Queues::default();
    drivers.node(node).context.inbox.take(&mut queues);
    queues.proposals.iter().map(|proposal| proposal.count).collect()
}

#[test]
fn a_run_ends_where_commands_differ_or_would_pass_what_they_stay_behind() {
    let (drivers, node) = led();
    let lined = Lined::new();
    let two = |lined: &Lined| (0..2).for_each(|ticket| lined.command(&drivers, node, ticket));

    (0..300).for_each(|ticket| lined.command(&drivers, node, ticket));
    assert_eq!(take_runs(&drivers, node), [run::MAX_COUNT, 300 - run::MAX_COUNT]);

    let same_connection = Lined { proposer: lined.proposer, ..Lined::new() };
    let betweens: [(&dyn Fn(), &[usize]); 6] = [
        (&|| two(&Lined::new()), &[4, 2]),
        (&|| two(&same_connection), &[2, 2, 2]),
        (&|| drop(drivers.propose(node, "single")), &[2, 1, 2]),
        (&|| lined.propose(&drivers, node, 2, "impatient", SECOND), &[2, 1, 2]),
        (&|| lined.ask(&drivers, node, 2, payload("unordered"), false), &[2, 1, 2]),
        (&|| lined.ask(&drivers, node, 2, payload(&"large".repeat(1000)), true), &[2, 1, 2]),
    ];
    for (between, expected) in betweens {
        two(&lined);
        between();
        two(&lined);
        assert_eq!(take_runs(&drivers, node), expected);
    }
}

#[test]
fn each_command_of_a_run_is_an_entry_with_its_own_outcome_at_any_node() {
    let (mut drivers, leader) = led();
    drivers.run(SECOND, |_| false);
    for node in 1..=3 {
        let before = drivers.applied(leader).len();
        let mut lined = Lined::new();
        (0..600).for_each(|ticket| lined.command(&drivers, node, ticket));
        drivers.run(SECOND, |_| false);

        let expected = Outcomes::from_iter((0..600).map(|ticket| (ticket, Ok(before + 1 + ticket as usize))));
        assert_eq!(*lined.known(), expected);
        assert_eq!(drivers.applied(node)[before..], Vec::from_iter((0..600).map(|ticket| format!("c{ticket}"))));
    }
}

#[test]
fn each_command_of_a_run_that_commits_late_names_its_own_entry() {
    let (mut drivers, leader) = led();
    let mut lined = Lined::new();
    drivers.isolate_others(leader, true);
    (0..3).for_each(|ticket| lined.propose(&drivers, leader, ticket, "late", SECOND / 50));
    drivers.run(SECOND / 10, |_| false);

    let Err(ProposeError::Unknown { index: first @ 1.., term }) = lined.known()[&0] else {
        panic!("{:?}", lined.outcomes);
    };
    let expected = (0..3).map(|ticket| (ticket, Err(ProposeError::Unknown { index: first + ticket, term })));
    assert_eq!(lined.outcomes, Outcomes::from_iter(expected));
}

/// A later command of the pipeline would overtake the expired one.
#[test]
fn after_a_command_expires_nothing_of_its_pipeline_is_appended() {
    let (mut drivers, leader) = led();
    let mut commands = Lined::new();

    // The log has no room for so much until its disk prepares more.
    drivers.node_mut(leader).room_stalls = true;
    let large = "x".repeat(1 << 20);
    for ticket in 0..40 {
        let timeout = if ticket == 30 { SECOND } else { 60 * SECOND };
        commands.propose(&drivers, leader, ticket, &large, timeout);
    }
    drivers.run(2 * SECOND, |_| false);

    commands.propose(&drivers, leader, 40, "behind it", 60 * SECOND);
    let unordered = commands.next(&drivers, 41, payload("unordered"));
    submit(&drivers, leader, PipelineCommand { stream: None, deadline: drivers.now + 60 * SECOND, ..unordered });
    drivers.node_mut(leader).room_stalls = false;
    drivers.run(20 * SECOND, |_| false);

    let outcomes = commands.known();
    assert_eq!(outcomes.len(), 42);
    assert_eq!(outcomes[&30], Err(ProposeError::Deadline));
    assert_eq!(outcomes[&40], Err(ProposeError::Overtaking));
    assert!(outcomes[&0].is_ok() && outcomes[&41].is_ok(), "{outcomes:?}");
    let all_before: Vec<_> = (0..30).chain([41]).collect();
    assert_eq!(commands.appended(), all_before, "those before it are");
    assert_eq!(drivers.applied(leader).len(), 31);
    assert!(!drivers.applied(leader).contains(&"behind it".to_owned()));
}

/// The command with the unknown outcome may be lost, so the next one must not enter the log of a new leader.
#[test]
fn after_an_unknown_outcome_nothing_of_the_pipeline_is_appended() {
    let (mut drivers, leader) = led();
    let mut commands = Lined::new();
    for follower in (1..=3).filter(|node| *node != leader) {
        drivers.node_mut(follower).disk_stalls = true;
    }
    commands.propose(&drivers, leader, 0, "a", SECOND / 10);
    drivers.run(SECOND / 5, |_| false);
    let first = &commands.known()[&0];
    let unknown = matches!(first, Err(ProposeError::Unknown { index: 1.., .. }));
    assert!(unknown, "appended, and not committed in time: {first:?}");
    commands.propose(&drivers, leader, 1, "b", SECOND);
    drivers.run(SECOND / 10, |_| false);
    assert_eq!(commands.known()[&1], Err(ProposeError::Overtaking));
}

#[test]
fn a_crashed_node_leaves_no_command_without_an_outcome() {
    let (mut drivers, leader) = led();
    let mut commands = Lined::new();
    (7..9).for_each(|ticket| commands.command(&drivers, leader, ticket));
    drivers.crash(leader, Crash::Kill);
    let unknown = ProposeError::Unknown { index: 0, term: 0 };
    assert_eq!(*commands.known(), Outcomes::from([7, 8].map(|ticket| (ticket, Err(unknown.clone())))));
}
