//! Binds sessions to their callers, without storing an owner.
//!
//! A caller does not get the log index of its session, but that index encrypted under a key of the cluster and the
//! caller's name. The ID that a call names is decrypted in the same way. For any other caller it therefore becomes a
//! random 64-bit number, which the table of sessions refuses as expired. So the log, the snapshots and the clients need
//! no change, and a session works at every node that has the key.
//!
//! The cipher is a Feistel network over the two halves of the ID, with AES as its round function. Nodes of different
//! releases have to agree on it.

use std::sync::{PoisonError, RwLock};

use aws_lc_rs::aead::quic::{AES_256, HeaderProtectionKey};
use aws_lc_rs::digest::{SHA256, digest};

use crate::quic::Secret;
use crate::types::LogIndex;

/// As many as the format-preserving cipher FF1 has (NIST SP 800-38G).
const ROUNDS: u8 = 10;

/// Translates between the indexes of sessions and the IDs that their callers know. Callers without a name count as one.
pub(crate) struct SessionIds {
    /// The mask of such a key is the start of one AES block (RFC 9001, section 5.4.3).
    key: RwLock<HeaderProtectionKey>,
}

impl SessionIds {
    pub(crate) fn new(secret: &Secret) -> Self {
        Self { key: RwLock::new(key_of(secret)) }
    }

    /// Follows a rotation, after which this node would otherwise disagree with one that has restarted.
    pub(crate) fn reload(&self, secret: &Secret) {
        *self.key.write().unwrap_or_else(PoisonError::into_inner) = key_of(secret);
    }

    /// The ID for the caller that has opened the session at `index`.
    pub(super) fn id(&self, caller: Option<&str>, index: LogIndex) -> u64 {
        self.permute(caller, index, 0..ROUNDS)
    }

    /// The session that this caller means by `id`.
    pub(super) fn index(&self, caller: Option<&str>, id: u64) -> LogIndex {
        self.permute(caller, id, (0..ROUNDS).rev())
    }

    /// The same rounds in the reverse order undo this.
    fn permute(&self, caller: Option<&str>, value: u64, rounds: impl Iterator<Item = u8>) -> u64 {
        // A block has a half of the value, the number of the round, and 88 bits of the name's hash.
        let mut block = [0; 16];
        if let Some(name) = caller {
            block.copy_from_slice(&digest(&SHA256, name.as_bytes()).as_ref()[..16]);
        }

        let key = self.key.read().unwrap_or_else(PoisonError::into_inner);
        let mut left = (value >> 32) as u32;
        let mut right = value as u32;
        for round in rounds {
            block[..4].copy_from_slice(&right.to_be_bytes());
            block[4] = round;
            let [mask @ .., _] = key.new_mask(&block).expect("a sample is one block");
            (left, right) = (right, left ^ u32::from_be_bytes(mask));
        }
        (u64::from(right) << 32) | u64::from(left)
    }
}

fn key_of(secret: &Secret) -> HeaderProtectionKey {
    secret.session_key().expand(&[], &AES_256).expect("HKDF yields one key").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its key is 32 zeros.
    const SECRET: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ";

    fn ids() -> SessionIds {
        SessionIds::new(&format!("{}{SECRET}", Secret::PREFIX).parse().expect("a secret"))
    }

    #[test]
    fn an_id_means_its_session_only_for_its_caller_and_under_its_secret() {
        let ids = ids();
        let callers = [None, Some(""), Some("ann"), Some("bob")];
        for index in [1, 2, 1 << 32, (1 << 53) - 1] {
            for owner in callers {
                let id = ids.id(owner, index);
                assert_eq!(callers.map(|caller| ids.index(caller, id) == index), callers.map(|name| name == owner));
            }
        }

        let id = ids.id(Some("ann"), 7);
        ids.reload(&Secret::generate().expect("a secret"));
        assert_ne!(ids.index(Some("ann"), id), 7);
    }

    /// A change would end all sessions in a rolling upgrade.
    #[test]
    fn ids_keep_their_values() {
        assert_eq!(
            [None, Some("ann")].map(|caller| ids().id(caller, 7)),
            [0x35c7_4e90_9bb1_c6f1, 0x87ea_4f87_9da2_2d1e]
        );
    }
}
