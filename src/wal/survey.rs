//! What a reader finds in a log that it does not open.

use super::io::Files;
use super::layout::{Lsn, MetaSlot};
use super::replay::{Recovered, Replayer};
use super::scan::Listing;
use super::{OpenError, meta, scan};
use crate::types::{ClusterId, HardState, Incarnation, LogId, LogIndex, NodeId};

/// A log that would open.
#[derive(Clone, Debug)]
pub struct Verified {
    /// The node it belongs to.
    pub node: NodeId,
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The replica's incarnation.
    pub incarnation: Incarnation,
    /// Term and vote.
    pub hard_state: HardState,
    /// Log start: the last entry that a snapshot covers, or 0.0.
    pub start: LogId,
    /// The last entry, or the log start.
    pub last: LogId,
    /// The highest index that the log records as committed.
    pub commit: LogIndex,
    /// How it ends.
    pub end: LogEnd,
    /// The repair floor, if the log lost entries and was repaired; 0.0 while it is unknown.
    pub repairing: Option<LogId>,
    /// The segments of the log, oldest first.
    pub segments: Vec<VerifiedSegment>,
    /// Segment files that are not part of the log: prepared, free, or obsolete.
    pub spare: Vec<String>,
}

/// How a log ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogEnd {
    /// The log was closed cleanly, or nothing was ever written.
    Clean,
    /// The log was not closed: it is in use, or its process was killed.
    Unclean {
        /// Bytes of a torn tail, which was never acknowledged and which opening drops; 0 if there is none.
        torn_bytes: u64,
        /// What is wrong with the torn tail.
        torn: Option<String>,
    },
}

/// One segment of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedSegment {
    /// The name of the segment's file.
    pub file: String,
    /// Bytes of the file.
    pub size: u64,
    /// The segment's first and last index, without those that were truncated.
    pub range: Option<(LogIndex, LogIndex)>,
    /// Bytes of the frames of those entries.
    pub frame_bytes: u64,
}

/// META, HINT and the list of files, in this order: see [`Replayer::new`].
pub(super) fn survey<F: Files>(
    files: &F,
    distrust_page_cache: bool,
) -> Result<(MetaSlot, Listing, Replayer<'_, F>), OpenError> {
    let (meta, _) = meta::read_valid(files)?;
    let replayer = Replayer::new(files, meta, distrust_page_cache);
    let listing = scan::list(files, &meta.log_id)?;
    Ok((meta, listing, replayer))
}

pub(super) fn end_of(meta: &MetaSlot, recovered: &Recovered) -> LogEnd {
    let clean = Lsn(meta.clean_end.get());
    let end = recovered.chain.last().map(|live| Lsn::new(live.seq, recovered.end));
    if end.is_none_or(|end| end == clean) {
        return LogEnd::Clean;
    }
    let torn = recovered.torn.clone();
    LogEnd::Unclean {
        torn_bytes: torn.as_ref().map_or(0, |torn| u64::from(torn.bytes)),
        torn: torn.map(|torn| torn.what),
    }
}
