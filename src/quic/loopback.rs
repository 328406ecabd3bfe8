//! Notices a peer that cannot be reached because this node listens on a loopback address, from which it also dials.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::types::{Backoff, NodeId};

const INTERVALS: Backoff = Backoff::between(Duration::from_secs(10), Duration::from_secs(300));

/// The warnings about one peer since it was last reached.
#[derive(Debug, Default)]
pub(super) struct LoopbackWarning {
    warnings: u32,
    quiet_until: Option<Instant>,
}

impl LoopbackWarning {
    /// Notes that a socket at `local` got no answer from any of a peer's addresses.
    pub(super) fn note_unanswered(&mut self, node: NodeId, peer: NodeId, local: SocketAddr, addresses: &[SocketAddr]) {
        let is_loopback = |address: &SocketAddr| address.ip().to_canonical().is_loopback();
        let is_elsewhere = !addresses.is_empty() && !addresses.iter().any(is_loopback);
        let now = Instant::now();
        if !is_loopback(&local) || !is_elsewhere || self.quiet_until.is_some_and(|until| now < until) {
            return;
        }

        tracing::warn!(
            node,
            peer,
            ?addresses,
            listen = %local,
            repeats = (self.warnings > 0).then_some(self.warnings),
            "this node cannot reach a member, and listens for peers on a loopback address, which no other machine can \
             use: set [peers] listen to an address of its network"
        );
        self.quiet_until = Some(now + INTERVALS.duration(self.warnings));
        self.warnings += 1;
    }
}

#[cfg(test)]
mod tests {
    use tracing::level_filters::LevelFilter;

    use super::*;
    use crate::test_subscriber::Logged;

    #[tokio::test(start_paused = true)]
    async fn only_a_loopback_listener_and_a_peer_elsewhere_cause_a_warning() {
        let logged = Logged::at(LevelFilter::WARN);
        let at = |address: &&str| address.parse::<SocketAddr>().expect("an address");
        for (local, peer, warns) in [
            ("127.0.0.1:1", &["10.0.0.2:1"][..], true),
            ("127.0.1.1:1", &["10.0.0.2:1", "[fd00::2]:1"], true),
            ("[::1]:1", &["[fd00::2]:1"], true),
            ("[::ffff:127.0.0.1]:1", &["10.0.0.2:1"], true),
            ("127.0.0.1:1", &["127.0.0.2:1"], false),
            ("127.0.0.1:1", &["10.0.0.2:1", "127.0.0.1:2"], false),
            ("127.0.0.1:1", &[], false),
            ("0.0.0.0:1", &["10.0.0.2:1"], false),
            ("10.0.0.1:1", &["10.0.0.2:1"], false),
        ] {
            let addresses = Vec::from_iter(peer.iter().map(at));
            LoopbackWarning::default().note_unanswered(1, 2, at(&local), &addresses);
            assert_eq!(logged.take().len(), usize::from(warns), "{local} to {peer:?}");
        }
    }
}
