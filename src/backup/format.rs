//! The format of a backup file.
//!
//! ```text
//! off size field
//!   0    8 magic "cnvysnap"
//!   8    4 format version
//!  12    4 compression of the body: 0 none, 1 gzip, 2 zstd
//!  16   16 cluster id
//!  32    8 index of the entry applied last
//!  40    8 its term
//!  48    8 its log time, microseconds
//!  56   16 digest of the state
//!  72    8 sidecars
//!  80    8 groups
//!  88    8 bytes of the body
//!  96    8 bytes of the state, which the body is when it is decompressed
//! 104    2 feature level of the cluster
//! 106    2 version of the state machine, minus 1
//! 108    4 0
//! 112    4 crc-32 of the body
//! 116    4 crc-32 of the bytes before
//! 120      body: the state as the state machine writes it
//! ```
//! Integers are little-endian. Nothing follows the body. A file may also be compressed as a whole, which its first
//! bytes tell.

use zerocopy::byteorder::little_endian::{U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::compression::Compression;
use crate::types::{ClusterId, LogId, Micros};

/// The version of the file format that is written; others are refused.
pub(crate) const FORMAT_VERSION: u32 = 2;

pub(super) const HEAD_LEN: usize = 120;
const MAGIC: [u8; 8] = *b"cnvysnap";
const CRC_FROM: usize = 116;

/// The contents of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    /// The cluster it was made in.
    pub cluster: ClusterId,
    /// The entry applied last.
    pub applied: LogId,
    /// The log time of that entry, in microseconds.
    pub time_us: Micros,
    /// Digest of the state.
    pub digest: u128,
    /// Sidecars in the state.
    pub sidecars: u64,
    /// Groups in the state.
    pub groups: u64,
    /// The feature level of the cluster, plus 65,536 for each [version](crate::StateMachine::VERSIONS) of the state
    /// machine after the first.
    pub feature_level: u32,
}

/// The body of a backup file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Body {
    pub(super) compression: Compression,
    /// Bytes in the file.
    pub(super) len: u64,
    /// Bytes of the state.
    pub(super) state_len: u64,
    /// CRC-32 of the bytes in the file.
    pub(super) crc: u32,
}

impl Body {
    /// Bytes of the file with its head.
    pub(super) fn file_len(&self) -> u64 {
        self.len.saturating_add(HEAD_LEN as u64)
    }
}

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct Head {
    magic: [u8; 8],
    version: U32,
    compression: U32,
    cluster: [u8; 16],
    index: U64,
    term: U64,
    time_us: U64,
    digest: U128,
    sidecars: U64,
    groups: U64,
    body_len: U64,
    state_len: U64,
    feature_level: U32,
    zero: U32,
    body_crc: U32,
    head_crc: U32,
}

const _: () = assert!(size_of::<Head>() == HEAD_LEN);

/// Why bytes are not the head of a backup that this release can read.
#[derive(Debug, thiserror::Error)]
pub(super) enum HeadError {
    #[error("it is not a backup")]
    Magic,
    #[error("the checksum of its head does not match")]
    Checksum,
    #[error("its format version is {0}, this program reads {FORMAT_VERSION}")]
    Version(u32),
    #[error("its compression is unknown to this program")]
    Compression,
}

impl Head {
    pub(super) fn seal(info: &BackupInfo, body: &Body) -> Self {
        let mut head = Self {
            magic: MAGIC,
            version: U32::new(FORMAT_VERSION),
            compression: U32::new(body.compression as u32),
            cluster: info.cluster.0,
            index: U64::new(info.applied.index),
            term: U64::new(info.applied.term),
            time_us: U64::new(info.time_us),
            digest: U128::new(info.digest),
            sidecars: U64::new(info.sidecars),
            groups: U64::new(info.groups),
            body_len: U64::new(body.len),
            state_len: U64::new(body.state_len),
            feature_level: U32::new(info.feature_level),
            zero: U32::ZERO,
            body_crc: U32::new(body.crc),
            head_crc: U32::ZERO,
        };
        head.head_crc = U32::new(head.crc());
        head
    }

    fn crc(&self) -> u32 {
        crc32fast::hash(&self.as_bytes()[..CRC_FROM])
    }

    /// # Errors
    /// What is wrong with the bytes, as a sentence.
    pub(super) fn open(bytes: &[u8; HEAD_LEN]) -> Result<Self, HeadError> {
        let head: Self = zerocopy::transmute!(*bytes);
        if head.magic != MAGIC {
            return Err(HeadError::Magic);
        }
        if head.head_crc.get() != head.crc() {
            return Err(HeadError::Checksum);
        }
        if head.version.get() != FORMAT_VERSION {
            return Err(HeadError::Version(head.version.get()));
        }
        if head.zero.get() != 0 || head.compression().is_none() {
            return Err(HeadError::Compression);
        }
        Ok(head)
    }

    fn compression(&self) -> Option<Compression> {
        Compression::ALL.get(self.compression.get() as usize).copied()
    }

    pub(super) fn body(&self) -> Body {
        Body {
            compression: self.compression().unwrap_or_default(),
            len: self.body_len.get(),
            state_len: self.state_len.get(),
            crc: self.body_crc.get(),
        }
    }

    pub(super) fn info(&self) -> BackupInfo {
        BackupInfo {
            cluster: ClusterId(self.cluster),
            applied: LogId::new(self.term.get(), self.index.get()),
            time_us: self.time_us.get(),
            digest: self.digest.get(),
            sidecars: self.sidecars.get(),
            groups: self.groups.get(),
            feature_level: self.feature_level.get(),
        }
    }
}
