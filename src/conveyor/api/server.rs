//! Serves `Router`. `ProposeStream` and `Watch` have a codec of their own; the generated server can only use prost.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, NamedService};
use tower::service_fn;

use crate::proto::PROPOSE_STREAM;
use crate::proto::router_server::RouterServer;

use super::service::RouterService;
use crate::grpc::server::encoded::RawCodec;
use crate::grpc::server::requests::accepting;

type Generated = RouterServer<RouterService>;

const WATCH: &str = "/conveyor.raft.v1.Router/Watch";

#[derive(Clone)]
pub(crate) struct RouterWithCodec {
    service: Arc<RouterService>,
    others: Generated,
    max_message: usize,
}

impl RouterWithCodec {
    /// `max_message`: largest request message, bytes.
    pub(crate) fn new(service: Arc<RouterService>, max_message: usize) -> Self {
        let others = Generated::from_arc(Arc::clone(&service));
        Self { service, others: accepting!(others, max_message), max_message }
    }
}

impl NamedService for RouterWithCodec {
    const NAME: &'static str = Generated::NAME;
}

impl Service<http::Request<Body>> for RouterWithCodec {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, !>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = Arc::clone(&self.service);
        let mut grpc = accepting!(Grpc::new(RawCodec), self.max_message);
        match request.uri().path() {
            PROPOSE_STREAM => {
                let method = service_fn(move |request| ready(service.proposals(request)));
                Box::pin(async move { Ok(grpc.streaming(method, request).await) })
            }
            WATCH => {
                let method = service_fn(move |request| Arc::clone(&service).changes(request));
                Box::pin(async move { Ok(grpc.server_streaming(method, request).await) })
            }
            _ => self.others.call(request),
        }
    }
}
