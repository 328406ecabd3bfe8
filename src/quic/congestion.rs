//! Congestion control: quinn's Cubic, behind a filter that tells stray loss from congestion.
//!
//! Cubic takes every loss for a full queue. Between regions, one lost packet in a thousand then holds its window at a
//! twentieth of what replication needs. A full queue also shows in the round trip or, if it is very short, in the
//! rate of loss. The filter hides a loss from Cubic when neither sign is there.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;
use serde::{Deserialize, Serialize};

/// Loss is congestion if it exceeds one byte in so many.
const STRAY_ONE_IN: u64 = 100;
/// Packets that may be lost at once. quinn sends ten in one system call, and they are often lost together.
const STRAY_BURST: u64 = 16;
/// Loss is congestion if a standing queue adds more than this fraction to the round trip.
const QUEUE_FRACTION: u32 = 10;
/// A queue stands once it has lasted for so many round trips, or at most twice as many.
const STANDING: u32 = 3;
/// The window does not grow while packets wait this long in a queue: the link is full, and heartbeats wait there too.
const LONG_QUEUE: Duration = Duration::from_millis(10);
/// A smaller window grows despite such a queue, so that other traffic cannot starve the cluster.
const SMALL_WINDOW: u64 = 128 << 10;
/// No window grows at this wait, which comes close to the default election timeout.
const LONGEST_QUEUE: Duration = Duration::from_millis(100);
/// No connection can use more, and it would take many round trips to shrink once there is congestion.
const LARGEST_WINDOW: u64 = 8 << 20;
/// The path's own round trip is remembered for once to twice this time, since routes change.
const PATH_MEMORY: Duration = Duration::from_secs(10);

/// How a node adapts its sending rate to the network. Members may differ in this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum CongestionControl {
    /// Cubic that ignores a loss of less than 1 % while the round trip shows no queue, and that stops raising its rate
    /// while there is a long one.
    #[default]
    LossTolerant,
    /// Plain Cubic (RFC 8312), which slows down at every loss and fills any queue.
    Cubic,
}

impl CongestionControl {
    pub(super) fn factory(self, initial_window: u64) -> Arc<dyn ControllerFactory + Send + Sync> {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(initial_window);
        match self {
            Self::LossTolerant => Arc::new(Factory(Arc::new(cubic))),
            Self::Cubic => Arc::new(cubic),
        }
    }
}

/// The least sample of the current period and the one before.
#[derive(Clone, Copy)]
struct Least {
    since: Instant,
    samples: [Duration; 2],
}

impl Least {
    fn add(&mut self, now: Instant, sample: Duration, period: Duration) {
        let [current, previous] = self.samples;
        if now - self.since > period {
            (self.since, self.samples) = (now, [sample, current]);
        } else {
            self.samples = [current.min(sample), previous];
        }
    }

    fn get(&self) -> Duration {
        self.samples[0].min(self.samples[1])
    }
}

/// The signs of congestion on a path.
#[derive(Clone, Copy)]
struct Signs {
    /// The round trip without a queue.
    path: Least,
    /// The round trip now. A queue delays every packet, and a busy peer only some, so the least one counts.
    recent: Least,
    /// The same over several round trips, which outlast a burst of appends or a pause of either process.
    standing: Least,
    /// Bytes that have to be delivered to make up for the recent losses.
    debt: u64,
    mtu: u16,
}

impl Signs {
    fn new(now: Instant, mtu: u16) -> Self {
        let unknown = Least {
            since: now,
            samples: [Duration::MAX; 2],
        };
        Self {
            path: unknown,
            recent: unknown,
            standing: unknown,
            debt: 0,
            mtu,
        }
    }

    fn delivered(&mut self, now: Instant, round_trip: Duration, bytes: u64) {
        self.path.add(now, round_trip, PATH_MEMORY);
        self.recent.add(now, round_trip, self.path.get() / 2);
        self.standing
            .add(now, round_trip, self.path.get() * STANDING);
        self.debt = self.debt.saturating_sub(bytes);
    }

    fn queue(&self, by: Least) -> Duration {
        by.get().saturating_sub(self.path.get())
    }

