//! Commands of a pipeline: none overtakes another, and each has an outcome.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::drivers::{Drivers, Journal, led};
use crate::error::ProposeError;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::ordering::{OrderedStream, StreamPosition};
use crate::node::proposal::pending::Reply;
use crate::node::proposal::pipeline_reply::PipelineReply;
use crate::types::{EntryKind, Micros, NodeId};
use crate::wal::Crash;

const SECOND: u64 = 1_000_000;

type Outcomes = BTreeMap<u64, Result<usize, ProposeError>>;

type TicketOutcome = (u64, Result<usize, ProposeError>);

/// A pipeline without a handle.
struct Commands {
    stream: Arc<OrderedStream>,
    outcomes: mpsc::UnboundedSender<TicketOutcome>,
}

impl Commands {
    fn new() -> (Self, mpsc::UnboundedReceiver<TicketOutcome>) {
        let (outcomes, receiver) = mpsc::unbounded_channel();
        let stream = Arc::default();
        (Self { stream, outcomes }, receiver)
    }

    fn propose(&self, drivers: &Drivers, to: NodeId, ticket: u64, command: &str, timeout: Micros) {
        let position = StreamPosition::next_of(&self.stream);
        self.propose_at(drivers, to, ticket, command, timeout, Some(position));
    }

    fn propose_at(
        &self,
        drivers: &Drivers,
        to: NodeId,
        ticket: u64,
        command: &str,
        timeout: Micros,
        position: Option<StreamPosition>,
    ) {
        let payload = encode::<Journal>(None, &command.to_owned()).expect("a command");
        let reply = PipelineReply::new(ticket, Arc::new(self.outcomes.clone()), None, None);
        let mut proposal = drivers.proposal(EntryKind::Command, payload, Reply::Pipeline(reply));
        proposal.deadline = drivers.now + timeout;
        proposal.position = position;
        drivers.submit(to, proposal);
    }
}

/// A later command of the pipeline would overtake the expired one.
#[test]
fn after_a_command_expires_nothing_of_its_pipeline_is_appended() {
    let (mut drivers, leader) = led();
    let (commands, mut receiver) = Commands::new();

    // The log has no room for so much until its disk prepares more.
    drivers.node_mut(leader).room_stalls = true;
    let large = "x".repeat(1 << 20);
    for ticket in 0..40 {
        let timeout = if ticket == 30 { SECOND } else { 60 * SECOND };
        commands.propose(&drivers, leader, ticket, &large, timeout);
    }
    drivers.run(2 * SECOND, |_| false);

    commands.propose(&drivers, leader, 40, "behind it", 60 * SECOND);
    commands.propose_at(&drivers, leader, 41, "unordered", 60 * SECOND, None);
    drivers.node_mut(leader).room_stalls = false;
    drivers.run(20 * SECOND, |_| false);

    let mut outcomes = Outcomes::new();
    while let Ok((ticket, outcome)) = receiver.try_recv() {
        assert!(outcomes.insert(ticket, outcome).is_none(), "answered twice");
    }

    assert_eq!(outcomes.len(), 42);
    assert_eq!(outcomes[&30], Err(ProposeError::Deadline));
    assert_eq!(outcomes[&40], Err(ProposeError::Overtaking));
    assert!(outcomes[&0].is_ok() && outcomes[&41].is_ok(), "{outcomes:?}");
    let appended: Vec<_> = outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(ticket, _)| *ticket).collect();
    let all_before: Vec<_> = (0..30).chain([41]).collect();
    assert_eq!(appended, all_before, "those before it are");
    assert_eq!(drivers.applied(leader).len(), 31);
    assert!(!drivers.applied(leader).contains(&"behind it".to_owned()));
}

/// The command with the unknown outcome may be lost, so the next one must not enter the log of a new leader.
#[test]
fn after_an_unknown_outcome_nothing_of_the_pipeline_is_appended() {
    let (mut drivers, leader) = led();
    let (commands, mut receiver) = Commands::new();
    for follower in (1..=3).filter(|node| *node != leader) {
        drivers.node_mut(follower).disk_stalls = true;
    }
    commands.propose(&drivers, leader, 0, "a", SECOND / 10);
    drivers.run(SECOND / 5, |_| false);
    let first = receiver.try_recv();
    let unknown = matches!(first, Ok((0, Err(ProposeError::Unknown { index: 1.., .. }))));
    assert!(unknown, "appended, and not committed in time: {first:?}");
    commands.propose(&drivers, leader, 1, "b", SECOND);
    drivers.run(SECOND / 10, |_| false);
    assert_eq!(receiver.try_recv(), Ok((1, Err(ProposeError::Overtaking))));
}

#[test]
fn a_crashed_node_leaves_no_command_without_an_outcome() {
    let (mut drivers, leader) = led();
    let (commands, mut receiver) = Commands::new();
    commands.propose(&drivers, leader, 7, "a", SECOND);
    drivers.crash(leader, Crash::Kill);
    let unknown = ProposeError::Unknown { index: 0, term: 0 };
    assert_eq!(receiver.try_recv(), Ok((7, Err(unknown))));
}
