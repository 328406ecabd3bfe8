//! Our counting cluster beside openraft over TCP, on the disk, with Ethernet's MTU and a round trip of a millisecond.
//! Each node has its own network namespace, and the same forwarder delays both sides.

use std::io;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;

use crate::closed::{Came, SPAN};
use crate::common::medium::{Medium, raw_sync};
use crate::common::ratios::quartiles;
use crate::forwarder::{Forwarder, Totals};
use crate::kept::OfSide;
use crate::namespace::{Host, MTU};
use crate::sides::{self, Side};
use crate::counting::{PAYLOAD};
use crate::table;

pub(crate) const CLIENTS: [usize; 5] = [1, 16, 64, 256, 1024];
const ONE_WAY: Duration = Duration::from_micros(500);
const PINGS: usize = 200;

/// Three hosts and the forwarder between them.
fn network() -> io::Result<(Vec<Host>, Forwarder)> {
    let (mut hosts, mut devices) = (Vec::new(), Vec::new());
    for number in 1..=3 {
        let (host, device) = Host::new(number)?;
        devices.push((host.ip, device));
        hosts.push(host);
    }
    Ok((hosts, Forwarder::start(devices, ONE_WAY)))
}

/// Quartiles of a datagram's round trip between two hosts, microseconds.
fn round_trip(hosts: [&Host; 2]) -> io::Result<[f64; 3]> {
    let [one, other] = hosts.map(|host| host.inside(|| UdpSocket::bind(host.address(0))));
    let (one, other, mut times) = (one?, other?, Vec::new());
    let ways = [(&one, &other), (&other, &one)];
    for (from, to) in ways {
        from.connect(to.local_addr()?)?;
        to.set_read_timeout(Some(Duration::from_secs(5)))?;
    }
    for _ in 0..PINGS {
        let start = Instant::now();
        for (from, to) in ways {
            from.send(&[0])?;
            to.recv(&mut [0])?;
        }
        times.push(start.elapsed().as_secs_f64() * 1e6);
    }
    Ok(quartiles(times))
}

/// One turn of a side, and the forwarder's work meanwhile.
struct Turn {
    came: Came,
    seconds: f64,
    /// Processor time of this process: nodes, clients and the forwarder.
    processor: Duration,
    before: Totals,
    after: Totals,
}

impl Turn {
    async fn take(side: &mut Side, clients: usize, forwarder: &Forwarder) -> Self {
        let (start, before) = (Instant::now(), forwarder.totals());
        let used = processor_time();
        let came = side.run(clients).await;
        Self {
            came,
            seconds: start.elapsed().as_secs_f64(),
            processor: processor_time() - used,
            before,
            after: forwarder.totals(),
        }
    }

    /// Microseconds of processor time that nodes and clients took for a commit.
    fn cost(&self) -> f64 {
        let forwarder = self.after.processor - self.before.processor;
        let used = self.processor.saturating_sub(forwarder);
        used.as_secs_f64() * 1e6 / (self.came.per_second * self.seconds)
    }
}

fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.try_into().expect("not negative")
}

fn forwarder_line(turns: &[Turn]) -> String {
    let sum = |of: fn(&Totals) -> f64| -> f64 {
        turns.iter().map(|it| of(&it.after) - of(&it.before)).sum()
    };
    let seconds: f64 = turns.iter().map(|it| it.seconds).sum();
    let (packets, processor) = (
        sum(|it| it.packets as f64),
        sum(|it| it.processor.as_secs_f64()),
    );
    format!(
        "{:.0} packets/s, {:.1} µs of processor time each, {:.0}% of a core, {:.0} µs late on average",
        packets / seconds,
        processor * 1e6 / packets,
        processor * 100.0 / seconds,
        sum(|it| it.late.as_secs_f64()) * 1e6 / packets,
    )
}

/// Lets both sides take turns, prints their figures, and returns ours.
async fn compare(
    mut sides: [Side; 2],
    forwarder: &Forwarder,
    clients: usize,
    rounds: usize,
) -> OfSide {
    for side in &mut sides {
        // The first turn is for what is new and cold.
        side.run(clients).await;
    }
    let (before, mut turns) = (forwarder.totals(), [Vec::new(), Vec::new()]);
    for round in 0..rounds {
        for nth in [round % 2, 1 - round % 2] {
            turns[nth].push(Turn::take(&mut sides[nth], clients, forwarder).await);
        }
    }
    let results = [0, 1].map(|nth| OfSide {
        name: sides[nth].name.to_owned(),
        disk: sides[nth].disk,
        rounds: turns[nth].iter().map(|it| it.came.clone()).collect(),
    });
    for side in sides {
        side.finish().await;
    }
    let after = forwarder.totals();
    let passed = [
        after.udp_bytes - before.udp_bytes,
        after.tcp_bytes - before.tcp_bytes,
    ];
    for ((side, turns), passed) in results.iter().zip(&turns).zip(passed) {
        let commits: f64 = side
            .rounds
            .iter()
            .map(|it| it.per_second * SPAN.as_secs_f64())
            .sum();
        // Both followers have every command by now.
        let replicated = commits * 2.0 * PAYLOAD as f64;
        assert!(
            passed as f64 >= replicated,
            "{}: traffic bypassed the forwarder",
            side.name
        );
        let (rate, times) = (side.median(|it| it.per_second), table::latency(side));
        let [_, cost, _] = quartiles(turns.iter().map(Turn::cost).collect());
        println!(
            "{clients} clients, {}: {rate:.0} commits/s, p50/p99 {times} ms, {cost:.1} µs of processor time each",
            side.name
        );
        println!("    forwarder: {}", forwarder_line(turns));
    }
    let [ours, openraft] = results;
    let ratio = table::ratio(Some(ours.ratio(&openraft)));
    println!(
        "{clients} clients, our commits by openraft's, median (quartiles) of {rounds} rounds: {ratio}"
    );
    ours
}

pub(crate) async fn measure(servers: &Runtime, disk: &Medium, counts: &[usize], rounds: usize) {
    let (hosts, forwarder) = network().unwrap_or_else(|error| {
        eprintln!("cannot make network namespaces; this needs root, `ip` (iproute2) and /dev/net/tun: {error}");
        std::process::exit(1)
    });
    println!(
        "{}; openraft {}; MTU {MTU}",
        table::machine(),
        sides::openraft_version()
    );
    let [low, round_trip, high] =
        round_trip([&hosts[0], &hosts[1]]).expect("the hosts reach each other");
    println!(
        "idle round trip, set to {:?}: {round_trip:.0} µs ({low:.0}–{high:.0})",
        2 * ONE_WAY
    );
    for &clients in counts {
        let sync = raw_sync(&disk.folder()).expect("a sync").as_secs_f64() * 1e6;
        println!("raw 4 KiB write and sync: {sync:.0} µs");
        let sides = sides::start_on(servers, disk, &hosts).await;
        let ours = compare(sides, &forwarder, clients, rounds).await;
        if clients == 1 {
            let times = ours.median(|it| it.p50) / (round_trip + sync);
            println!(
                "our p50 at one client is {times:.2} times the idle round trip plus the raw sync"
            );
        }
    }
}
