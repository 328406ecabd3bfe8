//! Congestion control: quinn's Cubic, behind a filter that tells stray loss from congestion.
//!
//! Cubic takes every loss for a full queue. Between regions, one lost packet in a thousand then holds its window at a
//! twentieth of what replication needs. A full queue also shows in the round trip or, if it is very short, in the
//! rate of loss. The filter hides a loss from Cubic when neither sign is there.
//!
//! Delay also varies by itself, so some stray losses pass for congestion. A real queue drains after a reduction, and
//! has to fill again before it drops another packet. So reductions are undone if one does not shorten the round trip,
//! or if a loss comes without a new queue. Once nearly every one shortens it, or two do so by far, the queue is real,
//! and they stay.
//!
//! A short outage of an idle connection loses a few keep-alives, which QUIC takes for persistent congestion. Cubic
//! would then end its slow start at half of a window that was never used, however much later the load comes. So the
//! filter starts a new Cubic at the least window. RFC 9002 has that window too, but keeps the slow start threshold.

mod delay;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;
use serde::{Deserialize, Serialize};

use self::delay::{Delay, LONG_QUEUE, PATH_MEMORY};

/// Loss is congestion if it exceeds one byte in this many.
const STRAY_ONE_IN: u64 = 100;
/// Packets that may be lost beyond that.
const STRAY_BURST: u64 = 16;
/// The packets of one system call are often lost together, so they count as at most this many.
const BATCH_PACKETS: u64 = 10;
/// The most bytes of one system call.
const BATCH_BYTES: u64 = 64 << 10;
/// The time in which its packets are made.
const BATCH_TIME: Duration = Duration::from_millis(1);
/// No connection can use more, and it would take many round trips to shrink once there is congestion.
const LARGEST_WINDOW: u64 = 8 << 20;
/// The round trips in which a reduction has to show its effect.
const TRIAL_LENGTH: u32 = 2;
/// A reduction has an effect if the round trip falls by this fraction.
const LEAST_EFFECT: u32 = 64;
/// This many reductions with an effect are no chance, even on a busy host.
const PROOF: u32 = 8;
/// A fall by this fraction, and by a long queue, is half the proof. Each undo would fill that queue again.
const CLEAR_EFFECT: u32 = 5;
/// A reduction without an effect cancels this many with one. It can also miss a real queue, if that is still growing.
const SETBACK: u32 = 3;
/// Persistent congestion that loses fewer bytes, two of QUIC's smallest full packets, has hit an idle connection.
const IDLE_LOSS: u64 = 2_400;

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

/// The rate of loss.
#[derive(Clone, Copy)]
struct Losses {
    /// Bytes that have to be delivered to make up for the recent losses.
    debt: u64,
    /// When the last batch with a loss was sent.
    batch_sent: Instant,
    /// The bytes lost of it, which quinn may report in parts.
    batch_lost: u64,
}

impl Losses {
    /// Counts a loss, and returns whether there are too many to be stray.
    fn add(&mut self, sent: Instant, bytes: u64, mtu: u64) -> bool {
        if sent > self.batch_sent + BATCH_TIME {
            self.batch_sent = sent;
            self.batch_lost = 0;
        }
        let weight = |lost: u64| match lost {
            ..=BATCH_BYTES => lost.min(BATCH_PACKETS * mtu),
            _ => lost,
        };
        let added = weight(self.batch_lost + bytes) - weight(self.batch_lost);
        self.batch_lost += bytes;
        let most = STRAY_BURST * mtu * STRAY_ONE_IN;
        self.debt = most.min(self.debt + added * STRAY_ONE_IN);
        self.debt == most
    }
}

struct Factory(Arc<CubicConfig>);

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::clone(&self.0).build(now, mtu);
        Box::new(LossTolerant::new(cubic, now, mtu))
    }
}

