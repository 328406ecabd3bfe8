//! Processor time by thread, in microseconds. The busiest thread of the leader bounds a cluster of separate machines.

use std::fs;

use conveyor_raft::RaftNode;

/// Processor time so far of the threads whose names begin with `prefix`.
fn used(prefix: &str) -> f64 {
    let threads = fs::read_dir("/proc/self/task").expect("the list of threads");
    let nanos = threads.flatten().filter_map(|thread| {
        let read = |name| fs::read_to_string(thread.path().join(name)).ok();
        read("comm")?.strip_prefix(prefix)?;
        read("schedstat")?.split(' ').next()?.parse::<f64>().ok()
    });
    nanos.sum::<f64>() / 1e3
}

/// Of the leader, and the mean of the followers. Sums include the threads of log and snapshots.
pub(crate) fn processor_time(nodes: &[RaftNode]) -> Vec<(&'static str, f64)> {
    // The log's threads do not name their node; every node writes the same entries.
    let log = used("wal-") / nodes.len() as f64;
    let mean = |leads: bool, prefix: &str| {
        let nodes = nodes.iter().filter(|node| node.is_leader() == leads);
        let times = nodes.map(|node| used(&prefix.replace('N', &node.id().to_string())));
        times.clone().sum::<f64>() / times.count() as f64
    };
    let sum = |leads| mean(leads, "raft-N-") + mean(leads, "raft-quic-N") + log;
    vec![
        ("us-leader-apply", mean(true, "raft-N-apply")),
        ("us-leader-driver", mean(true, "raft-quic-N")),
        ("us-leader-sum", sum(true)),
        ("us-follower-apply", mean(false, "raft-N-apply")),
        ("us-follower-driver", mean(false, "raft-quic-N")),
        ("us-follower-sum", sum(false)),
        ("us-log", log),
    ]
}
