//! Probes of a node whose state machine hangs.

use std::assert_matches;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use conveyor_raft::grpc::Probe;
use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ProposeOptions, RaftNode, ReadConsistency, ReadError, ReadOptions, StateMachine};

use crate::common;

/// Counts commands, and hangs at one that is true for as long as it is told to.
#[derive(Clone, Default)]
struct Hanging {
    count: u64,
    hangs: Arc<AtomicBool>,
}

impl StateMachine for Hanging {
    type Command = bool;
    type Response = u64;
    type View = u64;

    fn encode(command: &bool, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.push(u8::from(*command));
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<bool, CommandError> {
        Ok(payload == [1])
    }

    fn apply(&mut self, _: &ApplyContext, hangs: bool) -> u64 {
        while hangs && self.hangs.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.count += 1;
        self.count
    }

    fn view(&self) -> Arc<u64> {
        Arc::new(self.count)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let mut bytes = [0; 8];
        let read = reader.read_exact(&mut bytes);
        read.map_err(|error| RestoreError::Invalid(error.to_string()))?;
        self.count = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn digest(&self) -> u128 {
        u128::from(self.count)
    }
}

impl Frozen for Hanging {
    fn write(self: Box<Self>, out: &mut dyn Write) -> std::io::Result<()> {
        out.write_all(&self.count.to_le_bytes())
    }
}

/// Looks a few times a second, elsewhere: one that had to wait would be noticed here. What it saw last.
struct Looks(Receiver<(bool, bool)>);

impl Looks {
    fn at(node: RaftNode<Hanging>) -> Self {
        let (tell, looks) = channel();
        std::thread::spawn(move || {
            let mut probe = Probe::default();
            while tell.send(probe.look(&node, Instant::now())).is_ok() {
                std::thread::sleep(Duration::from_millis(250));
            }
        });
        Self(looks)
    }

    /// How long it takes until it is so.
    fn until(&self, wanted: (bool, bool)) -> Duration {
        let begun = Instant::now();
        loop {
            let seen = self.0.recv_timeout(Duration::from_secs(5));
            if seen.expect("a look that waits for nothing") == wanted {
                return begun.elapsed();
            }
            assert!(begun.elapsed() < Duration::from_secs(30), "{wanted:?}");
        }
    }
}

/// A cluster of one, its node, and the switch that makes it hang.
async fn start() -> (TestCluster<Hanging>, RaftNode<Hanging>, Arc<AtomicBool>) {
    let machine = Hanging::default();
    let hangs = Arc::clone(&machine.hangs);
    let cluster = TestCluster::start(1, move |_| machine.clone()).await;
    let node = common::rest::watched(cluster.node(1));
    (cluster, node, hangs)
}

/// Scrapes and the status do not wait for the command in progress. The test has one thread, so one blocked call would
/// block all.
#[tokio::test]
async fn a_hanging_state_machine_blocks_no_other_call() {
    let _guard = common::waiting_guard();
    let (_cluster, node, hangs) = start().await;
    let looks = Looks::at(node.clone());
    looks.until((true, true));
    hangs.store(true, Ordering::Relaxed);
    node.propose(false).await.expect("applied");
    let applied = node.applied_index();
    let hanging = node.submit(true, ProposeOptions::default());
    let hanging = hanging.expect("submitted");
    while node.status().commit_index == applied {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // Ends the hang, so that a blocked thread fails the test instead of blocking it.
    let lets_go = Arc::clone(&hangs);
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(10));
        lets_go.store(false, Ordering::Relaxed);
    });
    // Committed, and soon in the state machine's hands.
    let moment = Duration::from_millis(100);
    tokio::time::sleep(moment).await;
    assert!(node.applied_within(moment).await.is_none());
    let options = ReadOptions { consistency: ReadConsistency::Local, deadline: Some(moment) };
    let read = node.read_with(options).await;
    assert_matches!(read, Err(ReadError::Deadline));
    let state = tokio::time::timeout(moment, node.state()).await;
    assert!(state.is_err(), "it waits, and only it");
    let status = node.status();
    assert_eq!(status.applied_index, applied);
    assert!(status.log_time_us > 0);
    hangs.store(false, Ordering::Relaxed);
    assert_eq!(hanging.await, Ok(2));
    assert_eq!(*node.state().await, 2);
}

/// Probes do not wait for the command in progress, so `/ready` changes its answer while the state machine hangs.
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_state_machine_makes_a_node_unready_but_live() {
    let _guard = common::waiting_guard();
    let (_cluster, node, hangs) = start().await;
    let looks = Looks::at(node.clone());
    looks.until((true, true));

    hangs.store(true, Ordering::Relaxed);
    // The first command's state has not been read when the second hangs.
    node.propose(false).await.expect("applied");
    let hanging = node.submit(true, ProposeOptions::default());
    let took = looks.until((true, false));
    assert!(took > Duration::from_secs(4), "not for a moment: {took:?}");

    hangs.store(false, Ordering::Relaxed);
    looks.until((true, true));
    drop(hanging);
}
