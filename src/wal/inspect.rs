//! Lists every record in the files of a log, also behind damage and in files that are not part of it.
//! [`verify`](super::verify) tells whether the log is intact. At most one batch is in memory at a time.

use std::io;
use std::ops::{ControlFlow, RangeInclusive};

use serde::Serialize;
use zerocopy::FromZeros;

use super::io::Files;
use super::layout::{BatchKind, Lsn, MAX_SEGMENT, META_FILE, MIN_UNIT, MetaSlot, SegmentHeader, parse_name};
use super::scan::{self, Batch, Cursor, LiveSegment, Reader};
use super::{OpenError, meta};
use crate::entry::{entries_in, frames_in, unpack};
use crate::types::{ClusterId, EntryKind, Incarnation, LogId, LogIndex};

/// One record of a log's files.
#[derive(Debug, Serialize)]
#[serde(tag = "record", rename_all = "snake_case")]
pub enum Item<'a> {
    /// META without its secrets.
    Meta(MetaItem),
    /// HINT.
    Hint(HintItem),
    /// A segment file; its batches follow.
    Segment(SegmentItem),
    /// A whole batch; its entries follow.
    Batch(BatchItem),
    /// An entry.
    Entry(EntryItem<'a>),
    /// A place where reading stopped.
    Stop(StopItem),
}

/// The valid slot of META with the higher number.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "see docs/internals/wal-format.md")]
pub struct MetaItem {
    pub node: u64,
    pub cluster: String,
    pub incarnation: String,
    pub genesis: String,
    pub seq: u64,
    pub term: u64,
    pub voted_node: u64,
    pub voted_incarnation: String,
    pub start_index: LogIndex,
    pub start_term: u64,
    pub next_segment: u64,
    pub clean_end: String,
    pub boot_id: String,
    pub election_timeout_ms: u32,
    pub repairing: bool,
    pub repair_index: LogIndex,
    pub repair_term: u64,
    /// What is wrong with the other slot.
    pub trouble: Option<String>,
}

/// What HINT records as durable.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "see docs/internals/wal-format.md")]
pub struct HintItem {
    pub durable: String,
    pub commit: LogIndex,
    pub failed: bool,
}

/// A segment file and its header.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "see docs/internals/wal-format.md")]
pub struct SegmentItem {
    pub file: String,
    pub size: u64,
    /// `live`, `spare`, `foreign` (of another log), `cut` (its size differs from its header's), or `unknown`
    /// without META.
    pub state: &'static str,
    pub header: Option<HeaderItem>,
}

/// The header of a segment.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "see docs/internals/wal-format.md")]
pub struct HeaderItem {
    pub segment: u64,
    pub reset: bool,
    pub unit: u32,
    pub base_index: LogIndex,
    pub first_batch: u64,
    pub prev_segment: u64,
    pub prev_end: String,
    pub prev_index: LogIndex,
    pub prev_term: u64,
    pub synced_upto: String,
}

/// A whole batch.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "see docs/internals/wal-format.md")]
pub struct BatchItem {
    pub offset: u32,
    pub batch: u64,
    pub kind: &'static str,
    pub truncates: bool,
    pub first_index: LogIndex,
    pub entries: u32,
    pub bytes: u32,
    pub synced_upto: String,
    pub commit_hint: LogIndex,
    /// The batch follows damage, or is in a file without a valid header.
    pub behind_damage: bool,
}

/// An entry.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "see docs/internals/wal-format.md")]
pub struct EntryItem<'a> {
    pub index: LogIndex,
    pub term: u64,
    pub kind: &'static str,
    pub time_us: u64,
    /// That of its frame, which the commands of a run share.
    pub offset: u32,
    pub bytes: usize,
    /// Not part of the JSON form, since the caller decides how to show it.
    #[serde(skip)]
    pub payload: &'a [u8],
}

