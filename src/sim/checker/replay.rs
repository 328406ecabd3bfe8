//! Checks a history of any length against the log: the log's order must respect real time, and a
//! replay in that order must give every answer and every local read.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use super::history::{Event, History, Operation, Outcome};
use crate::types::{LogIndex, NodeId};

/// One pass over the events and one over the log. `position` returns where in the log a command took
/// effect, if it did.
pub(super) fn check(
    history: &History,
    reads: &[LocalRead],
    position: impl Fn(u64) -> Option<u64>,
) -> Result<(), String> {
    let positions: Vec<_> = history.operations.iter().map(|one| position(one.id)).collect();
    check_real_time(history, &positions)?;
    replay(history, reads, &positions)
}

/// An operation that was invoked after another was answered must follow it in the log.
fn check_real_time(history: &History, positions: &[Option<u64>]) -> Result<(), String> {
    let at = |nth: usize| (&history.operations[nth], positions[nth]);
    let mut latest: Option<(u64, &Operation)> = None;
    for event in &history.events {
        match *event {
            Event::Invoked(nth) => {
                if let (one, Some(position)) = at(nth)
                    && let Some((before, other)) = latest
                    && position <= before
                {
                    return Err(format!(
                        "invoked after an answer and before it in the log, at {position} and \
                         {before}:\n{one}\n{other}"
                    ));
                }
            }
            Event::Answered(nth) => match at(nth) {
                (one, Some(position)) if latest.is_none_or(|(before, _)| before < position) => {
                    latest = Some((position, one));
                }
                (one, None) => return Err(format!("answered and not in the log:\n{one}")),
                _ => {}
            },
        }
    }
    Ok(())
}

/// One position of the log.
#[derive(Clone, Default)]
struct Slot<'a> {
    operation: Option<&'a Operation>,
    /// Reads of the state after it.
    reads: Vec<&'a LocalRead>,
}

fn replay(history: &History, reads: &[LocalRead], positions: &[Option<u64>]) -> Result<(), String> {
    let read = reads.iter().map(|read| read.position);
    let last = positions.iter().flatten().copied().chain(read).max();
    let mut log = vec![Slot::default(); last.map_or(0, |last| last as usize + 1)];

    for (one, position) in history.operations.iter().zip(positions) {
        let Some(slot) = position.and_then(|position| log.get_mut(position as usize)) else {
            continue;
        };
        if one.outcome == Outcome::Refused {
            return Err(format!("refused and in the log:\n{one}"));
        }
        if let Some(other) = slot.operation.replace(one) {
            return Err(format!("two operations at one position of the log:\n{one}\n{other}"));
        }
    }

    for read in reads {
        if let Some(slot) = log.get_mut(read.position as usize) {
            slot.reads.push(read);
        }
    }

    // By key: the value, and the operation that wrote it.
    let mut registers: HashMap<u64, (u64, Option<&Operation>)> = HashMap::new();
    for slot in &log {
        if let Some(one) = slot.operation {
            let register = registers.entry(one.key).or_default();
            let next = match one.outcome {
                Outcome::Answered(answer, _) => one.action.answered(register.0, answer),
                _ => Some(one.action.apply(register.0).0),
            };
            let Some(next) = next else {
                return Err(format!("{}\n{one}", contradicts(one.key, *register)));
            };
            if next != register.0 {
                *register = (next, Some(one));
            }
        }

        for read in &slot.reads {
            let register = registers.get(&read.key).copied().unwrap_or_default();
            if register.0 != read.value {
                return Err(format!("{}\n{read}", contradicts(read.key, register)));
            }
        }
    }
    Ok(())
}

fn contradicts(key: u64, (value, writer): (u64, Option<&Operation>)) -> String {
    let by = writer.map_or_else(String::new, |writer| format!(", written by\n{writer}"));
    format!("by the log key {key} holds {value}{by}\nwhich contradicts")
}

// ---- local reads ----

/// The value of a register in a node's own state, read without asking the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalRead {
    pub(crate) node: NodeId,
    /// How many commands of the log the state reflects.
    pub(crate) position: u64,
    pub(crate) key: u64,
    pub(crate) value: u64,
}

impl fmt::Display for LocalRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, position, key, value } = self;
        write!(f, "node {node} showed {value} for key {key} after command number {position}")
    }
}

/// All local reads. The state of one process never goes back.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalReads {
    /// By node and life of its process: the highest index read, and the highest position answered.
    floors: BTreeMap<(NodeId, u64), (LogIndex, u64)>,
    reads: Vec<LocalRead>,
}

impl LocalReads {
    pub(crate) fn all(&self) -> &[LocalRead] {
        &self.reads
    }

    /// A process answered the command at this position: its state must reflect it from now on.
    pub(crate) fn answered(&mut self, node: NodeId, life: u64, position: u64) {
        let floor = self.floors.entry((node, life)).or_default();
        floor.1 = floor.1.max(position);
    }

    /// `read_consistency`: a process showed its state at `index`, which reflects `position` commands.
    pub(crate) fn check_progress(
        &mut self,
        node: NodeId,
        life: u64,
        index: LogIndex,
        position: u64,
    ) -> Result<(), String> {
        let (before, answered) = self.floors.entry((node, life)).or_default();
        if index < *before {
            return Err(format!(
                "read_consistency: node {node} shows its state at {index}, it was at {before} already"
            ));
        }
        if position < *answered {
            return Err(format!(
                "read_consistency: node {node} answered command number {answered} and shows its state after \
                 number {position}"
            ));
        }

        *before = index;
        Ok(())
    }

    pub(crate) fn add(&mut self, read: LocalRead) {
        self.reads.push(read);
    }
}
