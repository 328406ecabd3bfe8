//! What a transport has measured of its links to the peers, for the lines of the log and for the client edge.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::concurrency::lock;
use crate::types::{Micros, NodeId};

/// The link to one peer in the last seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkQuality {
    pub(crate) round_trip: Micros,
    /// The round trip while the link is well.
    pub(crate) usual_round_trip: Micros,
    /// The share of this node's packets to the peer that were lost.
    pub(crate) lost_percent: u64,
    /// Each of the last five seconds had losses.
    pub(crate) loses_each_second: bool,
}

impl LinkQuality {
    /// The round trip in milliseconds, with one decimal.
    pub(crate) fn rtt_ms(self) -> f64 {
        self.round_trip.div_ceil(100) as f64 / 10.0
    }
}

/// The quality of each link over which packets were recently acknowledged. The transport writes it, so that the driver
/// never waits for the lock of a connection. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkQualities(Arc<Mutex<BTreeMap<NodeId, LinkQuality>>>);

impl LinkQualities {
    pub(crate) fn of(&self, peer: NodeId) -> Option<LinkQuality> {
        lock(&self.0).get(&peer).copied()
    }

    pub(crate) fn all(&self) -> BTreeMap<NodeId, LinkQuality> {
        lock(&self.0).clone()
    }

    /// The peer with the longest round trip.
    pub(crate) fn slowest(&self) -> Option<NodeId> {
        lock(&self.0).iter().max_by_key(|(_, link)| link.round_trip).map(|(peer, _)| *peer)
    }

    /// The usual round trip to the nearer half of the peers, or to the `leader` if that is longer.
    #[cfg(feature = "grpc")]
    pub(crate) fn commit_round_trip(&self, leader: Option<NodeId>) -> Micros {
        let links = lock(&self.0);
        let usual = || links.values().map(|link| link.usual_round_trip);
        let covers_half = |limit: &Micros| 2 * usual().filter(|other| other <= limit).count() >= links.len();
        let to_leader = leader.and_then(|leader| links.get(&leader)).map(|link| link.usual_round_trip);
        usual().filter(covers_half).min().max(to_leader).unwrap_or(0)
    }

    pub(crate) fn replace(&self, all: BTreeMap<NodeId, LinkQuality>) {
        *lock(&self.0) = all;
    }
}

#[cfg(feature = "grpc")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_takes_the_round_trip_to_a_quorum_or_to_the_leader() {
        let links = LinkQualities::default();
        assert_eq!(links.commit_round_trip(Some(1)), 0);

        let link = |usual_round_trip| LinkQuality {
            round_trip: 1000,
            usual_round_trip,
            lost_percent: 0,
            loses_each_second: false,
        };
        links.replace((2..).zip([90, 1, 30, 60].map(link)).collect());
        let round_trips = [None, Some(1), Some(3), Some(2)].map(|leader| links.commit_round_trip(leader));
        assert_eq!(round_trips, [30, 30, 30, 90]);
    }
}
