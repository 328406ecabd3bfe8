//! Unknown fields of typed queries, and of the commands of a wrapped state. `shell.rs` has those of other commands.

use std::assert_matches;
use std::io::Read;
use std::ops::RangeInclusive;
use std::sync::Arc;

use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::client::{ClientError, TypedClient};
use conveyor_raft::grpc::{Code, Role};
use conveyor_raft::server::{ServerBuilder, TestServer};
use conveyor_raft::state_machine::{CommandError, Frozen, RestoreError};
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine, StateMachine};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::waiting_guard;
use crate::test_server::Outcome;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Cell<const NEWEST: u16>(u8);

#[derive(Serialize, Deserialize)]
struct Set {
    to: u8,
}

impl<const NEWEST: u16> SerdeStateMachine for Cell<NEWEST> {
    type Command = Set;
    type Response = ();

    const VERSIONS: RangeInclusive<u16> = 1..=NEWEST;

    fn apply(&mut self, _: &ApplyContext, set: Set) {
        self.0 = set.to;
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(tag = "kind")]
struct Filter {
    #[serde(alias = "user")]
    owned_by: Option<String>,
    not: Option<Box<Filter>>,
}

type Asker<const NEWEST: u16> = TypedClient<InMemory<Cell<NEWEST>>, Value, Option<String>>;

fn service() -> ServerBuilder<InMemory<Cell<2>>> {
    ServerBuilder::new(InMemory::<Cell<2>>::default).typed_queries(|_, filter: Filter| Ok(filter.owned_by))
}

/// Asks in rounds of concurrent queries. The first query is a unary call, and later ones share a stream.
async fn ask<const NEWEST: u16>(client: &Asker<NEWEST>, query: &Value) -> Vec<Result<Option<String>, ClientError>> {
    let mut answers = Vec::new();
    for _ in 0..3 {
        let round = join_all((0..8).map(|_| client.query(query, Linearizable))).await;
        answers.extend(round.into_iter().map(|answer| answer.map(|(_, owner)| owner)));
    }
    answers
}

#[tokio::test]
async fn a_query_with_an_unknown_field_is_refused_unless_that_is_nil_and_its_program_is_newer() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(service()).await;
    let client = Asker::<2>::from(server.client(Role::Reader));

    let misspelt = json!({ "ownedBy": "eve" });
    let deep = (0..40).fold(misspelt.clone(), |inner, _| json!({ "not": inner }));
    for query in [&misspelt, &deep] {
        for answer in ask(&client, query).await {
            let Err(ClientError::Refused(status)) = answer else { panic!("{answer:?}") };
            let why = status.message();
            assert_eq!(status.code(), Code::InvalidArgument);
            assert!(why.contains("ownedBy`") && why.contains("`allow_unknown_fields`"), "{why}");
        }
    }

    let tagged = json!(Filter { owned_by: Some("ann".into()), not: Some(Box::default()) });
    for query in [tagged, json!({ "user": "ann" })] {
        assert_eq!(client.query(&query, Linearizable).await?.1.as_deref(), Some("ann"));
    }
    let newer = Asker::<3>::from(client.untyped().clone());
    for answer in ask(&newer, &json!({ "owned_by": "ann", "limit": null })).await {
        assert_eq!(answer?.as_deref(), Some("ann"));
    }
    for answer in ask(&newer, &json!({ "owned_by": "ann", "limit": 0 })).await {
        assert_matches!(answer, Err(ClientError::Refused(status)) if status.message().contains("`limit`: this node"));
    }
    Ok(())
}

#[tokio::test]
async fn a_misspelt_field_of_a_query_is_refused_within_a_tagged_enum() -> Outcome {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Query {
        List { owned_by: Option<String> },
    }

    let _guard = waiting_guard();
    let server = TestServer::start(service().typed_queries(|_, Query::List { owned_by }| Ok(owned_by))).await;
    let client = Asker::<2>::from(server.client(Role::Reader));

    let refused = client.query(&json!({ "type": "List", "ownedBy": "eve" }), Linearizable).await;
    assert_matches!(refused, Err(ClientError::Refused(status)) if status.message().contains("`ownedBy`"));
    let (_, owner) = client.query(&json!({ "type": "List", "owned_by": "eve" }), Linearizable).await?;
    assert_eq!(owner.as_deref(), Some("eve"));
    Ok(())
}

#[tokio::test]
async fn a_host_can_allow_unknown_fields_or_take_any_query() -> Outcome {
    let _guard = waiting_guard();
    for host in [service().allow_unknown_fields(), service().typed_queries(|_, _: Value| Ok(()))] {
        let server = TestServer::start(host).await;
        for answer in ask(&Asker::<2>::from(server.client(Role::Reader)), &json!({ "ownedBy": "eve" })).await {
            assert_eq!(answer?, None);
        }
    }
    Ok(())
}

#[derive(Default)]
struct Wrapper(InMemory<Cell<1>>);

impl StateMachine for Wrapper {
    type Command = Set;
    type Response = ();
    type View = Cell<1>;

    fn encode(set: &Set, out: &mut Vec<u8>) -> Result<(), CommandError> {
        InMemory::<Cell<1>>::encode(set, out)
    }

    fn decode(payload: &[u8]) -> Result<Set, CommandError> {
        InMemory::<Cell<1>>::decode(payload)
    }

    fn apply(&mut self, context: &ApplyContext, set: Set) {
        self.0.apply(context, set);
    }

    fn view(&self) -> Arc<Cell<1>> {
        self.0.view()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.0.freeze()
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        self.0.restore(reader)
    }

    fn digest(&self) -> u128 {
        0
    }
}

#[tokio::test]
async fn the_commands_of_a_wrapped_state_are_checked_too() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::new(Wrapper::default)).await;
    let client = server.client(Role::Writer);

    // The type would encode this number in fewer bytes.
    client.propose_bytes(*b"\x81\xa2to\xcc\x01").await?;
    // The second value would be the struct's tag, if it had one.
    for sent in [&b"\x82\xa2to\x02\xa2if\x00"[..], b"\x82\xa2to\x02\xa2if\xa3Set"] {
        let refused = client.propose_bytes(sent).await;
        assert_matches!(&refused, Err(ClientError::Invalid { why, .. }) if why.contains("`if`"));
    }
    assert_eq!(server.node().await.state().await.0, 1);
    Ok(())
}
