//! Measures the round trip to each peer, and the recent share of lost packets.

use std::collections::{BTreeMap, VecDeque};

use super::state::Shared;
use super::stats::Packets;
use crate::network::{LinkClass, LinkQuality};
use crate::types::{Micros, NodeId};

/// The samples that count as recent. One is taken each second.
const WINDOW_SAMPLES: usize = 5;
/// The usual round trip rises by one part in this many with each sample, so it doubles in twelve minutes. A longer path
/// thus becomes usual in the end.
const USUAL_RISE: Micros = 1024;

/// What all connections with one peer show of the last interval.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    sent: u64,
    lost: u64,
    /// The round trip of a control connection, which is never idle and has no queue of its own.
    round_trip: Option<Micros>,
}

/// The samples of one peer, which outlast its connections, since a bad link ends those often.
#[derive(Debug, Default)]
struct History {
    /// The newest is first.
    samples: VecDeque<Sample>,
    usual_round_trip: Option<Micros>,
}

impl History {
    fn push(&mut self, sample: Sample) {
        self.samples.truncate(WINDOW_SAMPLES - 1);
        self.samples.push_front(sample);

        if let Some(round_trip) = sample.round_trip {
            let risen = self.usual_round_trip.map_or(round_trip, |usual| usual + usual.div_ceil(USUAL_RISE));
            self.usual_round_trip = Some(risen.min(round_trip));
        }
    }

    fn quality(&self) -> Option<LinkQuality> {
        let sent: u64 = self.samples.iter().map(|sample| sample.sent).sum();
        let lost: u64 = self.samples.iter().map(|sample| sample.lost).sum();
        Some(LinkQuality {
            round_trip: self.samples.iter().find_map(|sample| sample.round_trip)?,
            usual_round_trip: self.usual_round_trip?,
            // A loss may be found in a later sample than its packet was sent in.
            lost_percent: 100 * lost / sent.max(lost).max(1),
            loses_each_second: self.samples.iter().filter(|sample| sample.lost > 0).count() == WINDOW_SAMPLES,
        })
    }
}

/// The histories of all peers that have had a connection.
#[derive(Debug, Default)]
pub(super) struct QualityMeter(BTreeMap<NodeId, History>);

impl QualityMeter {
    /// Takes a sample of each peer, and publishes the qualities.
    pub(super) fn sample(&mut self, shared: &Shared) {
        let mut samples = BTreeMap::<NodeId, Sample>::new();
        for link in shared.open_links() {
            let stats = link.connection.stats();
            let packets = Packets::of(&stats);
            let before = link.replace_sampled(packets);
            let sample = samples.entry(link.peer.node).or_default();
            sample.sent += packets.sent - before.sent;
            sample.lost += packets.lost - before.lost;
            let is_current = packets.acknowledgements > before.acknowledgements;
            if is_current && link.class == LinkClass::Control && (link.dialled || sample.round_trip.is_none()) {
                sample.round_trip = Some(stats.path.rtt.as_micros() as Micros);
            }
            self.0.entry(link.peer.node).or_default();
        }

        for (peer, history) in &mut self.0 {
            history.push(samples.remove(peer).unwrap_or_default());
        }
        let known = self.0.iter().filter_map(|(peer, history)| Some((*peer, history.quality()?)));
        shared.qualities.replace(known.collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(lost: u64, round_trip: Micros) -> Sample {
        Sample { sent: 100, lost, round_trip: Some(round_trip) }
    }

    #[test]
    fn only_the_last_five_seconds_count() {
        let mut history = History::default();
        let shares = [0, 50, 50, 0, 0, 0, 0, 0].map(|lost| {
            history.push(sample(lost, 200));
            history.quality().expect("measured").lost_percent
        });
        assert_eq!(shares, [0, 25, 33, 25, 20, 20, 10, 0]);

        let is_known = [(); 5].map(|()| {
            history.push(Sample::default());
            history.quality().is_some()
        });
        assert_eq!(is_known, [true, true, true, true, false]);
    }

    #[test]
    fn a_burst_is_no_lasting_loss() {
        let mut history = History::default();
        let lasting = [90, 90, 0, 6, 6, 6, 6, 6, 0].map(|lost| {
            history.push(sample(lost, 200));
            history.quality().expect("measured").loses_each_second
        });
        assert_eq!(lasting, [false, false, false, false, false, false, false, true, false]);
    }

    #[test]
    fn the_usual_round_trip_outlasts_a_queue_and_follows_a_longer_path() {
        let mut history = History::default();
        let mut usual_after = |seconds, round_trip| {
            (0..seconds).for_each(|_| history.push(sample(0, round_trip)));
            history.quality().expect("measured").usual_round_trip
        };
        assert_eq!(usual_after(1, 30_000), 30_000);
        assert_eq!(usual_after(1, 10_000), 10_000);
        assert!(usual_after(60, 900_000) < 11_000);
        assert_eq!(usual_after(3600, 80_000), 80_000);
    }
}
