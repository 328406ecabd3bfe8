//! Headers and fixed parts of the frames of all kinds, and the codec of the core's messages.

use bytes::{BufMut, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::header::{COMPRESSED, HeaderPart, index, offset, part, part_of, term, zero};
use super::{Extensions, FrameLimits, HEADER, Malformed};
use crate::config::limits::{MAX_FRAME_ENTRIES, MAX_SNAPSHOT_CHUNK};
use crate::core::{
    AppendAck, AppendEntries, AppendStatus, Found, FoundReply, FoundStatus, Heartbeat, HeartbeatReply, Message,
    ReadIndex, ReadIndexReply, ReplicaState, SnapshotAck, SnapshotChunk, SnapshotOffer, SnapshotStatus, TimeoutNow,
    TimeoutNowReply, VoteReason, VoteReply, VoteRequest,
};
use crate::network::LinkClass;
use crate::types::{Incarnation, LogId, LogIndex, Term};

/// The length of the largest fixed part.
pub(crate) const MAX_FIXED: usize = size_of::<HeartbeatReplyPart>();

macro_rules! kinds {
    (
        messages { $($name:ident = $number:literal, $text:literal, $class:ident, $part:ty;)* }
        forwarded { $($other:ident = $other_number:literal, $other_text:literal, $other_part:ty;)* }
    ) => {
        /// The kind of a frame, with its number on the wire.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub(crate) enum Kind {
            $($name = $number,)*
            $($other = $other_number,)*
        }

        impl Kind {
            pub(crate) const ALL: [Self; [$($number,)* $($other_number),*].len()] =
                [$(Self::$name,)* $(Self::$other,)*];

            const fn from_number(number: u8) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)*
                    $($other_number => Some(Self::$other),)*
                    _ => None,
                }
            }

            pub(crate) const fn of(message: &Message) -> Self {
                match message {
                    $(Message::$name(_) => Self::$name,)*
                }
            }

            /// Returns the name that metrics use.
            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                    $(Self::$other => $other_text,)*
                }
            }

            const fn class(self) -> LinkClass {
                match self {
                    $(Self::$name => LinkClass::$class,)*
                    $(Self::$other => LinkClass::Forward,)*
                }
            }

            pub(super) const fn fixed_len(self) -> usize {
                match self {
                    $(Self::$name => size_of::<$part>(),)*
                    $(Self::$other => size_of::<$other_part>(),)*
                }
            }

            fn decode(self, term: Term, fixed: &[u8]) -> Result<Message, Malformed> {
                Ok(match self {
                    $(Self::$name => Message::$name(part_of::<$part>(fixed)?.decode(term)?),)*
                    $(Self::$other => return Err(Malformed::WrongStream($other_number)),)*
                })
            }
        }

        fn encode_fixed(message: &Message, out: &mut BytesMut) {
            match message {
                $(Message::$name(message) => out.put_slice(<$part>::encode(message).as_bytes()),)*
            }
        }
    };
}

kinds! {
    messages {
        Append = 0x10, "append", Data, AppendPart;
        AppendAck = 0x11, "append_ack", Data, AppendAckPart;
        PreVote = 0x20, "pre_vote", Control, VotePart;
        PreVoteReply = 0x21, "pre_vote_reply", Control, VoteReplyPart;
        Vote = 0x22, "vote", Control, VotePart;
        VoteReply = 0x23, "vote_reply", Control, VoteReplyPart;
        Heartbeat = 0x30, "heartbeat", Control, HeartbeatPart;
        HeartbeatReply = 0x31, "heartbeat_reply", Control, HeartbeatReplyPart;
        ReadIndex = 0x32, "read_index", Control, ReadIndexPart;
        ReadIndexReply = 0x33, "read_index_reply", Control, ReadIndexReplyPart;
        TimeoutNow = 0x38, "timeout_now", Control, TimeoutNowPart;
        TimeoutNowReply = 0x39, "timeout_now_reply", Control, TimeoutNowReplyPart;
        Found = 0x3a, "found", Control, FoundPart;
        FoundReply = 0x3b, "found_reply", Control, FoundReplyPart;
        SnapshotOffer = 0x40, "snapshot_offer", Bulk, OfferPart;
        SnapshotChunk = 0x41, "snapshot_chunk", Bulk, ChunkPart;
        SnapshotAck = 0x42, "snapshot_ack", Bulk, SnapshotAckPart;
    }
    forwarded {
        Forward = 0x3c, "forward", RequestPart;
        ForwardReply = 0x3d, "forward_reply", ReplyPart;
        ForwardBatch = 0x3e, "forward_batch", BatchPart;
    }
}

