//! Serde commands and queries that would not be decoded as they were written, from a client and from the node itself.

use std::assert_matches;
use std::collections::HashSet;

use conveyor_raft::ReadConsistency::Local;
use conveyor_raft::client::{ClientError, TypedClient};
use conveyor_raft::grpc::{Role, typed_queries};
use conveyor_raft::server::{ServerBuilder, TestServer};
use conveyor_raft::{ApplyContext, InMemory, ProposeError, SerdeStateMachine};
use futures_util::future::try_join_all;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::common::waiting_guard;
use crate::test_server::Outcome;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Nested {
        owner: Option<Option<u8>>,
    },
    Units(Vec<Option<()>>),
    Json(Option<Value>),
    Patches(HashSet<Patch>),
    Retry(Retry),
    Untagged(Untagged),
    Careless {
        #[serde(default, deserialize_with = "present")]
        owner: Option<Option<u8>>,
    },
    #[serde(rename_all(deserialize = "camelCase"))]
    OneWay {
        only_if: Option<u8>,
    },
    Stamped {
        #[serde(skip)]
        dropped: bool,
        kept: bool,
    },
}

/// The usual way to tell a field that is cleared from one that is left alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Patch {
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    owner: Option<Option<u8>>,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    trace: Option<u8>,
}

fn present<'de, D: Deserializer<'de>>(decoder: D) -> Result<Option<Option<u8>>, D::Error> {
    Option::deserialize(decoder).map(Some)
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Retry {
    #[serde(default = "three", skip_serializing_if = "Option::is_none")]
    times: Option<u8>,
}

fn three() -> Option<u8> {
    Some(3)
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Delete { key: u8 },
    Put { key: u8, value: u8 },
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Count(u8);

impl SerdeStateMachine for Count {
    type Command = Command;
    type Response = Command;

    fn apply(&mut self, _: &ApplyContext, command: Command) -> Command {
        self.0 += 1;
        command
    }
}

#[tokio::test]
async fn a_command_that_would_change_on_its_way_is_refused() {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::new(InMemory::<Count>::default)).await;
    let client = TypedClient::<InMemory<Count>>::from(server.client(Role::Writer));
    let node = server.node().await;

    for (command, cause) in [
        (Command::Nested { owner: Some(None) }, "in `owner` would be decoded as `None`: use an enum"),
        (Command::Units(vec![None, Some(())]), "would be decoded as `None`"),
        (Command::Json(Some(Value::Null)), "would be decoded as `None`"),
        (Command::Retry(Retry { times: None }), "`times` is left out"),
        (Command::Untagged(Untagged::Put { key: 1, value: 2 }), "`Untagged.value`"),
        (Command::Careless { owner: None }, "`None` in `owner` would be decoded as `Some`"),
        (Command::OneWay { only_if: Some(0) }, "`OneWay.only_if` is written but not read"),
        (Command::Patches([Patch { owner: None, trace: Some(1) }].into()), "`Patches.trace` is written but not read"),
    ] {
        let remote = client.propose_once(&command).await;
        assert_matches!(&remote, Err(ClientError::Invalid { why, .. }) if why.contains(cause));
        let local = node.propose(command).await;
        assert_matches!(&local, Err(ProposeError::Invalid(error)) if error.why.contains(cause));
    }

    // These change only when the node encodes them for the log.
    for (sent, cause) in [
        (&b"\x81\xa5Retry\x81\xa5times\xc0"[..], "`times`"),
        (b"\x81\xa8Careless\x80", "`owner`"),
        (b"\x81\xa6OneWay\x81\xa6onlyIf\x01", "`OneWay.only_if`"),
    ] {
        let untyped = client.untyped().propose_bytes(sent).await;
        assert_matches!(&untyped, Err(ClientError::Invalid { why, .. }) if why.contains(cause));
    }
    assert_eq!(node.state().await.0, 0);
}

#[tokio::test]
async fn the_same_forms_are_applied_if_they_are_decoded_as_written() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::new(InMemory::<Count>::default)).await;
    let client = TypedClient::<InMemory<Count>>::from(server.client(Role::Writer));
    let node = server.node().await;

    let owners = [None, Some(None)].into_iter().chain((0..20).map(|owner| Some(Some(owner))));
    for command in [
        Command::Nested { owner: None },
        Command::Nested { owner: Some(Some(0)) },
        Command::Json(Some(json!([null]))),
        Command::Patches(owners.map(|owner| Patch { owner, trace: None }).collect()),
        Command::Retry(Retry { times: Some(0) }),
        Command::Untagged(Untagged::Delete { key: 1 }),
        Command::Careless { owner: Some(None) },
        Command::OneWay { only_if: None },
    ] {
        assert_eq!(client.propose_once(&command).await?, command);
        assert_eq!(node.propose(command.clone()).await?, command);
    }
    Ok(())
}

