//! The lines about a follower that makes no progress, and makes progress again.

use super::subject::{Subject, log_record};
use crate::network::{LinkQualities, LinkQuality};
use crate::types::{Micros, NodeId};

#[derive(Clone, Debug)]
pub(super) enum FollowerLine {
    Stalls(String),
    Advances,
}

impl Subject<FollowerLine> {
    pub(super) fn log_due(&mut self, now: Micros, node: NodeId, follower: NodeId, links: &LinkQualities) {
        let Some(record) = self.take_due(now) else {
            return;
        };

        let peer = follower;
        let link = links.of(peer);
        let rtt_ms = link.map(LinkQuality::rtt_ms);
        let lost_percent = link.map(|link| link.lost_percent);
        match &record.line {
            FollowerLine::Stalls(text) => {
                log_record!(warn, module_path!(), record, [node, follower, peer, rtt_ms, lost_percent], "{text}");
            }
            FollowerLine::Advances => log_record!(
                info,
                module_path!(),
                record,
                [node, follower, peer, rtt_ms, lost_percent],
                "a follower makes progress again"
            ),
        }
    }
}
