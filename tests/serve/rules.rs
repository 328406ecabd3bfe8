//! Nothing shows a caller what the host's rules and the settings are meant to keep from it.

use std::time::Duration;

use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::client::{Client, ClientError, ClientOptions, TypedClient};
use conveyor_raft::grpc::{Code, Role, Status, connect};
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::conveyor_etl::checkpoint::CommitOffsetRequest;
use conveyor_raft::proto::conveyor_etl::checkpoint::checkpoint_service_client::CheckpointServiceClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    KeepAliveRequest, ProposeRequest, StatusOfAllRequest, StatusRequest, TriggerSnapshotRequest,
};
use conveyor_raft::server::{ServerBuilder, TestServer};
use conveyor_raft::{ApplyContext, InMemory, ProposeError, RouterCommand, SerdeStateMachine};
use serde::{Deserialize, Serialize};

use crate::common::clusters::until;
use crate::common::processes::{Site, run, stderr};
use crate::common::waiting_guard;
use crate::test_server::{Outcome, Stock, shop};

const PIN: &str = "pin-0815";

#[derive(Clone, Default, Serialize, Deserialize)]
struct Safe;

impl SerdeStateMachine for Safe {
    type Command = bool;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, _: bool) {
        panic!("cannot read: {PIN}");
    }

    fn command_version(panics: &bool) -> u16 {
        assert!(!panics, "{PIN}");
        1
    }
}

#[tokio::test]
async fn only_operators_get_the_text_of_a_panic() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::new(InMemory::<Safe>::default).typed_queries(|_, ()| Ok(()))).await;
    let node = server.node().await;
    let options = |role| ClientOptions { deadline: Duration::from_secs(1), ..server.client_options(role, "bob") };
    let writer = TypedClient::<InMemory<Safe>, (), ()>::new(options(Role::Writer))?;

    let _ = node.propose(false).await;
    until("it has stopped", || node.status().stopped_at.is_some()).await;
    let entry = format!("entry {}", node.status().stopped_at.expect("an index"));
    let own = node.propose(false).await.expect_err("stopped");
    assert!(matches!(&own, ProposeError::Failed(why) if why.contains(PIN)), "the host keeps it: {own}");

    // The client may run out of time before it has any answer to report.
    let errors = [
        format!("{:?}", writer.propose(&false).await.expect_err("stopped")),
        format!("{:?}", writer.propose_once(&false).await.expect_err("stopped")),
        format!("{:?}", writer.query(&(), Linearizable).await.expect_err("stopped")),
    ];
    assert!(errors.iter().all(|error| !error.contains(PIN)), "{errors:?}");
    let of_own_service = format!("{:?}", Status::from(own));
    assert!(of_own_service.contains(&entry) && !of_own_service.contains(PIN), "{of_own_service}");

    for role in [Role::Reader, Role::Writer, Role::Operator] {
        let options = options(role);
        let mut cluster = ClusterClient::new(connect(&options.endpoints[0], options.identity.as_ref()).await?);
        let one = format!("{:?}", cluster.status(StatusRequest {}).await?.into_inner());
        let all = format!("{:?}", cluster.status_of_all(StatusOfAllRequest {}).await?.into_inner());
        let snapshot = format!("{:?}", cluster.trigger_snapshot(TriggerSnapshotRequest::default()).await);

        assert!(one.contains(&entry) && all.contains(&entry), "{one}");
        assert_eq!([one, all, snapshot].map(|text| text.contains(PIN)), [role == Role::Operator; 3], "{role}");
    }
    Ok(())
}

#[tokio::test]
async fn a_command_that_is_refused_after_a_panic_does_not_quote_it() {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::new(InMemory::<Safe>::default)).await;
    let refused = server.node().await.propose(true).await.expect_err("it panics").to_string();
    assert!(refused.contains("`command_version` failed") && !refused.contains(PIN), "{refused}");
}

