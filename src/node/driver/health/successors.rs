//! A leader that may have to hand over asks the voters whether they would do better, and tells the core.

use std::collections::BTreeMap;

use super::repeated_query::RepeatedQuery;
use super::room::HAS_ROOM;
use crate::core::{Fitness, Input};
use crate::network::RaftNetwork;
use crate::node::driver::{Cause, Driver, Now};
use crate::types::NodeId;
use crate::wal::Medium;
use crate::wire::query::{ROOM_QUERY, STATUS_DECLINES, STATUS_QUERY, STATUS_SLOW};

/// The queries to each other voter. It is empty at a follower.
pub(super) type Successors = BTreeMap<NodeId, Queries>;

/// The queries to one voter.
#[derive(Debug, Default)]
pub(super) struct Queries {
    room: RepeatedQuery,
    status: RepeatedQuery,
    /// The last answer declined the lead, which has been logged.
    declines: bool,
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn ask_successors(&mut self, now: Now) {
        self.shared.published().fitness = self.core.fitness(now.mono);
        let led = self.core.configuration().filter(|_| self.core.is_leader());
        let Some(members) = led.cloned() else {
            return self.health.successors.clear();
        };
        let mut successors = std::mem::take(&mut self.health.successors);
        successors.retain(|node, _| members.member(*node).is_some());
        for voter in members.incoming.iter().map(|voter| voter.replica.node) {
            if voter != self.shared.me.node {
                self.ask_successor(now, voter, successors.entry(voter).or_default());
            }
        }
        self.health.successors = successors;
    }

    fn ask_successor(&mut self, now: Now, voter: NodeId, queries: &mut Queries) {
        if let Some(response) = queries.room.take_response() {
            self.core.note_room(now.mono, voter, response == HAS_ROOM);
            self.step(now, Input::Tick, Cause::Other);
        }
        if let Some((flags, _)) = queries.status.take_answer() {
            let fitness = Fitness {
                declines: flags & STATUS_DECLINES != 0,
                is_slow: flags & STATUS_SLOW != 0,
            };
            self.core.note_fitness(now.mono, voter, fitness);
            if fitness.declines && !queries.declines {
                tracing::info!(
                    node = self.shared.me.node,
                    voter,
                    "a voter declines the lead for now, because it imports, has been slow or has stalled"
                );
            }
            queries.declines = fitness.declines;
        }
        if self.core.is_out_of_room()
            && let Some(query) = queries.room.due(now.mono, ROOM_QUERY)
        {
            self.query(voter, query);
        }
        if self.core.wants_fitness_of(voter)
            && let Some(query) = queries.status.due(now.mono, STATUS_QUERY)
        {
            self.query(voter, query);
        }
    }
}
