//! The commands of a fleet of sidecars through one pipeline.

use std::time::Duration;

use conveyor_raft::node::PipelineTicket;
use conveyor_raft::router::Outcome;
use conveyor_raft::{LogIndex, ProposeOptions, RaftNode, RouterCommand};

use crate::common::BenchCluster;
use crate::common::medium::Medium;
use crate::common::router::Router;
use crate::counters::{Counters, Figures};

/// Commands in flight.
const WINDOW: usize = 2048;

/// Names, and how many of ten commands register a service anew.
pub(crate) const MIXTURES: [(&str, u64); 2] = [("steady", 0), ("register", 2)];

/// Returns the index of the last command.
async fn propose_all(leader: &RaftNode, commands: impl Iterator<Item = RouterCommand>) -> LogIndex {
    let (pipeline, mut outcomes) = leader.pipeline();
    let options = ProposeOptions {
        deadline: Some(Duration::from_secs(60)),
        forward: false,
    };
    let (mut commands, mut came) = (commands.fuse(), Vec::new());
    let (mut in_flight, mut last) = (0, 0);
    loop {
        for command in commands.by_ref().take(WINDOW - in_flight) {
            pipeline.submit(PipelineTicket::default(), &command, options);
            in_flight += 1;
        }
        if in_flight == 0 {
            return last;
        }
        outcomes.receive(&mut came, WINDOW).await;
        in_flight -= came.len();
        for (_, outcome) in came.drain(..) {
            let response = outcome.expect("the leader takes every command");
            assert!(
                !matches!(response.outcome, Outcome::Rejected(_)),
                "{response:?}"
            );
            last = response.index;
        }
    }
}

pub(crate) async fn measure(medium: &Medium, registrations: u64, commands: u64) -> Figures {
    let mut fleet = Router::new();
    let cluster = BenchCluster::start(&medium.folder(), 3).await;
    let leader = cluster.leader().await;
    propose_all(&leader, fleet.founding().into_iter()).await;
    let mut command = |nth: u64| match nth % 10 < registrations {
        true => fleet.command("RegisterService"),
        false => fleet.command("steady"),
    };
    propose_all(&leader, (0..commands / 5).map(&mut command)).await;
    let measured: Vec<_> = (0..commands).map(command).collect();
    let counters = Counters::start(&cluster.nodes, medium);
    let last = propose_all(&leader, measured.into_iter()).await;
    let figures = counters.end(&cluster.nodes, commands);
    cluster.verify_with_and_stop(last, |_| {}).await;
    figures
}
