//! The processor time that the drivers of three nodes spend on a command, without sockets and files.

use std::sync::{Arc, Barrier};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{RaftNode, ReadConsistency};
use criterion::Throughput;
use tokio::runtime::Runtime;

use crate::counter::Counter;
use crate::harness::{self, short};
use crate::threads::Threads;

const COMMAND: Bytes = Bytes::from_static(&[0x5a; 16]);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A waker that meets another thread twice, and so holds up its caller in between.
struct Hold(Barrier);

impl Wake for Hold {
    fn wake(self: Arc<Self>) {
        self.0.wait();
        self.0.wait();
    }
}

/// Runs `work` while the leader's driver stands still in its answer to a read. Otherwise the driver would race with the
/// proposals, and a slower one would make up for it with larger batches.
fn while_held<T>(leader: &RaftNode<Counter>, work: impl FnOnce() -> T) -> T {
    let hold = Arc::new(Hold(Barrier::new(2)));
    let waker = Waker::from(Arc::clone(&hold));
    loop {
        let mut read = Box::pin(leader.read(ReadConsistency::Linearizable));
        let polled = read.as_mut().poll(&mut Context::from_waker(&waker));
        if polled.is_pending() {
            hold.0.wait();
            let result = work();
            // Nothing may wake it again.
            drop(read);
            hold.0.wait();
            return result;
        }
    }
}

/// Commits one batch, and returns the processor time of all drivers.
fn commit(runtime: &Runtime, cluster: &TestCluster<Counter>, commands: u64) -> Duration {
    let leader = &runtime.block_on(cluster.leader());
    let submit = |_| {
        let mut proposal = Box::pin(leader.propose(COMMAND));
        let polled = proposal.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        polled.is_pending().then_some(proposal)
    };
    let before = Threads::ending_in("-driver");
    let proposals: Vec<_> = {
        let _timers = runtime.enter();
        while_held(leader, || (0..commands).map(submit).collect())
    };
    runtime.block_on(async {
        for proposal in proposals {
            let proposal = proposal.expect("it was queued while the driver stood still");
            proposal.await.expect("the leader keeps leading");
        }
        for node in cluster.nodes() {
            let applied = node.wait_applied(leader.applied_index(), TIMEOUT).await;
            applied.expect("every node applies everything");
        }
    });
    // The kernel adds to a thread's time when the thread goes to sleep.
    std::thread::sleep(Duration::from_millis(1));
    Threads::ending_in("-driver").total() - before.total()
}

pub(crate) fn track() {
    let commands = if short() { 64 } else { 4096 };
    let runtime = Runtime::new().expect("a runtime");
    let mut cluster = None;
    let mut criterion = harness::steady_criterion();
    let mut group = harness::group(&mut criterion, "steady");
    group.throughput(Throughput::Elements(commands));
    group.bench_function("driver", |bencher| {
        let counter = |_| Counter::default();
        let cluster = cluster.get_or_insert_with(|| runtime.block_on(TestCluster::start(3, counter)));
        let batch = || commit(&runtime, cluster, commands);
        bencher.iter_custom(|count| harness::undisturbed(count, batch));
    });
    if let Some(cluster) = cluster {
        runtime.block_on(cluster.assert_converged());
    }
}
