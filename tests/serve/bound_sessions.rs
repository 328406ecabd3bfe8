//! Under a host's `authorize`, a session serves only its caller, unless it is from before feature level 5.

use std::sync::{OnceLock, RwLock};
use std::thread::{self, ThreadId};
use std::time::Duration;

use conveyor_raft::grpc::{Code, Role, connect};
use conveyor_raft::node::recover::seed;
use conveyor_raft::proto::machine_commands_client::MachineCommandsClient;
use conveyor_raft::proto::machine_streams_client::MachineStreamsClient;
use conveyor_raft::proto::{
    CloseSessionRequest, InSession, KeepAliveRequest, MachineSubmitRequest, OpenSessionRequest, SubmitItem, SubmitItems,
};
use conveyor_raft::quic::CredentialFiles;
use conveyor_raft::server::{ServerBuilder, TestServer};
use conveyor_raft::{ApplyContext, Cluster, Credentials, InMemory, SerdeStateMachine, StateMachine};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::common::clusters::until;
use crate::common::processes::{Site, TIMEOUT};
use crate::common::waiting_guard;
use crate::ledger::{options, prepare};
use crate::test_server::Outcome;

/// The code of a session that has expired.
const EXPIRED: Code = Code::FailedPrecondition;

/// A command that waits for [`GATE`] on every thread but the first one that has applied it.
const WAIT: u64 = 0;
static GATE: RwLock<()> = RwLock::new(());

#[derive(Clone, Default, Serialize, Deserialize)]
struct Total(u64);

impl SerdeStateMachine for Total {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: &ApplyContext, amount: u64) -> u64 {
        static FIRST: OnceLock<ThreadId> = OnceLock::new();
        if amount == WAIT && *FIRST.get_or_init(|| thread::current().id()) != thread::current().id() {
            drop(GATE.read());
        }
        self.0 += amount;
        self.0
    }
}

type Machine = InMemory<Total>;

fn with_rule() -> ServerBuilder<Machine> {
    ServerBuilder::new(Machine::default).authorize(|_, _| Ok(()))
}

/// One caller at one node.
struct Caller(Channel);

impl Caller {
    async fn of(server: &TestServer<Machine>, name: &str) -> Self {
        let options = server.client_options(Role::Writer, name);
        Self(connect(&options.endpoints[0], options.identity.as_ref()).await.expect("a channel"))
    }

    async fn at(site: &Site, node: u64, name: &str) -> Self {
        Self(connect(&site.endpoint(node), options(site, name).identity.as_ref()).await.expect("a channel"))
    }

    fn calls(&self) -> MachineCommandsClient<Channel> {
        MachineCommandsClient::new(self.0.clone())
    }

    async fn open(&self) -> u64 {
        self.calls().open_session(OpenSessionRequest { forward: true }).await.expect("opened").into_inner().session
    }

    /// Adds 1 in a unary call, and at the same time on a stream. Returns the total, which both must agree on.
    async fn add(&self, session: u64, seq: u64) -> Result<u64, Code> {
        let session = Some(InSession { session, seq, floor: 1 });
        let mut command = Vec::new();
        Machine::encode(&1, &mut command).expect("encoded");
        let total = |response: Option<Vec<u8>>| Machine::decode_response(&response.expect("kept")).expect("a total");

        let unary = async {
            let request = MachineSubmitRequest { command: command.clone(), session, forward: true, version: 0 };
            let answer = self.calls().submit(request).await;
            answer.map(|answer| total(answer.into_inner().response)).map_err(|status| status.code())
        };
        let streamed = async {
            let items = vec![SubmitItem { command: command.clone(), session, forward: true, ..Default::default() }];
            let items = tokio_stream::once(SubmitItems { items, ..Default::default() });
            let outcomes = MachineStreamsClient::new(self.0.clone()).submit(items).await.expect("a stream");
            let outcome = outcomes.into_inner().message().await.expect("read").expect("one").outcomes.remove(0);
            outcome.failure.map_or_else(|| Ok(total(outcome.data)), |failure| Err(Code::from_i32(failure.code)))
        };

        let (unary, streamed) = tokio::join!(unary, streamed);
        assert_eq!(unary, streamed);
        unary
    }

    async fn keep(&self, session: u64) -> Result<(), Code> {
        let kept = self.calls().keep_alive(KeepAliveRequest { session, forward: true }).await;
        kept.map(drop).map_err(|status| status.code())
    }

    async fn close(&self, session: u64) -> Result<(), Code> {
        let closed = self.calls().close_session(CloseSessionRequest { session, forward: true }).await;
        closed.map(drop).map_err(|status| status.code())
    }

