//! A replicated map: a state machine with its own encodings and a digest, on a cluster of one.
use std::error::Error;
use std::io::{Read, Write};
use std::sync::Arc;

use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};
use conveyor_raft::{Cluster, RaftConfig, RaftNode, StateMachine};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// The command type.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    Put(String, String),
    Remove(String),
}

/// The state. The map is persistent, so a clone takes constant time and later commands copy only what they change.
#[derive(Clone, Default)]
pub(crate) struct Map {
    pairs: OrdMap<String, String>,
    /// The sum of the pairs' hashes, which does not depend on the order in which they came.
    digest: u128,
}

impl Map {
    pub(crate) fn put(&mut self, key: String, value: String) -> Option<String> {
        let previous = self.remove(&key);
        self.digest = self.digest.wrapping_add(hash(&key, &value));
        self.pairs.insert(key, value);
        previous
    }

    fn remove(&mut self, key: &str) -> Option<String> {
        let value = self.pairs.remove(key)?;
        self.digest = self.digest.wrapping_sub(hash(key, &value));
        Some(value)
    }
}

/// Unlike `Hash` and `Debug`, this gives the same result with every version of Rust.
fn hash(key: &str, value: &str) -> u128 {
    xxh3_128_with_seed(value.as_bytes(), xxh3_64(key.as_bytes()))
}

impl StateMachine for Map {
    type Command = Command;
    type Response = Option<String>; // The previous value.
    type View = OrdMap<String, String>;

    fn encode(command: &Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        serde_json::to_writer(out, command).map_err(wrong)
    }

    fn decode(payload: &[u8]) -> Result<Command, CommandError> {
        serde_json::from_slice(payload).map_err(wrong)
    }

    fn apply(&mut self, _: &ApplyContext, command: Command) -> Option<String> {
        match command {
            Command::Put(key, value) => self.put(key, value),
            Command::Remove(key) => self.remove(&key),
        }
    }

    fn view(&self) -> Arc<Self::View> {
        Arc::new(self.pairs.clone())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let pairs = serde_json::from_reader(std::io::BufReader::new(reader));
        let pairs: Vec<_> = pairs.map_err(std::io::Error::from)?;
        *self = Self::default();
        for (key, value) in pairs {
            self.put(key, value);
        }
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.digest
    }
}

impl Frozen for Map {
    fn write(self: Box<Self>, out: &mut dyn Write) -> std::io::Result<()> {
        Ok(serde_json::to_writer(out, &Vec::from_iter(&self.pairs))?)
    }
}

fn wrong(error: serde_json::Error) -> CommandError {
    CommandError { field: "command".into(), why: error.to_string() }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let certs = conveyor_raft::quic::certs::generate("kv", &[1], &[])?;
    let cluster = Cluster::single(dir.path(), certs.credentials(1)?);
    let builder = RaftNode::builder(RaftConfig::default());
    let node = builder.start(Map::default(), cluster).await?;
    node.wait_for_leader().await?;
    let put = |value: &str| Command::Put("colour".into(), value.into());
    assert_eq!(node.propose(put("red")).await?, None);
    assert_eq!(node.propose(put("blue")).await?.as_deref(), Some("red"));
    node.propose(Command::Remove("shape".into())).await?;
    println!("{:?} at index {}", node.state().await, node.applied_index());
    node.shutdown().await;
    Ok(())
}
