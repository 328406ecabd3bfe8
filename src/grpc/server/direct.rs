//! The fast path of the frequent calls: from the HTTP/2 stream straight to the method of the service.
//!
//! A direct call has no task and no layers, and a timer only if its caller sets a deadline. It takes only the usual
//! form of a request, which is one small uncompressed message that can be decoded. Anything else goes to tonic with the
//! bytes that were read, so both ways have the same handlers and the same errors.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use h2::RecvStream;
use h2::server::SendResponse;
use prost::Message;
use rustc_hash::FxHashMap;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{self, HeaderMap, HeaderName, HeaderValue};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::{Code, Request, Response, Status};

use super::accept::ConnectInfo;
use super::metrics::{CallMetrics, MethodEntry};
use super::routed::{OfConnection, RoutedCalls};
use crate::grpc::deadline;
use crate::grpc::identity::Role;
use crate::grpc::refusal_size::bound_status;
use crate::node::within;

/// The flag of compression and the length, which come before each message.
const PREFIX: usize = 5;
/// The largest message of a direct call. It fits one HTTP/2 frame.
const MAX_MESSAGE: usize = (16 << 10) - PREFIX;
/// How long the message may follow its headers. Tonic waits for slower clients, until their deadline.
const MESSAGE_TIMEOUT: Duration = Duration::from_millis(20);

static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// A call of a service's method, as `async_trait` returns it.
pub(crate) type Handled<'a, A> = Pin<Box<dyn Future<Output = Result<Response<A>, Status>> + Send + 'a>>;

/// The response of a call, whose message is encoded with its prefix.
type Answer<'a> = Handled<'a, Bytes>;

/// A method of a service, without the types of its messages.
trait Handler: Send + Sync {
    /// Begins a call and takes the headers, unless the message cannot be decoded.
    fn begin(&self, headers: &mut HeaderMap, info: &ConnectInfo, message: &[u8]) -> Option<Answer<'_>>;
}

struct Unary<S, Q, A> {
    service: Arc<S>,
    method: fn(&S, Request<Q>) -> Handled<'_, A>,
}

impl<S: Send + Sync, Q: Message + Default, A: Message> Handler for Unary<S, Q, A> {
    fn begin(&self, headers: &mut HeaderMap, info: &ConnectInfo, message: &[u8]) -> Option<Answer<'_>> {
        let mut request = Request::new(Q::decode(message).ok()?);
        *request.metadata_mut() = MetadataMap::from_headers(std::mem::take(headers));
        request.extensions_mut().insert(info.clone());
        let handled = (self.method)(&self.service, request);
        Some(Box::pin(async {
            let response = handled.await?;
            let encoded = encode(response.get_ref())?;
            Ok(response.map(|_| encoded))
        }))
    }
}

fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let len = message.encoded_len();
    let too_large = |_| Status::resource_exhausted("the response exceeds 4 GiB");
    let mut encoded = Vec::with_capacity(PREFIX + len);
    encoded.put_u8(0);
    encoded.put_u32(len.try_into().map_err(too_large)?);
    message.encode_raw(&mut encoded);
    Ok(encoded.into())
}

/// The methods that take the fast path.
#[derive(Clone, Default)]
pub(crate) struct DirectMethods(Vec<Registered>);

#[derive(Clone)]
struct Registered {
    path: String,
    role: Role,
    handler: Arc<dyn Handler>,
}

impl DirectMethods {
    /// Adds a unary method of `service` that needs `role`. Tonic must serve the same path.
    pub(crate) fn add<S, Q, A>(
        &mut self,
        role: Role,
        path: String,
        service: &Arc<S>,
        method: fn(&S, Request<Q>) -> Handled<'_, A>,
    ) where
        S: Send + Sync + 'static,
        Q: Message + Default + 'static,
        A: Message + 'static,
    {
        let service = Arc::clone(service);
        let handler = Arc::new(Unary { service, method });
        self.0.push(Registered { path, role, handler });
    }

    /// Also serves each method under the path that `rename` returns for it.
    #[cfg(feature = "conveyor")]
    pub(crate) fn add_aliases(&mut self, rename: impl Fn(&str) -> Option<String>) {
        let alias = |method: &Registered| Some(Registered { path: rename(&method.path)?, ..method.clone() });
        let aliases: Vec<_> = self.0.iter().filter_map(alias).collect();
        self.0.extend(aliases);
    }
}

