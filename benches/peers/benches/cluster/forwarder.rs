//! A network with a delay: one thread passes IPv4 packets between the hosts' TUN devices.

use std::collections::VecDeque;
use std::io;
use std::net::Ipv4Addr;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::time::{ClockId, clock_gettime};
use tun_rs::SyncDevice;

use crate::namespace::MTU;

/// Packets read from a device before the queue is served again.
const BURST: usize = 16;
/// IP protocol numbers.
const TCP: u8 = 6;
const UDP: u8 = 17;

/// What the forwarder has done since its start.
#[derive(Clone, Copy, Default)]
pub(crate) struct Totals {
    pub(crate) packets: u64,
    pub(crate) tcp_bytes: u64,
    pub(crate) udp_bytes: u64,
    /// The sum over all packets of the time by which they left late.
    pub(crate) late: Duration,
    /// It includes the receiving host's IP stack, which runs inside the write to its device.
    pub(crate) processor: Duration,
}

pub(crate) struct Forwarder(Arc<Mutex<Totals>>);

impl Forwarder {
    /// It runs until the process ends.
    pub(crate) fn start(devices: Vec<(Ipv4Addr, SyncDevice)>, one_way: Duration) -> Self {
        let totals = Arc::default();
        let published = Arc::clone(&totals);
        std::thread::spawn(move || {
            forward(&devices, one_way, &published).expect("the forwarder works")
        });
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

fn forward(
    devices: &[(Ipv4Addr, SyncDevice)],
    one_way: Duration,
    published: &Mutex<Totals>,
) -> io::Result<()> {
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
    // The delay is constant, so packets are due in the order of their arrival.
    let mut queue: VecDeque<(Instant, &SyncDevice, Vec<u8>)> = VecDeque::new();
    let (mut totals, mut buffer) = (Totals::default(), [0; MTU as usize]);
    loop {
        let wait = queue
            .front()
            .map(|(due, ..)| due.saturating_duration_since(Instant::now()));
        let wait = wait.and_then(|wait| Timespec::try_from(wait).ok());
        rustix::io::retry_on_intr(|| poll(&mut polled, wait.as_ref()))?;
        let ready = devices.iter().zip(&polled);
        for ((_, from), _) in ready.filter(|(_, it)| !it.revents().is_empty()) {
            for _ in 0..BURST {
                let packet = match from.recv(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    length => &buffer[..length?],
                };
                let to = destination(packet);
                if let Some((_, to)) = devices.iter().find(|(ip, _)| Some(*ip) == to) {
                    queue.push_back((Instant::now() + one_way, to, packet.to_vec()));
                }
            }
        }
        // Packets that become due meanwhile wait for the next pass, so that reading is not starved.
        let now = Instant::now();
        while let Some((due, to, packet)) = queue.pop_front_if(|(due, ..)| *due <= now) {
            totals.late += due.elapsed();
            to.send(&packet)?;
            totals.packets += 1;
            match packet[9] {
                TCP => totals.tcp_bytes += packet.len() as u64,
                UDP => totals.udp_bytes += packet.len() as u64,
                _ => {}
            }
        }
        totals.processor = clock_gettime(ClockId::ThreadCPUTime)
            .try_into()
            .map_err(io::Error::other)?;
        *published.lock().expect("no panic") = totals;
    }
}