/// A place where reading stopped.
#[derive(Debug, Serialize)]
pub struct StopItem {
    /// The file.
    pub file: String,
    /// Offset in the file.
    pub offset: u32,
    /// Why the reading stopped.
    pub what: String,
    /// First index and number of entries, if the header there is valid.
    pub claims: Option<(LogIndex, u32)>,
    /// Offset of the next valid batch.
    pub next: Option<u32>,
}

type Each<'e> = &'e mut dyn FnMut(Item<'_>) -> ControlFlow<()>;

/// Calls `each` for every record in the files of a log, in order, until it breaks. Leaves out batches and entries
/// outside `indexes`, and segments that a running node removes meanwhile. Changes nothing.
///
/// # Errors
/// If the directory cannot be read, or was written by a newer version. Damage is not an error but an
/// [`Item::Stop`].
pub fn inspect<F: Files>(files: &F, indexes: RangeInclusive<LogIndex>, each: Each<'_>) -> Result<(), OpenError> {
    let names = files.list().map_err(OpenError::io(format!("reading {}", files.place())))?;
    let is_log = |name: &String| name == META_FILE || scan::is_segment(name);
    if !names.iter().any(is_log) {
        return Err(OpenError::NoLog { directory: files.place() });
    }
    let mut dump = Dump { files, indexes, meta: None, each };
    match dump.all(&names) {
        Err(Ended::Failed(error)) => Err(error),
        Ok(()) | Err(Ended::ByCaller) => Ok(()),
    }
}

/// Why a dump ended early.
enum Ended {
    ByCaller,
    Failed(OpenError),
}

impl From<OpenError> for Ended {
    fn from(error: OpenError) -> Self {
        Self::Failed(error)
    }
}

struct Dump<'a, 'e, F> {
    files: &'a F,
    indexes: RangeInclusive<LogIndex>,
    meta: Option<MetaSlot>,
    each: Each<'e>,
}

impl<F: Files> Dump<'_, '_, F> {
    fn all(&mut self, names: &[String]) -> Result<(), Ended> {
        self.meta_and_hint()?;
        for name in names {
            let Some(seq) = parse_name(name, "seg-") else {
                continue;
            };
            match self.segment(name, seq) {
                // A running node renames and removes segments meanwhile.
                Err(Ended::Failed(OpenError::Io { source, .. })) if source.kind() == io::ErrorKind::NotFound => {}
                Err(Ended::Failed(OpenError::Io { what, source })) => {
                    self.stop(name, 0, format!("{what}: {source}"), None, None)?;
                }
                other => other?,
            }
        }
        Ok(())
    }

    fn emit_item(&mut self, item: Item<'_>) -> Result<(), Ended> {
        match (self.each)(item) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(Ended::ByCaller),
        }
    }

    fn meta_and_hint(&mut self) -> Result<(), Ended> {
        let found = match meta::read(self.files) {
            Ok(found) => found,
            Err(OpenError::Io { what, source }) => {
                return self.stop(META_FILE, 0, format!("{what}: {source}"), None, None);
            }
            Err(error) => return Err(error.into()),
        };
        let Some(slot) = found.newest else {
            return self.stop(META_FILE, 0, found.trouble, None, None);
        };

        self.meta = Some(slot);
        let trouble = Some(found.trouble).filter(|trouble| !trouble.is_empty());
        self.emit_item(Item::Meta(meta_item(&slot, trouble)))?;

        let Some(hint) = meta::read_hint(self.files, &slot.log_id) else {
            return Ok(());
        };
        self.emit_item(Item::Hint(HintItem {
            durable: Lsn(hint.durable.get()).to_string(),
            commit: hint.commit.get(),
            failed: hint.poisoned.get() != 0,
        }))
    }

    fn segment(&mut self, name: &str, seq: u64) -> Result<(), Ended> {
        let size = self.files.size(name).map_err(OpenError::io(name))?;
        let header = scan::any_header(self.files, name, seq)?;
        let state = self.state_of(header.as_ref(), seq, size);
        self.emit_item(Item::Segment(SegmentItem {
            file: name.to_owned(),
            size,
            state,
            header: header.as_ref().map(header_item),
        }))?;

        let Some(meta) = self.meta else {
            let what = "batches cannot be verified without a valid META";
            return self.stop(name, 0, what.to_owned(), None, None);
        };
        if state == "foreign" {
            return Ok(());
        }

        let header = header.filter(|_| matches!(state, "live" | "cut"));
        let has_header = header.is_some();
        let live = LiveSegment {
            seq,
            name: name.to_owned(),
            size: size.min(MAX_SEGMENT) as u32,
            header: header.unwrap_or_else(|| SegmentHeader {
                // The segment's own unit is not known, but is a multiple of this one.
                unit: MIN_UNIT.into(),
                ..SegmentHeader::new_zeroed()
            }),
        };
        self.batches(&live, &meta.secret, has_header)
    }

    fn state_of(&self, header: Option<&SegmentHeader>, seq: u64, size: u64) -> &'static str {
        match (header, self.meta) {
            (_, None) => "unknown",
            (Some(header), Some(meta)) if header.log_id != meta.log_id => "foreign",
            (Some(header), _) if header.segment_seq.get() != seq => "spare",
            (Some(header), _) if header.segment_size.get() != size => "cut",
            (Some(_), _) => "live",
            (None, _) => "spare",
        }
    }

    fn batches(&mut self, live: &LiveSegment, secret: &[u8; 16], has_header: bool) -> Result<(), Ended> {
        let unit = live.header.unit.get();
        let shape = (live.seq, unit);
        let mut reader = Reader::new(self.files, &live.name, live.size);
        let mut at = live.data();
        let mut cursor = Cursor::at_start_of(&live.header);
        let mut behind_damage = !has_header;

        if !has_header {
            // A file without a header and batches is free, which needs no record.
            let Some(first) = scan::next_header(&mut reader, shape, 0, secret)? else {
                return Ok(());
            };
            at = first.at;
            cursor = before(&first);
        }

        loop {
            let what = match scan::read_batch(&mut reader, live, at, secret, &mut cursor)? {
                Ok(batch) => {
                    let body = reader.bytes(batch.body())?.unwrap_or_default();
                    self.batch(&batch, body, behind_damage)?;
                    at = scan::next_at(live, &batch);
                    continue;
                }
                Err(what) => what.to_string(),
            };

            let mut next = scan::next_header(&mut reader, shape, at, secret)?;
            let here = next.filter(|next| next.at == at);
            if here.is_some() {
                next = scan::next_header(&mut reader, shape, at.saturating_add(unit), secret)?;
            }
            let follows = |next: &Batch| next.header.batch_seq.get() == cursor.next_seq;
            if let Some(next) = next.filter(|next| !has_header && follows(next)) {
                // This was the padding of a larger unit.
                at = next.at;
                continue;
            }

            let claims = here.map(|batch| (batch.header.first_index.get(), batch.header.entry_count.get()));
            self.stop(&live.name, at, what, claims, next.map(|next| next.at))?;
            let Some(next) = next else {
                return Ok(());
            };

            behind_damage = true;
            at = next.at;
            cursor = before(&next);
        }
    }

    fn batch(&mut self, batch: &Batch, body: &[u8], behind_damage: bool) -> Result<(), Ended> {
        let header = &batch.header;
        let first = header.first_index.get();
        let count = header.entry_count.get();
        let last = first.saturating_add(u64::from(count)).saturating_sub(1);
        let all = self.indexes == (0..=u64::MAX);
        if !all && (last < *self.indexes.start() || first > *self.indexes.end() || count == 0) {
            return Ok(());
        }

        self.emit_item(Item::Batch(BatchItem {
            offset: batch.at,
            batch: header.batch_seq.get(),
            kind: match header.kind() {
                Some(BatchKind::Entries) => "entries",
                Some(BatchKind::Mark) => "mark",
                Some(BatchKind::Seal) => "seal",
                None => "unknown",
            },
            truncates: header.truncates(),
            first_index: first,
            entries: count,
            bytes: header.body_len.get(),
            synced_upto: header.synced_upto().to_string(),
            commit_hint: header.commit_hint.get(),
            behind_damage,
        }))?;

        let start = batch.body().start;
        let mut at = start;
        for (frame, _) in frames_in(body).flatten() {
            let mut bytes = &body[at - start..][..frame.frame_len()];
            let unpacked = frame.is_packed().then(|| unpack(bytes.to_vec().into()));
            bytes = unpacked.as_deref().unwrap_or(bytes);
            for entry in entries_in(bytes).flatten() {
                if self.indexes.contains(&entry.id.index) {
                    let payload = entry.whole_payload();
                    self.emit_item(Item::Entry(EntryItem {
                        index: entry.id.index,
                        term: entry.id.term,
                        kind: kind_word(entry.kind),
                        time_us: entry.time_us,
                        offset: at as u32,
                        bytes: payload.len(),
                        payload: &payload,
                    }))?;
                }
            }
            at += frame.frame_len();
        }
        Ok(())
    }

    fn stop(
        &mut self,
        file: &str,
        offset: u32,
        what: String,
        claims: Option<(LogIndex, u32)>,
        next: Option<u32>,
    ) -> Result<(), Ended> {
        self.emit_item(Item::Stop(StopItem { file: file.to_owned(), offset, what, claims, next }))
    }
}

