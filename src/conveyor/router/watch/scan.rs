//! Scans the records whose keys begin with a prefix, in pieces: each continues behind a key.

use std::borrow::Cow;
use std::ops::Bound;
use std::sync::Arc;

use super::keys::{ROOTS, StateKey, decode_start};
use super::values::WatchedRecord;
use crate::router::state::{GroupKey, SourceKey};
use crate::router::{GrowOnlyMap, Id, OrderedMap, RouterState, SourcePartition};
use crate::state_machine::RecordVisitor;

/// Calls `visit` with the records whose keys begin with `prefix` and come behind the key `after`, until it
/// returns false. The order is the same in each call on the same state.
pub(crate) fn scan(state: &RouterState, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
    let after = after.and_then(StateKey::parse);
    let first = after.as_ref().map_or(0, StateKey::section);
    for (section, root) in ROOTS.iter().enumerate().skip(first) {
        let rest = match prefix.strip_prefix(root) {
            Some(rest) => rest,
            None if root.starts_with(prefix) => "",
            None => continue,
        };
        let (id, whole) = match rest.split_once('/') {
            Some((id, _)) => (id, true),
            None => (rest, false),
        };
        let Some(id) = decode_start(id) else {
            continue;
        };

        let scan = Scan { state, prefix, id, whole, after: after.as_ref().filter(|key| key.section() == section) };
        if !scan.section(section, visit) {
            return;
        }
    }
}

/// A scan of one section.
struct Scan<'a> {
    state: &'a RouterState,
    prefix: &'a str,
    /// What the first id of a key begins with, or is if `whole`.
    id: Cow<'a, str>,
    whole: bool,
    after: Option<&'a StateKey<'a>>,
}

/// All methods return false once the visitor takes no more.
impl Scan<'_> {
    fn section(&self, section: usize, visit: &mut RecordVisitor<'_>) -> bool {
        let state = self.state;
        let checkpoints = &state.checkpoints;
        match section {
            0 => self.records(&state.sidecars, visit),
            1 => self.records(&state.services, visit),
            2 => self.records(&state.pipelines, visit),
            3 => self.pairs(&state.sidecars, |id, sidecar, range| {
                let mut found = sidecar.assignments.range::<_, str>(range);
                found.all(|(_, assignment)| self.visit(&(id, &**assignment), visit))
            }),
            4 => self.pairs(&state.service_locations, |name, sidecars, range| {
                sidecars.range::<_, str>(range).all(|(sidecar, ())| self.visit(&(name, sidecar), visit))
            }),
            5 => self.records(&state.groups, visit),
            6 => self.partitions(&checkpoints.source_offsets, visit),
            7 => self.group_offsets(visit),
            8 => self.partitions(&checkpoints.watermarks, visit),
            _ => self.records(&checkpoints.service_checkpoints, visit),
        }
    }

    fn visit(&self, record: &impl WatchedRecord, visit: &mut RecordVisitor<'_>) -> bool {
        let key = record.key().to_string();
        !key.starts_with(self.prefix) || visit(&key, &mut |out| record.write(out))
    }

    fn covers(&self, id: &str) -> bool {
        if self.whole { *id == *self.id } else { id.starts_with(&*self.id) }
    }

    fn records<T: WatchedRecord>(&self, map: &OrderedMap<Id, Arc<T>>, visit: &mut RecordVisitor<'_>) -> bool {
        let start = match self.after.map(StateKey::parts) {
            Some((id, ..)) => Bound::Excluded(id),
            None => Bound::Included(&*self.id),
        };
        let mut found = map.range::<_, str>((start, Bound::Unbounded)).take_while(|(id, _)| self.covers(id));
        found.all(|(_, record)| self.visit(&**record, visit))
    }

    /// `each` gets the first id, its value, and the range of second ids to visit.
    fn pairs<T>(
        &self,
        map: &OrderedMap<Id, T>,
        mut each: impl FnMut(&Id, &T, (Bound<&str>, Bound<&str>)) -> bool,
    ) -> bool {
        let after = self.after.map(StateKey::parts);
        let start = Bound::Included(after.map_or(&*self.id, |(first, ..)| first));
        let mut found = map.range::<_, str>((start, Bound::Unbounded)).take_while(|(id, _)| self.covers(id));
        found.all(|(id, value)| {
            let second = after.filter(|(first, ..)| *first == id.as_str()).and_then(|(_, second, _)| second);
            each(id, value, (second.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
        })
    }

    fn partitions<V>(&self, map: &GrowOnlyMap<SourcePartition, V>, visit: &mut RecordVisitor<'_>) -> bool
    where
        for<'r> (&'r SourcePartition, &'r V): WatchedRecord,
    {
        let start = match self.after {
            Some(StateKey::SourceOffset(source, nth) | StateKey::Watermark(source, nth)) => {
                Bound::Excluded(SourceKey(source, *nth))
            }
            _ => Bound::Included(SourceKey(&self.id, 0)),
        };
        let mut found = map.range((start, Bound::Unbounded)).take_while(|(key, _)| self.covers(&key.source_id));
        found.all(|record| self.visit(&record, visit))
    }

    fn group_offsets(&self, visit: &mut RecordVisitor<'_>) -> bool {
        let start = match self.after {
            Some(StateKey::GroupOffset(group, source, nth)) => Bound::Excluded(GroupKey(group, source, *nth)),
            _ => Bound::Included(GroupKey(&self.id, "", 0)),
        };
        let offsets = &self.state.checkpoints.group_offsets;
        let mut found = offsets.range((start, Bound::Unbounded)).take_while(|(key, _)| self.covers(&key.group_id));
        found.all(|record| self.visit(&record, visit))
    }
}
