//! A network with delay, loss and bottlenecks: one thread passes IPv4 packets between the hosts' TUN devices.

use std::collections::VecDeque;
use std::io;
use std::net::Ipv4Addr;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::time::{ClockId, clock_gettime};
use tun_rs::{SyncDevice, VIRTIO_NET_HDR_LEN};

use crate::cases::Case;
use crate::random::Random;

const MTU: u16 = 1500;
pub(crate) const JUMBO_MTU: u16 = 9000;
/// Packets read from a device before the queues are served again.
const BURST: usize = 16;
/// The shortest sleep behind a bottleneck, which would otherwise cost a wake-up for each packet.
const TICK: Duration = Duration::from_micros(500);

/// How long a wandering delay stays the same.
const WANDER_STEP: Duration = Duration::from_millis(500);

/// What happens to the packets that a host sends.
#[derive(Clone, Copy)]
pub(crate) struct Link {
    pub(crate) one_way: Duration,
    /// The delay wanders between `one_way` and this much more. Packets keep their order.
    pub(crate) wander: Duration,
    pub(crate) lost_ppm: u64,
    pub(crate) mtu: u16,
    /// Whether the devices segment and join packets, as network cards do. The forwarder then passes whole batches, so
    /// a link that drops single packets has no offloads.
    pub(crate) offloads: bool,
    pub(crate) bottleneck: Option<Bottleneck>,
}

#[derive(Clone, Copy)]
pub(crate) struct Bottleneck {
    pub(crate) bits_per_second: u64,
    /// A packet that would wait longer is dropped.
    pub(crate) queue: Duration,
}

impl Link {
    pub(crate) fn of(case: Case) -> Self {
        Self {
            one_way: Duration::from_millis(case.round_trip_ms) / 2,
            wander: Duration::ZERO,
            lost_ppm: case.lost_ppm,
            mtu: MTU,
            offloads: case.lost_ppm == 0,
            bottleneck: None,
        }
    }

    pub(crate) fn behind(self, bottleneck: Bottleneck) -> Self {
        Self { offloads: false, bottleneck: Some(bottleneck), ..self }
    }

    /// The delay at this time after the forwarder's start, which is the same for every side.
    fn delay(&self, at: Duration) -> Duration {
        let step = at.div_duration_f64(WANDER_STEP) as u64;
        let extra = Random::new(step).below(self.wander.as_micros() as u64 + 1);
        self.one_way + Duration::from_micros(extra)
    }

    /// When a packet arrives, unless it is lost. `previous` is the arrival of the host's last packet in flight.
    fn arrival(
        &self,
        len: usize,
        earliest: Instant,
        previous: Option<Instant>,
        random: &mut Random,
    ) -> Option<Instant> {
        if random.below(1_000_000) < self.lost_ppm {
            return None;
        }
        let Some(bottleneck) = self.bottleneck else {
            return Some(earliest);
        };
        let wait = previous.map_or(Duration::ZERO, |previous| previous.saturating_duration_since(earliest));
        let takes = Duration::from_nanos(len as u64 * 8_000_000_000 / bottleneck.bits_per_second);
        (wait <= bottleneck.queue).then_some(earliest + wait + takes)
    }
}

/// What the forwarder has done since its start.
#[derive(Clone, Copy, Default)]
pub(crate) struct Totals {
    /// The bytes of the packets that were not lost.
    pub(crate) bytes: u64,
    /// The processor time includes the receiving host's IP stack, which runs inside the write to its device.
    pub(crate) processor: Duration,
}

pub(crate) struct Forwarder(Arc<Mutex<Totals>>);

impl Forwarder {
    /// Starts the forwarder, which runs until the process ends.
    pub(crate) fn start(devices: Vec<(Ipv4Addr, SyncDevice)>, link: Link) -> Self {
        let totals = Arc::default();
        let published = Arc::clone(&totals);
        let thread = std::thread::Builder::new().name(crate::map::FORWARDER.to_owned());
        let started = thread.spawn(move || forward(&devices, link, &published).expect("the forwarder works"));
        started.expect("a thread");
        Self(totals)
    }

    pub(crate) fn totals(&self) -> Totals {
        *self.0.lock().expect("no panic")
    }
}

/// The destination of an IPv4 packet. The kernel also sends IPv6 router solicitations.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let address: [u8; 4] = *packet.get(16..)?.first_chunk()?;
    (packet[0] >> 4 == 4).then(|| address.into())
}

fn forward(devices: &[(Ipv4Addr, SyncDevice)], link: Link, published: &Mutex<Totals>) -> io::Result<()> {
    // By default timers may be 50 µs late, and the nodes' threads would hold up this one.
    rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN))?;
    if let Err(error) = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -20) {
        eprintln!("cannot raise the forwarder's priority, so packets may be late: {error}");
    }
    let mut polled = Vec::new();
    for (_, device) in devices {
        device.set_nonblocking(true)?;
        polled.push(PollFd::new(device, PollFlags::IN));
    }
    // The packets of each host, with their arrival and receiver. They leave in order.
    let mut queues = vec![VecDeque::<(Instant, usize, Vec<u8>)>::new(); devices.len()];
    let mut totals = Totals::default();
    let mut buffer = vec![0; VIRTIO_NET_HDR_LEN + (64 << 10)];
    let header = if link.offloads { VIRTIO_NET_HDR_LEN } else { 0 };
    let begun = Instant::now();
    let mut random = Random::new(1);
    let tick = link.bottleneck.map_or(Duration::ZERO, |_| TICK);
    loop {
        let due = queues.iter().filter_map(|queue| Some(queue.front()?.0)).min();
        let wait = due.map(|due| due.saturating_duration_since(Instant::now()).max(tick));
        let wait = wait.and_then(|wait| Timespec::try_from(wait).ok());
        rustix::io::retry_on_intr(|| poll(&mut polled, wait.as_ref()))?;
        let delay = link.delay(begun.elapsed());
        for from in (0..devices.len()).filter(|nth| !polled[*nth].revents().is_empty()) {
            for _ in 0..BURST {
                let packet = match devices[from].1.recv(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    length => &buffer[..length?],
                };
                let to = destination(&packet[header..]);
                if let Some(to) = devices.iter().position(|(ip, _)| Some(*ip) == to) {
                    let previous = queues[from].back().map(|(arrival, ..)| *arrival);
                    let arrival = link.arrival(packet.len(), Instant::now() + delay, previous, &mut random);
                    if let Some(at) = arrival {
                        totals.bytes += (packet.len() - header) as u64;
                        queues[from].push_back((at, to, packet.to_vec()));
                    }
                }
            }
        }
        // Packets that become due meanwhile wait for the next pass, so that reading is not starved.
        let now = Instant::now();
        for queue in &mut queues {
            while let Some((_, to, packet)) = queue.pop_front_if(|(due, ..)| *due <= now) {
                devices[to].1.send(&packet)?;
            }
        }
        totals.processor = clock_gettime(ClockId::ThreadCPUTime).try_into().map_err(io::Error::other)?;
        *published.lock().expect("no panic") = totals;
    }
}
