//! A panic or an error in a method of a state machine costs one call, or shows in the status.

use std::assert_matches;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::node::PipelineTicket;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::ResponseKind;
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{
    ApplyContext, Certainty, CommandError, Frozen, ProposeError, ProposeOptions, RaftNode, RestoreError, StateMachine,
};

use crate::common::advice::has_no_advice;
use crate::common::clusters::until;
use crate::common::rest::Rest;

const TIMEOUT: Duration = Duration::from_secs(30);
const FORWARD: ProposeOptions = ProposeOptions { forward: true, deadline: Some(TIMEOUT) };

/// The command, the response and the state. It names the method that goes wrong with it, as in "decode fails".
#[derive(Clone, Debug, Default)]
struct Faulty(String);

fn faulty(text: &str) -> Faulty {
    Faulty(text.into())
}

impl Faulty {
    fn enter(&self, method: &str) -> &Self {
        assert!(self.0 != format!("{method} panics"), "{}", self.0);
        self
    }

    fn works(&self, method: &str) -> Result<Self, CommandError> {
        if self.enter(method).0 == format!("{method} fails") {
            Err(CommandError { field: "command".into(), why: self.0.clone() })
        } else {
            Ok(self.clone())
        }
    }
}

impl StateMachine for Faulty {
    type Command = Self;
    type Response = Self;
    type View = String;

    fn encode(command: &Self, out: &mut Vec<u8>) -> Result<(), CommandError> {
        if command.0 == "only append" {
            out.clear();
        }
        out.extend(command.works("encode")?.0.bytes());
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<Self, CommandError> {
        faulty(&String::from_utf8_lossy(payload)).works("decode")
    }

    fn apply(&mut self, _: &ApplyContext, command: Self) -> Self {
        self.clone_from(command.enter("apply"));
        command
    }

    fn view(&self) -> Arc<String> {
        Arc::new(self.enter("view").0.clone())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.enter("freeze").clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        *self = Self(io::read_to_string(reader)?).works("restore").map_err(io::Error::other)?;
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.enter("digest").0.len() as u128
    }

    fn encode_response(response: &Self) -> Option<Vec<u8>> {
        Some(response.works("encode_response").ok()?.0.into())
    }

    fn decode_response(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).ok()?.works("decode_response").ok()
    }

    fn begin_term(&mut self, _: &ApplyContext) {
        self.enter("begin_term");
    }

    fn due(&self, _: u64) -> Option<Self> {
        self.enter("due").0.strip_prefix("later ").map(faulty)
    }

    fn response_kind(response: &Self) -> ResponseKind {
        response.enter("response_kind");
        ResponseKind::Applied
    }
}

impl Frozen for Faulty {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.works("write").map_err(io::Error::other)?.0.as_bytes())
    }
}

async fn after(nodes: u64, command: &str) -> TestCluster<Faulty> {
    let cluster = TestCluster::start(nodes, |_| Faulty::default()).await;
    cluster.propose(faulty(command)).await.expect("applied");
    cluster
}

async fn assert_works(cluster: &TestCluster<Faulty>) {
    cluster.propose(faulty("fine")).await.expect("applied");
    assert_eq!(cluster.assert_converged_by(Clone::clone).await, "fine");
}

async fn pipelined(node: &RaftNode<Faulty>, command: &str) -> Result<Faulty, ProposeError> {
    let ((pipeline, mut outcomes), mut received) = (node.pipeline(), Vec::new());
    pipeline.submit(PipelineTicket::default(), &faulty(command), FORWARD);
    outcomes.receive(&mut received, 1).await;
    received.remove(0).1
}

#[tokio::test]
async fn a_command_that_does_not_decode_is_refused_on_every_path() {
    let cluster = after(3, "").await;
    for node in cluster.nodes() {
        let mut session = node.session().await.expect("opened");
        for text in ["encode fails", "encode panics", "decode fails", "decode panics", "only append"] {
            // The text of a panic is only in the log.
            let why = text.replace(" panics", "` failed: it panicked");
            for error in [
                node.propose_with(faulty(text), FORWARD).await.err(),
                node.propose_indexed(faulty(text), FORWARD).await.err(),
                node.submit(faulty(text), FORWARD).err(),
                pipelined(&node, text).await.err(),
            ] {
                assert_matches!(&error, Some(ProposeError::Invalid(it)) if it.why.contains(&why));
            }
            let refused = session.propose(faulty(text)).await.expect_err("refused");
            assert_eq!(refused.certainty, Certainty::NotApplied);
        }
    }
    assert_works(&cluster).await;
    drop(Rest::of(&cluster.node(1)));
}

