//! What a host learns about its callers, and the commands that it refuses.

use std::assert_matches;
use std::sync::mpsc;

use conveyor_raft::Secret;
use conveyor_raft::client::ClientError;
use conveyor_raft::grpc::{Caller, Code, Role, connect};
use conveyor_raft::proto::Certainty;
use tonic::{Request, Response};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::common;
use crate::common::processes::{Site, TIMEOUT};
use crate::common::typed::Typed;
use crate::support::client::{library, operator};
use crate::tasks::jobs::queue::{self, Command, Jobs};
use crate::tasks::{call, host};

/// Gives the nodes the secret that a host with rules for commands needs beside certificates from files.
pub(crate) fn give_session_secret(site: &Site) {
    Secret::generate().expect("a secret").save(site.path("sessions")).expect("saved");
    for node in 1..=site.ports.len() as u64 {
        site.reset(node, "[peers]\n", "[peers]\nsession_secret_file = 'sessions'\n");
    }
}

#[tokio::test]
async fn a_service_of_the_host_knows_the_name_role_and_address_of_its_caller() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.reset(1, "[edge]\n", "[edge]\nroles = { operator = 'writer' }\noperator_socket = 'own.sock'\n");
    let builder = host(&site).services(|edge, _| {
        let who = service_fn(|request: Request<()>| async move {
            let caller = request.extensions().get::<Caller>().expect("a caller");
            assert_eq!(request.remote_addr(), caller.address());
            let (name, ip) = (caller.name(), caller.address().map(|address| address.ip()));
            Ok(Response::new(format!("{name:?} {} {ip:?}", caller.role())))
        });
        let service = service_fn(move |call| async move {
            let mut grpc = tonic::server::Grpc::new(ProstCodec::default());
            Ok(grpc.unary(who, call).await)
        });
        edge.add_service("test.Who", Role::Reader, service)
    });
    let server = builder.start().await.expect("started");
    let (socket, identity) = (format!("unix:{}", site.path("own.sock").display()), operator(&site));
    for (endpoint, identity, expected) in [
        (site.endpoint(1), Some(&identity), r#"Some("operator") writer Some(127.0.0.1)"#),
        (socket, None, "None operator None"),
    ] {
        let channel = connect(&endpoint, identity).await.expect("a channel");
        assert_eq!(call(channel, "/test.Who/Ask").await.expect("an answer"), expected);
    }
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn a_command_that_the_host_refuses_enters_no_log() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    give_session_secret(&site);
    let (seen, callers) = mpsc::channel();
    let builder = host(&site).authorize(queue::authorize);
    let builder = builder.authorize(move |caller, command| {
        assert!(!matches!(command, Command::Add(name) if name == "a bug"));
        seen.send(caller.clone()).map_err(|error| error.to_string())
    });
    let server = builder.start().await.expect("started");
    let (node, client) = (server.node().await.expect("it runs"), library(&site, TIMEOUT));
    let (add, finish) = (Command::Add("paint".into()), Command::Finish(1));
    let added = client.propose_to::<Jobs>(&add).await;
    assert_eq!(added.expect("allowed"), 1);
    let caller = callers.try_recv().expect("it was checked");
    assert_eq!(caller.name(), Some("operator"));

    let assert_refused = |result: Result<u64, ClientError>, why: &str| {
        let error = result.expect_err("refused");
        assert_eq!(error.certainty(), Certainty::NotApplied);
        assert!(error.to_string().contains(why), "{error}");
        assert_matches!(error, ClientError::Refused(it) if it.code() == Code::PermissionDenied);
    };
    let (last, bug) = (node.status().last, Command::Add("a bug".into()));
    assert_refused(client.propose_to::<Jobs>(&finish).await, "only the leader");
    assert_refused(client.propose_to::<Jobs>(&bug).await, "panicked");
    assert_eq!(node.status().last, last);

    let refused = client.propose_once_to::<Jobs>(&finish).await;
    assert_refused(refused, "only the leader");
    let added = client.propose_once_to::<Jobs>(&add).await;
    assert_eq!(added.expect("the session goes on"), 2);
    node.propose(Command::Finish(1)).await.expect("the host's own commands are not checked");
    server.stop().await.expect("stopped");
}
