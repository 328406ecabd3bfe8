//! `examples/ledger`: a stranger is refused on each path, and a session serves only its caller.

#[path = "../../examples/ledger/main.rs"]
#[allow(dead_code, reason = "the tests take the place of its main")]
pub(crate) mod example;

use std::assert_matches;
use std::fs;

use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::client::{ClientError, ClientOptions, MachineNews, WatchFailure};
use conveyor_raft::grpc::{Code, EdgeFiles, EdgeIdentity, Role, Status, connect, detail};
use conveyor_raft::proto::machine_client::MachineClient;
use conveyor_raft::proto::machine_commands_client::MachineCommandsClient;
use conveyor_raft::proto::machine_streams_client::MachineStreamsClient;
use conveyor_raft::proto::{
    CallOutcomes, CloseSessionRequest, InSession, KeepAliveRequest, MachineProposeRequest, MachineReadRequest,
    MachineSubmitRequest, OpenSessionRequest, Overloaded, ReadItem, ReadItems, SessionRefused, SubmitItem, SubmitItems,
};
use conveyor_raft::quic::Secret;
use conveyor_raft::server::{Server, ServerBuilder, TestServer};
use conveyor_raft::state_machine::{decode_value, encode_value};
use conveyor_raft::{InMemory, StateMachine, WatchFrom, WatchOptions};
use tonic::Streaming;
use tonic::transport::Channel;

use crate::callers::give_session_secret;
use crate::common::clusters::until;
use crate::common::processes::{BINARY, Site, TIMEOUT, stderr, stdout};
use crate::common::waiting_guard;
use crate::test_server::Outcome;
use example::state::{Action, Command, Ledger, LedgerClient, OUTBOX, Refusal};

pub(crate) type Machine = InMemory<Ledger>;
type Response = Result<(), Refusal>;

/// A request with a text of this length does not take the fast path.
const BEYOND_FAST_PATH: usize = 20 << 10;

pub(crate) fn open(account: &str) -> Command {
    Action::Open { account: account.into() }.into()
}

pub(crate) fn deposit(account: &str, amount: u64) -> Command {
    Action::Deposit { account: account.into(), amount }.into()
}

/// Moves 1 from ann's account, and claims to come from her.
pub(crate) fn charge(to: &str) -> Command {
    Command { caller: "ann".into(), action: Action::Transfer { from: "savings".into(), to: to.into(), amount: 1 } }
}

fn encoded(command: &Command) -> Vec<u8> {
    let mut bytes = Vec::new();
    Machine::encode(command, &mut bytes).expect("encoded");
    bytes
}

fn decoded(response: Option<Vec<u8>>) -> Response {
    Machine::decode_response(&response.expect("a response")).expect("decoded")
}

pub(crate) fn client(server: &TestServer<Machine>, role: Role, name: &str) -> LedgerClient {
    LedgerClient::new(server.client_options(role, name)).expect("a client")
}

async fn channel(options: &ClientOptions, endpoint: usize) -> Channel {
    connect(&options.endpoints[endpoint], options.identity.as_ref()).await.expect("a channel")
}

/// Gives ann 100 in `savings`, and an empty account `shop`.
pub(crate) async fn fund(ann: &LedgerClient, operator: &LedgerClient) {
    for (client, command) in [(ann, open("savings")), (ann, open("shop")), (operator, deposit("savings", 100))] {
        assert_eq!(client.propose_once(&command).await.expect("applied"), Ok(()));
    }
}

pub(crate) async fn funded(builder: ServerBuilder<Machine>, settings: &str) -> TestServer<Machine> {
    let server = TestServer::start_with(builder, settings).await;
    fund(&client(&server, Role::Writer, "ann"), &client(&server, Role::Operator, "bank")).await;
    server
}

async fn savings(server: &Server<Machine>) -> Option<u64> {
    server.node().await.expect("it runs").read(Linearizable).await.expect("read").view.balance("ann", "savings")
}

fn code(error: ClientError) -> Code {
    match error {
        ClientError::Refused(status) => status.code(),
        other => panic!("{other:?}"),
    }
}