    /// Tries the number that has a stored response, and the next one.
    async fn assert_shut_out(&self, session: u64) {
        assert_eq!([self.add(session, 1).await, self.add(session, 2).await], [Err(EXPIRED); 2], "{session}");
        assert_eq!([self.keep(session).await, self.close(session).await], [Err(EXPIRED); 2], "{session}");
    }
}

#[tokio::test]
async fn a_stranger_cannot_use_the_session_of_a_caller_or_of_the_host() -> Outcome {
    let _guard = waiting_guard();
    let server = TestServer::start(with_rule()).await;
    let node = server.node().await;
    let ann = Caller::of(&server, "ann").await;
    let session = ann.open().await;
    assert_eq!(ann.add(session, 1).await, Ok(1));
    let mut own = node.session().await?;
    assert_eq!(own.propose(1).await?, 2);

    let bob = Caller::of(&server, "bob").await;
    for session in (1..=node.status().last.index).chain([session]) {
        bob.assert_shut_out(session).await;
    }

    assert_eq!([ann.add(session, 1).await, ann.add(session, 2).await], [Ok(1), Ok(3)]);
    assert_eq!([ann.keep(session).await, ann.close(session).await], [Ok(()); 2]);
    assert_eq!(own.propose(1).await?, 4);
    Ok(())
}

#[tokio::test]
async fn a_host_without_rules_needs_no_secret_and_binds_no_session() -> Outcome {
    let _guard = waiting_guard();
    let site = Site::new(1);
    let refused = with_rule().settings_file(site.config(1)).start().await.expect_err("it has no secret");
    assert!(refused.to_string().contains("session_secret_file"), "{refused}");

    let server = ServerBuilder::new(Machine::default).settings_file(site.config(1)).start().await?;
    let node = server.node().await?;
    let session = node.session().await?.id();
    assert_eq!(Caller::at(&site, 1, "operator").await.add(session, 1).await, Ok(1));
    Ok(server.stop().await?)
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "it holds up a thread of a node")]
async fn a_session_from_before_the_rise_goes_on_at_every_node() -> Outcome {
    let _guard = waiting_guard();
    let site = Site::new(2);
    prepare(&site).await;
    for node in [1, 2] {
        site.reset(node, "[node]\n", "[node]\nhold_upgrades = true\nauto_join = true\n");
    }
    let start = |node| with_rule().settings_file(site.config(node)).start();

    // A seeded cluster begins at the first level.
    let credentials = Credentials::load(&CredentialFiles::in_dir(site.path("certs"), 1))?;
    let address = format!("127.0.0.1:{}", site.ports[0].0).parse()?;
    seed(Machine::default(), &Cluster::single(site.path("data-1"), credentials).listen(address))?;
    let first = start(1).await?;
    let leader = first.node().await?;
    leader.propose_once(WAIT).await?;
    let second = start(2).await?;
    let follower = second.node().await?;
    until("it has joined", || follower.leader_id().is_some() && follower.applied_index() > 1).await;
    assert!(leader.status().feature_level < 5);

    // The follower is asked about sessions whose opening it has not applied.
    let ann = [Caller::at(&site, 1, "ann").await, Caller::at(&site, 2, "ann").await];
    let gate = GATE.write();
    leader.propose(WAIT).await?;
    let old = ann[0].open().await;
    assert!(old <= leader.applied_index(), "older nodes know only indexes");
    let mut calls = std::pin::pin!(async { tokio::join!(ann[1].add(old, 1), ann[1].keep(old), ann[1].open()) });
    assert!(timeout(Duration::from_millis(300), &mut calls).await.is_err());
    drop(gate);
    let (added, kept, opened) = calls.await;
    assert!(added == Ok(1) && kept.is_ok() && opened <= leader.applied_index());

    let bob = [Caller::at(&site, 1, "mail").await, Caller::at(&site, 2, "mail").await];
    leader.finalize_upgrade(TIMEOUT).await?;
    let new = ann[1].open().await;
    let last = leader.applied_index();
    assert_eq!([ann[0].add(new, 1).await, ann[1].add(old, 2).await], [Ok(2), Ok(3)]);
    for (bob, session) in [(&bob[0], last), (&bob[1], last), (&bob[0], new), (&bob[1], new)] {
        bob.assert_shut_out(session).await;
    }

    // Only the snapshot tells a node that restarts which sessions are bound.
    follower.take_snapshot(TIMEOUT).await?;
    drop(follower);
    second.stop().await?;
    let second = start(2).await?;
    let follower = second.node().await?;
    follower.propose_once(1).await?;
    let ann = Caller::at(&site, 2, "ann").await;
    assert_eq!([ann.add(old, 2).await, ann.add(old, 3).await, ann.add(new, 2).await], [Ok(3), Ok(5), Ok(6)]);
    Caller::at(&site, 2, "mail").await.assert_shut_out(last).await;

    second.stop().await?;
    Ok(first.stop().await?)
}
