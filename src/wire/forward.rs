//! Frames of the forward class: forwarded proposals and their outcomes.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, IntoBytes};

use super::assemble::FrameAssembler;
use super::frame::{BatchPart, BatchedPart, Fixed, Head, ReplyPart, RequestPart};
use super::header::{index, part_of, zero};
use super::{FrameLimits, Kind, Malformed};
use crate::config::limits::MAX_FRAME_ENTRIES;
use crate::network::{ForwardOutcome, InLine};
use crate::types::{EntryKind, Limit, LogIndex, Term, run};

/// The longest text in a reply, in bytes.
const TEXT: usize = 1 << 10;

const MISFIT: Malformed = Malformed::Field("the count does not fit the body");

/// A forwarded proposal without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ForwardRequest {
    pub(crate) term: Term,
    /// Chosen by the sender, rising within a stream.
    pub(crate) id: u64,
    /// The commands of its [`run`], which have consecutive ids and places.
    pub(crate) count: usize,
    pub(crate) kind: EntryKind,
    pub(crate) deadline_ms: u32,
    pub(crate) sequenced: Option<InLine>,
}

/// A complete, verified frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ForwardFrame {
    Request(ForwardRequest, Bytes),
    Batch(Vec<(ForwardRequest, Bytes)>),
    Reply(Range<u64>, ForwardOutcome),
}

impl ForwardRequest {
    pub(crate) fn ids(&self) -> Range<u64> {
        self.id..self.id + self.count as u64
    }

    /// Writes header and fixed part; `payload_len` bytes follow.
    pub(crate) fn encode(&self, payload_len: usize, out: &mut BytesMut) {
        let (sequence, sequence_number) = self.sequenced.map_or((0, 0), |in_line| (in_line.number, in_line.place));
        let part = RequestPart {
            id: U64::new(self.id),
            sequence: U64::new(sequence),
            sequence_number: U64::new(sequence_number),
            deadline_ms: U32::new(self.deadline_ms),
            entry_kind: self.kind as u8,
            more: (self.count - 1) as u8,
            zero: [0; 2],
        };
        Kind::Forward.encode_header(self.term, payload_len, out);
        out.put_slice(part.as_bytes());
    }
}

/// Collects commands with the same term and consecutive ids for one frame.
#[derive(Debug, Default)]
pub(crate) struct ForwardBatch {
    head: Option<BatchHead>,
    body: BytesMut,
}

impl ForwardBatch {
    /// Adds a command. Returns the length of the body.
    pub(crate) fn push(&mut self, request: &ForwardRequest, payload: &[u8]) -> usize {
        let head = self.head.get_or_insert(BatchHead { term: request.term, first_id: request.id, count: 0 });
        debug_assert_eq!(request.id, head.first_id + u64::from(head.count));
        head.count += 1;
        let (sequence, number) = request.sequenced.map_or((0, 0), |in_line| (in_line.number, in_line.place));
        let part = BatchedPart {
            sequence: U64::new(sequence),
            sequence_number: U64::new(number),
            deadline_ms: U32::new(request.deadline_ms),
            len: U32::new(payload.len() as u32),
        };
        self.body.put_slice(part.as_bytes());
        self.body.put_slice(payload);
        self.body.len()
    }

    /// Takes the commands that were added, if there are any.
    pub(crate) fn take(&mut self) -> Option<(BatchHead, Bytes)> {
        Some((self.head.take()?, self.body.split().freeze()))
    }
}

/// A batch without its body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchHead {
    term: Term,
    first_id: u64,
    count: u32,
}

impl BatchHead {
    /// Writes header and fixed part; `body_len` bytes follow.
    pub(crate) fn encode(&self, body_len: usize, out: &mut BytesMut) {
        let part = BatchPart { first_id: U64::new(self.first_id), count: U32::new(self.count), zero: [0; 4] };
        Kind::ForwardBatch.encode_header(self.term, body_len, out);
        out.put_slice(part.as_bytes());
    }

    fn decode(term: Term, raw: BatchPart) -> Result<Self, Malformed> {
        zero(&raw.zero)?;
        let first_id = index(raw.first_id)?;
        let count = raw.count.get();
        if !(1..=MAX_FRAME_ENTRIES).contains(&count) {
            return Err(Malformed::Field("a count of commands out of range"));
        }
        Ok(Self { term, first_id, count })
    }

