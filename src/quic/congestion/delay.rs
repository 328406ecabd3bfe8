//! What the round trip says about queues.
//!
//! A longer round trip is a queue or a longer path. Only the queue shrinks when the sender slows down.

use std::time::{Duration, Instant};

/// A loss is congestion if a standing queue adds more than this fraction to the round trip. Below half of that there
/// is no queue.
const QUEUE_FRACTION: u32 = 16;
/// The window does not grow while packets wait this long in a queue: the link is full, and heartbeats wait there too.
pub(super) const LONG_QUEUE: Duration = Duration::from_millis(10);
/// A smaller window grows despite such a queue, so that other traffic cannot starve the cluster.
const SMALL_WINDOW: u64 = 128 << 10;
/// No window grows at this wait, which comes close to the default election timeout.
const LONGEST_QUEUE: Duration = Duration::from_millis(100);
/// The path's own round trip is remembered for once to twice this time, since routes change.
pub(super) const PATH_MEMORY: Duration = Duration::from_secs(10);
/// Round trips for which a long queue lasts before it is probed.
const FIRST_PROBE: u32 = 2;
/// Round trips of a probe: two of the cut, one for a queue to fill again, and two to measure it.
const PROBE_LENGTH: u32 = 5;
/// Round trips between probes.
const NEXT_PROBE: u32 = 8;
/// A probe finds a queue if the round trip moves by this fraction of what it would if no other flow shared the link.
const LEAST_SHARE: u32 = 16;

/// The least sample of the current period and the one before.
#[derive(Clone, Copy)]
struct Least {
    since: Instant,
    samples: [Duration; 2],
}

impl Least {
    fn new(since: Instant, sample: Duration) -> Self {
        Self { since, samples: [sample; 2] }
    }

    fn add(&mut self, now: Instant, sample: Duration, period: Duration) {
        let [current, previous] = self.samples;
        if now - self.since > period {
            self.since = now;
            self.samples = [sample, current];
        } else {
            self.samples = [current.min(sample), previous];
        }
    }

    fn get(&self) -> Duration {
        self.samples[0].min(self.samples[1])
    }
}

/// A short cut of the window, which shows whether a long queue is real.
#[derive(Clone, Copy)]
struct Probe {
    began: Instant,
    /// The round trip when it began.
    before: Duration,
    /// How far that falls if the queue is real and all ours. It is at most the queue, so that the link stays busy.
    fall: Duration,
    /// The least round trip since it began.
    least: Duration,
    /// None once the cut is over, and a real queue fills again.
    window: Option<u64>,
}

/// The round trips of a connection.
#[derive(Clone, Copy)]
pub(super) struct Delay {
    /// The round trip without a queue.
    path: Least,
    /// The least round trip since the window was last reduced for a queue.
    drained: Least,
    /// The round trip now. A queue delays every packet, and a busy peer only some, so the least one counts.
    recent: Least,
    /// The same over up to three round trips, which outlast a burst of appends or a pause of either process.
    standing: Least,
    /// The same over up to two round trips at their present length, however short the path was before.
    settled: Least,
    probe: Option<Probe>,
    next_probe: Instant,
}

impl Delay {
    pub(super) fn new(now: Instant) -> Self {
        let unknown = Least::new(now, Duration::MAX);
        Self {
            path: unknown,
            drained: unknown,
            recent: unknown,
            standing: unknown,
            settled: unknown,
            probe: None,
            next_probe: now,
        }
    }

    /// Takes the newest packet of an acknowledgement, and the bytes in flight if the window limited them. Returns
    /// whether the window may grow.
    pub(super) fn acked(&mut self, now: Instant, sent: Instant, window: u64, flight: Option<u64>) -> bool {
        let sample = now - sent;
        self.path.add(now, sample, PATH_MEMORY);
        self.drained.add(now, sample, PATH_MEMORY);
        self.recent.add(now, sample, self.path.get() / 2);
        self.standing.add(now, sample, self.path.get() * 3 / 2);
        self.settled.add(now, sample, sample);

        self.follow_probe(now, sent);
        if self.probe.is_some() {
            return false;
        }

        let before = self.settled.get();
        let queue = before.saturating_sub(self.path.get());
        let longest = match window {
            ..SMALL_WINDOW => LONGEST_QUEUE,
            _ => LONG_QUEUE,
        };
        if queue < longest {
            self.next_probe = self.next_probe.max(now + before * FIRST_PROBE);
        } else if let Some(flight) = flight
            && now > self.next_probe
        {
            let fall = queue.min(before / 2);
            self.probe = Some(Probe {
                began: now,
                before,
                fall,
                least: Duration::MAX,
                window: Some(flight - (flight as f64 * fall.div_duration_f64(before)) as u64),
            });
        }

        self.recent.get().saturating_sub(self.path.get()) < longest
    }

    fn follow_probe(&mut self, now: Instant, sent: Instant) {
        let Some(probe) = self.probe.as_mut().filter(|probe| sent > probe.began) else {
            return;
        };

        probe.least = probe.least.min(now - sent);
        if sent > probe.began + probe.before {
            probe.window = None;
        }

        if sent > probe.began + probe.before * PROBE_LENGTH {
            // Another flow that grows can hide the fall, but not the rise after it.
            let unmoved = |rtt: Duration| rtt.abs_diff(probe.least) < probe.fall / LEAST_SHARE;
            if unmoved(probe.before) && unmoved(self.settled.get()) {
                self.path = Least::new(now, probe.least);
            }
            self.next_probe = now + probe.least * NEXT_PROBE;
            self.probe = None;
        }
    }

    /// The window while a probe cuts it.
    pub(super) fn probe_window(&self) -> Option<u64> {
        self.probe?.window
    }

    /// From now on, delay that the reduced window does not remove counts as the path's when a loss is judged.
    pub(super) fn reduced(&mut self, now: Instant) {
        self.drained = Least::new(now, self.standing.get());
    }

    /// The least round trip since the last reduction.
    pub(super) fn drained(&self) -> Duration {
        self.drained.get()
    }

    pub(super) fn queue_stands(&self) -> bool {
        self.has_risen(self.standing, QUEUE_FRACTION)
    }

    pub(super) fn queue_is_empty(&self) -> bool {
        !self.has_risen(self.recent, 2 * QUEUE_FRACTION)
    }

    fn has_risen(&self, by: Least, fraction: u32) -> bool {
        by.get().saturating_sub(self.drained.get()) > self.drained.get() / fraction
    }
}
