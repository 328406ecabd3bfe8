//! Writes the log and a snapshot of a state that the serde adapter encodes, with every shape of serde's data model.
//!
//! `make` builds this as an example of that release.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use conveyor_raft::state_machine::Changes;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{
    ApplyContext, Cluster, InMemory, InSession, ProposeOptions, RaftConfig, RaftNode, SerdeStateMachine, StateMachine,
};
use serde::{Deserialize, Serialize};

type Done<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;
type Node = RaftNode<InMemory<Shapes>>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Shape {
    Unit,
    Text(String),
    Numbers(i8, u64, i128, f64),
    // An address has another form if the encoder does not call itself human-readable.
    Fields { at: Ipv4Addr, flag: Option<bool> },
    Map(BTreeMap<(u8, char), Vec<u8>>),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Shapes {
    pub(crate) all: Vec<Shape>,
    pub(crate) upgrades: Vec<u16>,
}

impl SerdeStateMachine for Shapes {
    type Command = Shape;
    type Response = usize;

    const VERSIONS: RangeInclusive<u16> = 1..=2;

    fn upgrade(&mut self, _: &ApplyContext, version: u16, _: &mut Changes) {
        self.upgrades.push(version);
    }

    fn apply(&mut self, _: &ApplyContext, shape: Shape) -> usize {
        self.all.push(shape);
        self.all.len()
    }

    fn digest(&self) -> u128 {
        u128::MAX - self.all.len() as u128
    }
}

/// The commands of the session. The snapshot holds the first half, and only the log holds the second.
pub(crate) fn commands() -> Vec<Shape> {
    let half = [
        Shape::Unit,
        Shape::Text("größer".to_owned()),
        Shape::Numbers(-1, u64::MAX, i128::MIN, 0.1),
        Shape::Fields { at: Ipv4Addr::LOCALHOST, flag: None },
        Shape::Map([((1, 'é'), vec![0, 200])].into()),
    ];
    [half.clone(), half].concat()
}

/// The bytes of the commands, of a state and of its digest, which nodes of all releases exchange.
pub(crate) fn encoded(state: &Shapes) -> Done<Vec<u8>> {
    let machine = InMemory::new(state.clone());
    let mut bytes = machine.digest().to_le_bytes().to_vec();
    for command in commands() {
        InMemory::<Shapes>::encode(&command, &mut bytes)?;
    }
    machine.freeze().write(&mut bytes)?;
    Ok(bytes)
}

/// Starts the only member of a cluster, with its log in `dir`.
pub(crate) async fn start(dir: &Path) -> Done<Node> {
    let log =
        LogOptions { segment_bytes: 8 << 20, pool_segments: 0, allow_unsupported_fs: true, ..LogOptions::default() };
    let cluster = Cluster::single(dir.join("log"), crate::write_store::credentials()?);
    let builder = RaftNode::builder(RaftConfig::default()).log(log);
    let node = builder.start(InMemory::default(), cluster).await?;
    node.wait_until_leading().await?;
    Ok(node)
}

/// Sends command `seq` of the session, counted from 1.
pub(crate) async fn send(node: &Node, session: u64, seq: usize) -> Done<usize> {
    let at = InSession { session, seq: seq as u64, floor: 1 };
    let (command, options) = (commands().swap_remove(seq - 1), ProposeOptions::default());
    Ok(node.propose_in(at, command, options).await?)
}

/// Leaves the log of a node that was killed, the file `encoded`, and in `session` the id of its open session.
async fn write(dir: &Path) -> Done {
    fs::create_dir_all(dir)?;
    let node = start(dir).await?;
    while node.state().await.upgrades.is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let session = node.open_session(ProposeOptions::default()).await?;
    for seq in 1..=commands().len() {
        send(&node, session, seq).await?;
        if seq == commands().len() / 2 {
            node.take_snapshot(Duration::from_secs(30)).await?;
        }
    }
    fs::write(dir.join("encoded"), encoded(&*node.state().await)?)?;
    fs::write(dir.join("session"), session.to_string())?;
    std::process::abort()
}

#[tokio::main]
async fn main() -> Done {
    let dir = std::env::args().nth(1).ok_or("the directory is missing")?;
    write(Path::new(&dir)).await
}
