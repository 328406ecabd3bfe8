//! A test starts a host's whole `ServerBuilder`.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::client::{ClientError, TypedClient};
use conveyor_raft::grpc::{Code, Role};
use conveyor_raft::server::{ServerBuilder, TestServer};
use conveyor_raft::state_machine::Changes;
use conveyor_raft::{ApplyContext, InMemory, RouterCommand, SerdeStateMachine, state_machine};
use serde::{Deserialize, Serialize};

use crate::common::clusters::until;
use crate::common::own_process::in_own_process_under;
use crate::common::waiting_guard;

pub(crate) type Outcome = Result<(), Box<dyn std::error::Error>>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Stock(BTreeMap<String, u64>);

impl SerdeStateMachine for Stock {
    type Command = (String, u64);
    type Response = u64;

    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, context: &ApplyContext, command: Self::Command) -> u64 {
        self.apply_and_tell(context, command, &mut Changes::disabled())
    }

    fn apply_and_tell(&mut self, _: &ApplyContext, (item, more): Self::Command, changes: &mut Changes) -> u64 {
        let count = self.0.entry(item.clone()).or_default();
        *count += more;
        changes.put(state_machine::Cause::Command, format!("/{item}"), |out| out.extend(count.to_le_bytes()));
        *count
    }
}

pub(crate) type StockClient = TypedClient<InMemory<Stock>, str, Option<u64>>;

pub(crate) fn shop() -> ServerBuilder<InMemory<Stock>> {
    ServerBuilder::new(InMemory::<Stock>::default)
        .typed_queries(|stock, item: String| Ok(stock.0.get(&item).copied()))
        .serve_watches()
}

pub(crate) fn add(item: &str, count: u64) -> (String, u64) {
    (item.to_owned(), count)
}

