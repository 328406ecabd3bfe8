//! What has another name or place than as released, in a module for each that had it. Types stay as deprecated aliases;
//! traits, functions, enums and tuple structs are re-exported, since an alias lacks variants and constructors.
//!
//! The old module shows them by `#[doc(hidden)] pub use crate::released::NAME::*;`.

mod default_machine;

pub(crate) use default_machine::DefaultStateMachine;

pub(crate) mod core {
    use crate::core::{BootstrapMembers, RaftCore};

    pub use crate::core::TransferError as HandOverError;

    /// Renamed to [`BootstrapMembers`].
    #[deprecated(note = "renamed to `BootstrapMembers`")]
    pub type FoundingList = BootstrapMembers;

    impl RaftCore {
        /// Renamed to [`is_transferring`](Self::is_transferring).
        #[doc(hidden)]
        #[deprecated(note = "renamed to `is_transferring`")]
        pub fn is_handing_over(&self) -> bool {
            self.is_transferring()
        }
    }
}

/// What [`crate::grpc`] has of Conveyor's control plane.
#[cfg(feature = "grpc")]
pub(crate) mod grpc {
    pub use crate::conveyor::edge::serve;

    /// Moved to [`crate::conveyor`].
    #[cfg(feature = "conveyor")]
    #[doc(hidden)]
    pub mod conveyor {
        pub use crate::conveyor::Services;
    }
}

pub(crate) mod error {
    pub use crate::core::TransferError as HandOverError;
}

/// Types of [`crate::node`] that have another name.
pub(crate) mod node {
    pub use crate::node::WatchEvent as Told;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `PipelineTicket`")]
    pub type Place = crate::node::PipelineTicket;
}

/// The router's types as [`crate::state_machine`] had them; they are in [`crate::router`].
pub(crate) mod state_machine {
    // Aliases warn of their deprecation, but neither an enum's variants nor a name that the crate's root
    // exports as well can be used through one without a difference.
    pub use crate::router::{
        CommandOutput as Answer, Health, LocationKey, Outcome, Rejection, RouterCommand, RouterState,
        RouterStateMachine, StageTarget, StateKey, json, limits,
    };

    macro_rules! moved {
        ($($name:ident $(<$($parameter:tt),+>)? = $now:ident;)*) => {$(
            #[doc(hidden)]
            #[deprecated(note = "moved to `conveyor_raft::router`")]
            pub type $name $(<$($parameter),+>)? = crate::router::$now $(<$($parameter),+>)?;
        )*};
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `RecordVisitor`")]
    pub type Found<'f> = crate::state_machine::RecordVisitor<'f>;

    moved! {
        Assignment = Assignment;
        Behind = Behind;
        Checkpoints = Checkpoints;
        Deregistered = Deregistered;
        EventTime = EventTime;
        GlobalWatermark = GlobalWatermark;
        GroupPartition = GroupPartition;
        GroupState = GroupState;
        Id = Id;
        Lease = Lease;
        LocalService = LocalService;
        Location = Location;
        Offset = Offset;
        OrderedMap<K, V> = OrderedMap;
        PipelineCheckpoints<'a> = PipelineCheckpoints;
        PipelineFilter = PipelineFilter;
        PipelineState = PipelineState;
        RouterResponse = RouterResponse;
        ServiceCheckpoint = ServiceCheckpoint;
        ServiceFilter = ServiceFilter;
        ServiceState = ServiceState;
        SidecarFilter = SidecarFilter;
        SidecarPipeline = SidecarPipeline;
        SidecarService = SidecarService;
        SidecarState = SidecarState;
        SlotMap<K, V> = GrowOnlyMap;
        SourcePartition = SourcePartition;
        SourceWatermark = SourceWatermark;
        StageAssignment = StageAssignment;
        Summary = Summary;
        Watermark = Watermark;
    }
}

#[doc(hidden)]
impl crate::state_machine::Changes {
    #[deprecated(note = "renamed to `disabled`")]
    pub fn unheard() -> Self {
        Self::disabled()
    }

    #[deprecated(note = "renamed to `recording`")]
    pub fn heard(renewals: bool) -> Self {
        Self::recording(renewals)
    }

    #[deprecated(note = "renamed to `records`")]
    pub fn hears(&self, cause: crate::state_machine::Cause) -> bool {
        self.records(cause)
    }
}

#[cfg(feature = "backup")]
#[allow(missing_docs, reason = "the new names have the documentation")]
pub(crate) mod backup {
    pub use crate::backup::{BackupError as SnapshotError, BackupIdError as SnapshotIdError};

    #[deprecated(note = "renamed to `BackupId`")]
    pub type SnapshotId = crate::backup::BackupId;
    #[deprecated(note = "renamed to `BackupInfo`")]
    pub type SnapshotInfo = crate::backup::BackupInfo;
    #[deprecated(note = "renamed to `BackupReader`")]
    pub type SnapshotReader = crate::backup::BackupReader;
    #[deprecated(note = "renamed to `BackupStore`")]
    pub type SnapshotStore = crate::backup::BackupStore;
}

#[cfg(any(test, feature = "sim"))]
#[allow(missing_docs, reason = "the new names have the documentation")]
pub(crate) mod sim {
    use crate::sim::{FaultCounts, FaultKind};

    macro_rules! faults {
        ($($kind:ident)*) => {
            /// The released part of [`FaultKind`]. It can be matched without a wildcard, so it gains no variants.
            #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
            pub enum Fault {
                $($kind,)*
            }

            impl Fault {
                pub const ALL: &'static [Self] = &[$(Self::$kind,)*];

                pub const fn name(self) -> &'static str {
                    match self { $(Self::$kind => FaultKind::$kind.name(),)* }
                }

                pub fn named(name: &str) -> Option<Self> {
                    Self::ALL.iter().copied().find(|fault| fault.name() == name)
                }
            }

            impl From<Fault> for FaultKind {
                fn from(fault: Fault) -> Self {
                    match fault { $(Fault::$kind => Self::$kind,)* }
                }
            }
        };
    }

    faults! {
        Drop Duplicate Delay Reorder StaleEpoch Replay Full Cut Isolate Mute Clog Reset Pause Kill
        PowerCut Subset Wipe SyncKeep SyncRevert SyncLate ReadError Rot RotAnywhere Stall DiskFull
        SlowApply ClockRate Join Remove Replace Promote Demote HandOver Diverge Poison Upgrade
        Downgrade Quiet Surge
    }

    impl FaultCounts {
        #[doc(hidden)]
        #[deprecated(note = "use `not_injected`, which knows all kinds")]
        pub fn missing(&self) -> Vec<Fault> {
            let never = |fault: &Fault| self.of(*fault) == 0;
            Fault::ALL.iter().copied().filter(never).collect()
        }
    }
}