/// The direct methods of one listener.
pub(crate) struct DirectCalls(FxHashMap<String, Method>);

pub(super) struct Method {
    /// The role that a caller needs.
    pub(super) role: Role,
    handler: Arc<dyn Handler>,
    metrics: Arc<MethodEntry>,
    max_message: usize,
}

impl DirectCalls {
    /// `max_message` is the edge's limit for a request, in bytes.
    pub(crate) fn new(methods: DirectMethods, metrics: &CallMetrics, max_message: usize) -> Self {
        let methods = methods.0.into_iter().map(|registered| {
            let method = Method {
                role: registered.role,
                handler: registered.handler,
                metrics: Arc::clone(metrics.of(&registered.path)),
                max_message: max_message.min(MAX_MESSAGE),
            };
            (registered.path, method)
        });
        Self(methods.collect())
    }

    /// The method of a request, if its headers allow the fast path.
    pub(super) fn find(&self, request: &http::Request<RecvStream>) -> Option<&Method> {
        let encoding = request.headers().get(&GRPC_ENCODING);
        self.0.get(request.uri().path()).filter(|_| encoding.is_none_or(|encoding| encoding == "identity"))
    }
}

impl Method {
    /// Answers a call, or passes it on to `routed`.
    pub(crate) async fn call(
        &self,
        mut request: http::Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
        connection: &OfConnection,
        routed: &RoutedCalls,
    ) {
        let info = &connection.info;
        let mut read = Bytes::new();
        let expiry = deadline::expiry(request.headers());
        let reading = read_message(request.body_mut(), &mut read, self.max_message);
        let answer = match within(MESSAGE_TIMEOUT, reading).await {
            Some(true) => self.handler.begin(request.headers_mut(), info, &read[PREFIX..]),
            _ => None,
        };
        let Some(answer) = answer else {
            return routed.spawn(request, read, respond, connection);
        };

        // The message shares the connection's read buffer, which is reused only if nothing else refers to it.
        drop((request, read));
        let mut call = self.metrics.begin();
        let answer = tokio::select! {
            biased;
            // First, since a node that has stalled finds a call together with its cancellation.
            _ = poll_fn(|context| respond.poll_reset(context)) => return,
            answer = answer => answer,
            status = expiry => Err(status),
        };

        call.began_to_answer();
        call.end(answer.as_ref().err().map_or(Code::Ok, Status::code));
        // An error means that the client is gone.
        let _ = send(&mut respond, answer);
    }
}

/// Reads a request into `read`. Returns whether it is exactly one uncompressed message of at most `max` bytes, and
/// stops as soon as it cannot be.
async fn read_message(body: &mut RecvStream, read: &mut Bytes, max: usize) -> bool {
    let mut expected = usize::MAX;
    while let Some(data) = body.data().await {
        let Ok(data) = data else { return false };
        let _ = body.flow_control().release_capacity(data.len());
        if read.is_empty() {
            *read = data;
        } else if !data.is_empty() {
            *read = [&read[..], &data].concat().into();
        }

        if let Some(&[compressed, ref len @ ..]) = read.first_chunk::<PREFIX>() {
            let len = u32::from_be_bytes(*len) as usize;
            expected = PREFIX.saturating_add(len);
            // A message in many small frames would be copied again for each.
            let is_scattered = read.len() < expected && read.len() > PREFIX;
            if compressed != 0 || len > max || read.len() > expected || is_scattered {
                return false;
            }
        }
    }

    read.len() == expected
}

fn send(respond: &mut SendResponse<Bytes>, answer: Result<Response<Bytes>, Status>) -> Result<(), h2::Error> {
    let (metadata, message, _) = match answer {
        Ok(response) => response.into_parts(),
        Err(status) => {
            let mut refusal = status.into_http::<()>();
            bound_status(refusal.headers_mut());
            return respond.send_response(refusal, true).map(drop);
        }
    };

    let mut response = http::Response::new(());
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    let mut stream = respond.send_response(response, false)?;
    stream.send_data(message, false)?;

    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(&GRPC_STATUS, HeaderValue::from_static("0"));
    stream.send_trailers(trailers)
}
