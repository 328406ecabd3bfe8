//! Which starts fail if the state machine stops at an entry of the log, and how that entry is skipped.

use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use conveyor_raft::server::{ServerBuilder, TestServer};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, ChangeError, InMemory, SerdeStateMachine, StartError};

use crate::common::clusters::{self, Places, builder, config, leader};
use crate::common::processes::{BINARY, Site, TIMEOUT};
use crate::common::rest::watched;
use crate::common::waiting_guard;
use crate::support::metrics::until;

/// A sum, whose program cannot apply the amount `BAD`.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Sum<const BAD: u64>(u64);

impl<const BAD: u64> SerdeStateMachine for Sum<BAD> {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, amount: u64) {
        assert!(amount != BAD, "a bug");
        self.0 += amount;
    }
}

type Good = InMemory<Sum<0>>;
type Broken = InMemory<Sum<20>>;

const AMOUNTS: [u64; 3] = [1, 20, 300];

#[tokio::test]
async fn a_sole_voter_does_not_start_with_a_part_of_its_state_unless_it_may() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = builder(config(1)).start(Good::default(), places.cluster(1)).await.expect("it starts");
    node.propose_batch(AMOUNTS.into()).await.expect("applied");
    node.shutdown().await;

    let refused = builder(config(1)).start(Broken::default(), places.cluster(1)).await.expect_err("incomplete");
    let said = refused.to_string();
    assert!(said.contains("a bug") && said.contains("allow_stopped_replay"), "{said}");
    let StartError::ReplayStopped { index, .. } = refused else { panic!("{said}") };

    // The first cure is a program that can apply the entry.
    let node = builder(config(1)).start(Good::default(), places.cluster(1)).await.expect("nothing is left open");
    assert_eq!(node.state().await.0, 321);
    node.shutdown().await;

    let node = builder(config(1)).allow_stopped_replay(true).start(Broken::default(), places.cluster(1)).await;
    let node = leader(&[node.expect("allowed")]).await;
    // A new leader refuses changes until it has committed an entry of its term.
    let (begun, mut skipped) = (Instant::now(), node.skip_entry(index).await);
    while skipped == Err(ChangeError::Busy) && begun.elapsed() < TIMEOUT {
        tokio::time::sleep(Duration::from_millis(10)).await;
        skipped = node.skip_entry(index).await;
    }
    skipped.expect("skipped");
    node.shutdown().await;
    let node = watched(builder(config(1)).start(Broken::default(), places.cluster(1)).await.expect("it starts"));
    assert_eq!(node.state().await.0, 301);
    node.shutdown().await;
}

#[tokio::test]
async fn a_node_with_other_voters_starts_so_that_they_keep_their_quorum() {
    let _guard = waiting_guard();
    let places = Places::new(2);
    let start = |id| builder(config(id)).start(Good::default(), places.cluster(id));
    let (first, second) = tokio::try_join!(start(1), start(2)).expect("they start");
    second.propose_batch(AMOUNTS.into()).await.expect("applied");
    second.shutdown().await;

    let second = builder(config(2)).start(Broken::default(), places.cluster(2)).await.expect("it starts");
    clusters::until("it stops", || second.status().stopped_at.is_some()).await;
    first.propose_once_within(4000, TIMEOUT).await.expect("a quorum");
    tokio::join!(first.shutdown(), second.shutdown());
}

#[tokio::test]
async fn an_embedded_server_does_not_start_and_serve_stays_up_for_the_skip() {
    const SETTINGS: &str = "CONVEYOR_TEST_REPLAY_SETTINGS";
    if let Ok(settings) = std::env::var(SETTINGS) {
        let code = ServerBuilder::new(Broken::default).run_with(["serve", "--config", &settings]);
        return assert_eq!(code, ExitCode::SUCCESS);
    }
    let _guard = waiting_guard();
    let site = Site::new(1);
    let server = ServerBuilder::new(Good::default).settings_file(site.config(1)).start().await.expect("it starts");
    server.node().await.expect("it runs").propose_batch(AMOUNTS.into()).await.expect("applied");
    server.stop().await.expect("stopped");

    let broken = || ServerBuilder::new(Broken::default).settings_file(site.config(1));
    let refused = broken().start().await.expect_err("incomplete").to_string();
    assert!(refused.contains("a bug"), "{refused}");
    let server = broken().node_options(|node| node.allow_stopped_replay(true)).start().await.expect("allowed");
    let index = server.node().await.expect("it runs").status().stopped_at.expect("an entry");
    server.stop().await.expect("stopped");

    let mut serve = Command::new(std::env::current_exe().expect("this program"));
    serve.args(["--exact", std::thread::current().name().expect("a test"), "--nocapture"]);
    let _node = site.spawn(serve.env(SETTINGS, site.config(1)), 1);
    for args in [format!("members skip {index}"), "health".to_owned()] {
        let mut call = Command::new(BINARY);
        call.args(args.split(' ')).args(["--certs", "certs", "-e", &site.endpoint(1)]).current_dir(&site.dir);
        until(&args, || call.output().expect("it runs").status.success().then_some(()));
    }
}

#[tokio::test]
async fn the_nodes_of_tests_stay_up() {
    let _guard = waiting_guard();
    let good = TestCluster::start(1, |_| Good::default()).await;
    good.propose(20).await.expect("applied");
    let mut broken = good.with_version(|_| Broken::default());
    broken.restart(1).await;
    assert!(broken.node(1).status().stopped_at.is_some());

    let mut server = TestServer::start(ServerBuilder::new(Broken::default)).await;
    server.node().await.propose(20).await.expect_err("it panics");
    server.restart(ServerBuilder::new(Broken::default)).await;
    assert!(server.node().await.status().stopped_at.is_some());
}