struct LossTolerant {
    cubic: Box<dyn Controller>,
    /// Cubic as it was before the reductions that may be undone, and the time of the first.
    unreduced: Option<(Arc<dyn Controller>, Instant)>,
    /// The round trip before the last reduction, until its effect is known.
    trial: Option<Duration>,
    /// The reductions that have shortened the round trip, less the setbacks.
    effective: u32,
    /// When the window was last reduced for a queue, restored or restarted. Earlier packets say nothing about that.
    changed: Instant,
    delay: Delay,
    losses: Losses,
    /// The bytes of the acknowledgement being processed, and when its newest packet was sent.
    acked: Option<(u64, Instant)>,
    /// The bytes in flight before the last acknowledgement.
    flight: u64,
    may_grow: bool,
    mtu: u16,
}

impl LossTolerant {
    fn new(cubic: Box<dyn Controller>, now: Instant, mtu: u16) -> Self {
        Self {
            cubic,
            unreduced: None,
            trial: None,
            effective: 0,
            changed: now,
            delay: Delay::new(now),
            losses: Losses { debt: 0, batch_sent: now, batch_lost: 0 },
            acked: None,
            flight: 0,
            may_grow: true,
            mtu,
        }
    }

    /// Judges a loss that is rare enough to be stray. It is isolated if earlier ones have been made up for.
    fn on_rare_loss(&mut self, now: Instant, sent: Instant, lost: u64, isolated: bool) {
        self.unreduced.take_if(|(_, since)| now - *since > PATH_MEMORY);
        if self.delay.queue_stands() {
            self.unreduced.get_or_insert_with(|| (self.cubic.clone_box().into(), now));
            self.cubic.on_congestion_event(now, sent, false, lost);
            self.delay.reduced(now);
            self.changed = now;
            // A window that is not used up holds nothing back, so there is no effect to wait for.
            if self.flight >= self.cubic.window() {
                self.trial = Some(self.delay.drained())
            } else {
                self.effective = 0
            }
        } else if isolated && self.delay.queue_is_empty() {
            self.undo(now);
        }
    }

    /// Judges the last reduction, once a packet that was sent long enough after it has arrived.
    fn follow_trial(&mut self, now: Instant, sent: Instant) {
        let ended = |before: &mut Duration| sent > self.changed + *before * TRIAL_LENGTH;
        let Some(before) = self.trial.take_if(ended) else {
            return;
        };
        if self.delay.drained() > before - before / LEAST_EFFECT {
            self.effective = self.effective.saturating_sub(SETBACK);
            return self.undo(now);
        }
        let clear = before - self.delay.drained() >= LONG_QUEUE.max(before / CLEAR_EFFECT);
        self.effective = PROOF.min(self.effective + if clear { PROOF / 2 } else { 1 });
        if self.effective == PROOF {
            self.unreduced = None;
        }
    }

    fn undo(&mut self, now: Instant) {
        if let Some((old, _)) = self.unreduced.take() {
            self.cubic = old.clone_box();
            self.cubic.on_mtu_update(self.mtu);
            self.changed = now;
        }
    }

    /// Begins a slow start without a threshold, at a window of two packets.
    fn restart(&mut self, now: Instant) {
        self.cubic = CongestionControl::Cubic.factory(2 * u64::from(self.mtu)).build(now, self.mtu);
        // quinn reports the last packets of the outage later, and they must not end the slow start.
        self.changed = now;
    }
}