/// The position in the sequence before a batch that follows damage.
fn before(batch: &Batch) -> Cursor {
    Cursor {
        next_seq: batch.header.batch_seq.get(),
        last: LogId::new(0, batch.header.first_index.get().saturating_sub(1)),
        crc: 0,
        synced_upto: Lsn::default(),
    }
}

fn kind_word(kind: EntryKind) -> &'static str {
    match kind {
        EntryKind::Noop => "no-op",
        EntryKind::Command => "command",
        EntryKind::Configuration => "configuration",
        EntryKind::System => "system",
    }
}

fn meta_item(slot: &MetaSlot, trouble: Option<String>) -> MetaItem {
    let voted = slot.hard_state().voted_for;
    MetaItem {
        node: slot.node.get(),
        cluster: ClusterId(slot.cluster).to_string(),
        incarnation: Incarnation(slot.log_id).to_string(),
        genesis: Incarnation(slot.genesis).to_string(),
        seq: slot.seq.get(),
        term: slot.term.get(),
        voted_node: voted.node,
        voted_incarnation: voted.incarnation.to_string(),
        start_index: slot.start_index.get(),
        start_term: slot.start_term.get(),
        next_segment: slot.next_segment.get(),
        clean_end: Lsn(slot.clean_end.get()).to_string(),
        boot_id: Incarnation(slot.boot_id).to_string(),
        election_timeout_ms: slot.election_timeout_ms.get(),
        repairing: slot.repairing().is_some(),
        repair_index: slot.repair_index.get(),
        repair_term: slot.repair_term.get(),
        trouble,
    }
}

fn header_item(header: &SegmentHeader) -> HeaderItem {
    HeaderItem {
        segment: header.segment_seq.get(),
        reset: header.reset(),
        unit: header.unit.get(),
        base_index: header.base_index.get(),
        first_batch: header.first_batch_seq.get(),
        prev_segment: header.prev_segment_seq.get(),
        prev_end: Lsn(header.prev_end_lsn.get()).to_string(),
        prev_index: header.prev_last_index.get(),
        prev_term: header.prev_last_term.get(),
        synced_upto: Lsn(header.synced_upto.get()).to_string(),
    }
}
