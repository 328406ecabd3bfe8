//! The commands of a round in one buffer, and the messages in which they travel.

use std::ops::Range;

use crate::client::error::ClientError;
use crate::client::machine_attempts::{EncodedCommand, Encoding, encode};
use crate::proto::RunItem;
use crate::session::round_size::{Load, fill_window};
use crate::state_machine::StateMachine;

/// Every node takes a message of 256 KiB. The rest is for the other fields of a run.
const RUN_BYTES: usize = 255 << 10;
/// The most bytes that a command's length and version take in a run.
const COMMAND_OVERHEAD: usize = 6;

/// Commands of any state machine.
#[derive(Debug, Default)]
pub(super) struct EncodedRound {
    bytes: Vec<u8>,
    /// Where each command ends in `bytes`.
    ends: Vec<usize>,
    versions: Vec<u16>,
    pub(super) encoding: Encoding,
}

impl EncodedRound {
    /// Encodes up to `window` of the commands, and no more than fit into a run unless it is one.
    ///
    /// # Errors
    /// If the first command cannot be encoded.
    pub(super) fn next<S: StateMachine>(commands: &[S::Command], window: usize) -> Result<Self, ClientError> {
        let mut round = Self { encoding: Encoding::of::<S>(), ..Self::default() };
        round.ends.reserve(commands.len().min(window));
        round.versions.reserve(commands.len().min(window));

        let mut command_bytes = Vec::new();
        let encoded = commands.iter().map(|command| {
            command_bytes.clear();
            let version = encode::<S>(command, &mut command_bytes)?;
            round.push(&command_bytes, version);
            Ok::<_, ClientError>(command_bytes.len() + COMMAND_OVERHEAD)
        });
        let limits = [Load::default(), Load { commands: window, bytes: RUN_BYTES }];
        let count = fill_window(encoded, limits)?;

        // The last one may not have fitted.
        round.ends.truncate(count);
        Ok(round)
    }

    /// The commands must have the same encoding, which a call states once.
    pub(super) fn of(commands: &[EncodedCommand]) -> Self {
        let encoding = commands.first().map(|first| first.encoding).unwrap_or_default();
        let mut round = Self { encoding, ..Self::default() };
        commands.iter().for_each(|command| round.push(&command.bytes, command.version));
        round
    }

    #[inline]
    fn push(&mut self, command: &[u8], version: u16) {
        self.bytes.extend_from_slice(command);
        self.ends.push(self.bytes.len());
        self.versions.push(version);
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    fn start_of(&self, nth: usize) -> usize {
        nth.checked_sub(1).map_or(0, |before| self.ends[before])
    }

    fn bytes_of(&self, commands: Range<usize>) -> &[u8] {
        &self.bytes[self.start_of(commands.start)..self.start_of(commands.end)]
    }

    /// A command, and the version that it needs.
    pub(super) fn command(&self, nth: usize) -> (Vec<u8>, u32) {
        (self.bytes_of(nth..nth + 1).to_vec(), self.versions[nth].into())
    }

    /// These commands as a run, if they fit into one. The caller sets the fields of its attempt.
    pub(super) fn run(&self, commands: Range<usize>) -> Option<RunItem> {
        let bytes = self.bytes_of(commands.clone());
        if bytes.len() + COMMAND_OVERHEAD * commands.len() > RUN_BYTES {
            return None;
        }

        let versions = &self.versions[commands.clone()];
        let stated = versions.iter().rposition(|version| *version > 1).map_or(0, |last| last + 1);
        Some(RunItem {
            commands: bytes.to_vec(),
            lengths: commands.map(|nth| (self.ends[nth] - self.start_of(nth)) as u32).collect(),
            versions: versions[..stated].iter().copied().map(u32::from).collect(),
            program_version: self.encoding.program_version.into(),
            from_json: self.encoding.is_from_json,
            ..RunItem::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_commands_of_a_round_make_a_run_unless_they_are_too_long() {
        let commands = [(1, 1), (0, 2), (3, 1), (RUN_BYTES, 1)];
        let commands = commands.map(|(len, version)| EncodedCommand::untyped(vec![len as u8; len], version));
        let round = EncodedRound::of(&commands);
        let run = |range| round.run(range).map(|run| (run.commands, run.lengths, run.versions));

        assert_eq!(run(0..3), Some((vec![1, 3, 3, 3], vec![1, 0, 3], vec![1, 2])));
        assert_eq!(run(2..3), Some((vec![3; 3], vec![3], Vec::new())));
        assert_eq!(run(2..4), None);
        assert_eq!(round.command(1), (Vec::new(), 2));
    }
}