/// Sends one command in a unary call.
async fn submit(channel: &Channel, session: Option<InSession>, command: &Command) -> Result<Response, Code> {
    let request = MachineSubmitRequest { command: encoded(command), session, forward: true, ..Default::default() };
    let answer = MachineCommandsClient::new(channel.clone()).submit(request).await;
    Ok(decoded(answer.map_err(|status| status.code())?.into_inner().response))
}

/// Sends one command on a stream.
async fn stream(channel: &Channel, session: Option<InSession>, command: &Command) -> Result<Response, Code> {
    let items = vec![SubmitItem { command: encoded(command), session, ..Default::default() }];
    let items = tokio_stream::once(SubmitItems { items, ..Default::default() });
    let outcomes = MachineStreamsClient::new(channel.clone()).submit(items).await.expect("a stream");
    only_outcome(outcomes.into_inner()).await.map(decoded)
}

async fn only_outcome(mut outcomes: Streaming<CallOutcomes>) -> Result<Option<Vec<u8>>, Code> {
    let mut message = outcomes.message().await.expect("it goes on").expect("a message");
    let outcome = message.outcomes.remove(0);
    outcome.failure.map_or(Ok(outcome.data), |failure| Err(Code::from_i32(failure.code)))
}

async fn open_session(channel: &Channel) -> u64 {
    let opened = MachineCommandsClient::new(channel.clone()).open_session(OpenSessionRequest { forward: true }).await;
    opened.expect("opened").into_inner().session
}

fn at(session: u64, seq: u64) -> Option<InSession> {
    Some(InSession { session, seq, floor: 0 })
}

#[tokio::test]
async fn only_its_owner_charges_an_account_on_any_path() -> Outcome {
    let _guard = waiting_guard();
    let server = funded(example::server(), "node.large_commands = true").await;
    let node = server.node().await;
    until("large commands are allowed", || node.status().feature_level == 6).await;

    for name in ["bob", "ann"] {
        let expected = |of_owner: Response| if name == "ann" { of_owner } else { Err(Refusal::NotYourAccount) };
        let client = client(&server, Role::Writer, name);
        let channel = channel(&server.client_options(Role::Writer, name), 0).await;
        let command = charge("shop");
        let request = MachineProposeRequest { command: encoded(&command), forward: false };
        let plain = MachineClient::new(channel.clone()).propose(request).await?;
        let responses = [
            decoded(plain.into_inner().response),
            submit(&channel, None, &command).await.expect("applied"),
            stream(&channel, None, &command).await.expect("applied"),
            client.propose(&command).await?,
            client.propose_once(&command).await?,
            client.open_session().await?.propose(&command).await?,
        ];
        assert_eq!(responses, [(); 6].map(|()| expected(Ok(()))), "{name}");

        for length in [BEYOND_FAST_PATH, 3 << 20] {
            let long = charge(&"x".repeat(length));
            assert_eq!(client.propose(&long).await?, expected(Err(Refusal::NoSuchAccount)), "{name}");
            assert_eq!(client.propose_once(&long).await?, expected(Err(Refusal::NoSuchAccount)), "{name}");
        }
        assert_eq!(stream(&channel, None, &deposit("shop", 1)).await, Err(Code::PermissionDenied));
    }
    assert_eq!(savings(server.server()).await, Some(94));
    Ok(())
}

