//! A transport for openraft as deployments have it: tonic with TLS. Appends are a stream in both directions, as in
//! openraft's own gRPC example.

use std::io;
use std::marker::PhantomData;

use bytes::{Buf, BufMut};
use futures_util::{Stream, StreamExt, TryFutureExt, TryStreamExt};
use hyper_util::rt::TokioIo;
use openraft::raft::AppendEntriesRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::{self, uri::PathAndQuery};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Server, ServerTlsConfig};
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

use crate::openraft_network::{Answer, Answers, Appended, Ask, Node, Route, Transport, answer, unreachable};
use crate::openraft_store::Types;
use crate::postcard_io;

const ASK: &str = "/raft.Raft/Ask";
const APPEND: &str = "/raft.Raft/Append";
/// HTTP/2's default windows would limit a long link, and its default frames of 16 KiB cost more system calls.
const WINDOW: u32 = 16 << 20;
const FRAME: u32 = 1 << 20;

/// Sends `S` and receives `R`. Unlike protobuf, it needs no second type to copy each message into.
struct Postcard<S, R>(PhantomData<fn(S) -> R>);

impl<S, R> Codec for Postcard<S, R>
where
    S: Serialize + Send + 'static,
    R: DeserializeOwned + Send + 'static,
{
    type Encode = S;
    type Decode = R;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self(PhantomData)
    }

    fn decoder(&mut self) -> Self {
        Self(PhantomData)
    }
}

fn failed(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

impl<S: Serialize, R> Encoder for Postcard<S, R> {
    type Item = S;
    type Error = Status;

    fn encode(&mut self, item: S, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        postcard_io::write(&item, to.writer()).map_err(failed)
    }
}

impl<S, R: DeserializeOwned> Decoder for Postcard<S, R> {
    type Item = R;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<R>, Status> {
        let message = from.copy_to_bytes(from.remaining());
        postcard::from_bytes(&message).map(Some).map_err(failed)
    }
}

pub(crate) struct Client(tonic::client::Grpc<Channel>);

impl Client {
    pub(crate) fn new(route: Route, tls: ClientTlsConfig) -> Self {
        let endpoint = Endpoint::from_shared(format!("https://{}", route.to));
        let endpoint = endpoint.and_then(|endpoint| endpoint.tls_config(tls));
        let connect = service_fn(move |_| route.clone().connect().map_ok(TokioIo::new));
        let channel = endpoint.expect("valid settings").connect_with_connector_lazy(connect);
        Self(tonic::client::Grpc::new(channel))
    }
}

impl Transport for Client {
    async fn ask(&mut self, ask: Ask) -> io::Result<Answer> {
        self.0.ready().await.map_err(io::Error::other)?;
        let path = PathAndQuery::from_static(ASK);
        let answer = self.0.unary(Request::new(ask), path, Postcard(PhantomData));
        Ok(answer.await.map_err(io::Error::other)?.into_inner())
    }

    async fn append(
        &mut self,
        row: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> io::Result<Answers<'_>> {
        self.0.ready().await.map_err(io::Error::other)?;
        let path = PathAndQuery::from_static(APPEND);
        let answers = self.0.streaming(Request::new(row), path, Postcard(PhantomData));
        let answers = answers.await.map_err(io::Error::other)?.into_inner();
        let answers = answers.map_ok(|appended: Appended| appended.map_err(Into::into));
        Ok(Box::pin(answers.map_err(|status| unreachable(io::Error::other(status)).into())))
    }
}

async fn call(node: Node, request: http::Request<Body>) -> Result<http::Response<Body>, !> {
    if request.uri().path() == ASK {
        let ask = service_fn(|ask: Request<Ask>| {
            let answer = answer(&node, ask.into_inner());
            answer.map_ok(Response::new).map_err(failed)
        });
        let mut grpc = tonic::server::Grpc::new(Postcard(PhantomData)).max_decoding_message_size(usize::MAX);
        return Ok(grpc.unary(ask, request).await);
    }
    let append = service_fn(|row: Request<Streaming<AppendEntriesRequest<Types>>>| {
        let row = row.into_inner().filter_map(async |request| request.ok());
        let answers = node.stream_append(row).map_ok(|appended| -> Appended { appended.map_err(Into::into) });
        std::future::ready(Ok(Response::new(answers.map_err(failed))))
    });
    let mut grpc = tonic::server::Grpc::new(Postcard(PhantomData)).max_decoding_message_size(usize::MAX);
    Ok(grpc.streaming(append, request).await)
}

/// Answers all connections, for as long as the runtime is there.
pub(crate) async fn serve(listener: TcpListener, node: Node, tls: ServerTlsConfig) {
    let server = Server::builder().tls_config(tls).expect("valid settings");
    let served = server
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .max_frame_size(FRAME)
        .serve_with_incoming(
            service_fn(move |request| call(node.clone(), request)),
            TcpIncoming::from(listener).with_nodelay(Some(true)),
        );
    served.await.expect("the server runs");
}
