//! Calls made from server reflection alone, as grpcurl makes them.

use bytes::Bytes;
use conveyor_raft::quic::ClientRole;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, ReflectMessage, Value};
use tonic::Code;

use crate::support::reflection::{Learnt, call, learnt, services};
use crate::support::{One, settled};

fn method(pool: &DescriptorPool, service: &str, name: &str) -> MethodDescriptor {
    let service = pool.get_service_by_name(service).expect("it was asked for");
    let found = service.methods().find(|method| method.name() == name);
    found.expect("a method")
}

fn text(message: &DynamicMessage, field: &str) -> String {
    let value = message.get_field_by_name(field).expect(field);
    value.as_str().expect("text").to_owned()
}

fn number(message: &DynamicMessage, field: &str) -> u64 {
    let value = message.get_field_by_name(field).expect(field);
    value.as_u64().expect("a number")
}

/// A message of this type's field, to be filled.
fn empty(of: &DynamicMessage, field: &str) -> DynamicMessage {
    let field = of.descriptor().get_field_by_name(field).expect("a field");
    let kind = field.kind();
    DynamicMessage::new(kind.as_message().expect("a message").clone())
}

/// `ProposeRequest` with a pipeline to create.
fn proposal(pool: &DescriptorPool, id: &str) -> DynamicMessage {
    let propose = method(pool, ROUTER, "Propose");
    let mut request = DynamicMessage::new(propose.input());
    let mut command = empty(&request, "command");
    let mut pipeline = empty(&command, "create_pipeline");
    pipeline.set_field_by_name("pipeline_id", Value::String(id.to_owned()));
    let config = Bytes::from_static(b"stages: 3");
    pipeline.set_field_by_name("config", Value::Bytes(config));
    command.set_field_by_name("create_pipeline", Value::Message(pipeline));
    request.set_field_by_name("command", Value::Message(command));
    request
}

const ROUTER: &str = "conveyor.raft.v1.Router";

#[tokio::test]
async fn a_client_can_propose_and_read_by_reflection_alone() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let pool = learnt(&channel, &[ROUTER]).await;

    let propose = method(&pool, ROUTER, "Propose");
    let answer = call(&channel, &propose, &proposal(&pool, "orders")).await;
    let answer = answer.expect("applied");
    let index = number(&answer, "index");
    assert!(index > 0 && number(&answer, "time_ms") > 0);
    assert!(one.node.state().await.pipelines.contains_key("orders"));

    let read = method(&pool, ROUTER, "GetPipeline");
    let mut request = DynamicMessage::new(read.input());
    request.set_field_by_name("pipeline_id", Value::String("orders".into()));
    let answer = call(&channel, &read, &request).await.expect("a record");
    let record = answer.get_field_by_name("pipeline").expect("a field");
    let record = record.as_message().expect("a message");
    assert_eq!(text(record, "pipeline_id"), "orders");
    let config = record.get_field_by_name("config").expect("a field");
    assert_eq!(config.as_bytes().map(|bytes| &**bytes), Some(&b"stages: 3"[..]));
    let at = answer.get_field_by_name("at").expect("a field");
    assert!(number(at.as_message().expect("a message"), "index") >= index);

    let refused = call(&channel, &propose, &proposal(&pool, "")).await;
    assert_eq!(refused.expect_err("no id").code(), Code::InvalidArgument);
    one.stop().await;
}

#[tokio::test]
async fn reflection_describes_every_service_as_compiled() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Reader).await;
    let listed = services(&channel).await;
    let mut compiled = DescriptorPool::new();
    for set in [
        conveyor_raft::proto::FILE_DESCRIPTOR_SET,
        conveyor_raft::proto::FLEET_DESCRIPTOR_SET,
        conveyor_raft::proto::conveyor_etl::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    ] {
        compiled.decode_file_descriptor_set(set).expect("descriptors");
    }
    assert_eq!(compiled.services().count(), listed.len(), "{listed:?}");
    for service in compiled.services() {
        let name = service.full_name();
        assert!(listed.iter().any(|listed| listed == name), "{name}: {listed:?}");
        let told = learnt(&channel, &[name]).await;
        let told = told.get_service_by_name(name).expect("its own file");
        let methods = |of: &prost_reflect::ServiceDescriptor| -> Vec<_> {
            let methods = of.methods().map(|method| {
                let types = (method.input(), method.output());
                let streams = (method.is_client_streaming(), method.is_server_streaming());
                let types = (types.0.full_name().to_owned(), types.1.full_name().to_owned());
                (method.name().to_owned(), types, streams)
            });
            methods.collect()
        };
        assert_eq!(methods(&told), methods(&service), "{name}");
    }
    one.stop().await;
}

#[tokio::test]
async fn every_method_can_be_called_by_reflection_alone() {
    let one = One::start().await;
    settled(&one.node).await;
    let mut caller = Learnt::from(one.channel(ClientRole::Operator).await).await;
    for (name, became) in caller.call_all().await {
        let answer = became.unwrap_or_else(|status| panic!("{name}: {status:?}"));
        // What is asked for by name is there.
        for (method, field) in [("GetService", "service"), ("GetPipeline", "pipeline")] {
            if name == format!("conveyor.raft.v1.Router/{method}") {
                assert!(answer.has_field_by_name(field), "{name}: {answer:?}");
            }
        }
    }
    let state = one.node.state().await;
    assert!(state.pipelines.contains_key("returns"), "by the stream");
    one.stop().await;
}