#[tokio::test]
async fn a_stamped_command_is_checked_as_any_other() -> Outcome {
    let _guard = waiting_guard();
    // The check is added first, and still sees the result of both stamps.
    let builder = example::server().authorize(|_, command| match &*command.caller {
        "ann!" => Err("checked after the stamps".into()),
        _ => Ok(()),
    });
    let builder = builder.stamp(|_, command| {
        match &command.action {
            Action::Open { account } if account == "checked" => command.caller.push('!'),
            Action::Open { account } if account == "large" => command.caller = "x".repeat(3 << 20),
            Action::Open { account } if account == "refused" => return Err("refused by the stamp".into()),
            Action::Open { account } if account == "bug" => panic!("a bug"),
            _ => {}
        }
        Ok(())
    });
    let server = TestServer::start(builder).await;
    let ann = client(&server, Role::Writer, "ann");
    let node = server.node().await;

    let last = node.status().last;
    let refusals = [("checked", "after the stamps"), ("large", "at most"), ("refused", "by the"), ("bug", "panicked")];
    for (account, why) in refusals {
        let error = ann.propose(&open(account)).await.expect_err("refused").to_string();
        assert!(error.contains(why), "{error}");
    }

    let mut misspelt = Vec::new();
    encode_value(&serde_json::json!({ "action": { "Open": { "account": "a", "limit": 1 } } }))(&mut misspelt);
    let mut service = MachineClient::new(channel(&server.client_options(Role::Writer, "ann"), 0).await);
    let refused = service.propose(MachineProposeRequest { command: misspelt, forward: false }).await;
    assert_eq!(refused.expect_err("an unknown field").code(), Code::InvalidArgument);
    assert_eq!(node.status().last, last);
    Ok(())
}

#[tokio::test]
async fn a_caller_beyond_its_quota_of_accounts_is_told_when_to_come_back() -> Outcome {
    let _guard = waiting_guard();
    let server = funded(example::server(), "").await;
    let bob = channel(&server.client_options(Role::Writer, "bob"), 0).await;
    let mut opened = 0;
    let refused = loop {
        let request = MachineProposeRequest { command: encoded(&open(&format!("bob-{opened}"))), forward: false };
        match MachineClient::new(bob.clone()).propose(request).await {
            Ok(_) => opened += 1,
            Err(refused) => break refused,
        }
        assert!(opened < 20, "there is no quota");
    };

    let overloaded: Overloaded = detail(&refused).expect("an overload");
    assert_eq!((refused.code(), overloaded.budget.as_str()), (Code::ResourceExhausted, "Quota"));
    assert!(opened >= 10 && overloaded.retry_after_ms <= 60_000, "{opened}, {overloaded:?}");
    assert_eq!(submit(&bob, None, &charge("shop")).await, Ok(Err(Refusal::NotYourAccount)));
    assert_eq!(client(&server, Role::Writer, "ann").propose(&open("holidays")).await?, Ok(()));
    Ok(())
}

#[tokio::test]
async fn only_its_owner_reads_an_account_on_any_path() -> Outcome {
    let _guard = waiting_guard();
    let server = funded(example::server(), "").await;
    let long = "x".repeat(BEYOND_FAST_PATH);
    assert_eq!(client(&server, Role::Writer, "ann").propose(&open(&long)).await?, Ok(()));

    for (account, balance) in [("savings", 100), (&*long, 0)] {
        let mut query = Vec::new();
        encode_value(&account)(&mut query);
        for (name, expected) in [("ann", Ok(balance)), ("bob", Err(Code::PermissionDenied))] {
            let read = |answer: Vec<u8>| decode_value::<u64>(&answer).expect("a balance");
            let channel = channel(&server.client_options(Role::Reader, name), 0).await;
            let request = MachineReadRequest { query: query.clone(), read: None };
            let unary = MachineClient::new(channel.clone()).read(request).await;
            assert_eq!(unary.map(|read| read.into_inner().answer).map(read).map_err(|status| status.code()), expected);

            let items = vec![ReadItem { query: query.clone(), ..Default::default() }];
            let items = tokio_stream::once(ReadItems { items, ..Default::default() });
            let outcomes = MachineStreamsClient::new(channel).read(items).await?.into_inner();
            assert_eq!(only_outcome(outcomes).await.map(Option::unwrap_or_default).map(read), expected);

            let typed = client(&server, Role::Reader, name).query(account, Linearizable).await;
            assert_eq!(typed.map(|(_, balance)| balance).map_err(code), expected);
        }
    }
    Ok(())
}

