//! Metrics of calls, by method and status code.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use http_body_util::BodyExt;
use metrics::{Counter, Histogram, counter, describe_counter, describe_histogram, histogram};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Status};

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

/// The paths of all methods.
fn paths(sets: &[&[u8]]) -> Vec<String> {
    let mut paths = Vec::new();
    for &set in sets {
        for file in FileDescriptorSet::decode(set).unwrap_or_default().file {
            for service in &file.service {
                let prefix = format!("/{}.{}", file.package(), service.name());
                paths.extend(service.method.iter().map(|method| format!("{prefix}/{}", method.name())));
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

/// The series of a method. Each is registered when it is first needed, as most codes never occur.
pub(crate) struct MethodEntry {
    name: String,
    node: NodeLabels,
    duration: OnceLock<Histogram>,
    codes: [OnceLock<Counter>; CODES.len()],
}

impl MethodEntry {
    /// The series under which every listener counts the calls to `path`.
    pub(crate) fn of_path(node: NodeLabels, path: &str) -> Arc<Self> {
        Arc::new(Self { name: label(path).to_owned(), node, duration: OnceLock::new(), codes: Default::default() })
    }

    /// Registers the series that a method in use always has, and returns that of the duration.
    fn register(&self) -> &Histogram {
        self.duration.get_or_init(|| {
            // An alert on an increase needs the value before the first failure.
            for code in [Code::Internal, Code::DataLoss] {
                self.add(code, 0);
            }
            histogram!(DURATION, &self.node.with(&[("method", &self.name)]))
        })
    }

    pub(crate) fn begin(self: &Arc<Self>) -> Call {
        self.register();
        Call { method: Arc::clone(self), begun: Instant::now(), ended: false }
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
pub(crate) struct CallMetrics {
    methods: HashMap<String, Arc<MethodEntry>>,
    other: Arc<MethodEntry>,
}

/// `Service/Method`: without the package, of which Conveyor's services have two.
fn label(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

impl CallMetrics {
    pub(crate) fn new(node: NodeLabels) -> Self {
        describe_counter!(REQUESTS, "calls that have ended, by method and code");
        describe_histogram!(DURATION, "seconds until the answer of a call began");
        let entry = |path: &String| (label(path).to_owned(), MethodEntry::of_path(node, path));
        let mut methods: HashMap<_, _> = paths(OPTIONAL).iter().map(entry).collect();
        for (name, method) in paths(&SERVICES).iter().map(entry) {
            method.register();
            methods.insert(name, method);
        }
        let other = MethodEntry::of_path(node, OTHER);
        other.register();
        Self { methods, other }
    }

    /// The method under which calls to `path` are counted.
    pub(super) fn of(&self, path: &str) -> &Arc<MethodEntry> {
        self.methods.get(label(path)).unwrap_or(&self.other)
    }
}

/// A call in progress. Dropped before its end, it counts as cancelled.
pub(crate) struct Call {
    method: Arc<MethodEntry>,
    begun: Instant,
    ended: bool,
}

impl Call {
    pub(crate) fn began_to_answer(&self) {
        let took = self.begun.elapsed();
        self.method.register().record(took.as_secs_f64());
    }

    pub(crate) fn end(&mut self, code: Code) {
        if !std::mem::replace(&mut self.ended, true) {
            self.method.add(code, 1);
        }
    }

    /// Ends the call with the status of this response, once that is known.
    pub(super) fn measure(mut self, response: http::Response<Body>) -> http::Response<Body> {
        self.began_to_answer();
        // An error without a body has its status in the headers.
        if let Some(status) = Status::from_header_map(response.headers()) {
            self.end(status.code());
            return response;
        }

        let (head, body) = response.into_parts();
        let body = body.inspect_frame(move |frame| {
            if let Some(trailers) = frame.trailers_ref() {
                self.end(Status::from_header_map(trailers).map_or(Code::Unknown, |status| status.code()));
            }
        });
        http::Response::from_parts(head, Body::new(body))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_of_the_protos_has_a_path() {
        let protos = [
            include_str!("../../../proto/conveyor/raft/v1/router.proto"),
            include_str!("../../../proto/conveyor/raft/v1/cluster.proto"),
            include_str!("../../../proto/conveyor/raft/v1/backup.proto"),
        ];
        let paths = paths(&SERVICES);

        let methods = protos.iter().flat_map(|proto| proto.lines()).filter_map(|line| line.trim().strip_prefix("rpc "));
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
            ("/conveyor.router.RouterAdmin/GetMetrics", "RouterAdmin/GetMetrics"),
        ] {
            assert_eq!(metrics.of(path).name, name);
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
