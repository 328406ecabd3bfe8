//! Which tables the answer to a sidecar's heartbeat carries.
//!
//! Each command stops all pipelines of Conveyor's sidecar until its slowest batch has ended, so a change is sent once.
//! That sidecar has no timeout: its next heartbeat on the same connection proves that the last answer arrived. Without
//! this proof, changes are repeated. A heartbeat does not say which tables the sidecar has, so the other pipelines are
//! *checked*, by sending their present state one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::delivery::is_withheld;
use super::scheduler::overdue_us;
use crate::router::{Assignment, Id, OrderedMap, REPEATED, RouterState, SidecarState, StageTarget};
use crate::types::{LogIndex, Micros};

/// While nothing is in doubt, one in this many answers has a check. That is one in five minutes.
const RARELY: u8 = 30;
/// At least this many checks follow a change whose arrival cannot be proved, since these answers can be lost too.
const UNPROVED_CHECKS: usize = 30;

type Tables = OrderedMap<Id, Arc<Assignment>>;

/// What a node knows of the call that it answers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Call {
    /// Identifies the connection, if the server tells.
    pub(super) connection: Option<u64>,
    /// Whether the sidecar waits for the answer: it has set no deadline, and has the connection to itself.
    pub(super) waits: bool,
    /// When its lease would have expired without this call, as far as this node has heard.
    pub(super) previous_expiry_ms: Option<u64>,
    /// When its lease expires now.
    pub(super) expiry_ms: Option<u64>,
}

/// What one node has told a sidecar.
#[derive(Debug, Default)]
pub(super) struct Answers {
    /// The call that was answered last.
    last: Option<Call>,
    /// The tables that the sidecar has if all answers have arrived.
    tables: Tables,
    /// The revisions of its record and its assignments from which `tables` stems.
    revisions: (LogIndex, LogIndex),
    /// The changes whose arrival is not proved, with the number of answers that are still to carry each.
    unproved: BTreeMap<Id, u8>,
    /// The pipelines that the sidecar had while the state did not yet keep revocations.
    earlier: BTreeSet<Id>,
    /// This many of the next answers without changes have a check.
    checks: usize,
    /// The answers without changes since the last check.
    quiet: u8,
    /// The pipeline of the last check, and whether the sidecar had a table of it.
    checked: Option<(Id, bool)>,
}

impl Answers {
    /// Starts with the answer to a registration, which has all tables. The sidecar has none from before.
    pub(super) fn registered(state: &RouterState, sidecar: &SidecarState, call: Call) -> Self {
        let mut answers =
            Self { last: Some(Call { expiry_ms: sidecar.lease.expires_at_ms(), ..call }), ..Self::default() };
        answers.changes(state, sidecar);
        answers
    }

    /// The connection of the last answer.
    pub(super) fn connection(&self) -> Option<u64> {
        self.last?.connection
    }

    /// The pipelines that the answer to a heartbeat assigns or revokes: all changes, or else at most one check.
    pub(super) fn next(
        &mut self,
        state: &RouterState,
        sidecar: &SidecarState,
        call: Call,
        lost_us: Micros,
    ) -> BTreeSet<Id> {
        let last = self.last.replace(call);
        let is_same_connection = last.is_some_and(|last| last.connection == call.connection);
        // A renewal in between was a call that failed, or that another node answered.
        let is_next = last.is_some_and(|last| last.expiry_ms >= call.previous_expiry_ms);
        let is_proved = is_same_connection && is_next && call.waits && last.is_some_and(|last| last.waits);

        let mut changes = self.changes(state, sidecar);
        if is_proved {
            self.unproved.clear();
        } else if !is_same_connection && !is_next && state.coordination.uses_level2 {
            // Other nodes have told the sidecar since, and the state knows which changes are recent.
            self.unproved.clear();
            changes.clear();
        }
        self.unproved.extend(changes.into_iter().map(|id| (id, REPEATED)));

        let mut named: BTreeSet<Id> = self.unproved.keys().cloned().collect();
        self.unproved.retain(|_, left| {
            *left -= 1;
            *left > 0
        });
        if !is_proved {
            named.extend(changed_within(state, &sidecar.sidecar_id, REPEATED).cloned());
        }
        if !state.coordination.uses_level3 {
            self.earlier.extend(named.iter().cloned());
        }

        if !call.waits && !named.is_empty() {
            self.checks = self.round(state, sidecar).max(UNPROVED_CHECKS);
        } else if !is_same_connection {
            self.checks = self.round(state, sidecar).max(self.checks);
        }
        if named.is_empty() {
            named.extend(self.check(state, sidecar, lost_us));
        }
        named
    }

