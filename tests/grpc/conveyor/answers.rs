//! Whole answers of Conveyor's services, compared with a script.
//!
//! A step is `Service/Method REQUEST -> ANSWER`, with messages in the text format of protobuf, and continues on
//! indented lines. `NAME: Service/Method ...` keeps the call open, and `NAME: REQUEST -> ANSWER` continues it; both
//! parts are optional. An error is written as `!Code` and a part of its text, the end of a stream as `!Ok`.

use std::collections::HashMap;

use bytes::Bytes;
use conveyor_raft::conveyor::Services;
use conveyor_raft::quic::ClientRole;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor, Value};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Status, Streaming};

use crate::common::clusters::{patient, until};
use crate::common::three::Three;
use crate::common::waiting_guard;
use crate::support::dynamic::{self, TIMEOUT};
use crate::support::{One, certificates, single_node};

/// Fields that differ between runs. If one is set, the script has it as `1`, `"1"` or `{}`.
const VARYING: &str = "address applied_index commit_index created_at last_heartbeat lease_id match_index \
    registered_at size_bytes term timestamp updated_at";

fn mask(message: &mut DynamicMessage) {
    let is_watermark = message.has_field_by_name("position");
    for (field, value) in message.fields_mut() {
        let varies = !is_watermark && VARYING.split(' ').any(|name| name == field.name());
        match value {
            Value::Message(inner) if varies => inner.clear(),
            Value::String(text) if varies || field.name() == "registration_id" && text.parse::<u64>().is_ok() => {
                *text = "1".to_owned()
            }
            Value::U64(number) if varies => *number = 1,
            Value::Message(inner) => mask(inner),
            Value::List(items) => items.iter_mut().filter_map(Value::as_message_mut).for_each(mask),
            _ => {}
        }
    }
}

