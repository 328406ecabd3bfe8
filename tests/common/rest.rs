//! Checks at the end of a test that its nodes hold nothing any more: every permit, window and queue of their
//! budgets was given back.

use std::cell::RefCell;
use std::thread::{panicking, sleep};
use std::time::{Duration, Instant};

use conveyor_raft::in_use::Resting;
use conveyor_raft::{RaftNode, RouterStateMachine, StateMachine};

/// Enough for a loaded machine, and for what ends by time: a connection for proposals that are passed on, a
/// peer that is silent.
const TIMEOUT: Duration = Duration::from_secs(15);
const LOOK: Duration = Duration::from_millis(5);

/// What a client holds for as long as it keeps its connection.
pub(crate) const CONNECTIONS: &str = "connections of clients";

type InUse = Vec<(&'static str, usize)>;

/// When it is dropped, at the end of a test or its cluster, it waits until nothing is in use, and names
/// what still is. A client edge gives back only while its runtime runs, so it is shut down before.
#[must_use = "it looks when it is dropped"]
pub(crate) struct Rest {
    in_use: Box<dyn Fn() -> InUse + Send + Sync>,
    held: Vec<&'static str>,
}

impl Rest {
    /// Checks a node, its transport and its client edges for leaks.
    pub(crate) fn of<S: StateMachine>(node: &RaftNode<S>) -> Self {
        Self::by(node.in_use())
    }

    /// Checks for leaks in the resources that `in_use` reports.
    pub(crate) fn by(in_use: impl Fn() -> InUse + Send + Sync + 'static) -> Self {
        Self {
            in_use: Box::new(in_use),
            // These questions end by time, and only while the edge's runtime runs.
            held: vec!["questions to all members"],
        }
    }

    /// Exempts resources that are held on purpose when the test ends.
    pub(crate) fn but(&mut self, held: &[&'static str]) {
        self.held.extend(held);
    }
}

impl Drop for Rest {
    fn drop(&mut self) {
        if panicking() {
            return;
        }
        let mut resting = Resting::default();
        let begun = Instant::now();
        while !resting.look(but(&self.held, (self.in_use)())) {
            assert!(begun.elapsed() < TIMEOUT, "not given back: {:?}", resting.held());
            sleep(LOOK);
        }
    }
}

thread_local! {
    /// The nodes of the test that this thread runs, while it has its [guard](super::TestGuard). The test
    /// runner gives each test a thread of its own.
    static WATCHED: RefCell<Option<Vec<Rest>>> = const { RefCell::new(None) };
}

/// Checks all [`watched`] nodes of this thread when it is dropped.
pub(crate) struct Watched(());

impl Watched {
    pub(crate) fn begin() -> Self {
        WATCHED.set(Some(Vec::new()));
        Self(())
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        drop(WATCHED.take());
    }
}

/// Has the node checked when the test's guard is dropped, after everything else of the test is dropped.
pub(crate) fn watched<S: StateMachine>(node: RaftNode<S>) -> RaftNode<S> {
    WATCHED.with_borrow_mut(|watched| {
        let watched = watched.as_mut();
        let watched = watched.expect("only the thread that has the guard can watch a node");
        watched.push(Rest::of(&node));
    });
    node
}

fn but(held: &[&str], in_use: InUse) -> impl Iterator<Item = (&'static str, usize)> {
    let counts = |(what, _): &(&str, usize)| !held.contains(what);
    in_use.into_iter().filter(counts)
}

/// The same at any time, while client edges serve: waits until nothing is in use but what is `held`.
pub(crate) async fn at_rest(node: &RaftNode<RouterStateMachine>, held: &[&'static str]) {
    let (in_use, mut resting) = (node.in_use(), Resting::default());
    let begun = Instant::now();
    while !resting.look(but(held, in_use())) {
        assert!(begun.elapsed() < TIMEOUT, "not given back: {:?}", resting.held());
        tokio::time::sleep(LOOK).await;
    }
}
