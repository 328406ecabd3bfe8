//! A link that keeps losing packets. Either end or the path may be at fault, and only the sender can measure it.

use super::line::Line;
use super::own_network::LOST_PERCENT;
use crate::network::LinkQuality;
use crate::node::health::subject::{Observation, Subject};
use crate::types::NodeId;

#[derive(Debug, Default)]
pub(super) struct Losses {
    is_lossy: bool,
    pub(super) subject: Subject<Line>,
}

impl Losses {
    pub(super) fn observe(&mut self, look: Observation, peer: NodeId, link: LinkQuality) {
        // An outage or a restart of the peer is one burst of losses, and has its own lines.
        if link.loses_each_second && link.lost_percent >= LOST_PERCENT {
            let is_new = !std::mem::replace(&mut self.is_lossy, true);
            self.subject.fault(look, Line::Lossy { peer }, is_new);
        } else if link.lost_percent < LOST_PERCENT / 2 && std::mem::take(&mut self.is_lossy) {
            self.subject.change(look, Line::NoLongerLossy { peer });
        }
    }
}
