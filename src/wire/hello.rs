//! The hello, the first message in both directions of a connection.
//!
//! Its first 16 bytes are the same in every protocol version, so that versions can be compared.

use bytes::{BufMut, Bytes, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::Extensions;
use crate::core::{join_offer, split_offer};
use crate::network::{LinkClass, LocalFacts};
use crate::types::{ClusterId, Incarnation, NodeId};

/// The shortest length.
pub(crate) const HELLO_FIXED: usize = 128;
/// The largest length.
pub(crate) const HELLO_MAX: usize = 512;
const MAGIC: [u8; 8] = *b"cnvyraft";
const FLAG_BLANK: u8 = 1;
const FLAG_REPAIRING: u8 = 2;
const EXTENSION_LZ4: u8 = 1;
/// Release 0.2.0 sends and takes forwarded batches and runs only if these bits are set.
const BATCHES_AND_RUNS: u8 = 2 | 8;
const ABSTAINS: u8 = 4;
/// See [`split_offer`].
const OFFERS_LEVEL_5: u8 = 16;
const JOINED_RUNS: u8 = 32;

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Start {
    magic: [u8; 8],
    len: U16,
}

/// The fixed part; both addresses and the extensions follow.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Raw {
    start: Start,
    proto_min: U16,
    proto_max: U16,
    class: u8,
    flags: u8,
    feature_supported: U32,
    feature_required: U32,
    cluster: [u8; 16],
    node: U64,
    incarnation: [u8; 16],
    to_node: U64,
    to_incarnation: [u8; 16],
    epoch: U64,
    max_frame_body: U32,
    max_entry: U32,
    max_inflight: U32,
    heartbeat_ms: U32,
    wall_ms: U64,
    election_min_ms: U32,
    zero: U32,
    genesis: [u8; 16],
    meta_seq: U64,
}

/// The contents of a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) proto_min: u16,
    pub(crate) proto_max: u16,
    pub(crate) class: LinkClass,
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) to_node: NodeId,
    /// None if the dialer does not know it yet.
    pub(crate) to_incarnation: Incarnation,
    /// The epoch of the connection's first stream, from which later ones count up.
    pub(crate) epoch: u64,
    pub(crate) max_frame_body: u32,
    pub(crate) max_entry: u32,
    pub(crate) max_inflight: u32,
    pub(crate) heartbeat_ms: u32,
    pub(crate) wall_ms: u64,
    pub(crate) election_min_ms: u32,
    pub(crate) facts: LocalFacts,
    pub(crate) extensions: Extensions,
}

/// Why a hello is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HelloError {
    #[error("it does not begin with the magic bytes")]
    Magic,
    #[error("its length is out of range")]
    Length,
    #[error("class {0} is unknown")]
    Class(u8),
    #[error("unknown flags or reserved bytes are set")]
    Reserved,
    #[error("its protocol range is empty")]
    Versions,
    #[error("an address in it is not UTF-8 or cut off")]
    Address,
}

impl Start {
    fn length(self) -> Result<usize, HelloError> {
        match usize::from(self.len.get()) {
            _ if self.magic != MAGIC => Err(HelloError::Magic),
            len @ HELLO_FIXED..=HELLO_MAX => Ok(len),
            _ => Err(HelloError::Length),
        }
    }
}

impl Hello {
    /// Reads the length of a hello from its first [`HELLO_FIXED`] bytes.
    pub(crate) fn length(bytes: &[u8; HELLO_FIXED]) -> Result<usize, HelloError> {
        let (start, _) = Start::read_from_prefix(bytes).map_err(|_| HelloError::Length)?;
        start.length()
    }

    /// Parses a hello of the length that [`Hello::length`] returned.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, HelloError> {
        let (raw, mut tail) = Raw::read_from_prefix(bytes).map_err(|_| HelloError::Length)?;
        if raw.start.length()? != bytes.len() {
            return Err(HelloError::Length);
        }
        if raw.proto_min.get() > raw.proto_max.get() {
            return Err(HelloError::Versions);
        }
        let class =
            LinkClass::ALL.into_iter().find(|&class| class as u8 == raw.class).ok_or(HelloError::Class(raw.class))?;
        // Levels 5 and 6 have one form only, that with the extension.
        let (_, states_level_5) = split_offer(raw.feature_supported.get());
        if raw.flags & !(FLAG_BLANK | FLAG_REPAIRING) != 0 || raw.zero.get() != 0 || states_level_5 {
            return Err(HelloError::Reserved);
        }

        let peer_address = take_text(&mut tail)?;
        let client_endpoint = take_text(&mut tail)?;
        let bits = tail.first().copied().unwrap_or(0);