#[tokio::test]
async fn a_service_that_allows_unknown_fields_drops_only_those() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::new(InMemory::<Count>::default).allow_unknown_fields()).await;
    let client = TypedClient::<InMemory<Count>>::from(server.client(Role::Writer));

    client.untyped().propose_bytes(*b"\x81\xa6OneWay\x81\xa2if\x01").await?;
    let refused = client.propose_once(&Command::OneWay { only_if: Some(1) }).await;
    assert_matches!(&refused, Err(ClientError::Invalid { why, .. }) if why.contains("`OneWay.only_if`"));
    Ok(())
}

#[tokio::test]
async fn authorize_sees_a_stamped_command_as_apply_will() -> Outcome {
    let _guard = waiting_guard();
    let host = ServerBuilder::new(InMemory::<Count>::default).stamp(|_, command| {
        if let Command::Stamped { dropped, .. } = command {
            *dropped = true;
        }
        Ok(())
    });
    let host = host.authorize(|_, command| match command {
        Command::Stamped { dropped: false, kept: false } => Err("no stamp".to_owned()),
        _ => Ok(()),
    });
    let server = TestServer::start(host).await;
    let client = TypedClient::<InMemory<Count>>::from(server.client(Role::Writer));

    let refused = client.propose_once(&Command::Stamped { dropped: false, kept: false }).await;
    assert_matches!(&refused, Err(ClientError::Refused(status)) if status.message().contains("no stamp"));
    client.propose_once(&Command::Stamped { dropped: false, kept: true }).await?;
    Ok(())
}

#[tokio::test]
async fn a_typed_query_and_its_answer_keep_a_some_around_a_nil() -> Outcome {
    type Owner = Option<Option<u8>>;

    let _guard = waiting_guard();
    let host = ServerBuilder::new(InMemory::<Count>::default);
    let server = TestServer::start(host.typed_queries(|_, (owner,): (Owner,)| Ok((owner, [Some(())])))).await;
    let client = TypedClient::<InMemory<Count>, (Owner,), (Owner, [Option<()>; 1])>::from(server.client(Role::Reader));

    // The first one is a unary call, and the others share a stream.
    let queries = [Some(None), Some(None), None, Some(Some(1)), Some(None)].map(|owner| (owner,));
    let answers = try_join_all(queries.iter().map(|query| client.query(query, Local))).await?;
    for ((owner,), (_, answer)) in queries.into_iter().zip(answers) {
        assert_eq!(answer, (owner, [Some(())]));
    }

    // Clients of 0.2.0 and in other languages ask in this way.
    let plain = try_join_all([(); 3].map(|()| client.untyped().query(*b"\x91\xc0", Local))).await?;
    assert!(plain.iter().all(|read| read.answer == b"\x92\xc0\x91\xc0"), "{plain:?}");
    Ok(())
}

#[tokio::test]
async fn a_query_is_asked_in_its_plain_form_at_a_node_that_reads_no_marks() -> Outcome {
    let _guard = waiting_guard();
    let older = typed_queries(|_: &Count, patch: Patch| Ok(patch.owner.is_some()));
    // To a node of 0.2.0, a query with marks is no MessagePack. The same holds here for an empty one.
    let host = ServerBuilder::new(InMemory::<Count>::default)
        .queries(move |count, query| older(count, if query[0] == 0xc1 { &[] } else { query }));
    let server = TestServer::start(host).await;

    let client = TypedClient::<InMemory<Count>, Patch, bool>::from(server.client(Role::Reader));
    assert!(client.query(&Patch { owner: Some(None), trace: None }, Local).await?.1);
    Ok(())
}
