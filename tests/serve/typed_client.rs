//! The client of one state machine, and its settings from `client.toml`.

use std::assert_matches;
use std::fs;
use std::path::Path;

use conveyor_raft::ReadConsistency::{AtLeast, Linearizable};
use conveyor_raft::client::{Client, ClientError, ClientOptions, MachineNews, TypedClient};
use conveyor_raft::grpc::Role;
use conveyor_raft::proto::Certainty;
use conveyor_raft::server::{ServerBuilder, TestServer};
use conveyor_raft::{ApplyContext, InMemory, RouterCommand, SerdeStateMachine, WatchFrom, WatchOptions};
use serde::{Deserialize, Serialize};

use crate::common::own_process::in_own_process;
use crate::common::processes::{Site, TIMEOUT, certs_init, run, stderr};
use crate::common::waiting_guard;
use crate::test_server::{Outcome, Stock, StockClient, add, shop};

#[tokio::test]
async fn the_plain_names_propose_query_and_watch() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(shop()).await;
    let client = StockClient::new(server.client_options(Role::Writer, "till"))?;
    client.follow_members();

    // Only `propose_once` needs a session, and a clone shares it.
    let node = server.node().await;
    assert_eq!(client.propose(&add("nails", 1)).await?, 1);
    assert_eq!(node.sessions(), 0);
    assert_eq!(client.propose_once(&add("nails", 2)).await?, 3);
    assert_eq!(client.clone().propose_once(&add("nails", 3)).await?, 6);
    assert_eq!(node.sessions(), 1);

    let (index, count) = client.propose_indexed(&add("nails", 4)).await?;
    assert_eq!(client.query("nails", AtLeast(index)).await?, (index, Some(count)));
    assert_eq!(client.query("screws", Linearizable).await?.1, None);

    let mut watcher = client.watch(WatchOptions { from: WatchFrom::After(index), ..WatchOptions::default() });
    client.propose(&add("screws", 1)).await?;
    let entry = loop {
        if let MachineNews::Changes(entry) = tokio::time::timeout(TIMEOUT, watcher.next()).await?? {
            break entry;
        }
    };
    assert_eq!(entry.changes[0].key, "/screws");

    let misnamed = TypedClient::<InMemory<Stock>, String, String>::from(client.untyped().clone());
    let refused = misnamed.query(&"nails".into(), Linearizable).await;
    assert_matches!(&refused, Err(ClientError::Invalid { field, .. }) if field == "answer");
    Ok(())
}

#[test]
fn a_client_that_only_queries_outlives_its_first_runtime() -> Outcome {
    let _guard = waiting_guard();
    let home = tokio::runtime::Runtime::new()?;
    let server = home.block_on(TestServer::start(shop()));
    let client = StockClient::new(server.client_options(Role::Reader, "till"))?;
    let misnamed = TypedClient::<InMemory<Stock>, u8, u8>::from(client.untyped().clone());

    for _ in 0..3 {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        assert_eq!(runtime.block_on(client.query("nails", Linearizable))?.1, None);
        // An error of the query is still final.
        let refused = runtime.block_on(misnamed.query(&1, Linearizable));
        assert_matches!(refused, Err(ClientError::Refused(_)));
    }
    Ok(())
}

#[tokio::test]
async fn a_numbered_command_of_a_session_is_applied_once() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(shop()).await;
    let session = StockClient::from(server.client(Role::Writer)).open_session().await?;

    let mut command = session.number(&add("nails", 1)).await?;
    assert_eq!((command.send().await?.1, command.send().await?.1), (1, 1));
    drop(command);
    assert_eq!(session.propose(&add("nails", 1)).await?, 2);

    let node = server.node().await;
    assert!(session.id() > 0 && node.sessions() == 1);
    session.close().await?;
    assert_eq!(node.sessions(), 0);
    Ok(())
}

#[derive(Debug, Serialize, Deserialize)]
enum OldResponse {
    Granted,
}

