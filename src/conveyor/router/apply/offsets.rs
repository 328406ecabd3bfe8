//! Source offsets, watermarks and checkpoints.

use std::collections::BTreeMap;
use std::iter;

use super::hash_indexes::Entry;
use super::store::Store;
use super::{Applied, CommandOutput, Rejection, applied, at_most, limits, outcome, unchanged};
use crate::router::state::SourceKey;
use crate::router::{
    Behind, Checkpoints, EventTime, GlobalWatermark, GrowOnlyMap, Id, Offset, ServiceCheckpoint, SourcePartition,
    SourceWatermark, Watermark,
};

impl Store<'_> {
    pub(super) fn commit_source_offset(&mut self, source: &str, partition: u32, offset: u64, rewind: bool) -> Applied {
        let offsets = &self.state.checkpoints.source_offsets;
        room("source_offsets", offsets, source, iter::once(&partition))?;
        let raised = self.raise_source_offset(source, partition, offset, rewind);
        let changed = raised.map_err(|current| Rejection::Behind { current })?;
        outcome(changed, CommandOutput::Offset { current: offset })
    }

    /// Raises an offset like [`raise`](Self::raise), or adds it if it is new.
    fn raise_source_offset(&mut self, source: &str, partition: u32, offset: u64, rewind: bool) -> Result<bool, u64> {
        let revision = self.state.clock.index;
        let new = Offset { offset, revision };
        let found = self.hash_indexes.source_offsets.get(&SourceKey(source, partition));
        let Some(&entry) = found else {
            self.new_source_offset(source, partition, new);
            return Ok(true);
        };
        self.raise(entry, new, rewind, |all| &mut all.source_offsets)
    }

    /// Replaces an offset among `offsets`, and returns whether it changed. The error is a higher current
    /// offset, which stays unless `rewind`.
    pub(super) fn raise<K>(
        &mut self,
        entry: Entry,
        new: Offset,
        rewind: bool,
        offsets: impl Fn(&mut Checkpoints) -> &mut GrowOnlyMap<K, Offset>,
    ) -> Result<bool, u64> {
        let offsets = offsets(&mut self.state.checkpoints);
        let old = *offsets.at(entry.slot);
        if new.offset == old.offset {
            return Ok(false);
        }
        if new.offset < old.offset && !rewind {
            return Err(old.offset);
        }

        *offsets.at_mut(entry.slot) = new;
        self.exchange_offset(entry, Some(old), new);
        Ok(true)
    }

    pub(super) fn advance_watermark(
        &mut self,
        source: &str,
        partition: u32,
        position: u64,
        event_time: Option<EventTime>,
    ) -> Applied {
        let known = &self.state.checkpoints.watermarks;
        room("watermarks", known, source, iter::once(&partition))?;
        let raised = self.raise_watermark(source, partition, position, event_time);
        let (own, global) = raised.map_err(|current| Rejection::Behind { current })?;
        let own = own.of(partition);
        let changed = global.is_some();
        let global = global.or_else(|| self.state.global_watermark(source)).unwrap_or(own);
        outcome(changed, CommandOutput::Watermark { own, global })
    }

    /// Raises position and event time, each by itself. Returns the new watermark, and that of the source if
    /// something changed; the error is a higher current position.
    fn raise_watermark(
        &mut self,
        source: &str,
        partition: u32,
        position: u64,
        event_time: Option<EventTime>,
    ) -> Result<(Watermark, Option<GlobalWatermark>), u64> {
        let revision = self.state.clock.index;
        let found = self.hash_indexes.watermarks.get(&SourceKey(source, partition));
        let Some(&entry) = found else {
            let new = Watermark { position, event_time, revision };
            let global = self.new_watermark(source, partition, new);
            return Ok((new, Some(global)));
        };

        let watermarks = &mut self.state.checkpoints.watermarks;
        let old = *watermarks.at(entry.slot);
        if position < old.position {
            return Err(old.position);
        }
        let event_time = event_time.max(old.event_time);
        if (position, event_time) == (old.position, old.event_time) {
            return Ok((old, None));
        }

        let new = Watermark { position, event_time, revision };
        *watermarks.at_mut(entry.slot) = new;
        let global = self.exchange_watermark(entry, partition, Some(&old), &new);
        Ok((new, Some(global)))
    }

    pub(super) fn report_source(
        &mut self,
        source: &str,
        offsets: &BTreeMap<u32, u64>,
        watermarks: &BTreeMap<u32, SourceWatermark>,
    ) -> Applied {
        let known = &self.state.checkpoints;
        room("source_offsets", &known.source_offsets, source, offsets.keys())?;
        room("watermarks", &known.watermarks, source, watermarks.keys())?;

        let mut behind = Vec::new();
        let mut changed = false;
        let mut note = |raised, partition, watermark| match raised {
            Ok(raised) => changed |= raised,
            Err(current) => behind.push(Behind { source_id: source.into(), partition, watermark, current }),
        };

        for (&partition, &offset) in offsets {
            let raised = self.raise_source_offset(source, partition, offset, false);
            note(raised, partition, false);
        }
        for (&partition, mark) in watermarks {
            let position = mark.position;
            let event_time = mark.event_time;
            let raised = self.raise_watermark(source, partition, position, event_time);
            note(raised.map(|(_, global)| global.is_some()), partition, true);
        }

        let output = CommandOutput::SourceReported { behind, global: self.state.global_watermark(source) };
        outcome(changed, output)
    }

    pub(super) fn save_checkpoint(
        &mut self,
        service_id: Id,
        checkpoint_id: Id,
        data: Vec<u8>,
        source_offsets: BTreeMap<String, BTreeMap<u32, u64>>,
    ) -> Applied {
        let created_at_ms = self.state.clock.time_ms();
        let revision = self.state.clock.index;
        let new = ServiceCheckpoint { service_id, checkpoint_id, data, source_offsets, created_at_ms, revision };

        let newest = &self.state.checkpoints.service_checkpoints;
        let old = newest.get(&*new.service_id);
        if let Some(old) = old
            && old.checkpoint_id == new.checkpoint_id
            && old.data == new.data
            && old.source_offsets == new.source_offsets
        {
            return unchanged(CommandOutput::CheckpointSaved {
                created_at_ms: old.created_at_ms,
                revision: old.revision,
            });
        }

        let others = self.state.checkpoint_bytes - old.map_or(0, |old| old.size());
        if others + new.size() > limits::MAX_CHECKPOINTS {
            return Err(Rejection::LimitExceeded { which: "checkpoints".into(), limit: limits::MAX_CHECKPOINTS });
        }

        self.put_checkpoint(new);
        applied(CommandOutput::CheckpointSaved { created_at_ms, revision })
    }
}

/// Refuses new partitions of a source beyond the limit of `map`.
pub(super) fn room<'a, V>(
    which: &str,
    map: &GrowOnlyMap<SourcePartition, V>,
    source: &str,
    partitions: impl ExactSizeIterator<Item = &'a u32>,
) -> Result<(), Rejection> {
    if map.len() + partitions.len() <= limits::MAX_OFFSETS {
        return Ok(());
    }
    let new = partitions.filter(|each| !map.contains_key(&SourceKey(source, **each)));
    at_most(which, map.len() + new.count(), limits::MAX_OFFSETS)
}

impl Watermark {
    pub(crate) fn of(self, partition: u32) -> GlobalWatermark {
        GlobalWatermark { partition, position: self.position, event_time: self.event_time }
    }
}
