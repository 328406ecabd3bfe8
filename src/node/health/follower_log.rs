//! The lines about a follower that makes no progress, and makes progress again.

use super::subject::{Observation, Subject, log_record};
use crate::network::{LinkQualities, LinkQuality};
use crate::types::{Micros, NodeId};

#[derive(Clone, Debug)]
enum Line {
    Stalls(String),
    Advances,
}

/// Limits the lines about one follower.
#[derive(Debug, Default)]
pub(super) struct FollowerLog {
    is_stalled: bool,
    subject: Subject<Line>,
}

impl FollowerLog {
    pub(super) fn note_stall(&mut self, look: Observation, text: String) {
        let is_new = !std::mem::replace(&mut self.is_stalled, true);
        self.subject.fault(look, Line::Stalls(text), is_new);
    }

    pub(super) fn note_progress(&mut self, look: Observation) {
        if std::mem::take(&mut self.is_stalled) {
            self.subject.change(look, Line::Advances);
        }
    }

    pub(super) fn log_due(&mut self, now: Micros, node: NodeId, follower: NodeId, links: &LinkQualities) {
        let Some(record) = self.subject.take_due(now) else {
            return;
        };

        let peer = follower;
        let link = links.of(peer);
        let rtt_ms = link.map(LinkQuality::rtt_ms);
        let lost_percent = link.map(|link| link.lost_percent);
        match &record.line {
            Line::Stalls(text) => {
                log_record!(warn, module_path!(), record, [node, follower, peer, rtt_ms, lost_percent], "{text}");
            }
            Line::Advances => log_record!(
                info,
                module_path!(),
                record,
                [node, follower, peer, rtt_ms, lost_percent],
                "a follower makes progress again"
            ),
        }
    }
}
