//! Writes a directory and a backup with commands that only a feature level with large commands allows.
//!
//! `make` builds this as an example of that release, and runs it beside the release's program.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conveyor_raft::grpc::{BackupOptions, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket};
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{
    ApplyContext, Cluster, Credentials, InMemory, InSession, ProposeOptions, RaftConfig, RaftNode, SerdeStateMachine,
};
use serde::{Deserialize, Serialize};

type Done<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;
type Node = RaftNode<InMemory<Texts>>;

/// The commands of the session. The snapshot holds the first, and only the log holds the second.
pub(crate) const COMMANDS: usize = 2;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Texts(pub(crate) Vec<String>);

impl SerdeStateMachine for Texts {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, _: &ApplyContext, text: String) -> usize {
        self.0.push(text);
        self.0.len()
    }
}

/// Command `seq`, counted from 1. It has 5 MiB.
pub(crate) fn command(seq: usize) -> String {
    format!("{seq:>7}\n").repeat((5 << 20) / 8)
}

/// Starts the only member of a cluster, with its log in `dir`.
pub(crate) async fn start(dir: &Path, credentials: Credentials) -> Done<Node> {
    let log =
        LogOptions { segment_bytes: 33 << 20, pool_segments: 0, allow_unsupported_fs: true, ..LogOptions::default() };
    let cluster = Cluster::single(dir, credentials);
    let builder = RaftNode::builder(RaftConfig::default()).log(log);
    let builder = builder.large_commands(true);
    let node = builder.start(InMemory::default(), cluster).await?;
    node.wait_until_leading().await?;
    Ok(node)
}

/// Sends command `seq` of the session.
pub(crate) async fn send(node: &Node, session: u64, seq: usize) -> Done<usize> {
    let at = InSession { session, seq: seq as u64, floor: 1 };
    let options = ProposeOptions::default();
    Ok(node.propose_in(at, command(seq), options).await?)
}

fn serve_backups(node: Node, dir: &Path) -> Done<impl Sized> {
    let role = Role::Operator;
    let mut options = EdgeOptions::new(EdgeSecurity::PlainUnix { role });
    options.backup = Some(BackupOptions::new(dir.join("backups")));
    let socket = UnixSocket::bind("large.sock")?;
    let empty = || Ok(InMemory::default());
    Ok(EdgeBuilder::new(options).serve_machine(node, socket, empty, |_, _| Ok(Vec::new()))?)
}

/// Leaves the log of a node that was killed, the backup `large`, and in `session` the id of its open session.
async fn write(dir: &Path) -> Done {
    fs::create_dir_all(dir)?;
    let node = start(&dir.join("log"), crate::write_store::credentials()?).await?;
    while node.status().feature_level < 4 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let session = node.open_session(ProposeOptions::default()).await?;
    send(&node, session, 1).await?;
    node.take_snapshot(Duration::from_secs(30)).await?;
    send(&node, session, COMMANDS).await?;
    let _edge = serve_backups(node, dir)?;
    let create = "backup create large --compression zstd --endpoint unix:large.sock";
    let mut program = Command::new("./conveyor-raft");
    if !program.args(create.split(' ')).status()?.success() {
        return Err("the backup has failed".into());
    }
    fs::write(dir.join("session"), session.to_string())?;
    std::process::abort()
}

#[tokio::main]
async fn main() -> Done {
    let dir = std::env::args().nth(1).ok_or("the directory is missing")?;
    write(Path::new(&dir)).await
}
