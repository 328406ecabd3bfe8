//! A link that keeps losing packets. Either end or the path may be at fault, and only the sender can measure it.

use super::line::Line;
use super::own_network::LOST_PERCENT;
use crate::network::LinkQuality;
use crate::node::health::subject::{Observation, Subject};
use crate::types::NodeId;

pub(super) fn observe(subject: &mut Subject<Line>, look: Observation, peer: NodeId, link: LinkQuality) {
    // An outage or a restart of the peer is one burst of losses, and has its own lines.
    if link.loses_each_second && link.lost_percent >= LOST_PERCENT {
        subject.raise(look, Line::Lossy { peer });
    } else if link.lost_percent < LOST_PERCENT / 2 {
        subject.clear(look, Line::NoLongerLossy { peer });
    }
}
