//! Proposals by command and outcome, and their duration. Counters are found by position, without a lock: a node
//! counts thousands of proposals a second.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics::{Counter, Histogram, counter, describe_counter, describe_histogram, histogram};

use crate::error::ProposeError;
use crate::labels::NodeLabels;
use crate::node::clock::{self, Clock};
use crate::node::panics::guarded;
use crate::node::proposal::system_entry::SystemEntry;
use crate::node::proposal::trace::{self, PortableSpan, Trace};
use crate::node::untyped::info::MachineInfo;
use crate::node::untyped::response::AnyResponse;
use crate::state_machine::ResponseKind;
use crate::types::Micros;

/// The names of the counter of proposals and of the histogram of their duration.
pub(crate) const PROPOSE_NAMES: [&str; 2] = ["conveyor_raft_proposals_total", "conveyor_raft_propose_duration_seconds"];

/// Values of the label `outcome`.
const OUTCOMES: [&str; 12] = [
    "applied",
    "unchanged",
    "rejected",
    "session",
    "unknown",
    "not_leader",
    "overloaded",
    "invalid",
    "deadline",
    "overtaking",
    "shutting_down",
    "failed",
];

/// The position of an outcome in [`OUTCOMES`].
#[inline]
fn label<R>(result: Result<&R, &ProposeError>, kind: impl Fn(&R) -> ResponseKind) -> usize {
    match result {
        Ok(response) => match guarded("response_kind", || kind(response)).unwrap_or(ResponseKind::Applied) {
            ResponseKind::Applied => 0,
            ResponseKind::Unchanged => 1,
            ResponseKind::Rejected => 2,
        },
        Err(ProposeError::Session(_) | ProposeError::AnswerNotKept) => 3,
        Err(ProposeError::Unknown { .. }) => 4,
        Err(ProposeError::NotLeader(_)) => 5,
        Err(ProposeError::Overloaded { .. }) => 6,
        Err(ProposeError::Invalid(_)) => 7,
        Err(ProposeError::Deadline) => 8,
        Err(ProposeError::Overtaking) => 9,
        Err(ProposeError::ShuttingDown) => 10,
        Err(ProposeError::Failed(_)) => 11,
    }
}

/// Entries of the crate's own by their [kind](SystemEntry::kind), counted behind the state machine's commands.
const SYSTEM: [&str; 3] = ["OpenSession", "CloseSession", "KeepAlive"];

/// The metrics of one node.
#[derive(Debug)]
pub(crate) struct ProposalMetrics {
    node: NodeLabels,
    clock: Clock,
    machine: &'static MachineInfo,
    /// The counters, indexed by command and then by outcome. A series begins with its first count, since most
    /// combinations never occur.
    counts: Vec<OnceLock<Counter>>,
    duration: Histogram,
}

impl ProposalMetrics {
    pub(crate) fn new(node: NodeLabels, clock: Clock, machine: &'static MachineInfo) -> Arc<Self> {
        let [total, duration] = PROPOSE_NAMES;
        describe_counter!(total, "tries to propose, by command and outcome");
        describe_histogram!(duration, "seconds until a try to propose was answered");
        let count = (machine.commands.len() + SYSTEM.len()) * OUTCOMES.len();
        Arc::new(Self {
            duration: histogram!(duration, &node.with(&[])),
            counts: std::iter::repeat_with(OnceLock::new).take(count).collect(),
            machine,
            node,
            clock,
        })
    }

    /// Starts the timer of a command.
    pub(crate) fn start(&self, command: usize) -> ProposalTimer {
        ProposalTimer {
            started: self.clock.now(),
            command,
            span: trace::command(self.node.node, || self.name(command)),
        }
    }

    /// Starts the timer of an entry of the crate's own.
    pub(crate) fn start_system(&self, entry: &SystemEntry) -> ProposalTimer {
        let entry = if *entry == SystemEntry::OpenPooled { &SystemEntry::OpenSession } else { entry };
        let command = self.machine.commands.len() + usize::from(entry.kind()) - 1;
        self.start(command)
    }

    /// Counts the outcome of a command.
    pub(crate) fn finish(&self, timer: &ProposalTimer, result: &Result<AnyResponse, ProposeError>) {
        self.finish_as(timer, result, self.machine.response_kind);
    }

    /// Counts an outcome whose response has the given `kind`.
    pub(crate) fn finish_as<R>(
        &self,
        timer: &ProposalTimer,
        result: &Result<R, ProposeError>,
        kind: fn(&R) -> ResponseKind,
    ) {
        self.record(timer, timer.command, label(result.as_ref(), kind), 1);
    }

