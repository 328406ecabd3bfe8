//! Refusals with a text that is too long for the headers that a client accepts.

use std::future::ready;

use bytes::Bytes;
use conveyor_raft::ReadConsistency::Local;
use conveyor_raft::client::{Client, ClientError, ClientOptions};
use conveyor_raft::grpc::{Code, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status, UnixSocket, connect};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
use http_body_util::{BodyExt, Empty};
use serde::{Deserialize, Serialize};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};

use crate::common::waiting_guard;
use crate::support::dynamic;

fn long_text() -> String {
    "no such thing ".repeat(1500)
}

#[derive(Serialize, Deserialize)]
#[serde(try_from = "u8")]
struct Zero(u8);

impl TryFrom<u8> for Zero {
    type Error = String;

    fn try_from(number: u8) -> Result<Self, String> {
        (number == 0).then_some(Self(0)).ok_or_else(long_text)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Count(u64);

impl SerdeStateMachine for Count {
    type Command = Zero;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, _: Zero) {
        self.0 += 1;
    }
}

#[track_caller]
fn assert_cut(text: &str) {
    assert!(text.contains("no such thing") && text.ends_with("..."), "{text}");
    assert!(text.len() <= 1024, "{} bytes", text.len());
}

#[tokio::test]
async fn commands_queries_and_streams_of_the_host_keep_the_reason_of_a_long_refusal() {
    let _guard = waiting_guard();
    let dir = tempfile::tempdir().expect("directory");
    let cluster = TestCluster::start(1, |_| InMemory::<Count>::default()).await;
    let ends_badly = tower::service_fn(|_: Request<Body>| {
        let mut trailers = HeaderMap::new();
        let added = Status::aborted(long_text()).add_header(&mut trailers);
        added.expect("valid");
        let body = Empty::<Bytes>::new().with_trailers(ready(Some(Ok(trailers))));
        ready(Ok::<_, !>(Response::new(body)))
    });
    let security = EdgeSecurity::PlainUnix { role: Role::Writer };
    let edge = EdgeBuilder::new(EdgeOptions::new(security))
        .add_service("host.Service", Role::Reader, ends_badly)
        .serve_machine(
            cluster.leader().await,
            UnixSocket::bind(dir.path().join("edge")).expect("bound"),
            || Ok(InMemory::default()),
            |_, _| Err(Status::not_found(long_text())),
        );
    let edge = edge.expect("it serves");
    let endpoint = edge.address().to_string();
    let client = Client::new(ClientOptions::new([&endpoint], None)).expect("a client");
    match client.propose_bytes([1]).await {
        Err(ClientError::Invalid { why, .. }) => assert_cut(&why),
        other => panic!("{other:?}"),
    }
    match client.query("any", Local).await {
        Err(ClientError::Refused(it)) if it.code() == Code::NotFound => assert_cut(it.message()),
        other => panic!("{other:?}"),
    }
    let channel = connect(&endpoint, None).await.expect("channel");
    let ended = dynamic::call(&channel, "/host.Service/Stream", Bytes::new()).await;
    let status = ended.expect_err("refused");
    assert_eq!(status.code(), Code::Aborted);
    assert_cut(status.message());
    edge.shutdown().await;
}