    /// Notes the sidecar's present tables, and returns the pipelines in which they differ from the last.
    fn changes(&mut self, state: &RouterState, sidecar: &SidecarState) -> Vec<Id> {
        let revisions = (sidecar.revision, sidecar.assignments_revision);
        if std::mem::replace(&mut self.revisions, revisions) == revisions {
            return Vec::new();
        }

        // The clone shares its memory with the state.
        let before = std::mem::replace(&mut self.tables, sidecar.assignments.clone());
        for id in sidecar.assignments.keys() {
            if is_withheld(state, &sidecar.sidecar_id, id) {
                self.tables.remove(id);
            }
        }
        if !state.coordination.uses_level3 {
            self.earlier.extend(self.tables.keys().cloned());
        }

        let revoked = before.keys().filter(|id| !self.tables.contains_key(*id));
        let assigned = self.tables.iter();
        let assigned = assigned.filter(|(id, now)| before.get(*id).is_none_or(|earlier| earlier.stages != now.stages));
        revoked.chain(assigned.map(|(id, _)| id)).cloned().collect()
    }

    /// The number of pipelines of which the sidecar may have a table. After a restore from a backup, that is any.
    fn round(&self, state: &RouterState, sidecar: &SidecarState) -> usize {
        let changed = changed_within(state, &sidecar.sidecar_id, u8::MAX);
        let own = self.tables.keys().chain(changed).chain(&self.earlier);
        let unlisted = own.filter(|id| !state.pipelines.contains_key(*id));
        state.pipelines.len() + unlisted.collect::<BTreeSet<_>>().len()
    }

    /// The pipeline to check in this answer, if a check is due. A round begins with the sidecar's own tables.
    fn check(&mut self, state: &RouterState, sidecar: &SidecarState, lost_us: Micros) -> Option<Id> {
        self.quiet = self.quiet.saturating_add(1);
        if (self.checks == 0 && self.quiet < RARELY) || self.has_silent_target(state, lost_us) {
            return None;
        }
        self.checks = self.checks.saturating_sub(1);
        self.quiet = 0;
        let (after, is_own) = match &self.checked {
            Some((id, is_own)) => (Bound::Excluded(id), *is_own),
            None => (Bound::Unbounded, true),
        };
        let next = |after, is_own| Some((self.following(state, sidecar, after, is_own)?, is_own));
        self.checked =
            next(after, is_own).or_else(|| next(Bound::Unbounded, !is_own)).or_else(|| next(Bound::Unbounded, is_own));
        self.checked.as_ref().map(|(id, _)| id.clone())
    }

    /// The next of the sidecar's own pipelines, or of the others.
    fn following(&self, state: &RouterState, sidecar: &SidecarState, after: Bound<&Id>, is_own: bool) -> Option<Id> {
        let rest = (after, Bound::Unbounded);
        if is_own {
            return self.tables.range::<_, Id>(rest).next().map(|(id, _)| id.clone());
        }
        let is_other = |id: &&Id| !self.tables.contains_key(*id);
        let delivery = state.coordination.deliveries.get(&sidecar.sidecar_id).into_iter();
        let revoked = delivery.flat_map(|delivery| delivery.pipelines.range::<_, Id>(rest));
        let listed = state.pipelines.range::<_, Id>(rest);
        let firsts = [
            revoked.map(|(id, _)| id).find(is_other),
            listed.map(|(id, _)| id).find(is_other),
            self.earlier.range::<Id, _>(rest).find(is_other),
        ];
        firsts.into_iter().flatten().min().cloned()
    }

    /// A batch for a silent target may hang for minutes, and any command would stop the other pipelines for as long.
    ///
    /// Time without a leader counts here. After a restore, a check would otherwise replace working routes by those to
    /// pods that have gone since the backup.
    fn has_silent_target(&self, state: &RouterState, lost_us: Micros) -> bool {
        let routes = self.tables.values().flat_map(|table| &table.stages);
        let mut targets = routes.filter_map(|route| match &route.target {
            StageTarget::Remote { sidecar_id, .. } => state.sidecars.get(sidecar_id.as_str()),
            StageTarget::Local { .. } => None,
        });
        let since_ms = state.clock.time_ms().saturating_sub(overdue_us(lost_us) / 1000);
        targets.any(|target| target.lease.last_heartbeat_ms < since_ms)
    }
}

/// The pipelines whose table for a sidecar has changed within this many of its heartbeats.
fn changed_within<'a>(state: &'a RouterState, sidecar: &Id, heartbeats: u8) -> impl Iterator<Item = &'a Id> + use<'a> {
    let delivery = state.coordination.deliveries.get(sidecar).into_iter();
    let counts = delivery.flat_map(|delivery| &delivery.pipelines);
    counts.filter_map(move |(id, count)| (*count <= heartbeats).then_some(id))
}

/// Whether a sidecar that was silent has meanwhile lost a table that the leader may be about to give back.
pub(super) fn may_regain(state: &RouterState, sidecar: &str) -> bool {
    state.sidecars.get(sidecar).is_some_and(|sidecar| {
        changed_within(state, &sidecar.sidecar_id, 1).any(|id| {
            !sidecar.assignments.contains_key(id) && state.pipelines.get(id).is_some_and(|pipeline| pipeline.enabled)
        })
    })
}
