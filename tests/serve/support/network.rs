//! The network between the nodes: a proxy for every datagram, with cuts, loss and delay for each direction of each
//! link, by several faults at once.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use crate::common::ports::reserve;
use crate::common::processes::Site;
use crate::common::random::Random;

/// More than any datagram.
const BUFFER: usize = 1 << 16;
/// Of a thousand datagrams.
pub(crate) const ALL: u64 = 1000;

/// Ends with its last owner, and the network with it.
pub(crate) struct Wires {
    links: Arc<Links>,
    _tasks: JoinSet<()>,
}

/// Sender and receiver, from 1.
pub(crate) type Link = (u64, u64);

#[derive(Default)]
struct State {
    /// This many of a thousand datagrams are lost; the sum over all faults that strike the link.
    lost: AtomicU64,
    /// A datagram takes between half of this and all of it.
    delay_ms: AtomicU64,
}

#[derive(Default)]
struct Links {
    nodes: u64,
    states: Vec<State>,
    /// Added to the delay of every link.
    latency_ms: AtomicU64,
    passed: AtomicU64,
    lost: AtomicU64,
    random: Mutex<Random>,
}

impl Links {
    fn of(&self, (from, to): Link) -> &State {
        &self.states[((from - 1) * self.nodes + to - 1) as usize]
    }

    /// How long a datagram is on its way, if it arrives.
    fn fate(&self, link: Link) -> Option<Duration> {
        let state = self.of(link);
        let mut random = self.random.lock().expect("no panic");
        if random.chance(state.lost.load(Ordering::Relaxed)) {
            self.lost.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        self.passed.fetch_add(1, Ordering::Relaxed);
        let most = state.delay_ms.load(Ordering::Relaxed);
        let latency = self.latency_ms.load(Ordering::Relaxed);
        Some(Duration::from_millis(latency + random.between(most / 2, most + 1)))
    }
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

impl Wires {
    /// Between all nodes of a site, none of which runs yet: from now on they find each other here.
    pub(crate) async fn between(site: &mut Site) -> Self {
        let ports: Vec<_> = site.ports.iter().map(|(own, _)| (*own, reserve())).collect();
        site.found_at(ports.iter().map(|(_, front)| *front).collect());
        Self::at(&ports).await
    }

    /// For each node, `ports` has the port that it listens at and the port at which its peers dial it.
    pub(crate) async fn at(ports: &[(u16, u16)]) -> Self {
        let nodes = ports.len() as u64;
        let links = Arc::new(Links {
            nodes,
            states: (0..nodes * nodes).map(|_| State::default()).collect(),
            ..Links::default()
        });
        let mut tasks = JoinSet::new();
        for (to, &(receiver, front)) in (1..).zip(ports) {
            let front = UdpSocket::bind(local(front)).await;
            let front = Arc::new(front.expect("the port is still free"));
            let mut ways = Vec::new();
            for (from, &(sender, _)) in (1..).zip(ports) {
                // Each sender has its own socket, so that answers are told apart.
                let way = Arc::new(UdpSocket::bind(local(0)).await.expect("a port"));
                way.connect(local(receiver)).await.expect("local");
                let back = Way {
                    links: Arc::clone(&links),
                    link: (to, from),
                    socket: Arc::clone(&front),
                    to: Some(local(sender)),
                };
                tasks.spawn(back.answers(Arc::clone(&way)));
                let there = Way { links: Arc::clone(&links), link: (from, to), socket: way, to: None };
                ways.push((local(sender), there));
            }
            tasks.spawn(requests(front, ways));
        }
        Self { links, _tasks: tasks }
    }

    /// What these nodes send to those is lost.
    pub(crate) fn cut(&self, from: &[u64], to: &[u64]) {
        for from in from {
            for to in to.iter().filter(|to| *to != from) {
                self.strike(&[(*from, *to)], (ALL, 0), false);
            }
        }
    }

    /// From now on each datagram takes this long: half of a round trip.
    pub(crate) fn delay(&self, time: Duration) {
        let ms = time.as_millis() as u64;
        self.links.latency_ms.store(ms, Ordering::Relaxed);
    }

    /// Ends all cuts.
    pub(crate) fn heal(&self) {
        for state in &self.links.states {
            state.lost.store(0, Ordering::Relaxed);
        }
    }

    /// Datagrams that passed, and those that were lost.
    pub(crate) fn datagrams(&self) -> (u64, u64) {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        (read(&self.links.passed), read(&self.links.lost))
    }

    /// Begins a fault on these links; the same call with `ends` takes it back.
    pub(crate) fn strike(&self, links: &[Link], (lost, delay_ms): (u64, u64), ends: bool) {
        for link in links {
            let state = self.links.of(*link);
            for (cell, by) in [(&state.lost, lost), (&state.delay_ms, delay_ms)] {
                if ends {
                    cell.fetch_sub(by, Ordering::Relaxed)
                } else {
                    cell.fetch_add(by, Ordering::Relaxed)
                };
            }
        }
    }
}

/// One direction between two nodes.
struct Way {
    links: Arc<Links>,
    link: Link,
    socket: Arc<UdpSocket>,
    /// Where to, unless the socket is connected.
    to: Option<SocketAddr>,
}

impl Way {
    fn carry(&self, bytes: &[u8]) {
        async fn send(socket: &UdpSocket, to: Option<SocketAddr>, bytes: &[u8]) {
            // An error tells of an earlier datagram that found no listener.
            let _ = match to {
                Some(to) => socket.send_to(bytes, to).await,
                None => socket.send(bytes).await,
            };
        }
        let Some(delay) = self.links.fate(self.link) else {
            return;
        };
        if delay.is_zero() {
            // A full socket loses a datagram, as a network does.
            let _ = match self.to {
                Some(to) => self.socket.try_send_to(bytes, to),
                None => self.socket.try_send(bytes),
            };
            return;
        }
        let (socket, to, bytes) = (Arc::clone(&self.socket), self.to, bytes.to_vec());
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            send(&socket, to, &bytes).await;
        });
    }

    /// What a node that was dialled sends back.
    async fn answers(self, from: Arc<UdpSocket>) {
        let mut buffer = vec![0; BUFFER];
        loop {
            // An error tells of an earlier datagram that found no listener: the node was killed.
            if let Ok(len) = from.recv(&mut buffer).await {
                self.carry(&buffer[..len]);
            }
        }
    }
}

/// From the nodes that dial this one. A node sends from the port that it listens at.
async fn requests(front: Arc<UdpSocket>, ways: Vec<(SocketAddr, Way)>) {
    let mut buffer = vec![0; BUFFER];
    loop {
        let Ok((len, sender)) = front.recv_from(&mut buffer).await else {
            continue;
        };
        if let Some((_, way)) = ways.iter().find(|(port, _)| *port == sender) {
            way.carry(&buffer[..len]);
        }
    }
}