#[track_caller]
fn assert_denied(outcome: Result<u64, ClientError>, words: &str) {
    let Err(ClientError::Refused(status)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(status.code(), Code::PermissionDenied);
    assert!(status.message().contains(words), "{status}");
}

#[tokio::test]
async fn clients_of_each_role_and_name_meet_the_rules_and_queries_of_the_host() -> Outcome {
    let _guard = waiting_guard();
    let builder = shop().authorize(|caller, (item, _)| match item.as_str() {
        "gold" if caller.role() < Role::Operator && caller.name() != Some("bank") => Err("not your gold".into()),
        _ => Ok(()),
    });
    let server = TestServer::start(builder).await;
    let client = |role| StockClient::from(server.client(role));

    assert_denied(client(Role::Reader).propose_once(&add("nails", 1)).await, "writer");
    assert_denied(client(Role::Writer).propose_once(&add("gold", 1)).await, "not your gold");
    assert_eq!(client(Role::Writer).propose_once(&add("nails", 5)).await?, 5);
    assert_eq!(client(Role::Operator).propose_once(&add("gold", 1)).await?, 1);
    let bank = StockClient::new(server.client_options(Role::Writer, "bank"))?;
    assert_eq!(bank.propose_once(&add("gold", 1)).await?, 2);
    assert_eq!(client(Role::Reader).query("gold", Linearizable).await?.1, Some(2));
    Ok(())
}

#[tokio::test]
async fn a_client_waits_out_the_delays_of_a_rule_and_keeps_the_order_of_its_batch() -> Outcome {
    const DELAY: Duration = Duration::from_millis(30);

    let _guard = waiting_guard();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let attempts = Arc::clone(&seen);
    let builder = shop().throttle(move |_, (item, count)| {
        assert_ne!(item, "fireworks");
        let mut attempts = attempts.lock().expect("no panic");
        attempts.push(*count);
        let is_early = attempts.iter().filter(|seen| *seen == count).count() < 3;
        if item == "gold" && is_early { Err(DELAY) } else { Ok(()) }
    });
    let server = TestServer::start(builder).await;
    let client = StockClient::from(server.client(Role::Writer));

    let begun = Instant::now();
    assert_eq!(client.propose_once(&add("gold", 1)).await?, 1);
    assert!(begun.elapsed() >= 2 * DELAY);
    let batch = [add("nails", 2), add("gold", 3), add("nails", 4)];
    assert_eq!(client.propose_batch(&batch).await?, [Some(2), Some(4), Some(6)]);
    let seen = seen.lock().expect("no panic").clone();
    let before_last = seen.iter().take_while(|count| **count != 4).filter(|count| **count == 3);
    assert!(before_last.count() >= 3, "a command behind a delay takes no quota: {seen:?}");

    assert_denied(client.propose_once(&add("fireworks", 1)).await, "panicked");
    Ok(())
}

#[tokio::test]
async fn tasks_run_and_end_and_their_failure_reaches_the_test() -> Outcome {
    let _guard = waiting_guard();
    let builder = shop().task(|node, stop| async move {
        node.propose_once(add("starts", 1)).await?;
        stop.until_requested(std::future::pending::<()>()).await;
        node.propose_once(add("stops", 1)).await?;
        Ok(())
    });
    let server = TestServer::start(builder).await;
    let node = server.node().await;
    until("the task", || node.applied().view.0.contains_key("starts")).await;
    server.server().stop().await?;
    assert!(node.applied().view.0.contains_key("stops"));

    let failing = shop().task(|node, _| async move {
        until("a command", || !node.applied().view.0.is_empty()).await;
        Err("out of nails".into())
    });
    let server = TestServer::start(failing).await;
    let _ = server.node().await.propose(add("nails", 0)).await;
    let failure = server.server().wait().await.expect_err("the task fails");
    assert!(failure.to_string().contains("out of nails"), "{failure}");
    Ok(())
}

#[tokio::test]
async fn a_server_starts_again_on_its_data_and_keeps_its_clients() -> Outcome {
    let _guard = waiting_guard();
    let mut server = TestServer::start(shop()).await;
    let client = StockClient::from(server.client(Role::Writer));
    assert_eq!(client.propose_once(&add("nails", 5)).await?, 5);

    server.restart(shop()).await;
    assert_eq!(client.query("nails", Linearizable).await?.1, Some(5));
    assert_eq!(client.propose_once(&add("nails", 1)).await?, 6);

    server.server().stop().await?;
    // A host's own large commands need larger files than a trial has otherwise.
    server.restart(shop().node_options(|node| node.large_commands(true))).await;
    assert_eq!(client.query("nails", Linearizable).await?.1, Some(6));
    Ok(())
}

#[tokio::test]
async fn a_second_server_on_the_same_data_gives_its_clients_its_own_port() -> Outcome {
    let _guard = waiting_guard();
    let folder = crate::common::clusters::folder();
    let settings = format!("node.data_dir = '{}'", folder.path().join("data").display());
    for count in [1, 2] {
        let server = TestServer::start_with(shop(), &settings).await;
        assert_eq!(StockClient::from(server.client(Role::Writer)).propose_once(&add("nails", 1)).await?, count);
        server.server().stop().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_router_serves_too() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::router()).await;
    server.client(Role::Writer).propose_once(RouterCommand::Noop).await?;
    Ok(())
}

#[derive(Debug, PartialEq, Deserialize)]
struct Prices {
    currency: String,
    tax: u32,
}

#[tokio::test]
#[should_panic(expected = "[shop]: missing field `currency`")]
async fn a_server_that_cannot_start_says_why() {
    TestServer::start(shop().section("shop", |_: Prices| ())).await;
}

#[tokio::test]
async fn only_variables_of_the_hosts_sections_apply_and_no_file_is_left() -> Outcome {
    let outer = tempfile::tempdir()?;
    let inside = |name: &str| format!("{name}={}/{name}", outer.path().display());
    let variables = [
        &format!("TMPDIR={}", outer.path().display()),
        &inside("DATA_DIR"),
        &inside("CONVEYOR_RAFT__NODE__DATA_DIR"),
        &inside("CONVEYOR_RAFT_CONFIG"),
        "GRPC_PORT=none",
        "RAFT_NODE_ID=7",
        "CONVEYOR_RAFT_SECRET=none",
        "CONVEYOR_RAFT__SHOP__TAX=19",
    ];
    if !in_own_process_under(&variables) {
        assert_eq!(std::fs::read_dir(&outer)?.count(), 0);
        return Ok(());
    }
    drop(outer);

    let prices = Arc::new(Mutex::new(None));
    let accepted = Arc::clone(&prices);
    let builder = shop().settings_file("missing.toml").section("shop", move |prices: Prices| {
        *accepted.lock().expect("no panic") = Some(prices);
    });
    let server = TestServer::start_with(builder, "shop.currency = 'EUR'\nedge.roles.test = 'reader'").await;
    assert_eq!(*prices.lock().expect("no panic"), Some(Prices { currency: "EUR".into(), tax: 19 }));
    assert_eq!(server.node().await.id(), 1);
    assert_denied(StockClient::from(server.client(Role::Writer)).propose(&add("nails", 1)).await, "writer");

    let made: Vec<_> = std::fs::read_dir(std::env::temp_dir())?.collect::<Result<_, _>>()?;
    assert_eq!(made.len(), 1, "{made:?}");
    assert_eq!(made[0].metadata()?.permissions().mode() & 0o777, 0o700);
    assert!(crate::dev::mebibytes(&made[0].path()) <= 40);
    Ok(())
}