    fn split(self, mut body: Bytes) -> Result<Vec<(ForwardRequest, Bytes)>, Malformed> {
        let mut commands = Vec::with_capacity(self.count as usize);
        for id in self.first_id..self.first_id + u64::from(self.count) {
            let (raw, rest) = BatchedPart::read_from_prefix(&body).map_err(|_| MISFIT)?;
            let len = rest.get(..raw.len.get() as usize).ok_or(MISFIT)?.len();
            let request = ForwardRequest {
                term: self.term,
                id,
                count: 1,
                kind: EntryKind::Command,
                deadline_ms: raw.deadline_ms.get(),
                sequenced: sequenced(raw.sequence, raw.sequence_number)?,
            };
            body.advance(size_of::<BatchedPart>());
            commands.push((request, body.split_to(len)));
        }
        body.is_empty().then_some(commands).ok_or(MISFIT)
    }
}

/// Status numbers on the wire.
mod status {
    pub(super) const APPLIED: u8 = 0;
    pub(super) const NOT_LEADER: u8 = 1;
    pub(super) const OVERLOADED: u8 = 2;
    pub(super) const INVALID: u8 = 3;
    pub(super) const UNKNOWN: u8 = 4;
    pub(super) const DEADLINE: u8 = 5;
    pub(super) const SHUTTING_DOWN: u8 = 6;
    pub(super) const FAILED: u8 = 7;
    pub(super) const SESSION_EXPIRED: u8 = 8;
    pub(super) const SESSION_STALE: u8 = 9;
    pub(super) const SESSION_FULL: u8 = 10;
    pub(super) const ANSWER_NOT_KEPT: u8 = 11;
    pub(super) const OVERTAKING: u8 = 12;
}

/// A reply of an overload carries only a wait in milliseconds, which also names the limit. An odd one is `ApplyTime`.
const WAITS: [(Limit, u64); 8] = [
    (Limit::Forwards, 10),
    (Limit::Queue, 20),
    (Limit::Uncommitted, 40),
    (Limit::StalledDisk, 60),
    (Limit::Shortage, 80),
    (Limit::Disk, 100),
    (Limit::Store, 120),
    (Limit::Sessions, 1000),
];

pub(crate) fn encode_overload(limit: Limit, retry_after_ms: u64) -> ForwardOutcome {
    let known = WAITS.iter().find(|(known, _)| *known == limit);
    ForwardOutcome::Overloaded { retry_after_ms: known.map_or(retry_after_ms | 1, |(_, wait)| *wait) }
}

pub(crate) fn decode_overload(retry_after_ms: u64) -> Limit {
    let other = if retry_after_ms % 2 == 1 { Limit::ApplyTime } else { Limit::Forwards };
    WAITS.iter().find(|(_, wait)| *wait == retry_after_ms).map_or(other, |(limit, _)| *limit)
}

/// Whether the proposal took effect: 0 no, 1 unknown, 2 yes. Follows from the status, for readers that do
/// not know a newer status.
const fn certainty(of: u8) -> u8 {
    match of {
        status::APPLIED | status::ANSWER_NOT_KEPT => 2,
        status::UNKNOWN => 1,
        _ => 0,
    }
}

/// Writes header and fixed part of the reply to the commands with these `ids`. Returns the body, which follows. A
/// response over the body limit is left out.
pub(crate) fn encode_reply(
    ids: Range<u64>,
    outcome: ForwardOutcome,
    limits: &FrameLimits,
    out: &mut BytesMut,
) -> Bytes {
    let mut body = BytesMut::new();
    let (status, index, term) = encode_outcome(&outcome, limits, &mut body);
    let body = match outcome {
        ForwardOutcome::Applied { response, .. } if status == status::APPLIED => response,
        _ => body.freeze(),
    };
    let part = ReplyPart {
        id: U64::new(ids.start),
        index: U64::new(index),
        status,
        certainty: certainty(status),
        more: (ids.end - ids.start - 1) as u8,
        zero: [0; 5],
    };
    Kind::ForwardReply.encode_header(term, body.len(), out);
    out.put_slice(part.as_bytes());
    body
}