        Ok(Self {
            proto_min: raw.proto_min.get(),
            proto_max: raw.proto_max.get(),
            class,
            cluster: ClusterId(raw.cluster),
            node: raw.node.get(),
            incarnation: Incarnation(raw.incarnation),
            to_node: raw.to_node.get(),
            to_incarnation: Incarnation(raw.to_incarnation),
            epoch: raw.epoch.get(),
            max_frame_body: raw.max_frame_body.get(),
            max_entry: raw.max_entry.get(),
            max_inflight: raw.max_inflight.get(),
            heartbeat_ms: raw.heartbeat_ms.get(),
            wall_ms: raw.wall_ms.get(),
            election_min_ms: raw.election_min_ms.get(),
            facts: LocalFacts {
                blank: raw.flags & FLAG_BLANK != 0,
                abstains: bits & ABSTAINS != 0,
                repairing: raw.flags & FLAG_REPAIRING != 0,
                genesis: Incarnation(raw.genesis),
                knows_level: join_offer(raw.feature_supported.get(), bits & OFFERS_LEVEL_5 != 0),
                needs_level: raw.feature_required.get(),
                meta_seq: raw.meta_seq.get(),
                peer_address,
                client_endpoint,
            },
            extensions: Extensions { lz4: bits & EXTENSION_LZ4 != 0, joined_runs: bits & JOINED_RUNS != 0 },
        })
    }

    /// Encodes it. Leaves out addresses for which it has no room.
    pub(crate) fn encode(&self) -> Bytes {
        let facts = &self.facts;
        let (offer, offers_level_5) = split_offer(facts.knows_level);
        let bits = (u8::from(self.extensions.lz4) * EXTENSION_LZ4)
            | (u8::from(self.extensions.joined_runs) * JOINED_RUNS)
            | BATCHES_AND_RUNS
            | (u8::from(facts.abstains) * ABSTAINS)
            | (u8::from(offers_level_5) * OFFERS_LEVEL_5);
        let (peer, client) =
            if addresses_fit(facts) { (facts.peer_address.as_str(), facts.client_endpoint.as_str()) } else { ("", "") };
        let len = size_of::<Raw>() + 4 + peer.len() + client.len() + 1;
        let mut flags = if facts.blank { FLAG_BLANK } else { 0 };
        flags |= if facts.repairing { FLAG_REPAIRING } else { 0 };

        let raw = Raw {
            start: Start { magic: MAGIC, len: U16::new(len as u16) },
            proto_min: U16::new(self.proto_min),
            proto_max: U16::new(self.proto_max),
            class: self.class as u8,
            flags,
            feature_supported: U32::new(offer),
            feature_required: U32::new(facts.needs_level),
            cluster: self.cluster.0,
            node: U64::new(self.node),
            incarnation: self.incarnation.0,
            to_node: U64::new(self.to_node),
            to_incarnation: self.to_incarnation.0,
            epoch: U64::new(self.epoch),
            max_frame_body: U32::new(self.max_frame_body),
            max_entry: U32::new(self.max_entry),
            max_inflight: U32::new(self.max_inflight),
            heartbeat_ms: U32::new(self.heartbeat_ms),
            wall_ms: U64::new(self.wall_ms),
            election_min_ms: U32::new(self.election_min_ms),
            zero: U32::ZERO,
            genesis: facts.genesis.0,
            meta_seq: U64::new(facts.meta_seq),
        };

        let mut out = BytesMut::with_capacity(len);
        out.put_slice(raw.as_bytes());
        for text in [peer, client] {
            out.put_u16_le(text.len() as u16);
            out.put_slice(text.as_bytes());
        }
        out.put_u8(bits);
        out.freeze()
    }
}

/// Whether both addresses fit a hello, and leave room for the extensions. Without those a node would offer too low a
/// feature level.
pub(crate) fn addresses_fit(facts: &LocalFacts) -> bool {
    len_with_addresses(facts) < HELLO_MAX
}

fn len_with_addresses(facts: &LocalFacts) -> usize {
    size_of::<Raw>() + 4 + facts.peer_address.len() + facts.client_endpoint.len()
}

fn take_text(tail: &mut &[u8]) -> Result<String, HelloError> {
    let (len, rest) = U16::read_from_prefix(tail).map_err(|_| HelloError::Address)?;
    let (text, rest) = rest.split_at_checked(usize::from(len.get())).ok_or(HelloError::Address)?;
    *tail = rest;
    let text = std::str::from_utf8(text).map_err(|_| HelloError::Address)?;
    Ok(text.to_owned())
}
