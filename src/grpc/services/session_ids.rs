//! Binds sessions to their callers, without storing an owner.
//!
//! A caller does not get the log index of its session, but that index encrypted under a key of the cluster and the
//! caller's name. The ID that a call names is decrypted in the same way. For any other caller it therefore becomes a
//! random 64-bit number, which the table of sessions refuses as expired. So the log, the snapshots and the clients need
//! no change, and a session works at every node that has the key.
//!
//! A host with stamps has always bound all sessions. One that only checks commands binds them from feature level 5 on,
//! since an older node would not know such an ID. It goes on serving the earlier sessions by their indexes.
//!
//! The cipher is a Feistel network over the two halves of the ID, with AES as its round function. Nodes of different
//! releases have to agree on it.

use std::sync::{PoisonError, RwLock};

use aws_lc_rs::aead::quic::{AES_256, HeaderProtectionKey};
use aws_lc_rs::digest::{SHA256, digest};
use tonic::Status;

use super::consistency::reach;
use crate::grpc::deadline::Deadline;
use crate::node::{AnyNode, ReadConsistency};
use crate::pki::certs::Secret;
use crate::types::LogIndex;

/// As many as the format-preserving cipher FF1 has (NIST SP 800-38G).
const ROUNDS: u8 = 10;
/// No index reaches this. Where a session can be unbound, the IDs of bound ones are at least this.
const FIRST_BOUND_ID: u64 = 1 << 53;
/// The table refuses it as expired.
const NO_SESSION: LogIndex = LogIndex::MAX;

/// Which sessions serve only their callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Binding {
    All,
    FromLevel5,
}

/// Translates between the indexes of sessions and the IDs that their callers know. Callers without a name count as one.
pub(crate) struct SessionIds {
    /// The mask of such a key is the start of one AES block (RFC 9001, section 5.4.3).
    key: RwLock<HeaderProtectionKey>,
    binding: Binding,
}

impl SessionIds {
    pub(crate) fn new(secret: &Secret, binding: Binding) -> Self {
        Self { key: RwLock::new(key_of(secret)), binding }
    }

    /// Follows a rotation, after which this node would otherwise disagree with one that has restarted.
    pub(crate) fn reload(&self, secret: &Secret) {
        *self.key.write().unwrap_or_else(PoisonError::into_inner) = key_of(secret);
    }

    /// The ID for the caller that has opened the session at `index`.
    pub(super) async fn id(
        &self,
        node: &AnyNode,
        caller: Option<&str>,
        index: LogIndex,
        deadline: Deadline,
    ) -> Result<u64, Status> {
        if self.is_in_doubt(node, index) {
            reach(node, ReadConsistency::AtLeast(index), deadline).await?;
        }
        let is_unbound = self.binding == Binding::FromLevel5 && index <= node.newest_unbound_session();
        Ok(if is_unbound { index } else { self.encrypt(caller, index) })
    }

    /// Waits until [`index`](Self::index) knows whether `id` is that of an unbound session. Another node may just have
    /// opened it, before or after the rise.
    #[inline]
    pub(super) async fn learn(&self, node: &AnyNode, id: u64, deadline: Deadline) -> Result<(), Status> {
        if self.is_in_doubt(node, id) {
            // The ID may be none of this cluster, whose log would then never reach it.
            Box::pin(reach(node, ReadConsistency::Linearizable, deadline)).await?;
        }
        Ok(())
    }

    /// The session that this caller means by `id`.
    pub(super) fn index(&self, node: &AnyNode, caller: Option<&str>, id: u64) -> LogIndex {
        match self.may_be_unbound(id) {
            true if id <= node.newest_unbound_session() => id,
            true => NO_SESSION,
            false => self.decrypt(caller, id),
        }
    }

    fn may_be_unbound(&self, id: u64) -> bool {
        self.binding == Binding::FromLevel5 && id < FIRST_BOUND_ID
    }

    fn is_in_doubt(&self, node: &AnyNode, id: u64) -> bool {
        self.may_be_unbound(id) && !node.binds_sessions() && id > node.applied_index()
    }

    fn encrypt(&self, caller: Option<&str>, index: LogIndex) -> u64 {
        let encrypt = |value| self.permute(caller, value, 0..ROUNDS);
        match self.binding {
            Binding::All => encrypt(index),
            Binding::FromLevel5 => next_bound_id(!index, encrypt),
        }
    }

    fn decrypt(&self, caller: Option<&str>, id: u64) -> LogIndex {
        let decrypt = |value| self.permute(caller, value, (0..ROUNDS).rev());
        match self.binding {
            Binding::All => decrypt(id),
            Binding::FromLevel5 => !next_bound_id(id, decrypt),
        }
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

/// Restricts a permutation to the numbers from [`FIRST_BOUND_ID`] on, by cycle walking. `from` is one of them.
fn next_bound_id(from: u64, permute: impl Fn(u64) -> u64) -> u64 {
    let mut value = permute(from);
    while value < FIRST_BOUND_ID {
        value = permute(value);
    }
    value
}

fn key_of(secret: &Secret) -> HeaderProtectionKey {
    secret.session_key().expand(&[], &AES_256).expect("HKDF yields one key").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its key is 32 zeros.
    const SECRET: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ";

    fn ids(binding: Binding) -> SessionIds {
        SessionIds::new(&format!("{}{SECRET}", Secret::PREFIX).parse().expect("a secret"), binding)
    }

    #[test]
    fn an_id_means_its_session_only_for_its_caller_and_under_its_secret() {
        for ids in [Binding::All, Binding::FromLevel5].map(ids) {
            let callers = [None, Some(""), Some("ann"), Some("bob")];
            for index in [1, 2, 1 << 32, (1 << 53) - 1] {
                for owner in callers {
                    let id = ids.encrypt(owner, index);
                    let means_it = callers.map(|caller| ids.decrypt(caller, id) == index);
                    assert_eq!(means_it, callers.map(|name| name == owner));
                }
            }

            let id = ids.encrypt(Some("ann"), 7);
            ids.reload(&Secret::generate().expect("a secret"));
            assert_ne!(ids.decrypt(Some("ann"), id), 7);
        }
    }

    /// The cipher alone gives one in 2,048 such a low value.
    #[test]
    fn the_id_of_a_bound_session_never_passes_for_an_index() {
        let ids = ids(Binding::FromLevel5);
        let is_low = |index: &u64| ids.permute(None, !index, 0..ROUNDS) < FIRST_BOUND_ID;
        for index in (1..).filter(is_low).take(3) {
            let id = ids.encrypt(None, index);
            assert!(!ids.may_be_unbound(id) && ids.decrypt(None, id) == index);
        }
    }

    /// A change would end all sessions in a rolling upgrade.
    #[test]
    fn ids_keep_their_values() {
        let values = |binding| [None, Some("ann")].map(|caller| ids(binding).encrypt(caller, 7));
        assert_eq!(values(Binding::All), [0x35c7_4e90_9bb1_c6f1, 0x87ea_4f87_9da2_2d1e]);
        assert_eq!(values(Binding::FromLevel5), [0x21c6_3724_10b1_507d, 0x23ed_1267_b7a2_ae39]);
    }
}
