//! Conveyor's control plane and a gRPC service of the host on one port, and a task that follows the host's own
//! pipelines. `router serve` takes the settings of `conveyor-raft serve`, and `router help` lists the other commands.
use conveyor_raft::node::{WatchEnded, WatchError, WatchEvent, WatchFrom};
use conveyor_raft::{RaftNode, RouterStateMachine, grpc::Role, server::ServerBuilder};
use tonic::{Request, Response, body::Body, codegen::http, server::Grpc};
use tower::service_fn;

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

/// Follows the pipelines with the label `conveyor-raft/run-by: host`, at each node. A real host starts and stops its
/// workers where this one prints.
async fn run_pipelines(node: RaftNode) -> Result<(), WatchError> {
    let watch_all = || node.watch(["/pipelines/"], WatchFrom::State);
    let (mut watch, mut running) = (watch_all()?, Vec::new());
    loop {
        match watch.next().await {
            Ok(WatchEvent::Progress { .. }) => continue,
            Ok(_) => {}
            Err(WatchEnded::Behind { .. }) => watch = watch_all()?,
            Err(WatchEnded::Stopped { .. }) => return Ok(()),
        }
        let state = node.state().await;
        let all = state.pipelines.values().filter_map(|it| it.description());
        let own = Vec::from_iter(all.filter(|it| it.enabled && it.is_run_by_host()));
        if own != running {
            running = own;
            let ids = Vec::from_iter(running.iter().map(|it| &it.id));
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
        let sources = service_fn(move |call| {
            let answer = partitions(node.clone(), call);
            async { Ok(answer.await) }
        });
        edge.add_service("example.Sources", Role::Reader, sources)
    })
}

fn main() -> std::process::ExitCode {
    router().run()
}
