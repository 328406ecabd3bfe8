//! Serves `Router`. `ProposeStream` and `Watch` have a codec of their own; the generated server can only use prost.

use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, NamedService, ServerStreamingService, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use crate::proto::PROPOSE_STREAM;
use crate::proto::router_server::RouterServer;

use super::service::RouterService;
use crate::grpc::server::call_stream::OutcomeMessages;
use crate::grpc::server::encoded::{EncodedMessages, RawCodec};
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
            PROPOSE_STREAM => Box::pin(async move { Ok(grpc.streaming(ProposeStream(service), request).await) }),
            WATCH => Box::pin(async move { Ok(grpc.server_streaming(Watch(service), request).await) }),
            _ => self.others.call(request),
        }
    }
}

struct ProposeStream(Arc<RouterService>);

impl StreamingService<Bytes> for ProposeStream {
    type Response = Vec<u8>;
    type ResponseStream = OutcomeMessages;
    type Future = Ready<Result<Response<OutcomeMessages>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        ready(self.0.proposals(request))
    }
}

struct Watch(Arc<RouterService>);

impl ServerStreamingService<Bytes> for Watch {
    type Response = Vec<u8>;
    type ResponseStream = EncodedMessages;
    type Future = Pin<Box<dyn Future<Output = Result<Response<EncodedMessages>, Status>> + Send>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let service = Arc::clone(&self.0);
        Box::pin(async move { service.changes(request).await })
    }
}
