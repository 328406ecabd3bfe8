//! Conveyor's control plane and a gRPC service of the host on one port. `router serve` takes the settings of
//! `conveyor-raft serve`, and `router help` lists the other commands.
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

pub(crate) fn router() -> ServerBuilder<RouterStateMachine> {
    ServerBuilder::router().services(|edge, node| {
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
