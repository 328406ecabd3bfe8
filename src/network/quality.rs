//! What a transport has measured of its links to the peers, for the lines of the log.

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

    pub(crate) fn replace(&self, all: BTreeMap<NodeId, LinkQuality>) {
        *lock(&self.0) = all;
    }
}
