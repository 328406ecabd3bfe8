//! What a node knows of this crate's own state machines beyond the methods of the trait.

use std::fmt;
use std::sync::Arc;

use super::{CommandError, RecordVisitor, StateMachine, Store, StoreError};

/// The bits of an [`InMemory`](super::InMemory)'s digest that come from the state. The others hold the program's newest
/// version.
pub(super) const DIGEST_BITS: u32 = 112;

/// [`StateMachine::scan`] with an error.
type TryScan<V> = fn(&V, &str, Option<&str>, &mut RecordVisitor<'_>) -> Result<(), StoreError>;
/// Finds the store of an [`OnDisk`](super::OnDisk).
type FindStore<S, C, R> = fn(&mut S) -> Option<&mut dyn Store<C, R>>;
type Write<C> = fn(&C, &mut Vec<u8>) -> Result<(), CommandError>;
type Compare<C> = fn(&C, &C) -> Result<(), CommandError>;
type OpenView<S, V> = fn(&S) -> Result<Arc<V>, StoreError>;

/// The opaque value of [`StateMachine::INTERNALS`].
// On a path that every command takes, read a field within `const {}`. A function is then called directly, and can be
// inlined.
pub struct Internals<S: StateMachine + ?Sized> {
    /// Whether this is an [`InMemory`](super::InMemory), or wraps one. Its commands can be written as JSON.
    pub(crate) is_serde_state: bool,
    /// Says why `decode_response` does not take these bytes, for the client's log.
    pub(crate) response_error: fn(&[u8]) -> Option<String>,

    /// Whether `decode` reads all that `encode` writes, so that a proposal need not be checked.
    pub(crate) always_decodes: bool,
    /// Replaces `encode` at the node that proposes the command, which decodes the result anyway.
    pub(crate) encode_proposal: Write<S::Command>,
    /// Checks a proposed command against the one that a replica would decode.
    pub(crate) compare_proposal: Compare<S::Command>,
    /// Whether a payload is known to decode to a command of version 1, so that a leader need not decode it.
    pub(crate) is_known_to_decode: fn(&[u8]) -> bool,
    /// The feature level of the cluster from which on every member can apply a command.
    pub(crate) feature_level: fn(&S::Command) -> u32,
    /// Whether a node may have the setting `large_commands`.
    pub(crate) allows_large_commands: bool,

    /// Encodes a response for the node that forwarded the command to the leader. That node computes the response
    /// itself, and needs this one only if it receives the command within a snapshot.
    pub(crate) response_to_peer: fn(&S::Response) -> Option<Vec<u8>>,
    pub(crate) response_from_peer: fn(&[u8]) -> Option<S::Response>,
    /// Every key that is reported by `Changes::put_deferred` starts with one of these. Such records are not encoded for
    /// watchers of other keys.
    pub(crate) deferred_prefixes: &'static [&'static str],
    /// The kinds of leases that a command from `due` ends, for metrics.
    pub(crate) leases: &'static [&'static str],
    /// Counts the leases of each kind that such a command has ended, given its response.
    pub(crate) expired: fn(&S::Response) -> Vec<usize>,
    /// The number of records in a section of the state, for the metadata of backups.
    #[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "the service for backups uses it"))]
    pub(crate) count_records: fn(&S::View, &str) -> u64,

    /// Whether this is an [`OnDisk`](super::OnDisk). The three flags below are those of its store.
    pub(crate) on_disk: bool,
    pub(crate) shares_views: bool,
    pub(crate) keeps_view_during_import: bool,
    pub(crate) import_needs_room: bool,
    pub(crate) disk_store: FindStore<S, S::Command, S::Response>,
    pub(crate) try_scan: TryScan<S::View>,
    /// As `view`, with the error of a store that cannot open one.
    pub(crate) open_view: OpenView<S, S::View>,
}

impl<S: StateMachine + ?Sized> Internals<S> {
    /// Those of a state machine that the node knows only by its methods.
    pub(crate) const PLAIN: Self = Self {
        is_serde_state: false,
        response_error: |_| None,
        always_decodes: false,
        encode_proposal: S::encode,
        compare_proposal: |_, _| Ok(()),
        is_known_to_decode: |_| false,
        feature_level: |_| 1,
        allows_large_commands: true,
        response_to_peer: S::encode_response,
        response_from_peer: S::decode_response,
        deferred_prefixes: &["/"],
        leases: &[],
        expired: |_| Vec::new(),
        count_records: |_, _| 0,
        on_disk: false,
        shares_views: true,
        keeps_view_during_import: true,
        import_needs_room: false,
        disk_store: |_| None,
        try_scan: |view, prefix, after, visit| {
            S::scan(view, prefix, after, visit);
            Ok(())
        },
        open_view: |machine| Ok(machine.view()),
    };

    /// Returns the value for a state machine that wraps `Inner`, as [`InMemory`](super::InMemory#wrappers) shows.
    ///
    /// The node takes none of the shortcuts of `Inner`, so it calls each method that the wrapper replaces.
    pub const fn wrapping<Inner: StateMachine>() -> Self {
        let Internals { is_serde_state, response_error, .. } = Inner::INTERNALS;
        Self { is_serde_state, response_error, ..Self::PLAIN }
    }

    /// The bits of a digest that name the program which made it.
    pub(crate) const fn digest_tag(&self) -> u128 {
        if self.is_serde_state { u128::MAX << DIGEST_BITS } else { 0 }
    }

    /// Whether encoded responses are equal on all nodes, so that the digest can cover the sessions that store them. A
    /// response of serde may contain a hash map, which each node writes in another order.
    pub(crate) const fn compares_sessions(&self) -> bool {
        !self.is_serde_state
    }
}

impl<S: StateMachine + ?Sized> fmt::Debug for Internals<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Internals").finish_non_exhaustive()
    }
}
