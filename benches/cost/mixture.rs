//! The commands of a fleet of sidecars through one pipeline.

use std::time::Duration;

use conveyor_raft::node::{InSession, PipelineTicket, WatchFrom};
use conveyor_raft::router::Outcome;
use conveyor_raft::{LogIndex, ProposeOptions, RaftNode, RouterCommand};

use crate::common::BenchCluster;
use crate::common::medium::Medium;
use crate::common::router::Router;
use crate::counters::{Counters, Figures};

/// Commands in flight.
const WINDOW: usize = 2048;

/// Commands of a session in a row, as the Rust client sends them.
const RUN: u64 = 100;

pub(crate) struct Mixture {
    pub(crate) name: &'static str,
    /// How many of ten commands register a service anew.
    registrations: u64,
    /// Sessions that take turns: none, or so many that a run is answered before the session's next one.
    sessions: usize,
}

pub(crate) const MIXTURES: [Mixture; 3] = [
    Mixture::new("steady", 0, 0),
    Mixture::new("register", 2, 0),
    Mixture::new("sessions", 0, 32),
];

impl Mixture {
    const fn new(name: &'static str, registrations: u64, sessions: usize) -> Self {
        Self {
            name,
            registrations,
            sessions,
        }
    }
}

/// The place of the `nth` command in one of `sessions`.
fn in_session(sessions: &[LogIndex], nth: u64) -> Option<InSession> {
    let (run, count) = (nth / RUN, sessions.len() as u64);
    let floor = run.checked_div(count)? * RUN + 1;
    Some(InSession {
        session: sessions[(run % count) as usize],
        seq: floor + nth % RUN,
        floor,
    })
}

/// Returns the index of the last command.
async fn propose_all(
    leader: &RaftNode,
    commands: impl Iterator<Item = (Option<InSession>, RouterCommand)>,
) -> LogIndex {
    let (pipeline, mut outcomes) = leader.pipeline();
    let options = ProposeOptions {
        deadline: Some(Duration::from_secs(60)),
        forward: false,
    };
    let (mut commands, mut came) = (commands.fuse(), Vec::new());
    let (mut in_flight, mut last) = (0, 0);
    loop {
        for (session, command) in commands.by_ref().take(WINDOW - in_flight) {
            let ticket = PipelineTicket {
                session,
                ..PipelineTicket::default()
            };
            pipeline.submit(ticket, &command, options);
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

pub(crate) async fn measure(medium: &Medium, mixture: &Mixture, commands: u64) -> Figures {
    let mut fleet = Router::new();
    let cluster = BenchCluster::start(&medium.folder(), 3).await;
    let leader = cluster.leader().await;
    // As every node of `serve` has one, for its sidecars.
    let watch = |node: &RaftNode| node.watch(["/assignments/"], WatchFrom::State);
    let watches: Result<Vec<_>, _> = cluster.nodes.iter().map(watch).collect();
    let mut watches = watches.expect("a valid prefix");
    for watch in &mut watches {
        // Until it is read, the watch holds a view of the state.
        watch.next().await.expect("the state");
    }
    propose_all(&leader, fleet.founding().into_iter().map(|it| (None, it))).await;
    let mut sessions = Vec::new();
    for _ in 0..mixture.sessions {
        let opened = leader.open_session(ProposeOptions::default()).await;
        sessions.push(opened.expect("a session"));
    }
    let mut all = (0..).map(|nth: u64| {
        let kind = match nth % 10 < mixture.registrations {
            true => "RegisterService",
            false => "steady",
        };
        (in_session(&sessions, nth), fleet.command(kind))
    });
    propose_all(&leader, all.by_ref().take(commands as usize / 5)).await;
    let measured: Vec<_> = all.take(commands as usize).collect();
    let counters = Counters::start(&cluster.nodes, medium);
    let last = propose_all(&leader, measured.into_iter()).await;
    let figures = counters.end(&cluster.nodes, commands);
    drop(watches);
    cluster.verify_with_and_stop(last, |_| {}).await;
    figures
}