/// Returns status, index and term, and writes the body unless it is a response.
fn encode_outcome(outcome: &ForwardOutcome, limits: &FrameLimits, body: &mut BytesMut) -> (u8, LogIndex, Term) {
    use ForwardOutcome as Of;
    match outcome {
        Of::Applied { response, .. } if response.len() > limits.response() => (status::ANSWER_NOT_KEPT, 0, 0),
        Of::Applied { index, term, .. } => (status::APPLIED, *index, *term),
        Of::NotLeader { leader, term, endpoint } => {
            body.put_u64_le(*leader);
            body.put_slice(short(endpoint).as_bytes());
            (status::NOT_LEADER, 0, *term)
        }
        Of::Overloaded { retry_after_ms } => {
            body.put_u64_le(*retry_after_ms);
            (status::OVERLOADED, 0, 0)
        }
        Of::Invalid { field, why } => {
            let field = short(field);
            let why = short(why);
            body.put_u16_le(field.len() as u16);
            body.put_slice(field.as_bytes());
            body.put_slice(why.as_bytes());
            (status::INVALID, 0, 0)
        }
        Of::Unknown { index, term } => (status::UNKNOWN, *index, *term),
        Of::Deadline => (status::DEADLINE, 0, 0),
        Of::ShuttingDown => (status::SHUTTING_DOWN, 0, 0),
        Of::Failed(why) => {
            body.put_slice(short(why).as_bytes());
            (status::FAILED, 0, 0)
        }
        Of::SessionExpired => (status::SESSION_EXPIRED, 0, 0),
        Of::SessionStale { floor } => {
            body.put_u64_le(*floor);
            (status::SESSION_STALE, 0, 0)
        }
        Of::SessionFull { floor, window } => {
            body.put_u64_le(*floor);
            body.put_u64_le(*window);
            (status::SESSION_FULL, 0, 0)
        }
        Of::AnswerNotKept => (status::ANSWER_NOT_KEPT, 0, 0),
        Of::Overtaking => (status::OVERTAKING, 0, 0),
    }
}

/// Truncates a text to the limit.
fn short(text: &str) -> &str {
    let end = text.floor_char_boundary(TEXT);
    text.get(..end).unwrap_or_default()
}

/// A reply without its body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyHead {
    id: u64,
    count: usize,
    index: LogIndex,
    term: Term,
    status: u8,
}

/// A frame without its body.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ForwardHead {
    Request(ForwardRequest),
    Batch(BatchHead),
    Reply(ReplyHead),
}

impl Fixed for ForwardHead {
    fn decode(head: &Head, fixed: &[u8], limits: &FrameLimits) -> Result<Self, Malformed> {
        let (decoded, limit) = match head.kind {
            Kind::Forward => {
                let request = request(head.term, part_of(fixed)?)?;
                (Self::Request(request), limits.entry)
            }
            Kind::ForwardBatch => (Self::Batch(BatchHead::decode(head.term, part_of(fixed)?)?), limits.entry),
            _ => (Self::Reply(reply(head.term, part_of(fixed)?)?), limits.response()),
        };
        head.check_body(limit)?;
        Ok(decoded)
    }
}

/// Assembles forwarded proposals.
pub(crate) type ForwardAssembler = FrameAssembler<ForwardHead>;

impl ForwardAssembler {
    /// The next frame, if it is complete. Copies the payload, which outlives the received datagrams.
    ///
    /// # Errors
    /// If it is malformed; the rest of the stream must not be used then.
    pub(crate) fn next_frame(&mut self) -> Result<Option<ForwardFrame>, Malformed> {
        let Some((head, len)) = self.take_fixed()? else {
            return Ok(None);
        };
        let body = self.chunks.take_copy(len);
        Ok(Some(match head {
            ForwardHead::Request(request) => {
                let is_joined = self.extensions.joined_runs && run::is_valid_joined(&body, request.count);
                if !is_joined && !run::is_valid(&body, request.count) {
                    return Err(MISFIT);
                }
                ForwardFrame::Request(request, body)
            }
            ForwardHead::Batch(head) => ForwardFrame::Batch(head.split(body)?),
            ForwardHead::Reply(head) => ForwardFrame::Reply(head.id..head.id + head.count as u64, outcome(head, body)?),
        }))
    }
}