#[tokio::test]
async fn a_mistake_about_a_response_costs_at_most_that_response() {
    let cluster = after(3, "").await;
    for node in cluster.nodes() {
        for text in ["response_kind panics", "encode_response panics", "decode_response panics"] {
            assert_eq!(pipelined(&node, text).await.expect(text).0, text);
        }
    }
    for text in ["encode_response fails", "decode_response fails", "decode_response panics"] {
        let node = cluster.leader().await;
        let mut session = node.session().await.expect("opened");
        session.propose(faulty(text)).await.expect("applied");
        let repeated = node.resume_session(session.id(), 1).propose(faulty(text)).await;
        assert_eq!(repeated.expect_err(text).certainty, Certainty::Applied);
    }
    assert_works(&cluster).await;
}

#[tokio::test]
async fn failed_snapshots_and_timers_show_in_the_status_until_they_work() {
    let check = async |command: &str| {
        let (cluster, text) = (after(1, command).await, command.trim_start_matches("later "));
        let node = cluster.node(1);
        let mend = async {
            until(text, || node.status().advice.is_some_and(|advice| advice.contains(text))).await;
            assert_works(&cluster).await;
        };
        tokio::join!(node.take_snapshot(TIMEOUT), mend).0.expect("taken");
        until("no advice", || has_no_advice(&node)).await;
    };
    tokio::join!(check("write panics"), check("write fails"), check("due panics"), check("later decode fails"));
}

#[tokio::test]
async fn a_panic_that_stops_the_state_machine_shows_in_the_status() {
    for method in ["apply", "encode_response", "view", "digest", "freeze", "begin_term"] {
        let (mut cluster, text) = (after(1, "").await, format!("{method} panics"));
        if method == "begin_term" {
            cluster.propose(faulty(&text)).await.expect("applied");
            cluster.restart(1).await;
        }
        let node = cluster.node(1);
        let calls = async {
            if let Ok(mut session) = node.session().await {
                let _ = session.propose(faulty(&text)).await;
            }
            node.state().await;
            let _ = node.take_snapshot(TIMEOUT).await;
            std::future::pending().await
        };
        let reported = until(method, || node.status().failure.is_some_and(|failure| failure.contains(&text)));
        tokio::select! {
            () = calls => {}
            () = reported => {}
        }
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_killed_sole_voter_starts_with_all_that_it_acknowledged_up_to_a_panic() {
    let mut cluster = after(1, "kept").await;
    cluster.kill(1).await;
    cluster.restart(1).await;
    assert_eq!(*cluster.node(1).state().await, "kept");

    cluster.leader().await.propose(faulty("apply panics")).await.expect_err("it stops the state machine");
    cluster.kill(1).await;
    cluster.restart(1).await;
    assert!(cluster.node(1).status().failure.is_some_and(|failure| failure.contains("apply panics")));
}

#[tokio::test]
#[should_panic(expected = "opening the node failed: it panicked: restore panics")]
async fn a_start_fails_with_the_text_of_a_panic() {
    let mut cluster = after(1, "restore panics").await;
    cluster.node(1).take_snapshot(TIMEOUT).await.expect("taken");
    cluster.restart(1).await;
}

#[tokio::test]
async fn a_snapshot_that_a_follower_cannot_restore_shows_in_its_status() {
    for text in ["restore fails", "restore panics"] {
        let snapshots = SnapshotOptions { keep_tail_entries: 0, keep_for_peers_entries: 0, ..Default::default() };
        let builder = move |config| crate::common::clusters::threaded(config).snapshots(snapshots.clone());
        let mut cluster = TestCluster::start_with(3, builder, |_| Faulty::default()).await;
        let late = cluster.leader().await.id() % 3 + 1;
        cluster.kill(late).await;
        cluster.propose(faulty(text)).await.expect("applied");
        cluster.assert_converged().await;
        for node in cluster.nodes() {
            let last = node.take_snapshot(TIMEOUT).await.expect("taken");
            until("compaction", || node.status().log_start == last).await;
        }
        cluster.restart(late).await;
        until(text, || {
            let status = cluster.node(late).status();
            status.failure.or(status.advice).is_some_and(|said| said.contains(text))
        })
        .await;
    }
}