#[tokio::test]
async fn only_a_consumer_watches_and_only_the_outbox() {
    let _guard = waiting_guard();
    let server = funded(example::server(), "").await;
    let of = |prefixes: &[&str]| WatchOptions {
        prefixes: prefixes.iter().map(ToString::to_string).collect(),
        ..WatchOptions::default()
    };
    let first = async |name, options| match client(&server, Role::Reader, name).watch(options).next().await {
        Ok(news) => Ok(news),
        Err(WatchFailure::Refused(error)) => Err(code(error)),
        Err(other) => panic!("{other:?}"),
    };

    let resumed = WatchOptions { from: WatchFrom::After(1), ..of(&[OUTBOX]) };
    let behind_key = WatchOptions { after_key: Some(OUTBOX.into()), ..of(&[OUTBOX]) };
    for options in [of(&[OUTBOX]), resumed, behind_key] {
        assert_eq!(first("bob", options.clone()).await, Err(Code::PermissionDenied));
        assert_matches!(first("audit", options).await, Ok(MachineNews::State(_) | MachineNews::Changes(_)));
    }
    for prefixes in [&[][..], &["/"], &[OUTBOX, "/accounts/"]] {
        assert_eq!(first("audit", of(prefixes)).await, Err(Code::PermissionDenied), "{prefixes:?}");
    }
}

#[tokio::test]
async fn a_stranger_cannot_read_use_renew_or_close_a_session() -> Outcome {
    let _guard = waiting_guard();
    let server = funded(example::server(), "").await;
    let ann = channel(&server.client_options(Role::Writer, "ann"), 0).await;
    let bob = channel(&server.client_options(Role::Operator, "bob"), 0).await;
    let session = open_session(&ann).await;
    let last = server.node().await.status().last.index;
    let command = charge("shop");
    assert_eq!(submit(&ann, at(session, 1), &command).await, Ok(Ok(())));

    let expired = submit(&ann, at(session ^ 1, 1), &command).await;
    assert!(expired.is_err());
    let is_refused = |status: Status| detail::<SessionRefused>(&status).is_some();
    let mut calls = MachineCommandsClient::new(bob.clone());
    // The stranger tries the ID that its owner has got, and every index of the log.
    for session in (1..=last).chain([session]) {
        // The first number has a stored response, and the second is the next one.
        for seq in [1, 2] {
            assert_eq!(submit(&bob, at(session, seq), &command).await, expired);
            assert_eq!(stream(&bob, at(session, seq), &command).await, expired);
        }
        assert!(calls.keep_alive(KeepAliveRequest { session, forward: false }).await.is_err_and(is_refused));
        assert!(calls.close_session(CloseSessionRequest { session, forward: false }).await.is_err_and(is_refused));
    }

    // For its owner the session is as it was, and a repeated attempt is applied once.
    for seq in [1, 2] {
        assert_eq!(stream(&ann, at(session, seq), &command).await, Ok(Ok(())));
    }
    assert_eq!(savings(server.server()).await, Some(98));
    let mut calls = MachineCommandsClient::new(ann.clone());
    calls.keep_alive(KeepAliveRequest { session, forward: false }).await?;
    calls.close_session(CloseSessionRequest { session, forward: false }).await?;
    assert_eq!(submit(&ann, at(session, 3), &command).await, expired);
    Ok(())
}

/// Gives the nodes a secret for sessions, and issues certificates for ann and the consumers.
pub(crate) async fn prepare(site: &Site) {
    give_session_secret(site);
    for name in ["ann", "audit", "mail"] {
        let issued = run(site, &format!("certs client {name} --role writer --dir certs")).await;
        assert!(issued.status.success(), "{}", stderr(&issued));
    }
}

async fn run(site: &Site, args: &str) -> std::process::Output {
    let mut command = tokio::process::Command::new(BINARY);
    command.args(args.split(' ')).current_dir(&site.dir).output().await.expect("it runs")
}

/// Runs a command of the shell as the operator, at node 1.
pub(crate) async fn shell(site: &Site, args: &str) -> std::process::Output {
    run(site, &format!("{args} --timeout 30 --certs certs -e {}", site.endpoint(1))).await
}

pub(crate) fn options(site: &Site, name: &str) -> ClientOptions {
    let files = EdgeFiles {
        ca: site.path("certs/client-ca.pem"),
        cert: site.path(&format!("certs/clients/{name}.pem")),
        key: site.path(&format!("certs/clients/{name}.key")),
        crl: None,
    };
    let endpoints = (1..=site.ports.len() as u64).map(|node| site.endpoint(node));
    let identity = EdgeIdentity::load(&files).expect("a certificate");
    ClientOptions { deadline: TIMEOUT, ..ClientOptions::new(endpoints, Some(identity)) }
}

