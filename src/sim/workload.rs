//! Workloads: a state machine and the commands that clients propose to it.

use std::sync::Arc;

use imbl::{OrdMap, Vector};

use super::checker::{Action, Answer, Observation};
use crate::state_machine::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine, StoreError};
use crate::types::random::Random;
use crate::wal::MemoryDisk;

/// With its envelope, a command of this size fits an entry of 8 KiB.
pub(super) const DEFAULT_COMMAND_BYTES: usize = 8_000;

/// The commands of a simulation. Implement it to simulate your own state machine.
pub trait Workload {
    /// The state machine.
    type Machine: StateMachine;

    /// A new state machine, for a node that starts.
    fn machine(&self) -> Self::Machine;

    /// For a state machine on disk: opens its store on `disk`, through [`Files`](crate::wal::Files). Each node has one
    /// for its store alone. It outlives the process, loses unsynced writes in a power cut, and fails at times.
    ///
    /// # Errors
    /// If the store does not open; the run fails.
    fn machine_on(&self, _disk: &MemoryDisk) -> Result<Self::Machine, StoreError> {
        Ok(self.machine())
    }

    /// Command number `id`. Its encoding must differ from that of every other id, so that the simulator
    /// can find it in the log.
    fn command(&self, id: u64, random: &mut Random) -> <Self::Machine as StateMachine>::Command;

    /// The size of the largest encoded command, in bytes: by default 8,000, and at most 16 MiB. The simulated logs grow
    /// with it, and a run keeps them in memory, so let only a few commands in a hundred be large.
    ///
    /// From 2 MiB on, the nodes have the setting [`large_commands`](crate::NodeBuilder::large_commands). In seeds with
    /// upgrades they get it one by one, and refuse large commands until all have it.
    fn max_command_bytes(&self) -> usize {
        DEFAULT_COMMAND_BYTES
    }

    /// Whether the state machine proposes commands itself, see [`StateMachine::due`]. Then the log may
    /// hold commands that no client proposed.
    fn proposes_by_itself(&self) -> bool {
        false
    }

    /// Corrupts the state so that only its digest changes, and no answer. Returns whether it did.
    fn spoil(&self, _machine: &mut Self::Machine) -> bool {
        false
    }

    /// Checks the response to command `id`, which is number `position` (from 1 on) of the commands in the
    /// log.
    ///
    /// # Errors
    /// What is wrong with the response; the run fails.
    fn check(
        &self,
        _id: u64,
        _place: u64,
        _response: &<Self::Machine as StateMachine>::Response,
    ) -> Result<(), String> {
        Ok(())
    }

    /// What the command does to a register, if it can be described so. The history of all such commands
    /// must be linearizable. No other command may change a register.
    fn observes(&self, _command: &<Self::Machine as StateMachine>::Command) -> Option<Observation> {
        None
    }

    /// What the response to a command on a register says about it.
    fn answers(&self, _response: &<Self::Machine as StateMachine>::Response) -> Answer {
        Answer::Done
    }

    /// The value of a register in a view, to check local reads.
    fn shows(&self, _view: &<Self::Machine as StateMachine>::View, _key: u64) -> Option<u64> {
        None
    }

    /// The same command as number `id`, for a client that retries after a refusal or an unknown outcome.
    /// Without it clients do not retry. Only for commands on registers.
    fn again(
        &self,
        _id: u64,
        _command: &<Self::Machine as StateMachine>::Command,
    ) -> Option<<Self::Machine as StateMachine>::Command> {
        None
    }
}

/// A state machine that records the number of every command and returns how many it has. A command that
/// is lost, applied twice or out of order changes an answer or the digest.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    entries: Vector<u64>,
    digest: u128,
}

impl StateMachine for Ledger {
    type Command = u64;
    type Response = u64;
    type View = Vector<u64>;

    fn encode(command: &u64, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend_from_slice(&command.to_le_bytes());
        // Different lengths, so that batches and segments end at different entries.
        out.resize(out.len() + (*command % 7 * 90) as usize, *command as u8);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<u64, CommandError> {
        let number = payload.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        number.ok_or_else(|| CommandError { field: "command".to_owned(), why: "shorter than 8 bytes".to_owned() })
    }

    fn apply(&mut self, context: &ApplyContext, command: u64) -> u64 {
        self.entries.push_back(command);
        let mix = u128::from(command) << 64 | u128::from(context.seed());
        self.digest = (self.digest ^ mix).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
        self.entries.len() as u64
    }

    fn encode_response(response: &u64) -> Option<Vec<u8>> {
        Some(response.to_le_bytes().into())
    }

    fn decode_response(bytes: &[u8]) -> Option<u64> {
        bytes.try_into().ok().map(u64::from_le_bytes)
    }

    fn view(&self) -> Arc<Vector<u64>> {
        Arc::new(self.entries.clone())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        let (digest, entries) = read_frozen(reader)?;
        self.digest = digest;
        self.entries = entries.into_iter().map(u64::from_le_bytes).collect();
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.digest
    }
}

/// Reads a frozen state of this module: a digest, followed by items of N bytes.
pub(super) fn read_frozen<const N: usize>(
    reader: &mut dyn std::io::Read,
) -> Result<(u128, Vec<[u8; N]>), RestoreError> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes)?;
    let short = || RestoreError::Invalid("shorter than its digest".to_owned());
    let (digest, items) = bytes.split_first_chunk::<16>().ok_or_else(short)?;
    let (items, rest) = items.as_chunks::<N>();
    if !rest.is_empty() {
        return Err(RestoreError::Invalid("ends within an item".to_owned()));
    }
    Ok((u128::from_le_bytes(*digest), items.to_vec()))
}