    /// Counts a loss, and returns whether it is stray.
    fn lost(&mut self, bytes: u64) -> bool {
        let most = STRAY_BURST * u64::from(self.mtu) * STRAY_ONE_IN;
        self.debt = most.min(self.debt + bytes * STRAY_ONE_IN);
        self.debt < most && self.queue(self.standing) <= self.path.get() / QUEUE_FRACTION
    }

    fn may_grow(&self, window: u64) -> bool {
        let longest = match window {
            ..SMALL_WINDOW => LONGEST_QUEUE,
            SMALL_WINDOW..LARGEST_WINDOW => LONG_QUEUE,
            _ => return false,
        };
        self.queue(self.recent) < longest
    }
}

struct Factory(Arc<CubicConfig>);

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(LossTolerant {
            cubic: Arc::clone(&self.0).build(now, mtu),
            signs: Signs::new(now, mtu),
        })
    }
}

struct LossTolerant {
    cubic: Box<dyn Controller>,
    signs: Signs,
}

impl Controller for LossTolerant {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.signs.delivered(now, now - sent, bytes);
        let holds = app_limited || !self.signs.may_grow(self.window());
        self.cubic.on_ack(now, sent, bytes, holds, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        // Without lost bytes, a router has reported congestion by ECN.
        if !self.signs.lost(lost) || persistent || lost == 0 {
            self.cubic.on_congestion_event(now, sent, persistent, lost);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.signs.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            signs: self.signs,
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: u64 = 1452;

    struct Path(Signs, Instant);

    impl Path {
        fn of_30_ms() -> Self {
            let now = Instant::now();
            let mut path = Self(Signs::new(now, PACKET as u16), now);
            path.deliver(100, 30);
            path
        }

        /// Delivers a packet each millisecond.
        fn deliver(&mut self, packets: u64, round_trip_ms: u64) -> &mut Signs {
            for _ in 0..packets {
                self.1 += Duration::from_millis(1);
                self.0
                    .delivered(self.1, Duration::from_millis(round_trip_ms), PACKET);
            }
            &mut self.0
        }
    }

    #[test]
    fn loss_is_stray_while_it_is_rare() {
        let mut path = Path::of_30_ms();
        assert!((0..50).all(|_| path.deliver(200, 31).lost(PACKET)));
        assert!(!(0..50).all(|_| path.deliver(50, 30).lost(PACKET)));
        assert!(path.deliver(2000, 30).lost(10 * PACKET));
        assert!(!path.deliver(2000, 30).lost(20 * PACKET));
    }

    #[test]
    fn a_queue_makes_loss_congestion_but_a_few_late_packets_do_not() {
        let mut path = Path::of_30_ms();
        assert!(path.deliver(80, 50).lost(PACKET));
        assert!(!path.deliver(200, 35).lost(PACKET));
        assert!(path.deliver(1, 30).lost(PACKET));
    }

    #[test]
    fn a_long_queue_stops_growth_but_a_longer_route_does_not() {
        let mut path = Path::of_30_ms();
        assert!(!path.0.may_grow(LARGEST_WINDOW));
        assert!(path.deliver(100, 35).may_grow(1 << 20));
        assert!(!path.deliver(100, 80).may_grow(1 << 20));
        assert!(path.0.may_grow(10 * PACKET));
        assert!(!path.deliver(100, 140).may_grow(10 * PACKET));
        assert!(path.deliver(21_000, 80).may_grow(1 << 20));
        assert!(path.0.lost(PACKET));
    }

    #[test]
    fn only_a_stray_loss_is_hidden_and_only_by_the_default() {
        let shrinks = |control: CongestionControl, persistent, lost| {
            let now = Instant::now();
            let mut controller = control.factory(1 << 20).build(now, PACKET as u16);
            controller.on_congestion_event(now, now, persistent, lost);
            controller.window() < 1 << 20
        };
        let default = CongestionControl::default();
        assert!(!shrinks(default, false, PACKET));
        assert!(shrinks(default, false, 20 * PACKET));
        assert!(shrinks(default, true, PACKET));
        assert!(shrinks(default, false, 0), "ECN");
        assert!(shrinks(CongestionControl::Cubic, false, PACKET));
    }
}
