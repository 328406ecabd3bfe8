//! Tells whether a new member is still catching up.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::proto::StatusResponse;

const INTERVAL: Duration = Duration::from_secs(1);
/// No status shows how far a state in memory has been written as a snapshot, or has been read from one.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Progress {
    matched: u64,
    committed: u64,
    /// The chunks of snapshots that were sent to the member, and what both ends say about the copy of a store.
    copy: (u64, [Option<String>; 2]),
}

impl Progress {
    /// None if the leader has no connection to the node. `own` is the status of that node.
    pub(super) fn of(node: u64, leader: &StatusResponse, own: Option<StatusResponse>) -> Option<Self> {
        // Of two incarnations the new one is the last.
        let peer = leader.peers.iter().rfind(|peer| peer.node_id == node).filter(|peer| peer.connected)?;
        let chunks = peer.frames.iter().find(|count| count.kind == "snapshot_chunk").map_or(0, |count| count.sent);
        let stores = [leader.copy_progress.clone(), own.and_then(|own| own.copy_progress)];
        Some(Self { matched: peer.match_index, committed: leader.commit_index, copy: (chunks, stores) })
    }

    /// A member that merely keeps up with new commands lacks its vote for another reason.
    fn is_beyond(&self, earlier: &Self) -> bool {
        self.copy != earlier.copy || (earlier.matched < self.matched && self.matched < earlier.committed)
    }
}

/// Returns once the member has been out of reach for `timeout`, or has made no progress for a minute.
pub(super) async fn until_stalled(timeout: Duration, observe: impl AsyncFn() -> Option<Progress>) {
    let mut last = Progress::default();
    let mut reached = Instant::now();
    let mut moved = reached;
    while reached.elapsed() < timeout && moved.elapsed() < LONGEST_PAUSE {
        sleep(INTERVAL).await;
        if let Some(progress) = observe().await {
            reached = Instant::now();
            if progress.is_beyond(&last) {
                moved = reached;
            }
            last = progress;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{FrameCount, PeerStatus};

    /// The seconds until the wait ends, if the leader's status changes like this during the first 300.
    async fn waited(change: fn(&mut StatusResponse, u64)) -> u64 {
        let begun = Instant::now();
        let observe = async || {
            let frames = vec![FrameCount { kind: "snapshot_chunk".into(), ..FrameCount::default() }];
            let peers = vec![PeerStatus { node_id: 2, connected: true, frames, ..PeerStatus::default() }];
            let mut leader = StatusResponse { commit_index: 1_000, peers, ..StatusResponse::default() };
            change(&mut leader, begun.elapsed().as_secs().min(300));
            Progress::of(2, &leader, None)
        };
        until_stalled(Duration::from_secs(5), observe).await;
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_lasts_while_entries_a_snapshot_or_a_store_arrive() {
        assert_eq!(waited(|leader, second| leader.peers[0].match_index = second).await, 360);
        assert_eq!(waited(|leader, second| leader.peers[0].frames[0].sent = second).await, 360);
        assert_eq!(waited(|leader, second| leader.copy_progress = Some(format!("{second} MiB"))).await, 360);
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_ends_for_a_node_that_is_out_of_reach_or_only_keeps_up() {
        assert_eq!(waited(|leader, _| leader.peers[0].connected = false).await, 5);
        assert_eq!(waited(|leader, second| leader.peers[0].connected = second <= 20).await, 25);
        let keeps_up = |leader: &mut StatusResponse, second| {
            leader.commit_index = second;
            leader.peers[0].match_index = second;
        };
        assert_eq!(waited(keeps_up).await, 60);
    }
}
