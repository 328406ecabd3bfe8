//! What follows from the size of a workload's commands: the sizes of the logs, and the feature levels of the nodes.

use bytes::Bytes;

use super::workload::{DEFAULT_COMMAND_BYTES, Workload};
use crate::config::limits::{MAX_COMMAND, MAX_LARGE_COMMAND};
use crate::core::{FEATURES, Versions};
use crate::node::proposal::envelope::{self, InSession};
use crate::state_machine::StateMachine;
use crate::wal::LogOptions;

/// The limits of all nodes in a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    command_bytes: usize,
}

impl Limits {
    pub(crate) fn of(workload: &impl Workload) -> Self {
        let stated = workload.max_command_bytes();
        Self { command_bytes: stated.clamp(DEFAULT_COMMAND_BYTES, MAX_LARGE_COMMAND) }
    }

    pub(crate) fn has_large_commands(self) -> bool {
        envelope::measure(self.command_bytes, false).0 > MAX_COMMAND
    }

    /// The feature level that an upgraded node offers. With large commands, an upgrade turns their setting on.
    pub(crate) fn new_level(self) -> u32 {
        Versions::unpack(FEATURES.1).with_large_commands(self.has_large_commands()).level
    }

    /// The feature level that a node offers before its upgrade.
    pub(crate) fn old_level(self) -> u32 {
        if self.has_large_commands() { FEATURES.1 } else { FEATURES.1 - 2 }
    }

    /// How much larger than by default an entry may be, in whole pages.
    pub(crate) fn extra_bytes(self) -> usize {
        (self.command_bytes - DEFAULT_COMMAND_BYTES).next_multiple_of(4096)
    }

    /// Small segments, so that some hundred entries or two of the largest rotate them, and little stays mapped. The
    /// ready window must hold two of the largest entries beyond the reserve, or proposals wait for ever.
    pub(crate) fn log_options(self) -> LogOptions {
        let extra = self.extra_bytes();
        LogOptions {
            segment_bytes: (256 << 10) + 2 * extra as u64,
            max_entry_bytes: (8 << 10) + extra,
            early_close_bytes: (32 << 10) + extra,
            ready_window_bytes: (224 << 10) + 2 * extra,
            hot_bytes: (200 << 10) + 2 * extra as u64,
            ..LogOptions::default()
        }
    }

    /// Encodes command `id`. One that fits no log fails the run, which would otherwise pass without ever applying it.
    pub(crate) fn encode<S: StateMachine>(
        self,
        id: u64,
        session: Option<InSession>,
        command: &S::Command,
    ) -> Result<Bytes, String> {
        let payload = envelope::encode_again::<S>(session, command, None, true);
        let payload = payload.map(Bytes::from).map_err(|error| format!("the workload's command {id}: {error}"))?;
        let is_barred = envelope::is_large(&payload) && !self.has_large_commands();
        if is_barred || payload.len() > self.log_options().max_entry_bytes {
            return Err(format!(
                "the workload's command {id} has more than {} bytes; raise `Workload::max_command_bytes`",
                self.command_bytes
            ));
        }
        Ok(payload)
    }
}

#[cfg(test)]
mod tests;