fn parse(kind: MessageDescriptor, text: &str) -> DynamicMessage {
    let text = text.replace("$VERSION", env!("CARGO_PKG_VERSION"));
    DynamicMessage::parse_text_format(kind, &text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

struct Call {
    method: MethodDescriptor,
    requests: mpsc::Sender<Bytes>,
    answers: Result<Streaming<Bytes>, Status>,
}

impl Call {
    async fn begin(channel: &Channel, name: &str, request: &str) -> Self {
        let mut methods = dynamic::CONVEYOR_SERVICES.iter().flat_map(|service| service.methods());
        let method = methods.find(|method| dynamic::path(method).ends_with(name)).expect(name);
        let first = Bytes::from(parse(method.input(), request).encode_to_vec());
        let (requests, more) = mpsc::channel(1);
        let is_duplex = method.is_client_streaming() && method.is_server_streaming();
        let all = tokio_stream::once(first).chain(ReceiverStream::new(more));
        let all = all.take(if is_duplex { usize::MAX } else { 1 });
        let answers = dynamic::open(channel, &dynamic::path(&method), all).await;
        Self { method, requests, answers }
    }

    /// Reads the next answer. The error is what came in place of the expected one.
    async fn expect(&mut self, expected: &str) -> Result<(), String> {
        let next = match &mut self.answers {
            Ok(answers) => timeout(TIMEOUT, answers.message()).await.expect(expected),
            Err(status) => Err(status.clone()),
        };
        let (is_equal, got) = match next.and_then(|next| next.ok_or(Status::ok(""))) {
            Ok(bytes) => {
                let mut answer = DynamicMessage::decode(self.method.output(), bytes).expect("as described");
                mask(&mut answer);
                let is_equal = !expected.starts_with('!') && answer == parse(self.method.output(), expected);
                (is_equal, answer.to_text_format())
            }
            Err(status) => {
                let (code, words) = expected.split_once(' ').unwrap_or((expected, ""));
                let is_equal = code == format!("!{:?}", status.code()) && status.message().contains(words);
                (is_equal, status.to_string())
            }
        };
        is_equal.then_some(()).ok_or(got)
    }
}

async fn follow(channel: &Channel, script: &str) {
    let (mut calls, mut differences) = (HashMap::new(), 0);
    let script = script.replace("\n ", " ");
    for step in script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (said, expected) = step.split_once("->").unzip();
        let said = format!("{} ", said.unwrap_or(step));
        let (name, said) = said.split_once(": ").unwrap_or(("", &said));
        let (method, request) = said.split_once(' ').unwrap_or_default();
        if method.contains('/') {
            calls.insert(name.to_owned(), Call::begin(channel, method, request).await);
        }
        let call = calls.get_mut(name).expect(step);
        if !method.contains('/') && !said.trim().is_empty() {
            let request = parse(call.method.input(), said).encode_to_vec();
            call.requests.send(request.into()).await.expect(step);
        }
        if let Some(expected) = expected
            && let Err(got) = call.expect(expected.trim()).await
        {
            eprintln!("{step}\n  got {got}\n");
            differences += 1;
        }
    }
    assert_eq!(differences, 0, "answers differ");
}

#[tokio::test]
async fn every_call_is_answered_as_in_the_script() {
    let one = One::start().await;
    let script = include_str!("answers.txt");
    follow(&one.channel(ClientRole::Operator).await, script).await;
    one.stop().await;
}

const MEMBER: &str = r#"Registry/Register identity{service_id:"m"} endpoint{host:"h"}
  -> success:true registration_id:"1" lease_id:"1" lease_ttl{seconds:30} initial_credits:10000"#;

#[tokio::test]
async fn partitions_can_be_left_to_an_assigner_of_ones_own() {
    let dir = tempfile::tempdir().expect("directory");
    let node = single_node(&certificates(), &dir).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let address = format!("http://{}", listener.local_addr().expect("bound"));
    let channel = Endpoint::from_shared(address).expect("an address").connect_lazy();
    let server = Server::builder().add_routes(Services::new(node.clone()).assign_partitions(false).routes());
    let server = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    follow(&channel, MEMBER).await;
    follow(&channel, r#"/JoinGroup service_id:"m" group_id:"g" stage_id:"s" -> success:true generation:1"#).await;
    let assign = conveyor_raft::RouterCommand::AssignPartitions {
        group_id: "g".to_owned(),
        assignments: [("m".to_owned(), vec![3])].into(),
        generation: 2,
    };
    let response = node.propose(assign).await.expect("applied");
    response.into_result().expect("accepted");
    follow(&channel, r#"/CommitGroupOffset group_id:"g" source_id:"o" -> !FailedPrecondition"#).await;
    assert_eq!(node.state().await.groups["g"].generation, 2);
    server.abort();
    node.shutdown().await;
}

/// Only one node has an edge. What it changes as a follower is assigned once it leads.
#[tokio::test]
async fn a_node_assigns_each_time_that_it_leads_and_only_then() {
    let _guard = waiting_guard();
    let three = Three::start_with(patient(1)).await;
    let (node, other) = (three.followers().await[0], three.settle().await);
    let (edge, channel) = three.edge_of(node, ClientRole::Writer).await;
    let register = r#"/RegisterSidecar sidecar_id:"a" sidecar_endpoint:"a:1" local_services{service_name:"mask"}
  -> success:true registration_id:"1""#;
    follow(&channel, register).await;
    for round in 0..2 {
        let create = format!(
            concat!(
                r#"/CreatePipeline config{{id:"p{round}" enabled:true stages{{id:"mask"}}}} "#,
                r#"-> success:true pipeline_id:"p{round}"
/DeletePipeline pipeline_id:"p{round}" -> error:"the pipeline is enabled: disable it first, or set force""#
            ),
            round = round
        );
        follow(&channel, &create).await;
        let assigned = || node.applied().view.assignments("a").count();
        assert_eq!(assigned(), round);
        other.transfer_leadership(Some(node.id())).await.expect("transferred");
        until("an assignment", || assigned() == round + 1).await;
        node.transfer_leadership(Some(other.id())).await.expect("transferred");
        three.settle().await;
    }
    edge.shutdown().await;
    three.stop().await;
}
