//! Whether a leader hears one of its peers.

use super::line::Line;
use crate::node::health::subject::{Observation, Subject};
use crate::types::{Micros, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Silent,
    /// The peer answers nothing, and yet its own requests arrive.
    OneWay,
}

#[derive(Debug, Default)]
pub(super) struct Contact {
    /// When this node's term began. Before that it asked the peer nothing.
    led_since: Micros,
    /// The peer's last answer, or else since when one is awaited. It is unknown while another node leads.
    heard_at: Option<Micros>,
    /// The first and the last of its campaigns since then.
    campaigns: Option<(Micros, Micros)>,
    fault: Option<Fault>,
    pub(super) subject: Subject<Line>,
}

impl Contact {
    pub(super) fn begin_term(&mut self, now: Micros) {
        self.led_since = now;
        self.campaigns = None;
    }

    pub(super) fn note_other_leader(&mut self) {
        self.heard_at = None;
    }

    pub(super) fn note_campaign(&mut self, now: Micros) {
        let first = self.campaigns.map_or(now, |(first, _)| first);
        self.campaigns = Some((first, now));
    }

    /// Observes a peer whose round trip needs `allowance` beyond the timeout. Returns whether it answers.
    pub(super) fn observe(
        &mut self,
        look: Observation,
        peer: NodeId,
        answered_at: Option<Micros>,
        allowance: Micros,
    ) -> bool {
        let limit = look.longest_timeout + allowance;
        let before = *self.heard_at.get_or_insert(look.now);
        let heard_at = before.max(answered_at.unwrap_or(0));
        if heard_at > before {
            self.heard_at = Some(heard_at);
            self.campaigns = None;
            if self.fault.take().is_some() {
                // If another node has led since the fault, the time since this term began says nothing about it.
                let silent = Some(heard_at - before).filter(|time| *time > look.longest_timeout);
                self.subject.change(look, Line::Heard { peer, silent });
            }
        }

        if look.now <= heard_at.max(self.led_since) + limit {
            return answered_at.is_some();
        }

        if !look.is_excused {
            let silent = look.now - heard_at;
            // When a link returns, the campaigns that have queued up arrive together, just before the answers.
            let is_one_way =
                self.campaigns.is_some_and(|(first, last)| last > first + limit && look.now <= last + 2 * limit);
            let (fault, line) = if is_one_way {
                (Fault::OneWay, Line::OneWay { peer, silent })
            } else {
                (Fault::Silent, Line::Silent { peer, silent })
            };
            let is_new = self.fault.replace(fault) != Some(fault);
            self.subject.fault(look, line, is_new);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = 2;

    /// Returns the line that is due after an observation.
    fn observe(contact: &mut Contact, look: Observation, answered_ms: Option<u64>) -> Option<Line> {
        contact.observe(look, PEER, answered_ms.map(|ms| ms * 1000), 0);
        contact.subject.take_due(look.now).map(|record| record.line)
    }

    fn silent_for(ms: u64) -> Option<Line> {
        Some(Line::Silent { peer: PEER, silent: ms * 1000 })
    }

    fn silent_since_the_start() -> Contact {
        let mut contact = Contact::default();
        assert_eq!(observe(&mut contact, Observation::at(0), None), None);
        assert_eq!(observe(&mut contact, Observation::at(300), None), None);
        assert_eq!(observe(&mut contact, Observation::excused_at(350), None), None);
        assert_eq!(observe(&mut contact, Observation::at(400), None), silent_for(400));
        contact
    }

    #[test]
    fn a_silence_is_timed_across_terms_unless_another_node_has_led() {
        for other_has_led in [false, true] {
            let mut contact = silent_since_the_start();
            if other_has_led {
                contact.note_other_leader();
            }
            contact.begin_term(5_000_000);
            assert_eq!(observe(&mut contact, Observation::at(5000), None), None);
            let heard = Line::Heard { peer: PEER, silent: (!other_has_led).then_some(5_010_000) };
            assert_eq!(observe(&mut contact, Observation::at(5100), Some(5010)), Some(heard));
        }
    }

    #[test]
    fn a_link_works_one_way_only_while_campaigns_keep_arriving() {
        let mut contact = silent_since_the_start();
        contact.note_campaign(500_000);
        contact.note_campaign(500_100);
        assert_eq!(observe(&mut contact, Observation::at(850), None), None);
        contact.note_campaign(900_000);
        let one_way = Line::OneWay { peer: PEER, silent: 900_000 };
        assert_eq!(observe(&mut contact, Observation::at(900), None), Some(one_way));
        assert_eq!(observe(&mut contact, Observation::at(1600), None), silent_for(1600));
    }

    #[test]
    fn a_long_round_trip_is_no_silence() {
        let mut contact = Contact::default();
        contact.observe(Observation::at(0), PEER, None, 800_000);
        contact.observe(Observation::at(1000), PEER, None, 800_000);
        assert!(contact.subject.take_due(1_000_000).is_none());
    }
}
