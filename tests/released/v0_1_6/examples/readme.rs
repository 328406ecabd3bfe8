use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
use conveyor_raft::{Cluster, Credentials, RaftConfig, RaftNode, Secret, wal::LogOptions};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Map(std::collections::BTreeMap<String, String>);

impl SerdeStateMachine for Map {
    type Command = (String, String); // Key and value.
    type Response = Option<String>; // The previous value.

    fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Option<String> {
        self.0.insert(key, value)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = Cluster::single("data", Credentials::from_secret(&Secret::generate()?, "shop", 1)?);
    let log = LogOptions { allow_unsupported_fs: true, ..Default::default() }; // Only for a trial; see Limits.
    let node = RaftNode::builder(RaftConfig::default()).log(log).start(InMemory::new(Map::default()), cluster).await?;
    let previous = node.propose_once(("colour".into(), "red".into())).await?;
    println!("was {previous:?}, is {:?}", node.state().await.0);
    node.shutdown().await;
    Ok(())
}
