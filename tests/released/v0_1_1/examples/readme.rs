use std::{collections::BTreeMap, error::Error, io, sync::Arc};

use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};
use conveyor_raft::{Cluster, Credentials, RaftConfig, RaftNode, StateMachine, quic::Secret};

#[derive(Clone, Default)]
struct Map(Arc<BTreeMap<String, String>>);

impl StateMachine for Map {
    type Command = (String, String); // Key and value.
    type Response = Option<String>; // The previous value.
    type View = BTreeMap<String, String>;

    fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        serde_json::to_writer(out, command).map_err(invalid)
    }
    fn decode(bytes: &[u8]) -> Result<Self::Command, CommandError> {
        serde_json::from_slice(bytes).map_err(invalid)
    }
    fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Option<String> {
        Arc::make_mut(&mut self.0).insert(key, value)
    }
    fn view(&self) -> Arc<Self::View> { self.0.clone() }
    fn freeze(&self) -> Box<dyn Frozen> { Box::new(self.clone()) }
    fn restore(&mut self, from: &mut dyn io::Read) -> Result<(), RestoreError> {
        self.0 = Arc::new(serde_json::from_reader(from).map_err(io::Error::from)?);
        Ok(())
    }
    fn digest(&self) -> u128 { 0 } // With a hash of the state, nodes find a diverged replica.
}

impl Frozen for Map {
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        Ok(serde_json::to_writer(out, &*self.0)?)
    }
}

fn invalid(error: serde_json::Error) -> CommandError {
    CommandError { field: "command".into(), why: error.to_string() }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let credentials = Credentials::from_secret(&Secret::generate()?, "shop", 1)?;
    let node = RaftNode::new(RaftConfig::default(), Map::default(), Cluster::single("data", credentials)).await?;
    node.wait_until_leading().await?;
    let previous = node.propose(("colour".into(), "red".into())).await?;
    println!("was {previous:?}, is {:?}", node.state().await);
    node.shutdown().await;
    Ok(())
}
