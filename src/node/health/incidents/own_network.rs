//! Whether a leader's own network is the likely fault: all its peers answer, but over bad links.
//!
//! One bad link may be the fault of either end, and a peer that does not answer may be down.

use super::line::Line;
use crate::network::LinkQuality;
use crate::node::health::subject::{Observation, Subject};
use crate::types::{Micros, NodeId};

/// The share of lost packets from which on a link is bad. Congestion control alone causes less.
pub(super) const LOST_PERCENT: u64 = 5;
/// A round trip is far above the usual one from this multiple on, and only if it is also this much longer.
const LATE_FACTOR: u64 = 3;
const LATE_BY: Micros = 100_000;
/// A peer still answers if its last answer is at most this much older than an election timeout allows.
pub(super) const ANSWER_GRACE: Micros = 1_500_000;
/// How long all links have to be bad, and how long one has to be good again.
const LASTS: Micros = 3_000_000;
/// For this long, a pause of this process shows in the round trips that it measures.
const PAUSE_SHOWS: Micros = 3_000_000;

#[derive(Debug, Default)]
pub(super) struct OwnNetwork {
    /// The end and the length of the longest recent pause of this process.
    pause: (Micros, Micros),
    /// Since when all links are bad or, while `is_suspected`, since when one is good.
    contrary_since: Option<Micros>,
    is_suspected: bool,
    pub(super) subject: Subject<Line>,
}

impl OwnNetwork {
    pub(super) fn note_pause(&mut self, now: Micros, time: Micros) {
        if time >= self.recent_pause(now) {
            self.pause = (now, time);
        }
    }

    /// Notes that this node does not lead, so that it has no verdict.
    pub(super) fn note_no_lead(&mut self) {
        self.contrary_since = None;
    }

    /// Observes all peers of a leader, each with its link if it still answers.
    pub(super) fn observe(&mut self, look: Observation, peers: &[(NodeId, Option<LinkQuality>)]) {
        let pause = self.recent_pause(look.now);
        // Acknowledgements that have waited for this process say nothing about the network.
        let is_bad = |link: LinkQuality| loses(link) || is_late(link) && link.round_trip > 4 * pause;
        let all_are_bad = peers.len() >= 2 && peers.iter().all(|(_, link)| link.is_some_and(is_bad));
        let good = peers.iter().find(|(_, link)| link.is_some_and(|link| !loses(link) && !is_late(link)));

        let is_contrary = if self.is_suspected { good.is_some() } else { all_are_bad };
        self.contrary_since = is_contrary.then(|| self.contrary_since.unwrap_or(look.now));
        let changes = self.contrary_since.take_if(|since| look.now >= *since + LASTS).is_some();
        self.is_suspected ^= changes;

        if self.is_suspected && all_are_bad {
            let links = peers.iter().filter_map(|(peer, link)| Some((*peer, (*link)?)));
            self.subject.fault(look, Line::AllLinksBad { links: links.collect() }, changes);
        } else if changes && let Some((peer, _)) = good {
            self.subject.change(look, Line::GoodLink { peer: *peer });
        }
    }

    fn recent_pause(&self, now: Micros) -> Micros {
        let (ended, time) = self.pause;
        if now < ended + PAUSE_SHOWS { time } else { 0 }
    }
}

fn loses(link: LinkQuality) -> bool {
    link.lost_percent >= LOST_PERCENT
}

fn is_late(link: LinkQuality) -> bool {
    link.round_trip >= (LATE_FACTOR * link.usual_round_trip).max(link.usual_round_trip + LATE_BY)
}
