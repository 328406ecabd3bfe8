//! Conveyor's control plane and a gRPC service of the host on one port. `docs/moving.md` shows how to run it.
use std::{error::Error, path::Path};

use conveyor_raft::grpc::{self, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role};
use conveyor_raft::{Cluster, Credentials, RaftConfig, RaftNode, RouterStateMachine, Secret};
use tokio::signal::unix::{SignalKind, signal};
use tonic::{Request, Response, body::Body, codegen::http, server::Grpc};
use tower::service_fn;

const USAGE: &str = "usage: router SECRET_FILE DIR NODE_ID CLIENT_ADDRESS PEER_ADDRESS...";

/// Stands in for a server that tonic generates: it answers with the number of a source's partitions.
async fn partitions(node: RaftNode, call: http::Request<Body>) -> http::Response<Body> {
    let answer = service_fn(|source: Request<String>| async {
        let (source, state) = (source.into_inner(), node.state().await);
        let count = state.source_offsets(&source, None).count();
        Ok(Response::new(count as u64))
    });
    let codec = tonic_prost::ProstCodec::default();
    Grpc::new(codec).unary(answer, call).await
}

/// Starts a node. The peer addresses are those of all nodes, in the order of their ids from 1.
pub(crate) async fn start(args: &[String]) -> Result<(RaftNode, Edge), Box<dyn Error>> {
    let [secret, dir, id, address, peers @ ..] = args else {
        return Err(USAGE.into());
    };
    let (dir, id, mut config) = (Path::new(dir), id.parse()?, RaftConfig::default());
    config.node_id = id;
    let peers = (1..).zip(peers.iter().cloned());
    let (_, own) = peers.clone().find(|peer| peer.0 == id).ok_or(USAGE)?;
    let credentials = Credentials::from_secret(&Secret::load(secret)?, "router", id)?;
    let listener = tokio::net::TcpListener::bind(address).await?;
    std::fs::create_dir_all(dir)?;
    let cluster = match peers.clone().count() {
        1 => Cluster::single(dir.join("log"), credentials),
        _ => Cluster::new(dir.join("log"), credentials, own.parse()?, peers),
    };
    let cluster = cluster.client_endpoint(format!("http://{}", listener.local_addr()?));
    let log = conveyor_raft::wal::LogOptions {
        allow_unsupported_fs: true, // For a trial in a container. Leave it out for real data.
        ..Default::default()
    };
    let builder = RaftNode::builder(config).log(log);
    let node = builder.start(RouterStateMachine::new(), cluster).await?;

    let handle = node.clone();
    let sources = service_fn(move |call| {
        let answer = partitions(handle.clone(), call);
        async { Ok(answer.await) }
    });
    // Conveyor's programs have no TLS, so every caller of the port is a writer. Operators use the socket.
    let mut options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
    options.backup = Some(grpc::BackupOptions::new(dir.join("backups")));
    let edge = EdgeBuilder::new(options)
        .plaintext_anywhere(true)
        .operator_socket(Some(grpc::UnixSocket::bind(dir.join("operator.sock"))?))
        .add_service("example.Sources", Role::Reader, sources)
        .serve(node.clone(), listener)?;
    Ok((node, edge))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    if args.is_empty() {
        println!("{USAGE}");
        return Ok(());
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let (node, edge) = start(&args).await?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    edge.shutdown().await;
    node.shutdown().await;
    Ok(())
}