#[tokio::test]
async fn queries_that_know_their_caller_need_a_rule_for_watches() -> Outcome {
    let _guard = waiting_guard();
    let site = Site::new(1);
    let start = |builder: ServerBuilder<InMemory<Stock>>| builder.settings_file(site.config(1)).start();
    let guarded = || ServerBuilder::new(InMemory::<Stock>::default).typed_queries_with_caller(|_, _, ()| Ok(()));

    // A node that has started may have raised its cluster's level, so the usual mistake is refused before that.
    let refused = start(guarded().serve_watches()).await.expect_err("no rule");
    assert!(refused.to_string().contains("authorize_watches") && !site.path("data-1").exists(), "{refused}");
    let refused = start(guarded().services(|edge, _| edge.serve_watches())).await.expect_err("no rule");
    assert!(refused.to_string().contains("authorize_watches"), "{refused}");
    let router = ServerBuilder::router().queries_with_caller(|_, _, _| Ok(Vec::new()));
    let refused = router.settings_file(site.config(1)).start().await.expect_err("it would ignore them");
    assert!(refused.to_string().contains("use roles"), "{refused}");

    for builder in [guarded(), guarded().serve_watches().authorize_watches(|_, _| Ok(())), shop()] {
        start(builder).await?.stop().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_rules_of_a_router_hold_on_every_route() -> Outcome {
    let _guard = waiting_guard();
    let builder = ServerBuilder::router().stamp(|caller, command| {
        if let RouterCommand::CommitSourceOffset { source_id, .. } = command {
            *source_id = caller.name().ok_or("no name")?.to_owned();
        }
        Ok(())
    });
    let builder = builder.authorize(|_, command| match command {
        RouterCommand::CommitSourceOffset { source_id, .. } if source_id == "eve" => Err("not eve".into()),
        _ => Ok(()),
    });
    let server = TestServer::start(builder).await;
    let source = || "claimed".to_owned();
    let commit =
        |partition| RouterCommand::CommitSourceOffset { source_id: source(), partition, offset: 1, rewind: false };

    let ann = Client::new(server.client_options(Role::Writer, "ann"))?;
    let session_of_ann = ann.open_session().await?;
    for (name, is_allowed) in [("ann", true), ("eve", false)] {
        let options = server.client_options(Role::Writer, name);
        let channel = connect(&options.endpoints[0], options.identity.as_ref()).await?;
        let mut router = RouterClient::new(channel.clone());
        let client = Client::new(options)?;

        let in_batch = client.open_session().await?.propose_batch(vec![commit(0)]).await?.remove(0);
        for result in [in_batch, client.propose(commit(1)).await, client.propose_once(commit(2)).await] {
            match result {
                Err(ClientError::Invalid { why, .. }) if !is_allowed => assert_eq!(why, "not allowed: not eve"),
                result => assert!(is_allowed && result.is_ok(), "{name}: {result:?}"),
            }
        }

        let unary = router.propose(ProposeRequest { command: Some(commit(3).into()), ..Default::default() }).await;
        let request = CommitOffsetRequest { source_id: source(), partition: 4, offset: 1, timestamp: None };
        let of_conveyor = CheckpointServiceClient::new(channel).commit_offset(request).await;
        for refusal in [unary.err(), of_conveyor.err()] {
            assert_eq!(refusal.map(|status| status.code()), (!is_allowed).then_some(Code::PermissionDenied), "{name}");
        }

        let kept = router.keep_alive(KeepAliveRequest { session: session_of_ann.id(), forward: false }).await;
        assert_eq!(kept.is_ok(), is_allowed, "{name}: {kept:?}");
    }

    let state = server.node().await.state().await;
    assert_eq!(["ann", "eve", "claimed"].map(|source| state.source_offsets(source, None).count()), [5, 0, 0]);
    Ok(())
}

#[test]
fn a_lower_role_for_a_name_that_no_client_can_have_is_refused() {
    let site = Site::new(1);
    let check = || run(&["config", "check", "--config", site.config(1).to_str().expect("UTF-8")]);

    site.reset(1, "[edge]\n", "[edge]\nroles = { Dashboard = 'reader' }\n");
    for said in [stderr(&check()), site.refused(1)] {
        assert!(said.contains("[edge] roles: no client can have the name \"Dashboard\""), "{said}");
    }

    site.reset(1, "Dashboard", "dashboard");
    assert!(check().status.success());
}