#[derive(Serialize, Deserialize)]
enum NewResponse {
    Granted,
    Suspended,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Old;

impl SerdeStateMachine for Old {
    type Command = bool;
    type Response = OldResponse;

    fn apply(&mut self, _: &ApplyContext, _: bool) -> OldResponse {
        OldResponse::Granted
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct New;

impl SerdeStateMachine for New {
    type Command = bool;
    type Response = NewResponse;

    fn apply(&mut self, _: &ApplyContext, is_welcome: bool) -> NewResponse {
        if is_welcome { NewResponse::Granted } else { NewResponse::Suspended }
    }
}

#[tokio::test]
async fn a_response_that_cannot_be_decoded_is_named_and_logged_once() -> Outcome {
    if !in_own_process() {
        return Ok(());
    }
    let log = tempfile::NamedTempFile::new()?;
    tracing_subscriber::fmt().with_writer(log.reopen()?).init();
    let server = TestServer::start(ServerBuilder::new(InMemory::<New>::default)).await;
    let client = TypedClient::<InMemory<Old>>::from(server.client(Role::Writer));
    let session = client.open_session().await?;
    client.propose_once(&true).await?;

    for outcome in [client.propose_once(&false).await, client.propose(&false).await, session.propose(&false).await] {
        let error = outcome.expect_err("unknown to this client");
        assert!(matches!(error, ClientError::AnswerNotKept) && error.certainty() == Certainty::Applied);
        assert!(error.to_string().contains("cannot decode"), "{error}");
    }
    let logged = fs::read_to_string(&log)?;
    assert_eq!(logged.matches("unknown variant `Suspended`").count(), 1, "{logged}");
    Ok(())
}

const OWN: &str = "ca = 'certs/client-ca.pem'\ncert = 'certs/clients/operator.pem'\nkey = 'certs/clients/operator.key'";

#[tokio::test]
async fn one_client_toml_serves_the_program_and_the_library_however_it_was_saved() -> Outcome {
    let _guard = waiting_guard();
    let site = Site::new(1);
    let _node = site.start(1);
    let path = site.path("client.toml");
    let text = format!("endpoints = ['{}']\n{OWN}\n", site.endpoint(1));
    let from_windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));

    for bytes in [text.into_bytes(), from_windows.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        fs::write(&path, bytes)?;
        let client = Client::new(ClientOptions { deadline: TIMEOUT, ..ClientOptions::load(&path)? })?;
        client.propose_once(RouterCommand::Noop).await?;
        let status = run(&["status", "--config", &path.to_string_lossy()]);
        assert!(status.status.success(), "{}", stderr(&status));
    }
    Ok(())
}

#[test]
fn a_faulty_client_toml_is_refused_by_its_keys_in_the_library_and_by_the_flags_in_the_program() -> Outcome {
    let dir = tempfile::tempdir()?;
    certs_init(&dir.path().join("certs"), &[1]);
    let path = dir.path().join("client.toml");
    let refusals = |path: &Path| {
        let of_library = ClientOptions::load(path).expect_err("refused").to_string();
        assert!(of_library.contains("client.toml: ") && !of_library.contains('\n'), "{of_library}");
        (of_library, stderr(&run(&["status", "--config", &path.to_string_lossy()])))
    };
    assert!(refusals(&path).0.starts_with("cannot read"));

    for (text, of_library, of_program) in [
        ("endpoint = []", "unknown field `endpoint`", "unknown field `endpoint`"),
        ("names_flags = true", "unknown field `names_flags`", "unknown field `names_flags`"),
        ("endpoints =\u{a0}[]", "U+00A0", "U+00A0"),
        ("ca = 'a'", ": ca, cert and key must be", "--ca, --cert and --key must be given together; or use --certs"),
        ("company_ca = 'a'", "company_ca needs either verify_host or", "--company-ca needs either --verify-host or"),
        ("company_ca = 'a'\nserver_name = 'a-b c'", "server_name: ", "--server-name: "),
        (&OWN.replace("operator.pem", "no-such.pem"), "certs/clients/no-such.pem", "certs/clients/no-such.pem"),
    ] {
        fs::write(&path, text)?;
        let refused = refusals(&path);
        assert!(refused.0.contains(of_library) && refused.1.contains(of_program), "{text}: {refused:?}");
    }

    // The endpoints may come from elsewhere.
    fs::write(&path, OWN)?;
    let options = ClientOptions::load(&path)?;
    assert!(options.endpoints.is_empty() && options.identity.is_some());
    Ok(())
}

#[tokio::test]
async fn a_batch_of_any_length_is_applied_in_order_and_replaces_a_closed_session() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(shop()).await;
    let node = server.node().await;
    let mut options = server.client_options(Role::Writer, "till");
    options.deadline = TIMEOUT;
    let client = StockClient::new(options.clone())?;
    assert!(client.propose_batch(&[]).await?.is_empty());
    assert_eq!(node.sessions(), 0);

