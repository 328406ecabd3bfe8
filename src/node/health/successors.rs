//! A leader that may have to hand over asks the voters whether they would do better.

use std::collections::BTreeMap;

use super::repeated_query::RepeatedQuery;
use super::room::HAS_ROOM;
use crate::core::{Fitness, RaftCore};
use crate::network::Forward;
use crate::types::{Micros, NodeId};
use crate::wire::query::{ROOM_QUERY, STATUS_DECLINES, STATUS_QUERY, STATUS_SLOW};

/// The queries to each other voter. A follower has none.
#[derive(Debug, Default)]
pub(crate) struct Successors(BTreeMap<NodeId, Queries>);

impl Successors {
    /// Follows the core's members, and returns the voters to ask.
    pub(crate) fn update(&mut self, core: &RaftCore) -> Vec<NodeId> {
        let Some(members) = core.configuration().filter(|_| core.is_leader()) else {
            self.0.clear();
            return Vec::new();
        };
        self.0.retain(|node, _| members.member(*node).is_some());
        members.incoming.iter().map(|voter| voter.replica.node).filter(|voter| *voter != core.me().node).collect()
    }

    /// Whether `voter` has room, if it has answered since the last call.
    pub(crate) fn take_room(&mut self, voter: NodeId) -> Option<bool> {
        Some(self.0.get_mut(&voter)?.room.take_response()? == HAS_ROOM)
    }

    /// What `voter` has said of itself to node `me` since the last call.
    pub(crate) fn take_fitness(&mut self, me: NodeId, voter: NodeId) -> Option<Fitness> {
        let queries = self.0.get_mut(&voter)?;
        let (flags, _) = queries.status.take_answer()?;
        let fitness = Fitness { declines: flags & STATUS_DECLINES != 0, is_slow: flags & STATUS_SLOW != 0 };
        if fitness.declines && !queries.declines {
            tracing::info!(
                node = me,
                voter,
                "a voter declines the lead for now, because it imports, has been slow or has stalled"
            );
        }
        queries.declines = fitness.declines;
        Some(fitness)
    }

    /// The queries to send to `voter`.
    pub(crate) fn due(&mut self, core: &RaftCore, now: Micros, voter: NodeId) -> Vec<Forward> {
        let queries = self.0.entry(voter).or_default();
        let mut due = Vec::new();
        if core.is_out_of_room() {
            due.extend(queries.room.due(now, ROOM_QUERY));
        }
        if core.wants_fitness_of(voter) {
            due.extend(queries.status.due(now, STATUS_QUERY));
        }
        due
    }
}

/// The queries to one voter.
#[derive(Debug, Default)]
struct Queries {
    room: RepeatedQuery,
    status: RepeatedQuery,
    /// The last answer declined the lead, which has been logged.
    declines: bool,
}