    /// Counts the outcomes of a run, each with the kind of its command. Equal ones in a row are counted at once.
    pub(crate) fn finish_run<'a>(
        &self,
        timer: &ProposalTimer,
        outcomes: impl Iterator<Item = (usize, Result<&'a AnyResponse, &'a ProposeError>)>,
    ) {
        self.finish_run_as(timer, outcomes, self.machine.response_kind);
    }

    /// As [`finish_run`](Self::finish_run), for responses that have the given `kind`.
    pub(crate) fn finish_run_as<'a, R: 'a>(
        &self,
        timer: &ProposalTimer,
        outcomes: impl Iterator<Item = (usize, Result<&'a R, &'a ProposeError>)>,
        kind: impl Fn(&R) -> ResponseKind,
    ) {
        let mut series = outcomes.map(|(command, result)| (command, label(result, &kind))).peekable();
        while let Some((command, outcome)) = series.next() {
            let equal = std::iter::from_fn(|| series.next_if_eq(&(command, outcome))).count();
            self.record(timer, command, outcome, 1 + equal);
        }
    }

    fn record(&self, timer: &ProposalTimer, command: usize, outcome: usize, times: usize) {
        let took = self.clock.now().saturating_sub(timer.started);
        self.duration.record_many(took as f64 / 1e6, times);
        self.count(command, outcome, times);
        if let Some(span) = &timer.span {
            span.record("outcome", OUTCOMES[outcome]);
        }
    }

    fn name(&self, command: usize) -> &'static str {
        self.machine.commands.iter().chain(&SYSTEM).nth(command).copied().unwrap_or_default()
    }

    fn count(&self, command: usize, outcome: usize, times: usize) {
        let nth = command * OUTCOMES.len() + outcome;
        let Some(counter) = self.counts.get(nth) else {
            return;
        };
        let make = || {
            let more = [("command", self.name(command)), ("outcome", OUTCOMES[outcome])];
            counter!(PROPOSE_NAMES[0], &self.node.with(&more))
        };
        counter.get_or_init(make).increment(times as u64);
    }
}

/// Measures one proposal.
#[derive(Debug, Default)]
pub(crate) struct ProposalTimer {
    started: Micros,
    command: usize,
    /// The proposal's span, if it is traced.
    span: Option<Box<PortableSpan>>,
}

impl ProposalTimer {
    /// The [kind](crate::StateMachine::command_kind) of the command.
    pub(crate) fn command(&self) -> usize {
        self.command
    }

    /// When `timeout` has passed since its start, on the driver's clock.
    pub(crate) fn after(&self, timeout: Duration) -> Micros {
        clock::after(self.started, timeout)
    }

    pub(crate) fn is_traced(&self) -> bool {
        self.span.is_some()
    }

    /// A timer with the same start, and without a span.
    pub(crate) fn untraced(&self) -> Self {
        Self { span: None, ..*self }
    }

    /// The trace that goes along with the proposal, if it is traced.
    pub(crate) fn trace(&self) -> Option<Box<Trace>> {
        self.span.as_deref().map(Trace::begin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{LeaderHint, SessionRefusal};
    use crate::router::{RouterCommand, RouterStateMachine};
    use crate::state_machine::{CommandError, StateMachine};

    #[test]
    fn every_outcome_has_its_own_label() {
        let kind = |kind: &ResponseKind| *kind;
        let hint = LeaderHint::default();
        let invalid = CommandError { field: String::new(), why: String::new() };
        let full = crate::types::Limit::Queue.reached();

        for (result, name) in [
            (Ok(ResponseKind::Applied), "applied"),
            (Ok(ResponseKind::Unchanged), "unchanged"),
            (Ok(ResponseKind::Rejected), "rejected"),
            (Err(ProposeError::Session(SessionRefusal::Expired)), "session"),
            (Err(ProposeError::Unknown { index: 1, term: 1 }), "unknown"),
            (Err(ProposeError::NotLeader(hint)), "not_leader"),
            (Err(full), "overloaded"),
            (Err(ProposeError::Invalid(invalid)), "invalid"),
            (Err(ProposeError::Deadline), "deadline"),
            (Err(ProposeError::Overtaking), "overtaking"),
            (Err(ProposeError::ShuttingDown), "shutting_down"),
            (Err(ProposeError::Failed(String::new())), "failed"),
        ] {
            assert_eq!(OUTCOMES[label(result.as_ref(), kind)], name);
        }
    }

    #[test]
    fn commands_have_the_same_names_in_metrics_and_json() {
        let lines = concat!(
            include_str!("../../../tests/router/lines.ndjson"),
            include_str!("../../../tests/router/level2.ndjson"),
            include_str!("../../../tests/router/level3.ndjson"),
        );

        let mut seen = std::collections::BTreeSet::new();
        for line in lines.lines() {
            let line = crate::router::json::parse_line(line).expect("a command");
            let command = line.expect("one").command;
            let json = serde_json::to_value(&command).expect("prints");
            let name = match &json {
                serde_json::Value::String(name) => name,
                fields => fields.as_object().and_then(|object| object.keys().next()).expect("a name"),
            };
            let nth = RouterStateMachine::command_kind(&command);
            assert_eq!(RouterStateMachine::COMMANDS[nth], name);
            seen.insert(nth);
        }

        assert_eq!(seen.len(), RouterStateMachine::COMMANDS.len());
        assert_eq!(RouterStateMachine::command_kind(&RouterCommand::Noop), 0);
    }
}
