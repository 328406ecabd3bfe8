//! What advice can be about.

macro_rules! kinds {
    ($($name:ident, $is_warning:literal, $about:literal;)*) => {
        /// What a node's advice is about. The status lists advice in this order, and gRPC sends the variant's name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum AdviceKind { $(#[doc = $about] $name,)* }

        impl AdviceKind {
            /// The advice of the core, of which the newest replaces the last.
            pub(crate) const OF_CORE: [Self; 4] = [Self::Founding, Self::LeftOut, Self::Removed, Self::Repair];

            /// Whether each new text is logged and counted. The other kinds have their own lines, or may be harmless.
            pub(crate) fn is_warning(self) -> bool {
                match self { $(Self::$name => $is_warning,)* }
            }
        }
    };
}

kinds! {
    Founding, true, "The cluster cannot be founded as things are.";
    LeftOut, true, "This node is empty, and waits to be added to the cluster of its peers.";
    Removed, true, "This node was removed from its cluster.";
    Repair, true, "The log is damaged or has lost entries, and is under repair.";
    StatesDiffer, false, "The members' states differ, and no majority agrees.";
    TooOld, true, "This node is too old for its cluster.";
    OwnAddress, true, "This node advertises another address than the cluster has for it.";
    ExportStalls, false, "An export of a store lacks room or makes no progress.";
    FollowerStalls, false, "A follower of this leader answers, but makes no progress.";
    Behind, false, "Committed entries have waited too long to be applied here.";
    Slow, false, "This node wakes late, or as the leader applies later than the others.";
    TimersFail, false, "The state machine's timers do not run.";
    StoreFails, false, "The store cannot write.";
    SnapshotFails, false, "No snapshot can be written.";
    ExportFails, false, "The store cannot be exported for a peer.";
    RestoreFails, false, "The leader's snapshot cannot be restored.";
    SnapshotUnchecked, true, "The newest snapshot was not read back, for lack of memory.";
    DigestsDiffer, true, "The digests differ during an upgrade.";
    FingerprintsDiffer, true, "A serde state differs from that of other voters.";
    NearLimits, true, "The router's state is close to one of its limits.";
    PeerAddress, false, "This node reaches a member at another address than the configured one.";
    Settings, false, "An address in this node's settings cannot work, or differs from the stored one.";
    MissingPeers, false, "This empty node does not reach its listed peers, as is normal while a cluster starts.";
    Contested, false, "This node refuses an empty data directory that has the ID of a connected member.";
    Stranded, false, "This node has no vote and hears no leader, so it may be no member.";
}