    let counts = |from, to| (from..=to).map(Some).collect::<Vec<Option<u64>>>();
    let spawned = client.clone();
    let outcomes = tokio::spawn(async move { spawned.propose_batch(&vec![add("nails", 1); 600]).await });
    assert_eq!(outcomes.await??, counts(1, 600));
    assert_eq!(node.sessions(), 1);

    // The session's ID is the index of one of the first entries.
    for index in 1..20 {
        let _ = node.close_session(index, Default::default()).await;
    }
    assert_eq!(node.sessions(), 0);
    assert_eq!(client.propose_batch(&vec![add("nails", 1); 3]).await?, counts(601, 603));

    // These are more bytes than a round has, and more commands than this client lets into flight.
    options.under_way = 4;
    let large = vec![add(&"x".repeat(40 << 10), 1); 7];
    assert_eq!(client.propose_batch(&large).await?, counts(1, 7));
    assert_eq!(StockClient::new(options)?.propose_batch(&large).await?, counts(8, 14));
    Ok(())
}

#[tokio::test]
async fn a_batch_stops_at_a_command_that_is_denied_or_too_large() -> Outcome {
    let _guard = waiting_guard();
    let builder = shop().authorize(|_, (item, _)| if item == "gold" { Err("not your gold".into()) } else { Ok(()) });
    let server = TestServer::start(builder).await;
    let client = StockClient::from(server.client(Role::Writer));

    for (item, refused, why) in
        [("nails", "gold".to_owned(), "not your gold"), ("screws", "x".repeat(2 << 20), "bytes")]
    {
        let mut batch = vec![add(item, 1); 600];
        batch[300].0 = refused;
        let error = client.propose_batch(&batch).await.expect_err("it is refused");

        assert!(error.to_string().contains(why), "{error}");
        assert_eq!((error.outcomes, error.unknown), ((1..=300).map(Some).collect(), 0));
        assert_eq!(client.propose_once(&add(item, 0)).await?, 300);
    }
    Ok(())
}

#[tokio::test]
async fn a_dropped_batch_leaves_the_next_call_its_own_responses() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(shop()).await;
    let node = server.node().await;
    let client = StockClient::from(server.client(Role::Writer));

    let batch = vec![add("nails", 1); 100_000];
    tokio::select! {
        _ = client.propose_batch(&batch) => panic!("it is too long for that"),
        reached = node.wait_applied(300, TIMEOUT) => assert!(reached.is_ok()),
    }
    assert_eq!(client.propose_batch(&[add("screws", 7), add("screws", 1)]).await?, [Some(7), Some(8)]);
    Ok(())
}

#[tokio::test]
async fn a_response_that_the_client_cannot_decode_does_not_stop_a_batch() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::new(InMemory::<New>::default)).await;
    let client = TypedClient::<InMemory<Old>>::from(server.client(Role::Writer));

    let outcomes = client.propose_batch(&[true, false, true]).await?;
    assert_matches!(outcomes[..], [Some(OldResponse::Granted), None, Some(OldResponse::Granted)], "{outcomes:?}");
    Ok(())
}
