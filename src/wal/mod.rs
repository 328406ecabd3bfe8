//! The write-ahead log: a segmented, memory-mapped, append-only log of Raft entries, and a small
//! META file for term, vote and log start.
//!
//! A node opens its own log. To tune it, pass [`LogOptions`] to [`NodeBuilder::log`](crate::NodeBuilder::log).
//!
//! Entries have the same format on disk and on the wire: a follower stores the leader's bytes,
//! checksum included. [`LogStorage`] is synchronous and does all I/O through a `Medium`: files, memory
//! mappings, and threads for blocking work. `MappedDir` implements it over a directory, and `Memory`
//! over a simulated disk that can crash. These internals are left out of the documentation.
//!
//! Guarantees:
//!
//! * A write is reported durable only after the sync that covers it has returned.
//! * At most one sync is in flight; writes that arrive meanwhile share the next one.
//! * An appended entry can be read at once, as [`bytes::Bytes`] over the mapping, without a copy.
//! * A failed sync is final: the log takes no more writes and never retries the sync. The next open
//!   rewrites everything that is not proven durable.
//! * A torn tail that was never acknowledged is dropped. Damage to durable data is reported with its
//!   evidence, and nothing is truncated.
//!
//! `docs/internals/wal-format.md` describes the files.
//!
//! # Where things are
//! * Writing: `log` is an open log. `write` and `tail` append to it, `flush` and `write_back` make that durable, and
//!   `meta` stores term and vote. `direct` writes past the page cache, and `holds` then keeps the pages of readers.
//! * Space: `prepare` makes pages writable in advance, `trim` removes old segments, `pool` keeps some for reuse, and
//!   `release` bounds the memory. `history` takes back the segments that were kept for a recovery, and `disk` watches
//!   the free space.
//! * Reading: `read` finds entries through `index`, and `fetch` loads those that are not in memory.
//! * Opening: `recovery` runs `scan` and `replay`, and `rewrite` makes the new tail. `repair` cuts off damage.
//! * Without opening: `offline`, `inspect`, `survey`, `verify` and `preflight`.
//! * I/O: `layout` has the bytes and `io` the traits. `directory`, `mapping` and `worker` implement those on real
//!   files, and `memory` on a simulated disk.

mod direct;
mod directory;
mod disk;
mod error;
mod fetch;
mod file_system;
mod flush;
#[cfg(any(test, feature = "sim"))]
#[doc(hidden)]
pub mod fuzz;
mod history;
mod holds;
mod index;
mod inspect;
mod io;
mod layout;
mod legacy;
mod log;
mod mapping;
mod memory;
mod meta;
mod offline;
mod options;
mod pool;
mod preflight;
mod prepare;
mod published;
mod read;
mod recovery;
mod release;
mod repair;
mod replay;
mod rewrite;
mod scan;
mod space;
mod survey;
mod tail;
mod trim;
mod verify;
mod worker;
mod write;
mod write_back;

#[cfg(test)]
mod tests;

use crate::concurrency as sync;

#[cfg(feature = "backup")]
pub(crate) use directory::leads_to;
#[doc(hidden)]
pub use directory::{DirFiles, MappedDir};
pub(crate) use error::VisitError;
#[doc(hidden)]
pub use error::{Damage, LogFailure, OpenError, ReadError, RepairError, WriteError};
pub(crate) use history::Lineage;
#[cfg(test)]
pub(crate) use history::Link;
#[doc(hidden)]
pub use inspect::{BatchItem, EntryItem, HeaderItem, HintItem, Item, MetaItem, SegmentItem, StopItem, inspect};
pub use io::DiskRoom;
#[doc(hidden)]
pub use io::{EventSink, Files, History, Lane, Medium, MediumEvent, Task};
#[cfg(feature = "backup")]
pub(crate) use layout::HINT_FILE;
pub(crate) use layout::{HISTORY_DIR, LOCK_FILE, META_FILE};
pub use log::LogStorage;
#[doc(hidden)]
pub use mapping::Mapping;
#[doc(hidden)]
pub use memory::{Crash, Memory, MemoryDisk, Stepper, SyncFault};
#[doc(hidden)]
pub use offline::DirReader;
pub(crate) use offline::OfflineLog;
#[doc(hidden)]
pub use options::LogIdentity;
pub use options::{LogCounters, LogOptions, SyncPolicy, WriteMode};
pub(crate) use preflight::ephemeral_refusal;
#[doc(hidden)]
pub use preflight::{check_directory, check_writable};
#[doc(hidden)]
pub use read::Runs;
#[doc(hidden)]
pub use repair::{RepairPlan, plan_repair, repair};
pub(crate) use scan::is_segment;
#[cfg(feature = "backup")]
pub(crate) use scan::number as segment_number;
#[doc(hidden)]
pub use survey::{LogEnd, Verified, VerifiedSegment};
#[doc(hidden)]
pub use verify::verify;
#[doc(hidden)]
pub use write::{Append, NewEntry, Write};
