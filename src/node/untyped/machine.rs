//! The methods of a state machine that need none of its types.

use std::io::Read;

use super::info::MachineInfo;
use crate::state_machine::{Frozen, RestoreError, StateMachine, StoreControl};

/// Any [`StateMachine`], which describes the methods of the same names.
pub(crate) trait DynMachine: Send + 'static {
    fn info(&self) -> &'static MachineInfo;
    fn digest(&self) -> u128;
    fn freeze(&self) -> Box<dyn Frozen>;
    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError>;
    /// The store of a state machine on disk.
    fn store(&mut self) -> Option<&mut dyn StoreControl>;
    /// The number of records in a section of the current state.
    #[cfg(feature = "grpc")]
    fn count_section(&self, section: &str) -> u64;
}

impl<S: StateMachine> DynMachine for S {
    #[inline]
    fn info(&self) -> &'static MachineInfo {
        MachineInfo::of::<S>()
    }

    #[inline]
    fn digest(&self) -> u128 {
        StateMachine::digest(self)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        StateMachine::freeze(self)
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        StateMachine::restore(self, reader)
    }

    fn store(&mut self) -> Option<&mut dyn StoreControl> {
        Some((S::INTERNALS.disk_store)(self)?)
    }

    #[cfg(feature = "grpc")]
    fn count_section(&self, section: &str) -> u64 {
        (S::INTERNALS.count_records)(&self.view(), section)
    }
}
