//! A job queue with an HTTP API at every node, whose leader does the jobs. `cargo run --example jobs dev` runs three
//! nodes. Node 1 has its API at 127.0.0.1:8080, node 2 at port 8081, and so on, unless `JOBS_LISTEN` has another
//! address. `queue.rs` has the state machine and the handlers.
pub(crate) mod queue;

use conveyor_raft::server::{ServerBuilder, StopSignal, TaskError};
use hyper::{server::conn::http1, service::service_fn};
use queue::{Jobs, Node};
use tokio::net::{TcpListener, TcpStream};

/// A task: serves the API with this node, and lets running calls end before the node closes.
async fn serve_http(node: Node, stop: StopSignal) -> Result<(), TaskError> {
    let address =
        std::env::var("JOBS_LISTEN").unwrap_or_else(|_| format!("127.0.0.1:{}", node.id().saturating_add(8079)));
    let listener = TcpListener::bind(address).await?;
    let mut connections = tokio::task::JoinSet::new();
    while let Some(accepted) = stop.until_requested(listener.accept()).await {
        connections.spawn(serve_connection(accepted?.0, node.clone(), stop.clone()));
        while connections.try_join_next().is_some() {}
    }
    drop(listener);
    connections.join_all().await;
    Ok(())
}

async fn serve_connection(stream: TcpStream, node: Node, stop: StopSignal) {
    let stream = hyper_util::rt::TokioIo::new(stream);
    let api = service_fn(|request| queue::answer(node.clone(), request));
    let mut connection = std::pin::pin!(http1::Builder::new().serve_connection(stream, api));
    if stop.until_requested(&mut connection).await.is_none() {
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}

/// A task: does the jobs whenever this node leads.
async fn lead(node: Node, stop: StopSignal) -> Result<(), TaskError> {
    while let Some(leadership) = stop.until_requested(node.wait_until_leading()).await {
        let leadership = leadership?;
        let work = stop.until_requested(queue::work(&node));
        tokio::select! { () = leadership.ended() => {}, _ = work => {} }
    }
    Ok(())
}

pub(crate) fn server() -> ServerBuilder<Jobs> {
    let server = ServerBuilder::new(Jobs::default).authorize(queue::authorize);
    server.task(serve_http).task(lead)
}

fn main() -> std::process::ExitCode {
    server().all_commands(env!("CARGO_PKG_VERSION")).run()
}