fn request(term: Term, raw: RequestPart) -> Result<ForwardRequest, Malformed> {
    zero(&raw.zero)?;
    let kind = match EntryKind::from_u8(raw.entry_kind) {
        Some(EntryKind::System) if raw.more > 0 => return Err(Malformed::Field("a run of system entries")),
        Some(kind @ (EntryKind::Command | EntryKind::System)) => kind,
        _ => return Err(Malformed::Field("the entry kind cannot be proposed")),
    };
    Ok(ForwardRequest {
        term,
        id: raw.id.get(),
        count: count(raw.id, raw.more)?,
        kind,
        deadline_ms: raw.deadline_ms.get(),
        sequenced: sequenced(raw.sequence, raw.sequence_number)?,
    })
}

/// The length of a run, whose ids must not overflow.
fn count(first_id: U64, more: u8) -> Result<usize, Malformed> {
    let count = usize::from(more) + 1;
    first_id.get().checked_add(count as u64).map(|_| count).ok_or(Malformed::Order)
}

fn sequenced(sequence: U64, sequence_number: U64) -> Result<Option<InLine>, Malformed> {
    match (sequence.get(), sequence_number.get()) {
        (0, 0) => Ok(None),
        (0, _) => Err(Malformed::Field("a sequence number without a sequence")),
        (number, place) => Ok(Some(InLine { number, place })),
    }
}

fn reply(term: Term, raw: ReplyPart) -> Result<ReplyHead, Malformed> {
    zero(&raw.zero)?;
    let status = raw.status;
    let index = index(raw.index)?;
    if status > status::OVERTAKING {
        return Err(Malformed::Field("an unknown status of a proposal"));
    }
    if raw.certainty != certainty(status) {
        return Err(Malformed::Field("a certainty that does not fit the status"));
    }
    if index != 0 && !matches!(status, status::APPLIED | status::UNKNOWN) {
        return Err(Malformed::Field("an index in a refusal"));
    }
    let has_term = status <= status::NOT_LEADER || status == status::UNKNOWN;
    if term != 0 && !has_term {
        return Err(Malformed::Field("a term in a refusal"));
    }

    Ok(ReplyHead { id: raw.id.get(), count: count(raw.id, raw.more)?, index, term, status })
}

fn outcome(head: ReplyHead, body: Bytes) -> Result<ForwardOutcome, Malformed> {
    use ForwardOutcome as Of;
    let ReplyHead { index, term, .. } = head;
    let mut rest = body.as_ref();
    let outcome = match head.status {
        status::APPLIED if !body.is_empty() && !run::is_valid(&body, head.count) => return Err(MISFIT),
        status::APPLIED => {
            let response = body;
            return Ok(Of::Applied { index, term, response });
        }
        status::NOT_LEADER => Of::NotLeader { leader: number(&mut rest)?, term, endpoint: text(&mut rest)? },
        status::OVERLOADED => Of::Overloaded { retry_after_ms: number(&mut rest)? },
        status::INVALID => {
            let (len, tail) = U16::read_from_prefix(rest).map_err(|_| SHORT)?;
            let (mut field, mut why) = tail.split_at_checked(len.get().into()).ok_or(SHORT)?;
            rest = &[];
            Of::Invalid { field: text(&mut field)?, why: text(&mut why)? }
        }
        status::UNKNOWN => Of::Unknown { index, term },
        status::DEADLINE => Of::Deadline,
        status::SHUTTING_DOWN => Of::ShuttingDown,
        status::FAILED => Of::Failed(text(&mut rest)?),
        status::SESSION_EXPIRED => Of::SessionExpired,
        status::SESSION_STALE => Of::SessionStale { floor: number(&mut rest)? },
        status::SESSION_FULL => Of::SessionFull { floor: number(&mut rest)?, window: number(&mut rest)? },
        status::ANSWER_NOT_KEPT => Of::AnswerNotKept,
        _ => Of::Overtaking,
    };

    if rest.is_empty() { Ok(outcome) } else { Err(Malformed::Field("more in a reply than its status has")) }
}

const SHORT: Malformed = Malformed::Field("a reply is cut short");

fn number(rest: &mut &[u8]) -> Result<u64, Malformed> {
    let (number, tail) = U64::read_from_prefix(rest).map_err(|_| SHORT)?;
    *rest = tail;
    Ok(number.get())
}

/// Takes the rest as a text within the limit.
fn text(rest: &mut &[u8]) -> Result<String, Malformed> {
    let text = std::mem::take(rest);
    match std::str::from_utf8(text) {
        Ok(text) if text.len() <= TEXT => Ok(text.to_owned()),
        _ => Err(Malformed::Field("a text is too long or not UTF-8")),
    }
}
