//! Conveyor's control plane and a gRPC service of the host on one port, and a task that follows the host's own
//! pipelines. `router serve` takes the settings of `conveyor-raft serve`, and `router help` lists the other commands.
use conveyor_raft::node::{ReadConsistency, WatchEnded, WatchError, WatchEvent, WatchFrom};
use conveyor_raft::{RaftNode, RouterStateMachine, grpc::Role, server::ServerBuilder};
use tonic::{Request, Response, body::Body, codegen::http, server::Grpc};
use {tonic_prost::ProstCodec, tower::service_fn};

type Answer = http::Response<Body>;

/// Stands in for a server that tonic generates: it answers with the number of a source's partitions.
async fn partitions<E>(node: RaftNode, call: http::Request<Body>) -> Result<Answer, E> {
    let answer = service_fn(|source: Request<String>| async {
        let source = source.into_inner();
        let state = node.state().await;
        let count = state.source_offsets(&source, None).count();
        Ok(Response::new(count as u64))
    });
    Ok(Grpc::new(ProstCodec::default()).unary(answer, call).await)
}

/// Follows the pipelines labelled `conveyor-raft/run-by: host`. A real host starts and stops workers where this prints.
async fn run_pipelines(node: RaftNode) -> Result<(), WatchError> {
    // After a restart, the local state may still have pipelines that were deleted meanwhile.
    while node.read(ReadConsistency::Linearizable).await.is_err() {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }

    let watch_all = || node.watch(["/pipelines/"], WatchFrom::State);
    let mut watch = watch_all()?;
    let mut running = Vec::new();
    loop {
        match watch.next().await {
            Ok(WatchEvent::Progress { .. }) => continue,
            Ok(_) => {}
            Err(WatchEnded::Behind { .. }) => watch = watch_all()?,
            Err(WatchEnded::Stopped { .. }) => return Ok(()),
        }

        let state = node.state().await;
        let all = state.pipelines.values().filter_map(|pipeline| pipeline.description());
        let own = Vec::from_iter(all.filter(|config| config.enabled && config.is_run_by_host()));
        if own != running {
            running = own;
            let ids = Vec::from_iter(running.iter().map(|config| &config.id));
            println!("running {ids:?}");
        }
    }
}

pub(crate) fn router() -> ServerBuilder<RouterStateMachine> {
    let server = ServerBuilder::router().task(|node, stop| async move {
        let ended = stop.until_requested(run_pipelines(node)).await;
        Ok(ended.unwrap_or(Ok(()))?)
    });
    server.services(|edge, node| {
        let node = node.clone();
        let sources = service_fn(move |call| partitions(node.clone(), call));
        edge.add_service("example.Sources", Role::Reader, sources)
    })
}

fn main() -> std::process::ExitCode {
    router().run()
}