impl Controller for LossTolerant {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.acked = Some((self.acked.map_or(0, |(earlier_bytes, _)| earlier_bytes) + bytes, sent));
        let holds = app_limited || !self.may_grow;
        self.cubic.on_ack(now, sent, bytes, holds, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, _: Option<u64>) {
        let Some((bytes, sent)) = self.acked.take() else {
            return;
        };
        self.losses.debt = self.losses.debt.saturating_sub(bytes);
        self.flight = in_flight + bytes;
        self.follow_trial(now, sent);
        let window = self.cubic.window();
        // The window also sets the pace, so it limits a sender whose timers are late long before it is full.
        let flight = Some(self.flight).filter(|flight| !app_limited && *flight >= window / 4);
        self.may_grow = self.delay.acked(now, sent, window, flight) && window < LARGEST_WINDOW;
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        let isolated = self.losses.debt == 0;
        // Without lost bytes, a router has reported congestion by ECN.
        if self.losses.add(sent, lost, self.mtu.into()) || persistent || lost == 0 {
            self.unreduced = None;
            self.trial = None;
            if persistent && lost < IDLE_LOSS {
                self.restart(now);
            } else {
                self.cubic.on_congestion_event(now, sent, persistent, lost);
            }
        } else if sent > self.changed && self.trial.is_none() {
            self.on_rare_loss(now, sent, lost, isolated);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        let cut = self.delay.probe_window().unwrap_or(u64::MAX);
        // quinn sends nothing unless the window exceeds a packet.
        self.cubic.window().min(cut.max(2 * u64::from(self.mtu)))
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), unreduced: self.unreduced.clone(), ..*self })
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
    const WINDOW: u64 = 1 << 20;

    /// A connection with a full window. Cubic sees no acknowledgements, so only losses change the window.
    struct Path(LossTolerant, Instant);

    impl Path {
        fn of_30_ms(window: u64) -> Self {
            let (now, mtu) = (Instant::now(), PACKET as u16);
            let cubic = CongestionControl::Cubic.factory(window).build(now, mtu);
            let mut path = Self(LossTolerant::new(cubic, now, mtu), now);
            path.deliver(100, 30);
            path
        }

        /// Delivers a packet each millisecond.
        fn deliver(&mut self, packets: u64, round_trip_ms: u64) -> &mut Self {
            for _ in 0..packets {
                self.1 += Duration::from_millis(1);
                self.0.acked = Some((PACKET, self.1 - Duration::from_millis(round_trip_ms)));
                self.0.on_end_acks(self.1, self.0.window(), false, None);
            }
            self
        }

        /// Returns the percentage of `WINDOW` that is left.
        fn lose(&mut self, packets: u64) -> u64 {
            let sent = self.1 - Duration::from_millis(30);
            self.0.on_congestion_event(self.1, sent, false, packets * PACKET);
            self.left()
        }

        fn left(&self) -> u64 {
            (self.0.cubic.window() * 100).div_ceil(WINDOW)
        }
    }

    #[test]
    fn loss_is_stray_while_it_is_rare() {
        let mut path = Path::of_30_ms(WINDOW);
        assert!((0..50).all(|_| path.deliver(200, 31).lose(1) == 100));
        assert_eq!(path.deliver(2000, 30).lose(20), 100);
        assert_eq!(path.lose(20), 100, "the rest of one batch");
        assert!((0..50).any(|_| path.deliver(50, 30).lose(1) < 100));
    }

    #[test]
    fn a_queue_makes_loss_congestion_but_a_few_late_packets_do_not() {
        let mut path = Path::of_30_ms(WINDOW);
        assert_eq!(path.deliver(40, 50).lose(1), 100);
        assert_eq!(path.deliver(200, 35).lose(1), 70);
        assert_eq!(path.deliver(10, 35).lose(1), 70, "sent before the reduction");
        assert_eq!(path.deliver(200, 30).deliver(200, 35).lose(1), 49);
    }

    #[test]
    fn a_loss_without_a_new_queue_undoes_a_recent_reduction_for_delay() {
        for (lost, packets, ms, left) in
            [(1, 200, 35, 100), (1, 200, 30, 100), (5, 200, 30, 70), (1, 11_000, 30, 70), (50, 2000, 30, 70)]
        {
            let mut path = Path::of_30_ms(WINDOW);
            assert_eq!(path.deliver(200, 35).lose(lost), 70);
            assert_eq!(path.deliver(packets, ms).lose(1), left);
        }
    }

    #[test]
    fn a_reduction_is_undone_unless_it_shortens_the_round_trip() {
        for (ms, left) in [(35, 100), (40, 100), (34, 70)] {
            let mut path = Path::of_30_ms(WINDOW);
            assert_eq!(path.deliver(200, 35).lose(1), 70);
            assert_eq!(path.deliver(90, ms).left(), 70, "too early to tell");
            assert_eq!(path.deliver(30, ms).left(), left);
        }
    }

    #[test]
    fn reductions_stay_once_nearly_every_one_shortens_the_round_trip() {
        let mut path = Path::of_30_ms(WINDOW);
        let mut left_after = |ms| {
            assert_eq!(path.deliver(200, 30).deliver(200, 35).lose(1), 70);
            path.deliver(200, ms).lose(1)
        };
        assert!((1..PROOF).all(|_| left_after(30) == 100));
        assert_eq!(left_after(35), 100);
        assert!((0..SETBACK).all(|_| left_after(30) == 100));
        assert_eq!(left_after(30), 70);
    }

    #[test]
    fn reductions_stay_once_two_have_drained_a_long_queue() {
        for (path_ms, queued_ms, left) in [(30, 45, 70), (30, 39, 100), (60, 72, 100)] {
            let mut path = Path::of_30_ms(WINDOW);
            path.deliver(21_000, path_ms);
            let mut left_after_draining = || {
                assert_eq!(path.deliver(400, path_ms).deliver(400, queued_ms).lose(1), 70);
                path.deliver(400, path_ms).lose(1)
            };
            assert_eq!(left_after_draining(), 100);
            assert_eq!(left_after_draining(), left, "{queued_ms} ms");
        }
    }

    #[test]
    fn a_long_queue_stops_growth_but_a_longer_route_does_not() {
        let grows = |window, packets, ms| Path::of_30_ms(window).deliver(packets, ms).0.may_grow;
        assert!(!grows(LARGEST_WINDOW, 100, 30));
        assert!(grows(WINDOW, 100, 35) && !grows(WINDOW, 100, 80));
        assert!(grows(10 * PACKET, 100, 80) && !grows(10 * PACKET, 100, 140));
        assert!(grows(WINDOW, 1000, 80) && grows(10 * PACKET, 1500, 140));
        let mut path = Path::of_30_ms(WINDOW);
        path.deliver(100, 80);
        for _ in 0..50 {
            // This connection has a quarter of the link.
            let ms = 60 + 20 * path.0.window() / WINDOW;
            assert!(!path.deliver(100, ms).0.may_grow);
        }
    }

    #[test]
    fn a_longer_route_is_recognised_although_most_packets_are_later_still() {
        let mut path = Path::of_30_ms(WINDOW);
        path.deliver(100, 2);
        for _ in 0..40 {
            path.deliver(37, 88).deliver(1, 80);
        }
        assert!(path.0.may_grow);
    }

    #[test]
    fn only_persistent_congestion_of_a_few_bytes_begins_a_slow_start_without_a_threshold() {
        let after = |persistent, lost| {
            let Path(mut filter, now) = Path::of_30_ms(WINDOW);
            filter.on_congestion_event(now, now, persistent, lost);
            (filter.window(), filter.cubic.metrics().ssthresh == Some(u64::MAX))
        };
        assert_eq!(after(true, IDLE_LOSS - 1), (2 * PACKET, true));
        assert_eq!(after(true, IDLE_LOSS), (2 * PACKET, false));
        assert_eq!(after(false, IDLE_LOSS - 1), (WINDOW, true));
        assert_eq!(after(false, 0), (WINDOW * 7 / 10, false), "ECN");
    }

    #[test]
    fn a_late_report_of_the_outage_does_not_end_the_slow_start_but_a_new_loss_at_a_queue_does() {
        let mut path = Path::of_30_ms(WINDOW);
        let is_in_slow_start = |path: &Path| path.0.cubic.metrics().ssthresh == Some(u64::MAX);
        path.deliver(200, 35);
        path.0.on_congestion_event(path.1, path.1 - Duration::from_millis(50), true, 150);

        path.deliver(10, 35).lose(1);
        assert!(is_in_slow_start(&path));
        path.deliver(100, 35).lose(1);
        assert!(!is_in_slow_start(&path));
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
        assert!(shrinks(default, false, 50 * PACKET));
        assert!(shrinks(default, true, PACKET));
        assert!(shrinks(default, false, 0), "ECN");
        assert!(shrinks(CongestionControl::Cubic, false, PACKET));
    }
}
