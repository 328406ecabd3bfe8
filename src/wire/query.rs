//! The first bytes of each query to a peer. `docs/internals/wire-format.md` has what follows them, and the replies.
//!
//! A query travels like a forwarded system entry. Its first byte is 0, which that of no entry is.

/// Asks for a node's status, which it answers without waiting for its disk or its state machine.
pub(crate) const STATUS_QUERY: &[u8] = &[0, 1];
/// A flag in the `index` of the reply to [`STATUS_QUERY`]: the node's priority is not to bring it the lead.
pub(crate) const STATUS_DECLINES: u64 = 1;
/// Another such flag: the node is slow.
pub(crate) const STATUS_SLOW: u64 = 2;
/// Asks a member for the address that it offers.
pub(crate) const ADDRESS_QUERY: &[u8] = &[0, 2];
/// Asks a member whether its log has room.
pub(crate) const ROOM_QUERY: &[u8] = &[0, 3];
/// Asks the leader for a change of members, which follows.
pub(crate) const CHANGE_QUERY: &[u8] = &[0, 4];
/// Asks the leader to finalise an upgrade. The packed versions follow.
pub(crate) const FINALIZE_QUERY: &[u8] = &[0, 5];
/// Asks the leader whose state machines keep the versions from rising.
pub(crate) const UNPROVEN_QUERY: &[u8] = &[0, 6];
/// Asks a member why it has no room for the export of a store.
pub(crate) const EXPORT_QUERY: &[u8] = &[0, 8];
/// Asks a member for a fingerprint. The index follows. With 7, older releases ask for another function's, and must get
/// no answer.
pub(crate) const FINGERPRINT_QUERY: &[u8] = &[0, 9];
