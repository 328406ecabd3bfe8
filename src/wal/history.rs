//! The log's part in its [`History`](super::History): which segments lead up to it, and the reuse of those that the
//! history gives up.

use std::sync::Arc;
use std::time::Duration;

use super::io::{Event, Files, FreeSegment, Lane, Medium, MediumEvent};
use super::layout::{parse_name, pool_name};
use super::log::LogStorage;
use super::{OpenError, meta, scan};
use crate::types::{ClusterId, Incarnation, LogId, LogIndex, Micros};

/// The segments of a log, and those of its history that lead up to them without a gap.
#[derive(Debug)]
pub(crate) struct Lineage {
    /// The cluster and its founder.
    pub(crate) owner: (ClusterId, Incarnation),
    /// Oldest first.
    pub(crate) segments: Vec<Link>,
    /// The segments in the history that this log has written before its present ones, with or without a gap.
    pub(crate) written: Vec<String>,
}

/// A segment of a [`Lineage`].
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) name: String,
    /// It and its successors have all entries after this one.
    pub(crate) after: LogIndex,
    pub(crate) is_history: bool,
}

impl Lineage {
    /// Reads only META and the headers of the segments.
    pub(crate) fn read<F: Files>(log: &F, history: &F) -> Result<Self, OpenError> {
        let (meta, _) = meta::read_valid(log)?;
        let mut listing = scan::list(log, &meta.log_id)?;
        let oldest = listing.live.first().map_or(0, |live| live.seq);
        let mut older = scan::list(history, &meta.log_id)?.live;
        // A directory that was set back to a copy may be older than its history.
        older.retain(|segment| segment.seq < oldest);
        let written = older.iter().map(|segment| segment.name.clone()).collect();
        listing.live.splice(..0, older);

        let chain = scan::chain(&listing, LogId::default());
        let chain = chain.or_else(|gap| scan::chain(&listing, LogId::new(0, gap.last))).unwrap_or_default();
        let segments = chain.into_iter().map(|segment| Link {
            after: segment.header.prev_last_index.get(),
            is_history: segment.seq < oldest,
            name: segment.name,
        });
        Ok(Self { owner: (ClusterId(meta.cluster), Incarnation(meta.genesis)), segments: segments.collect(), written })
    }
}

impl<M: Medium> LogStorage<M> {
    /// See [`History::reach`](super::History::reach).
    pub(crate) fn reach(&self) -> Option<(LogIndex, Micros)> {
        self.files.history()?.reach()
    }

    /// Keeps the history within its limits. It runs on the lane that renames segments, and so sees none of them move.
    ///
    /// Its oldest segments become free files, since new ones would first have to be filled with zeros.
    pub(super) fn trim_history(&mut self) {
        if self.files.history().is_none() {
            return;
        }

        // The log and the snapshots may grow by this much, beside a backup that is being written.
        let keep_free = self.budget.log_bytes.saturating_add(self.budget.free_bytes.saturating_mul(3));
        let wanted = self.pool_limit().saturating_sub(self.pool.len());
        let size = self.options.segment_bytes;
        self.trim.still_read.retain(|(_, map)| map.strong_count() > 0);
        let still_read = Vec::from_iter(self.trim.still_read.iter().map(|(seq, _)| *seq));

        let files = Arc::clone(&self.files);
        let task = move || {
            let surplus = files.history().map(|history| history.surplus(files.disk_room(), keep_free));
            let mut pooled = Vec::new();
            for (path, segment) in surplus.unwrap_or_default() {
                let seq = segment.and_then(|name| parse_name(&name, "seg-")).filter(|seq| !still_read.contains(seq));
                let fits = || files.size(&path).is_ok_and(|len| len == size) && !files.is_used_elsewhere(&path);
                let free = seq.filter(|_| pooled.len() < wanted && fits()).map(pool_name);
                if let Some(free) = free.filter(|free| files.rename(&path, free).is_ok()) {
                    pooled.push(FreeSegment::unmapped(free));
                } else if let Err(error) = files.remove(&path) {
                    tracing::warn!(%error, file = path, "a file of the history was not removed");
                }
            }
            MediumEvent(Event::Trimmed(Ok(pooled)))
        };
        self.medium.submit(Lane::Prepare, Duration::ZERO, Box::new(task));
    }
}
