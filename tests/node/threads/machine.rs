//! A state machine that remembers every command with the index of its entry, in order.

use std::io::{Read, Write};
use std::sync::Arc;

use conveyor_raft::LogIndex;
use conveyor_raft::state_machine::{
    ApplyContext, Cause, Changes, CommandError, Frozen, RecordVisitor, RestoreError, StateMachine,
};
use imbl::Vector;

/// A command's number, and the index of its entry.
pub(crate) type Record = (u64, LogIndex);

#[derive(Clone, Default)]
pub(crate) struct Ledger(Vector<Record>);

fn number(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}

/// The record that a watcher is told of by this key and value.
pub(crate) fn record(key: &str, value: &[u8]) -> Record {
    let id = key.trim_start_matches('/').parse().expect("a number");
    (id, number(value).expect("an index"))
}

impl StateMachine for Ledger {
    type Command = u64;
    type Response = LogIndex;
    type View = Vector<Record>;

    const TELLS_CHANGES: bool = true;

    fn encode(command: &u64, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend(command.to_le_bytes());
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<u64, CommandError> {
        number(payload).ok_or_else(|| CommandError { field: "command".into(), why: "not 8 bytes".into() })
    }

    fn apply(&mut self, context: &ApplyContext, command: u64) -> LogIndex {
        self.0.push_back((command, context.index));
        context.index
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, command: u64, changes: &mut Changes) -> LogIndex {
        let index = self.apply(context, command);
        changes.put(Cause::Command, format_args!("/{command}"), |out| {
            out.extend(index.to_le_bytes());
        });
        index
    }

    fn scan(view: &Self::View, _: &str, after: Option<&str>, found: &mut RecordVisitor<'_>) {
        let name = |record: &Record| format!("/{}", record.0);
        let mut records = view.iter();
        if let Some(after) = after {
            records.find(|record| name(record) == after);
        }
        for record in records {
            if !found(&name(record), &mut |out| out.extend(record.1.to_le_bytes())) {
                return;
            }
        }
    }

    fn encode_response(response: &LogIndex) -> Option<Vec<u8>> {
        Some(response.to_le_bytes().into())
    }

    fn decode_response(bytes: &[u8]) -> Option<LogIndex> {
        number(bytes)
    }

    fn view(&self) -> Arc<Self::View> {
        Arc::new(self.0.clone())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes)?;
        let numbers = bytes.chunks(8).map(|bytes| number(bytes).expect("whole"));
        let numbers: Vec<_> = numbers.collect();
        self.0 = numbers.chunks(2).map(|two| (two[0], two[1])).collect();
        Ok(())
    }

    fn digest(&self) -> u128 {
        // Commands differ, so the newest record and the length tell states apart well enough.
        let (id, index) = self.0.back().copied().unwrap_or_default();
        (u128::from(id) << 64) + u128::from(index) + self.0.len() as u128
    }
}

impl Frozen for Ledger {
    fn write(self: Box<Self>, out: &mut dyn Write) -> std::io::Result<()> {
        for (id, index) in &self.0 {
            out.write_all(&id.to_le_bytes())?;
            out.write_all(&index.to_le_bytes())?;
        }
        Ok(())
    }
}