impl Kind {
    const fn is_reply(self) -> bool {
        match self {
            Self::SnapshotOffer | Self::SnapshotChunk => false,
            Self::SnapshotAck => true,
            other => other as u8 & 1 == 1,
        }
    }

    /// Writes the header of a frame with a body of `body_len` bytes, and makes room for the fixed part.
    pub(super) fn encode_header(self, term: Term, body_len: usize, out: &mut BytesMut) {
        let header = HeaderPart {
            kind: self as u8,
            flags: 0,
            fixed_len: U16::new(self.fixed_len() as u16),
            body_len: U32::new(body_len as u32),
            term: U64::new(term),
        };
        out.reserve(HEADER + self.fixed_len());
        out.put_slice(header.as_bytes());
    }

    /// The largest unpacked body, if the body of this kind may be compressed.
    fn unpacked_limit(self, limits: &FrameLimits) -> Option<usize> {
        match self {
            Self::Append => Some(limits.body),
            Self::SnapshotChunk => Some(limits.body.min(MAX_SNAPSHOT_CHUNK)),
            Self::Forward | Self::ForwardBatch => Some(limits.entry),
            _ => None,
        }
    }

    const fn has_body(self) -> bool {
        matches!(self, Self::Append | Self::Found | Self::SnapshotChunk)
    }
}

/// The layout of a value on the wire.
trait Field<T>: Sized {
    fn decode(self) -> Result<T, Malformed>;
    fn encode(value: T) -> Self;
}

macro_rules! plain {
    ($($raw:ty, $value:ty: $decode:expr, $encode:expr;)*) => {
        $(impl Field<$value> for $raw {
            fn decode(self) -> Result<$value, Malformed> {
                let decode: fn(Self) -> Result<$value, Malformed> = $decode;
                decode(self)
            }

            fn encode(value: $value) -> Self {
                let encode: fn($value) -> Self = $encode;
                encode(value)
            }
        })*
    };
}

plain! {
    U32, u32: |raw: U32| Ok(raw.get()), U32::new;
    U64, u64: |raw: U64| Ok(raw.get()), U64::new;
    U128, u128: |raw: U128| Ok(raw.get()), U128::new;
    [u8; 16], Incarnation: |raw| Ok(Incarnation(raw)), |value: Incarnation| value.0;
    [u8; 32], [u8; 32]: Ok, |value| value;
    u8, bool: flag, u8::from;
    Index, LogIndex: |raw: Index| index(raw.0), |value| Index(U64::new(value));
    Offset, u64: |raw: Offset| offset(raw.0), |value| Offset(U64::new(value));
    Position, LogId: Position::log_id, Position::of;
    ReadResult, Option<LogIndex>: ReadResult::index, ReadResult::of;
}

macro_rules! numbered {
    ($($type:ident, $error:literal: $($name:ident)*;)*) => {
        $(impl Field<$type> for u8 {
            fn decode(self) -> Result<$type, Malformed> {
                match self {
                    $(number if number == $type::$name as u8 => Ok($type::$name),)*
                    _ => Err(Malformed::Field($error)),
                }
            }

            fn encode(value: $type) -> Self {
                value as Self
            }
        })*
    };
}

numbered! {
    ReplicaState, "an unknown state": Member Blank Repairing Quarantined;
    AppendStatus, "an unknown append status": Matched Conflict StaleTerm Busy;
    VoteReason, "an unknown vote reason": Granted StaleTerm AlreadyVoted LogBehind Sticky NoVoter;
    FoundStatus, "an unknown founding status": Stored Refused;
    SnapshotStatus, "an unknown snapshot status":
        Receiving Installing Installed Busy Damaged Refused StaleTerm;
}

fn flag(byte: u8) -> Result<bool, Malformed> {
    match byte {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed::Field("a flag that is neither 0 nor 1")),
    }
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(transparent)]
pub(super) struct Index(U64);

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(transparent)]
pub(super) struct Offset(U64);

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct Position {
    index: U64,
    term: U64,
}

