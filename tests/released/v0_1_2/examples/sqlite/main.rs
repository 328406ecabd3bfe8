//! A replicated SQL database. `docs/state-machines.md` shows how to run it.
mod store;

use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::grpc::{self, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status, UnixSocket};
use conveyor_raft::{Cluster, Credentials, OnDisk, RaftConfig, RaftNode, ReadConsistency, Secret};
use conveyor_raft::{backup::verify_file, node::recover::NewCluster, snapshot::SnapshotOptions};
use store::{Result, Sqlite, query};

/// Nodes 1 to 3 found the cluster, and later ones join it. With a backup, the node starts a new cluster.
async fn serve(name: &str, node_id: u64, backup: Option<&&str>) -> Result<()> {
    let dir = std::path::PathBuf::from(format!("{name}-{node_id}"));
    std::fs::create_dir_all(&dir)?;
    let (log, backups) = (dir.join("log"), dir.join("backups"));
    let credentials = Credentials::from_secret(&Secret::load("secret")?, name, node_id)?;
    let address = |id| format!("127.0.0.1:{}", 17100 + id);
    let mut options = EdgeOptions::new(EdgeSecurity::PlainUnix {
        role: Role::Operator,
    });
    options.backup = Some(grpc::BackupOptions::new(&backups));
    let empty = move || OnDisk::scratch(&backups, Sqlite::open);
    if let Some(file) = backup {
        let mut new = NewCluster::new(credentials.cluster(), node_id);
        new.peer_address = Some(address(node_id));
        verify_file(file.as_ref(), empty()?, Default::default())?.found(&log, &new)?;
    }
    let (listen, founders) = (
        address(node_id).parse()?,
        (1..=3).map(|id| (id, address(id))),
    );
    let cluster = match node_id {
        1..=3 => Cluster::new(log, credentials, listen, founders),
        _ => Cluster::joining(log, credentials, listen, founders),
    };
    let cluster = cluster.client_endpoint(format!("unix:{name}-{node_id}.sock"));
    let (mut config, mut syncs) = (RaftConfig::default(), SnapshotOptions::default());
    (config.node_id, syncs.every_entries) = (node_id, 1_000);
    let builder = RaftNode::builder(config).snapshots(syncs).auto_join(true);
    let store = OnDisk::new(Sqlite::open(&dir)?)?;
    let node = builder.start(store, cluster).await?;
    let socket = UnixSocket::bind(format!("{name}-{node_id}.sock"))?;
    let edge =
        EdgeBuilder::new(options).serve_machine(node.clone(), socket, empty, |view, sql| {
            let rows = query(view, &String::from_utf8_lossy(sql)).map(String::into_bytes);
            rows.map_err(|error| Status::invalid_argument(error.to_string()))
        })?;
    tokio::signal::ctrl_c().await?;
    edge.shutdown().await;
    node.shutdown().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let sockets = |name| (1..=3).map(move |id| format!("unix:{name}-{id}.sock"));
    let client = |name| Client::new(ClientOptions::new(sockets(name), None));
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [name, "node", id, ref backup @ ..] => serve(name, id.parse()?, backup.first()).await?,
        [name, "write", sql] => {
            let (client, sql) = (client(name)?, sql.into());
            client.propose_to::<OnDisk<Sqlite>>(&sql).await??;
        }
        [name, "read", sql] => {
            let rows = client(name)?.query(sql, ReadConsistency::default()).await?;
            print!("{}", String::from_utf8(rows.answer)?);
        }
        _ => println!("usage: sqlite CLUSTER (node ID [BACKUP] | write SQL | read SQL)"),
    }
    Ok(())
}
