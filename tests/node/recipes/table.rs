// A block of the manual, exactly as it has it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use conveyor_raft::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};
use conveyor_raft::{RaftNode, ReadConsistency, ReadError};

#[derive(Clone, Default)]
struct Table(Arc<Mutex<BTreeMap<String, String>>>);

impl Table {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        // `restore` must work after a panic in `apply`.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn get(&self, node: &RaftNode<Self>, key: &str) -> Result<Option<String>, ReadError> {
        node.read(ReadConsistency::Linearizable).await?;
        Ok(self.lock().get(key).cloned())
    }
}

impl StateMachine for Table {
    type Command = (String, String);
    type Response = ();
    type View = ();

    fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        serde_json::to_writer(out, command).map_err(invalid)
    }

    fn decode(payload: &[u8]) -> Result<Self::Command, CommandError> {
        serde_json::from_slice(payload).map_err(invalid)
    }

    // Without these two, `propose_once` fails if it has to repeat a command, as at a failover.
    fn encode_response(response: &Self::Response) -> Option<Vec<u8>> {
        serde_json::to_vec(response).ok()
    }

    fn decode_response(bytes: &[u8]) -> Option<Self::Response> {
        serde_json::from_slice(bytes).ok()
    }

    fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) {
        self.lock().insert(key, value);
    }

    fn view(&self) -> Arc<()> {
        Arc::new(())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(Encoded(serde_json::to_vec(&*self.lock())))
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), RestoreError> {
        let rows = serde_json::from_reader(reader).map_err(io::Error::from)?;
        *self.lock() = rows;
        Ok(())
    }

    fn digest(&self) -> u128 {
        0 // The nodes do not compare their states.
    }
}

struct Encoded(serde_json::Result<Vec<u8>>);

impl Frozen for Encoded {
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&self.0?)
    }
}

fn invalid(error: serde_json::Error) -> CommandError {
    CommandError { field: "command".into(), why: error.to_string() }
}