impl Frozen for Ledger {
    fn write(self: Box<Self>, out: &mut dyn std::io::Write) -> std::io::Result<()> {
        out.write_all(&self.digest.to_le_bytes())?;
        self.entries.iter().try_for_each(|entry| out.write_all(&entry.to_le_bytes()))
    }
}

/// Numbers for a [`Ledger`]. The response must be the command's position in the log, and a command that
/// was answered before another was proposed has the lower position: so the history is linearizable.
#[derive(Clone, Copy, Debug, Default)]
pub struct LedgerWorkload;

impl Workload for LedgerWorkload {
    type Machine = Ledger;

    fn machine(&self) -> Ledger {
        Ledger::default()
    }

    fn command(&self, id: u64, _: &mut Random) -> u64 {
        id
    }

    fn spoil(&self, machine: &mut Ledger) -> bool {
        machine.digest ^= 1 << 77;
        true
    }

    fn check(&self, id: u64, position: u64, response: &u64) -> Result<(), String> {
        if *response == position {
            return Ok(());
        }
        Err(format!(
            "client_answers: command {id} is number {position} in the log and was answered as number {response}"
        ))
    }
}

// ---- registers ----

/// How many registers [`RegisterWorkload`] uses.
const KEYS: u64 = 5;

/// A command on a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterCommand {
    /// The command's number: two commands that do the same have different encodings.
    pub id: u64,
    /// Which register.
    pub key: u64,
    /// The operation.
    pub action: Action,
}

/// Registers that hold numbers, 0 at first.
#[derive(Clone, Debug, Default)]
pub struct Registers {
    values: OrdMap<u64, u64>,
    /// Covers every command, so that one applied twice shows even if it changes no register.
    digest: u128,
}

const READ: u64 = 0;
const WRITE: u64 = 1;
const SWAP: u64 = 2;
const COMPARE_AND_SET: u64 = 3;

impl StateMachine for Registers {
    type Command = RegisterCommand;
    type Response = Answer;
    type View = OrdMap<u64, u64>;

    fn encode(command: &RegisterCommand, out: &mut Vec<u8>) -> Result<(), CommandError> {
        let (kind, first, second) = match command.action {
            Action::Read => (READ, 0, 0),
            Action::Write(new) => (WRITE, new, 0),
            Action::Swap(new) => (SWAP, new, 0),
            Action::CompareAndSet { expected, new } => (COMPARE_AND_SET, new, expected),
        };
        for word in [command.id, command.key, kind, first, second] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        // Different lengths, so that batches and segments end at different entries.
        out.resize(out.len() + (command.id % 7 * 90) as usize, command.id as u8);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<RegisterCommand, CommandError> {
        let bad = |why: &str| CommandError { field: "command".to_owned(), why: why.to_owned() };
        let words = payload.first_chunk::<40>().ok_or_else(|| bad("shorter than 40 bytes"))?;
        let (words, _) = words.as_chunks::<8>();
        let [id, key, kind, new, expected] = *words else {
            return Err(bad("shorter than 40 bytes"));
        };
        let new = u64::from_le_bytes(new);
        let action = match u64::from_le_bytes(kind) {
            READ => Action::Read,
            WRITE => Action::Write(new),
            SWAP => Action::Swap(new),
            COMPARE_AND_SET => Action::CompareAndSet { expected: u64::from_le_bytes(expected), new },
            _ => return Err(bad("of an unknown kind")),
        };
        Ok(RegisterCommand { id: u64::from_le_bytes(id), key: u64::from_le_bytes(key), action })
    }

    fn apply(&mut self, context: &ApplyContext, command: RegisterCommand) -> Answer {
        let value = self.values.get(&command.key).copied().unwrap_or_default();
        let (next, answer) = command.action.apply(value);
        if next != value {
            self.values.insert(command.key, next);
        }
        let mix = u128::from(command.id ^ next.rotate_left(32)) << 64;
        let mix = mix | u128::from(context.seed() ^ command.key);
        self.digest = (self.digest ^ mix).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
        answer
    }

    fn encode_response(answer: &Answer) -> Option<Vec<u8>> {
        let (kind, value) = match *answer {
            Answer::Done => (0, 0),
            Answer::Value(value) => (1, value),
            Answer::Set(set) => (2, u64::from(set)),
        };
        Some([&[kind], value.to_le_bytes().as_slice()].concat())
    }

    fn decode_response(bytes: &[u8]) -> Option<Answer> {
        let (kind, value) = bytes.split_first()?;
        let value = u64::from_le_bytes(value.try_into().ok()?);
        match kind {
            0 => Some(Answer::Done),
            1 => Some(Answer::Value(value)),
            2 => Some(Answer::Set(value == 1)),
            _ => None,
        }
    }

    fn view(&self) -> Arc<OrdMap<u64, u64>> {
        Arc::new(self.values.clone())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        let (digest, pairs) = read_frozen(reader)?;
        self.digest = digest;
        let pairs = pairs.into_iter().map(u128::from_le_bytes);
        self.values = pairs.map(|pair| ((pair >> 64) as u64, pair as u64)).collect();
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.digest
    }
}

impl Frozen for Registers {
    fn write(self: Box<Self>, out: &mut dyn std::io::Write) -> std::io::Result<()> {
        out.write_all(&self.digest.to_le_bytes())?;
        self.values.iter().try_for_each(|(key, value)| {
            let pair = u128::from(*key) << 64 | u128::from(*value);
            out.write_all(&pair.to_le_bytes())
        })
    }
}

/// Reads, writes, swaps and compare-and-sets on a few [`Registers`] by several clients that retry. The
/// history must be linearizable.
#[derive(Clone, Copy, Debug, Default)]
pub struct RegisterWorkload;

impl Workload for RegisterWorkload {
    type Machine = Registers;

