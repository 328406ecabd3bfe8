//! Metrics of calls, as a layer around all services.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use metrics::{Counter, Histogram, counter, describe_counter, describe_histogram, histogram};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Code, Status};
use tower::Layer;

use crate::labels::NodeLabels;

const REQUESTS: &str = "conveyor_raft_grpc_requests_total";
const DURATION: &str = "conveyor_raft_grpc_request_duration_seconds";
const OTHER: &str = "other";

/// The services, whose methods have series of their own. Calls to other paths are counted together, since callers
/// choose the path.
const SERVICES: [&[u8]; 3] = [
    crate::proto::FILE_DESCRIPTOR_SET,
    tonic_health::pb::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
];

/// Services that many deployments never call: their series begin with the first call.
const OPTIONAL: &[&[u8]] = &[
    crate::proto::MACHINE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    #[cfg(feature = "conveyor")]
    crate::proto::conveyor_etl::FILE_DESCRIPTOR_SET,
    #[cfg(feature = "conveyor")]
    crate::proto::FLEET_DESCRIPTOR_SET,
];

/// The part of `google.protobuf.FileDescriptorSet` with the names of services and methods.
#[derive(Clone, PartialEq, Message)]
struct Files {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(Clone, PartialEq, Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Named>,
}

/// A service with its methods, or a method.
#[derive(Clone, PartialEq, Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    methods: Vec<Method>,
}

#[derive(Clone, PartialEq, Message)]
struct Method {
    #[prost(string, tag = "1")]
    name: String,
}

/// The paths of all methods.
fn paths(sets: &[&[u8]]) -> Vec<String> {
    let mut paths = Vec::new();
    for &set in sets {
        let files = Files::decode(set).unwrap_or_default().files;
        for File { package, services } in files {
            for Named { name, methods } in services {
                let path = |method: &Method| format!("/{package}.{name}/{}", method.name);
                paths.extend(methods.iter().map(path));
            }
        }
    }
    paths
}

/// Names of the gRPC codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// The metrics of a method. Counters are registered with their first call, as most codes never occur.
struct MethodMetrics {
    name: String,
    node: NodeLabels,
    duration: Histogram,
    codes: [OnceLock<Counter>; CODES.len()],
}

impl MethodMetrics {
    fn new(node: NodeLabels, name: String) -> Self {
        let method = Self {
            duration: histogram!(DURATION, &node.with(&[("method", &name)])),
            codes: std::array::from_fn(|_| OnceLock::new()),
            name,
            node,
        };
        // An alert on an increase needs the value before the first failure.
        for code in [Code::Internal, Code::DataLoss] {
            method.add(code, 0);
        }
        method
    }

    fn add(&self, code: Code, calls: u64) {
        let nth = code as usize;
        let Some((counter, word)) = self.codes.get(nth).zip(CODES.get(nth)) else {
            return;
        };
        let make = || {
            let labels = self.node.with(&[("method", &self.name), ("code", word)]);
            counter!(REQUESTS, &labels)
        };
        counter.get_or_init(make).increment(calls);
    }
}

/// Counts every call by method and code.
#[derive(Clone)]
pub(super) struct CallMetrics {
    node: NodeLabels,
    methods: Arc<HashMap<String, OnceLock<Arc<MethodMetrics>>>>,
}

