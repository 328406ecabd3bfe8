//! What the sides share whose nodes are processes and whose clients call them by gRPC.

use std::net::{SocketAddr, TcpListener};
use std::process::Child;
use std::time::Duration;

use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Error};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

/// Connections that the clients share.
const CONNECTIONS: usize = 16;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A process that ends with this value.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// TCP addresses that were free a moment ago; held until the last is found, so that they differ.
pub(crate) fn free_addresses(count: usize) -> Vec<SocketAddr> {
    let bind = |_| TcpListener::bind(("127.0.0.1", 0)).expect("a TCP port");
    let held: Vec<TcpListener> = (0..count).map(bind).collect();
    let address = |it: &TcpListener| it.local_addr().expect("its address");
    held.iter().map(address).collect()
}

/// A connection without TLS.
pub(crate) struct Client(Channel);

impl Client {
    pub(crate) async fn connect(url: &str) -> Result<Self, Error> {
        let endpoint = Channel::from_shared(url.to_owned()).expect("a URL");
        Ok(Self(endpoint.tcp_nodelay(true).connect().await?))
    }

    /// The connections that the clients share.
    pub(crate) async fn pool(leader: &str) -> Vec<Self> {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            connections.push(Self::connect(leader).await.expect("the leader listens"));
        }
        connections
    }

    pub(crate) async fn call<A, B>(&self, path: &'static str, request: A) -> Result<B, Status>
    where
        A: prost::Message + 'static,
        B: prost::Message + Default + 'static,
    {
        let mut grpc = Grpc::new(self.0.clone());
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let (path, codec) = (
            PathAndQuery::from_static(path),
            ProstCodec::<A, B>::default(),
        );
        let answer = grpc.unary(Request::new(request), path, codec).await?;
        Ok(answer.into_inner())
    }
}