pub(crate) fn client_of(site: &Site, name: &str) -> LedgerClient {
    LedgerClient::new(options(site, name)).expect("a client")
}

pub(crate) async fn start(site: &Site, node: u64) -> Server<Machine> {
    example::server().settings_file(site.config(node)).start().await.expect("started")
}

#[tokio::test]
async fn the_shell_is_a_caller_like_any_other() -> Outcome {
    let _guard = waiting_guard();
    let site = Site::new(1);
    let refused = example::server().settings_file(site.config(1)).start().await.expect_err("it has no secret");
    assert!(refused.to_string().contains("session_secret_file"), "{refused}");

    prepare(&site).await;
    let server = start(&site, 1).await;
    fund(&client_of(&site, "ann"), &client_of(&site, "operator")).await;
    let charged = shell(&site, &format!("propose --serde {}", serde_json::to_string(&charge("shop"))?)).await;
    assert!(stdout(&charged).contains("NotYourAccount"), "{}", stderr(&charged));
    for (args, why) in [
        ("query \"savings\"", "no account"),
        ("watch --once", "may watch"),
        ("watch --once --prefix /outbox/ --after-key /outbox/0", "may watch"),
    ] {
        let refused = shell(&site, args).await;
        assert!(refused.status.code() == Some(4) && stderr(&refused).contains(why), "{args}: {}", stderr(&refused));
    }
    Ok(server.stop().await?)
}

#[tokio::test]
async fn a_session_works_at_every_node_after_a_restart_and_under_a_new_secret() -> Outcome {
    let _guard = waiting_guard();
    let site = Site::new(2);
    prepare(&site).await;
    for node in [1, 2] {
        site.add_settings(node, "[raft]\nelection_timeout_min_ms = 1000\nelection_timeout_max_ms = 2000\n");
    }
    let first = start(&site, 1).await;
    let second = start(&site, 2).await;
    let ann = client_of(&site, "ann");
    fund(&ann, &client_of(&site, "operator")).await;

    // An attempt is repeated until a node knows its outcome, as a client would do during an election.
    let send = async |node, session| loop {
        match submit(&channel(&options(&site, "ann"), node).await, at(session, 1), &charge("shop")).await {
            Err(Code::Unavailable | Code::Unknown | Code::DeadlineExceeded) => tokio::task::yield_now().await,
            outcome => break outcome,
        }
    };
    let session = ann.open_session().await?.id();
    assert_eq!([send(0, session).await, send(1, session).await], [Ok(Ok(())), Ok(Ok(()))]);
    second.stop().await?;
    let second = start(&site, 2).await;
    assert_eq!(send(1, session).await, Ok(Ok(())));
    assert_eq!(ann.query("savings", Linearizable).await?.1, 99);

    // One node reloads the new secret, and the other starts with it.
    second.stop().await?;
    fs::remove_file(site.path("sessions"))?;
    Secret::generate()?.save(site.path("sessions"))?;
    first.reload().await?;
    let second = start(&site, 2).await;
    assert!(send(0, session).await.is_err());
    let session = ann.open_session().await?.id();
    assert_eq!([send(0, session).await, send(1, session).await], [Ok(Ok(())), Ok(Ok(()))]);
    assert_eq!(ann.propose_once(&charge("shop")).await?, Ok(()), "the client replaces the session of its pool");
    assert_eq!(ann.query("savings", Linearizable).await?.1, 97);

    second.stop().await?;
    Ok(first.stop().await?)
}

#[tokio::test]
async fn the_router_does_not_start_with_a_rule_that_it_would_ignore() {
    let site = Site::new(1);
    let router = || ServerBuilder::router().settings_file(site.config(1));
    for builder in [router().throttle(|_, _| Ok(())), router().authorize_watches(|_, _| Ok(()))] {
        let refused = builder.start().await.expect_err("refused").to_string();
        assert!(refused.contains("use roles"), "{refused}");
    }
}