/// `Service/Method`: without the package, of which Conveyor's services have two.
fn label(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

impl CallMetrics {
    pub(super) fn new(node: NodeLabels) -> Self {
        describe_counter!(REQUESTS, "calls that have ended, by method and code");
        describe_histogram!(DURATION, "seconds until the answer of a call began");
        let mut methods = HashMap::new();
        for path in paths(OPTIONAL) {
            methods.insert(label(&path).to_owned(), OnceLock::new());
        }
        for name in paths(&SERVICES)
            .iter()
            .map(|path| label(path))
            .chain([OTHER])
        {
            let method = Arc::new(MethodMetrics::new(node, name.to_owned()));
            methods.insert(name.to_owned(), method.into());
        }
        let methods = Arc::new(methods);
        Self { node, methods }
    }

    fn begin(&self, path: &str) -> Option<Call> {
        let named = self.methods.get_key_value(label(path));
        let (name, method) = named.or_else(|| self.methods.get_key_value(OTHER))?;
        let method = method.get_or_init(|| Arc::new(MethodMetrics::new(self.node, name.clone())));
        Some(Call {
            method: Arc::clone(method),
            begun: Instant::now(),
            ended: false,
        })
    }
}

/// A call in progress. Dropped before its end, it counts as cancelled.
struct Call {
    method: Arc<MethodMetrics>,
    begun: Instant,
    ended: bool,
}

impl Call {
    fn began_to_answer(&self) {
        let took = self.begun.elapsed();
        self.method.duration.record(took.as_secs_f64());
    }

    fn end(&mut self, code: Code) {
        if !std::mem::replace(&mut self.ended, true) {
            self.method.add(code, 1);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

impl<S> Layer<S> for CallMetrics {
    type Service = Measured<S>;

    fn layer(&self, inner: S) -> Measured<S> {
        Measured {
            inner,
            metrics: self.clone(),
        }
    }
}

/// A service whose calls are measured.
#[derive(Clone)]
pub(super) struct Measured<S> {
    inner: S,
    metrics: CallMetrics,
}

impl<S> Service<http::Request<Body>> for Measured<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let call = self.metrics.begin(request.uri().path());
        let answer = self.inner.call(request);
        Box::pin(async move {
            let response = answer.await?;
            let Some(mut call) = call else {
                return Ok(response);
            };
            call.began_to_answer();
            // An error without a body has its status in the headers.
            if let Some(status) = Status::from_header_map(response.headers()) {
                call.end(status.code());
                return Ok(response);
            }
            Ok(response.map(|inner| Body::new(MeasuredBody { inner, call })))
        })
    }
}

/// A response body; its trailers have the status.
struct MeasuredBody {
    inner: Body,
    call: Call,
}

impl http_body::Body for MeasuredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(trailers) = frame.trailers_ref()
        {
            let status = Status::from_header_map(trailers);
            self.call
                .end(status.map_or(Code::Unknown, |status| status.code()));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_of_the_protos_has_a_path() {
        let protos = [
            include_str!("../../proto/conveyor/raft/v1/router.proto"),
            include_str!("../../proto/conveyor/raft/v1/cluster.proto"),
            include_str!("../../proto/conveyor/raft/v1/backup.proto"),
        ];
        let paths = paths(&SERVICES);
        let lines = protos.iter().flat_map(|proto| proto.lines());
        let methods = lines.filter_map(|line| line.trim().strip_prefix("rpc "));
        let mut count = 0;
        for method in methods.filter_map(|line| line.split('(').next()) {
            let end = format!("/{method}");
            assert!(paths.iter().any(|path| path.ends_with(&end)), "{method}");
            count += 1;
        }
        assert_eq!(paths.len(), count + 3, "{paths:?}");
        for path in [
            "/conveyor.raft.v1.Router/ProposeStream",
            "/grpc.health.v1.Health/Watch",
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        ] {
            assert!(paths.iter().any(|known| known == path), "{path}");
        }
    }

    #[test]
    fn only_known_methods_have_series_of_their_own() {
        let metrics = CallMetrics::new(NodeLabels::new(Default::default(), 1));
        for (path, name) in [
            ("/conveyor.raft.v1.Machine/Read", "Machine/Read"),
            ("/conveyor.raft.v1.Machine/Forget", OTHER),
            #[cfg(feature = "conveyor")]
            (
                "/conveyor.router.RouterAdmin/GetMetrics",
                "RouterAdmin/GetMetrics",
            ),
        ] {
            assert_eq!(metrics.begin(path).expect("a call").method.name, name);
        }
    }

    #[test]
    fn names_match_the_codes() {
        for (number, word) in (0..).zip(CODES) {
            let code = format!("{:?}", Code::from_i32(number)).to_uppercase();
            assert_eq!(word.replace('_', ""), code);
        }
    }
}
