//! The crate's own entries: version, kind and body.
//!
//! ```text
//! off size field
//!   0    1 version, 1
//!   1    1 kind
//!   2      body; integers little-endian
//! ```
//! | kind | meaning | body |
//! |---|---|---|
//! | 1 | opens a session, whose ID is the entry's index | |
//! | 2 | closes a session | its ID, u64 |
//! | 3 | keeps an idle session open | its ID, u64 |
//! | 4 | as 1, for a session that a full table may give up; from feature level 5 on | |
//!
//! Version 0 is reserved for queries of other nodes ([`peer_status`](crate::node::handle::peer_status)).
//!
//! Kinds 5 to 9 are reserved for sessions. A replica that meets an unknown kind or version has to stop there: if it
//! skipped the entry, its state would differ from the others'.

use bytes::Bytes;

use crate::core::LEVEL_5;
use crate::types::LogIndex;

const VERSION: u8 = 1;
const OPEN_SESSION: u8 = 1;
const CLOSE_SESSION: u8 = 2;
const KEEP_SESSION: u8 = 3;
const OPEN_POOLED: u8 = 4;

/// An entry that the node applies itself instead of passing it to the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SystemEntry {
    /// Opens a session.
    OpenSession,
    /// Closes one.
    CloseSession(LogIndex),
    /// Keeps an idle session open.
    KeepAlive(LogIndex),
    /// Opens a session that a full table may give up.
    OpenPooled,
}

/// Why a payload is not a system entry that this release knows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SystemEntryError {
    #[error("a system entry is truncated")]
    CutShort,
    #[error("a system entry of version {0}: written by a newer release")]
    Version(u8),
    #[error("a system entry of kind {0} with trailing bytes: written by a newer release")]
    Length(u8),
    #[error("a system entry of kind {0}: written by a newer release")]
    Kind(u8),
}

impl SystemEntry {
    /// What opens the session of a pool, in a cluster that has committed this feature level.
    pub(crate) fn open_for_pool(level: u32) -> Self {
        if level >= LEVEL_5 { Self::OpenPooled } else { Self::OpenSession }
    }

    /// The payload.
    pub(crate) fn encode(&self) -> Bytes {
        let mut payload = vec![VERSION, self.kind()];
        if let Self::CloseSession(session) | Self::KeepAlive(session) = self {
            payload.extend_from_slice(&session.to_le_bytes());
        }
        payload.into()
    }

    /// The kind, from 1 on.
    pub(crate) fn kind(&self) -> u8 {
        match self {
            Self::OpenSession => OPEN_SESSION,
            Self::CloseSession(_) => CLOSE_SESSION,
            Self::KeepAlive(_) => KEEP_SESSION,
            Self::OpenPooled => OPEN_POOLED,
        }
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// If this release does not know the version or kind.
    pub(crate) fn decode(payload: &[u8]) -> Result<Self, SystemEntryError> {
        let Some(([version, kind], body)) = payload.split_first_chunk() else {
            return Err(SystemEntryError::CutShort);
        };
        if *version != VERSION {
            return Err(SystemEntryError::Version(*version));
        }
        match (*kind, <[u8; 8]>::try_from(body)) {
            (OPEN_SESSION, _) if body.is_empty() => Ok(Self::OpenSession),
            (OPEN_POOLED, _) if body.is_empty() => Ok(Self::OpenPooled),
            (CLOSE_SESSION, Ok(session)) => Ok(Self::CloseSession(u64::from_le_bytes(session))),
            (KEEP_SESSION, Ok(session)) => Ok(Self::KeepAlive(u64::from_le_bytes(session))),
            (OPEN_SESSION | CLOSE_SESSION | KEEP_SESSION | OPEN_POOLED, _) => Err(SystemEntryError::Length(*kind)),
            _ => Err(SystemEntryError::Kind(*kind)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_entries_come_back_from_their_bytes() {
        for entry in [SystemEntry::OpenSession, SystemEntry::CloseSession(1 << 40), SystemEntry::KeepAlive(1 << 40)] {
            assert_eq!(SystemEntry::decode(&entry.encode()), Ok(entry));
        }
        assert_eq!(SystemEntry::OpenSession.encode(), [1, 1].as_slice());
        let close = [1, 2, 7, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(SystemEntry::CloseSession(7).encode(), close.as_slice());
        let keep = [1, 3, 7, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(SystemEntry::KeepAlive(7).encode(), keep.as_slice());
    }

    #[test]
    fn a_pool_marks_its_sessions_only_from_level_5_on() {
        let kinds = [0, 3, 4, 5, 6].map(|level| SystemEntry::open_for_pool(level).encode()[1]);
        assert_eq!(kinds, [1, 1, 1, 4, 4]);
        assert_eq!(SystemEntry::decode(&[1, 4]), Ok(SystemEntry::OpenPooled));
        assert_eq!(SystemEntry::decode(&[1, 4, 0]), Err(SystemEntryError::Length(4)));
    }

    #[test]
    fn a_system_entry_of_a_newer_release_is_refused() {
        let unknown: [&[u8]; 8] = [
            // A query of another node, as a release without queries refuses it.
            &[0, 1],
            &[2, 1],
            &[1, 0],
            &[1, 9],
            &[1, 255],
            &[1, 1, 0],
            &[1, 2, 7],
            &[1, 3, 7],
        ];
        for bad in unknown {
            let why = SystemEntry::decode(bad).expect_err("unknown");
            assert!(why.to_string().contains("newer release"), "{why}");
        }

        for short in [&[][..], &[1]] {
            let why = SystemEntry::decode(short).expect_err("nothing in it");
            assert!(why.to_string().contains("truncated"), "{why}");
        }
    }
}