impl Position {
    fn log_id(self) -> Result<LogId, Malformed> {
        Ok(LogId::new(term(self.term)?, index(self.index)?))
    }

    fn of(id: LogId) -> Self {
        Self { index: U64::new(id.index), term: U64::new(id.term) }
    }
}

/// An index, or a refusal.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct ReadResult {
    index: U64,
    status: u8,
}

impl ReadResult {
    fn index(self) -> Result<Option<LogIndex>, Malformed> {
        match (self.status, index(self.index)?) {
            (0, index) => Ok(Some(index)),
            (1, 0) => Ok(None),
            (1, _) => Err(Malformed::Field("an index in a refusal")),
            _ => Err(Malformed::Field("an unknown read status")),
        }
    }

    fn of(index: Option<LogIndex>) -> Self {
        Self { index: U64::new(index.unwrap_or_default()), status: index.is_none().into() }
    }
}

/// Declares the fixed part of a message: the fields in their order on the wire, then the number of zeros.
macro_rules! layout {
    ($part:ident, $size:literal, $message:ident {
        $($field:ident: $raw:ty,)*
    } $zeros:literal) => {
        part!($part, $size { $($field: $raw,)* zero: [u8; $zeros], });

        impl $part {
            fn decode(self, term: Term) -> Result<$message, Malformed> {
                zero(&self.zero)?;
                Ok($message { term, $($field: self.$field.decode()?,)* })
            }

            fn encode(message: &$message) -> Self {
                Self { $($field: Field::encode(message.$field),)* zero: [0; $zeros] }
            }
        }
    };
}

layout!(AppendPart, 56, AppendEntries {
    epoch: U64,
    seq: U64,
    prev: Position,
    commit: Index,
    sent_at: U64,
    count: U32,
} 4);
layout!(AppendAckPart, 72, AppendAck {
    incarnation: [u8; 16],
    epoch: U64,
    seq: U64,
    match_index: Index,
    conflict: Position,
    sent_at: U64,
    status: u8,
    state: u8,
} 6);
layout!(VotePart, 48, VoteRequest {
    incarnation: [u8; 16],
    round: U64,
    last: Position,
    transfer: u8,
} 7);
layout!(VoteReplyPart, 32, VoteReply {
    incarnation: [u8; 16],
    round: U64,
    granted: u8,
    reason: u8,
    state: u8,
} 5);
layout!(HeartbeatPart, 64, Heartbeat {
    epoch: U64,
    seq: U64,
    commit: Index,
    sent_at: U64,
    read_id: U64,
    digest_index: Index,
    digest: U128,
} 0);
layout!(HeartbeatReplyPart, 88, HeartbeatReply {
    incarnation: [u8; 16],
    epoch: U64,
    seq: U64,
    sent_at: U64,
    read_id: U64,
    applied: Index,
    digest_index: Index,
    digest: U128,
    election_timeout_min_ms: U32,
    state: u8,
} 3);
layout!(ReadIndexPart, 24, ReadIndex {
    incarnation: [u8; 16],
    id: U64,
} 0);
layout!(ReadIndexReplyPart, 24, ReadIndexReply {
    id: U64,
    index: ReadResult,
} 7);
layout!(TimeoutNowPart, 32, TimeoutNow {
    target: [u8; 16],
    last: Position,
} 0);
layout!(TimeoutNowReplyPart, 24, TimeoutNowReply {
    incarnation: [u8; 16],
    accepted: u8,
} 7);
layout!(FoundPart, 16, Found {
    founder: [u8; 16],
} 0);
layout!(FoundReplyPart, 24, FoundReply {
    incarnation: [u8; 16],
    status: u8,
} 7);
layout!(OfferPart, 80, SnapshotOffer {
    id: U128,
    last: Position,
    len: Offset,
    hash: [u8; 32],
    chunk: U32,
    format: U32,
} 0);
layout!(ChunkPart, 32, SnapshotChunk {
    id: U128,
    offset: Offset,
    crc: U32,
} 4);
layout!(SnapshotAckPart, 48, SnapshotAck {
    incarnation: [u8; 16],
    id: U128,
    next_offset: Offset,
    status: u8,
} 7);

