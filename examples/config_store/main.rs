//! A configuration store with compare-and-set and watches. `examples/config_store/README.md` shows how to run it.
use std::{collections::BTreeMap, ops::Bound, process::ExitCode};

use conveyor_raft::state_machine::{Cause, Changes, RecordVisitor, encode_value};
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine, server::ServerBuilder};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Store(BTreeMap<String, Setting>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Setting {
    pub(crate) value: String,
    pub(crate) version: u64, // The index of the command that wrote the value.
}

/// With `if_version`, a command takes effect only if the key has that version. A missing key has version 0.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Set { key: String, value: String, if_version: Option<u64> },
    Delete { key: String, if_version: Option<u64> },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Done { version: u64 },
    Conflict { version: u64 },
    KeyNeedsLeadingSlash,
}

impl SerdeStateMachine for Store {
    type Command = Command;
    type Response = Outcome;

    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, context: &ApplyContext, command: Command) -> Outcome {
        self.apply_and_tell(context, command, &mut Changes::disabled())
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, command: Command, changes: &mut Changes) -> Outcome {
        let (Command::Set { key, if_version, .. } | Command::Delete { key, if_version }) = &command;
        if !key.starts_with('/') {
            return Outcome::KeyNeedsLeadingSlash; // A watcher would never see such a key.
        }
        let version = self.0.get(key).map_or(0, |setting| setting.version);
        if if_version.is_some_and(|expected| expected != version) {
            return Outcome::Conflict { version };
        }

        let version = context.index;
        match command {
            Command::Set { key, value, .. } => {
                let setting = Setting { value, version };
                changes.put(Cause::Command, &key, encode_value(&setting));
                self.0.insert(key, setting);
            }
            Command::Delete { key, .. } => {
                if self.0.remove(&key).is_some() {
                    changes.delete(Cause::Command, &key);
                }
            }
        }
        Outcome::Done { version }
    }

    fn scan(&self, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        let from = after.map_or(Bound::Included(prefix), Bound::Excluded);
        for (key, setting) in self.0.range::<str, _>((from, Bound::Unbounded)) {
            if !key.starts_with(prefix) || !visit(key, &mut encode_value(setting)) {
                break;
            }
        }
    }
}

fn main() -> ExitCode {
    ServerBuilder::new(InMemory::<Store>::default)
        .typed_queries(|store, key: String| Ok(store.0.get(&key).cloned()))
        .serve_watches()
        .run()
}
