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

use conveyor_raft::snapshot::SnapshotOptions;

async fn start(node_id: u64) -> Result<RaftNode<Map>, Box<dyn Error>> {
    let addresses = ["127.0.0.1:17001", "127.0.0.1:17002", "127.0.0.1:17003"]; // UDP
    let listen = addresses[node_id as usize - 1].parse()?;
    let members = (1..).zip(addresses.map(String::from));
    let credentials = Credentials::from_secret(&Secret::load("secret")?, "shop", node_id)?;
    let cluster = Cluster::new(format!("data-{node_id}"), credentials, listen, members);
    let builder = RaftNode::builder(RaftConfig { node_id, ..Default::default() })
        .snapshots(SnapshotOptions { every_entries: 50_000, ..Default::default() });
    Ok(builder.start(Map::default(), cluster).await?)
}
use conveyor_raft::{Certainty, ProposeOptions, ReadConsistency};

async fn greet(node: &RaftNode<Map>) {
    let command = (format!("node-{}", node.id()), "hello".into());
    match node.propose_with(command, ProposeOptions { forward: true, ..Default::default() }).await {
        Ok(previous) => println!("durable on a majority; it was {previous:?}"),
        Err(error) if error.certainty() == Certainty::NotApplied => println!("safe to repeat: {error}"),
        // Within a session (`RaftNode::open_session`), repeating is always safe.
        Err(error) => println!("it may take effect: {error}"),
    }
    println!("{:?}", node.read(ReadConsistency::Linearizable).await.map(|now| now.view.clone()));
}
use conveyor_raft::grpc::{BackupOptions, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket};

fn serve(node: RaftNode<Map>) -> Result<Edge, Box<dyn Error>> {
    let mut options = EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Operator });
    options.backup = Some(BackupOptions::new("backups"));
    let socket = UnixSocket::bind(format!("node-{}.sock", node.id()))?;
    let empty = || Ok(Map::default()); // Backups are checked in it.
    Ok(EdgeBuilder::new(options).serve_machine(node, socket, empty, |map, key| {
        Ok(map.get(&*String::from_utf8_lossy(key)).cloned().unwrap_or_default().into_bytes())
    })?)
}
#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt::init();
    let node = start(std::env::args().nth(1).ok_or("give a node id")?.parse()?).await?;
    node.wait_for_leader().await?;
    greet(&node).await;
    let _edge = serve(node.clone())?;
    tokio::signal::ctrl_c().await?;
    node.shutdown().await;
    Ok(())
}
