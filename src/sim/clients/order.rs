//! The interfaces through which clients propose, and the orders that those promise.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::node::proposal::ordering::{OrderedStream, StreamPosition};
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::proposer::Proposer;
use crate::sim::invariants::Invariants;
use crate::types::random::Random;
use crate::types::{LogIndex, Micros, NodeId};

/// Deadlines that differ enough for one command to pass another.
const TIMEOUTS: [Micros; 4] = [700_000, 1_200_000, 3_000_000, 3_000_000];
/// The pipelines and the connections at each process.
const OPEN: u64 = 3;

/// A node and the life of its process. No order is promised across processes.
type Process = (NodeId, u64);

/// Commands that keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Group {
    Proposer(Proposer),
    Session(LogIndex),
    /// The round of a batch that begins with this command, over all its attempts.
    Round(u64),
}

impl Group {
    fn is_pipeline(self) -> bool {
        matches!(self, Self::Proposer(Proposer::Pipeline(_)) | Self::Round(_))
    }
}

/// All commands in the order in which they were proposed.
pub(super) struct Order {
    /// Draws interfaces and deadlines. Without it, every command is submitted with the deadline that it has.
    random: Option<Random>,
    /// The open pipelines of each process, each with the ID of its first command.
    pipelines: BTreeMap<(Process, u64), (u64, Arc<OrderedStream>)>,
    proposed: Vec<(u64, Process, Group)>,
    /// The commands that their node may have forwarded.
    forwarded: HashSet<u64>,
}

impl Order {
    pub(super) fn new(seed: u64, mixes_interfaces: bool) -> Self {
        Self {
            random: mixes_interfaces.then(|| Random::named(seed, "order", 0)),
            pipelines: BTreeMap::new(),
            proposed: Vec::new(),
            forwarded: HashSet::new(),
        }
    }

    /// The timeout of the next command.
    pub(super) fn timeout(&mut self, usual: Micros) -> Micros {
        self.random.as_mut().and_then(|random| random.pick(&TIMEOUTS)).unwrap_or(usual)
    }

    /// Chooses the interface of a command without a session.
    pub(super) fn propose(&mut self, id: u64, at: Process, proposal: &mut PendingProposal) {
        if let Some(random) = &mut self.random {
            let nth = random.below(OPEN);
            proposal.proposer = match random.below(32) {
                // Rare, since each of them keeps all later calls from passing.
                0 => Proposer::Submit,
                1..8 => Proposer::Call,
                8..20 => Proposer::Connection(nth),
                _ => {
                    if random.chance(200) {
                        self.pipelines.remove(&(at, nth));
                    }
                    let (first, stream) = self.pipelines.entry((at, nth)).or_insert_with(|| (id, Arc::default()));
                    proposal.position = Some(StreamPosition::next_of(stream));
                    Proposer::Pipeline(*first)
                }
            };
        }

        self.note(id, at, proposal.proposer, proposal.forward);
    }

    /// Notes a command without a session.
    pub(super) fn note(&mut self, id: u64, at: Process, proposer: Proposer, forwards: bool) {
        self.proposed.push((id, at, Group::Proposer(proposer)));
        self.forwarded.extend(forwards.then_some(id));
    }

    /// Notes the commands of a round, which keep their order at whichever processes they are sent.
    pub(super) fn note_round(&mut self, ids: RangeInclusive<u64>) {
        let round = Group::Round(*ids.start());
        self.proposed.extend(ids.map(|id| (id, Process::default(), round)));
    }

    /// Notes the first attempt of a command in a session.
    pub(super) fn propose_in(&mut self, session: LogIndex, id: u64, at: Process, forwards: bool) {
        self.proposed.push((id, at, Group::Session(session)));
        self.forwarded.extend(forwards.then_some(id));
    }

    /// A command is sent again, so it may take effect behind later ones.
    pub(super) fn repeat(&mut self, id: u64) {
        self.proposed.retain(|(other, ..)| *other != id);
    }

    /// The outcome of a command is unknown. If it was forwarded, it may still be on its way on a connection that has
    /// ended, and only a pipeline keeps later commands from passing it.
    pub(super) fn lose(&mut self, id: u64) {
        if self.forwarded.contains(&id) {
            self.proposed.retain(|(other, _, group)| *other != id || group.is_pipeline());
        }
    }

    /// `command_order`. Returns how many have passed another.
    pub(super) fn check(&self, invariants: &Invariants) -> Result<u64, String> {
        let mut latest_of_group = HashMap::new();
        let mut latest_of_process = HashMap::new();
        let mut passed = 0;
        for &(id, at, group) in &self.proposed {
            let Some(position) = invariants.position(id) else {
                if group.is_pipeline() {
                    // A pipeline has no gaps, so nothing may follow.
                    latest_of_group.insert((at, group), (id, u64::MAX));
                }
                continue;
            };

            let ahead = match group {
                Group::Proposer(Proposer::Call) => Group::Proposer(Proposer::Submit),
                group => group,
            };
            // A command that was on its way to a deposed leader is appended if that node leads again.
            let met_later_leader = |earlier: &u64, its_position: u64| {
                !group.is_pipeline()
                    && self.forwarded.contains(earlier)
                    && invariants.term_of(its_position) > invariants.term_of(position)
            };
            if let Some((earlier, its_position)) = latest_of_group.get(&(at, ahead))
                && *its_position > position
                && !met_later_leader(earlier, *its_position)
            {
                return Err(format!(
                    "command_order: at node {}, command {id} has passed command {earlier} of {ahead:?}",
                    at.0
                ));
            }

            latest_of_group.insert((at, group), (id, position));
            let latest = latest_of_process.entry(at).or_default();
            passed += u64::from(position < *latest);
            *latest = position.max(*latest);
        }
        Ok(passed)
    }
}