// The fixed parts of the forward class.
part!(RequestPart, 32 {
    id: U64,
    sequence: U64,
    sequence_number: U64,
    deadline_ms: U32,
    entry_kind: u8,
    more: u8,
    zero: [u8; 2],
});
part!(BatchPart, 16 {
    first_id: U64,
    count: U32,
    zero: [u8; 4],
});
part!(BatchedPart, 24 {
    sequence: U64,
    sequence_number: U64,
    deadline_ms: U32,
    len: U32,
});
part!(ReplyPart, 24 {
    id: U64,
    index: U64,
    status: u8,
    certainty: u8,
    more: u8,
    zero: [u8; 5],
});

/// A verified frame header.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    pub(super) kind: Kind,
    pub(super) body_len: usize,
    pub(super) term: Term,
    /// If the body is compressed, the most bytes that it may unpack to.
    pub(super) unpacked_limit: Option<usize>,
}

impl Head {
    /// Checks kind, stream, fixed length and flags, in this order.
    ///
    /// `replies`: whether the stream carries replies, which a dialled one does, or requests.
    pub(super) fn decode(
        bytes: &[u8; HEADER],
        class: LinkClass,
        replies: bool,
        extensions: Extensions,
        limits: &FrameLimits,
    ) -> Result<Self, Malformed> {
        let raw: HeaderPart = zerocopy::transmute!(*bytes);
        let kind = Kind::from_number(raw.kind).ok_or(Malformed::UnknownKind(raw.kind))?;
        if kind.class() != class || kind.is_reply() != replies {
            return Err(Malformed::WrongStream(raw.kind));
        }
        if usize::from(raw.fixed_len.get()) != kind.fixed_len() {
            return Err(Malformed::Field("fixed_len is not that of the kind"));
        }

        let unpacked_limit = match raw.flags {
            0 => None,
            COMPRESSED if extensions.lz4 && raw.body_len.get() > 0 => {
                Some(kind.unpacked_limit(limits).ok_or(Malformed::Reserved)?)
            }
            _ => return Err(Malformed::Reserved),
        };
        Ok(Self { kind, body_len: raw.body_len.get() as usize, term: term(raw.term)?, unpacked_limit })
    }

    pub(super) fn check_body(&self, limit: usize) -> Result<(), Malformed> {
        match self.body_len {
            len if len > limit => Err(Malformed::TooLarge { len, limit }),
            _ => Ok(()),
        }
    }
}

/// A decoded fixed part.
pub(crate) trait Fixed: Copy {
    /// Decodes the fixed part, and checks the length of the body.
    fn decode(head: &Head, fixed: &[u8], limits: &FrameLimits) -> Result<Self, Malformed>;
}

impl Fixed for Message {
    fn decode(head: &Head, fixed: &[u8], limits: &FrameLimits) -> Result<Self, Malformed> {
        let message = head.kind.decode(head.term, fixed)?;
        if !head.kind.has_body() && head.body_len != 0 {
            return Err(Malformed::Field("a body where the kind has none"));
        }
        head.check_body(limits.body)?;

        if let Message::SnapshotOffer(offer) = &message {
            if offer.chunk == 0 || offer.chunk as usize > MAX_SNAPSHOT_CHUNK {
                return Err(Malformed::Field("a length of chunks out of range"));
            }
            if !offer.hash.starts_with(&offer.id.to_le_bytes()) {
                return Err(Malformed::Field("an id that is not half of the hash"));
            }
        }
        if let Message::SnapshotChunk(_) = &message {
            head.check_body(MAX_SNAPSHOT_CHUNK)?;
            if head.body_len == 0 {
                return Err(Malformed::Field("a chunk without bytes"));
            }
        }
        if let Message::Append(append) = &message {
            if append.count > MAX_FRAME_ENTRIES {
                return Err(Malformed::TooLarge { len: append.count as usize, limit: MAX_FRAME_ENTRIES as usize });
            }
            if (append.count == 0) != (head.body_len == 0) {
                return Err(Malformed::Field("the count does not fit the body"));
            }
        }

        Ok(message)
    }
}

/// Writes the header and fixed part of `message`; `body_len` bytes follow.
pub(crate) fn encode_into(message: &Message, body_len: usize, out: &mut BytesMut) {
    Kind::of(message).encode_header(message.term(), body_len, out);
    encode_fixed(message, out);
}