    fn machine(&self) -> Registers {
        Registers::default()
    }

    /// Command `id` sets register `id % 5` to `id`, so that each value has one writer. A compare-and-set
    /// expects one of the last ids of its register.
    fn command(&self, id: u64, random: &mut Random) -> RegisterCommand {
        let action = match random.below(100) {
            0..30 => Action::Read,
            30..60 => Action::Write(id),
            60..75 => Action::Swap(id),
            _ => Action::CompareAndSet { expected: id.saturating_sub(KEYS * (1 + random.below(4))), new: id },
        };
        RegisterCommand { id, key: id % KEYS, action }
    }

    fn again(&self, id: u64, command: &RegisterCommand) -> Option<RegisterCommand> {
        Some(RegisterCommand { id, ..*command })
    }

    fn observes(&self, command: &RegisterCommand) -> Option<Observation> {
        Some(Observation { key: command.key, action: command.action })
    }

    fn answers(&self, response: &Answer) -> Answer {
        *response
    }

    fn shows(&self, view: &OrdMap<u64, u64>, key: u64) -> Option<u64> {
        Some(view.get(&key).copied().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXT: ApplyContext = ApplyContext { index: 9, term: 2, time_us: 7 };

    #[test]
    fn commands_come_back_from_their_bytes() {
        let cas = Action::CompareAndSet { expected: 3, new: 5 };
        for action in [Action::Read, Action::Write(4), Action::Swap(u64::MAX), cas] {
            for id in [1, 13, u64::MAX] {
                let command = RegisterCommand { id, key: 2, action };
                let mut bytes = Vec::new();
                Registers::encode(&command, &mut bytes).expect("valid");
                assert_eq!(Registers::decode(&bytes), Ok(command));
                assert!(Registers::decode(&bytes[..39]).is_err());
                bytes[16] = 4;
                assert!(Registers::decode(&bytes).is_err());
            }
        }
    }

    #[test]
    fn registers_come_back_from_a_snapshot() {
        let mut registers = Registers::default();
        for id in 1..40 {
            let action = Action::Write(id << 40);
            registers.apply(&CONTEXT, RegisterCommand { id, key: id % 7, action });
        }
        let mut bytes = Vec::new();
        registers.freeze().write(&mut bytes).expect("to memory");
        let mut restored = Registers::default();
        restored.restore(&mut bytes.as_slice()).expect("valid");
        assert_eq!(restored.view(), registers.view());
        assert_eq!(restored.digest(), registers.digest());
        assert!(restored.restore(&mut &bytes[..15]).is_err());
        assert!(restored.restore(&mut &bytes[..20]).is_err());
        assert_eq!(restored.view(), registers.view());
    }

    #[test]
    fn a_read_applied_twice_changes_the_digest() {
        let mut registers = Registers::default();
        let action = Action::Read;
        let read = RegisterCommand { id: 1, key: 1, action };
        assert_eq!(registers.apply(&CONTEXT, read), Answer::Value(0));
        let once = registers.digest();
        assert_eq!(registers.apply(&CONTEXT, read), Answer::Value(0));
        assert_ne!(registers.digest(), once);
    }
}
