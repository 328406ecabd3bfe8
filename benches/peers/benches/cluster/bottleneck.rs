//! A leader behind an uplink of 100 Mbit/s, alone and beside a TCP Cubic flow, and TCP BBR in its place.

use std::io::{self, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::router::json::parse_line;
use conveyor_raft::{PeerCompression, RaftConfig, RouterStateMachine, StateMachine};
use tokio::time::sleep;

use crate::cases::{DISTANT, case};
use crate::clients;
use crate::cluster::Nodes;
use crate::commands::{Commands, DAY};
use crate::forwarder::{Bottleneck, JUMBO_MTU, Link};
use crate::network::Network;

const BITS_PER_SECOND: u64 = 100_000_000;
const QUEUES_MS: [usize; 2] = [5, 120];
const LEAD: Duration = Duration::from_secs(3);
const SPAN: Duration = Duration::from_secs(60);

/// A TCP flow that sends as fast as it can until it is dropped.
struct Flow(TcpStream);

impl Flow {
    fn start(network: &Network, from: usize, to: usize, congestion: &str) -> io::Result<Self> {
        let (from, to) = (&network.hosts[from], &network.hosts[to]);
        from.use_for_tcp(congestion);
        let listener = to.inside(|| TcpListener::bind(to.address(0)))?;
        let stream = from.inside(|| TcpStream::connect(listener.local_addr()?))?;
        let (mut sender, (mut receiver, _)) = (stream.try_clone()?, listener.accept()?);
        std::thread::spawn(move || while sender.write_all(&[0; 1 << 16]).is_ok() {});
        std::thread::spawn(move || io::copy(&mut receiver, &mut io::sink()));
        Ok(Self(stream))
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// The percentage of the link that this many bytes take in the span.
fn share(bytes: u64) -> f64 {
    bytes as f64 * 800.0 / BITS_PER_SECOND as f64 / SPAN.as_secs_f64()
}

/// The shares of the link that UDP from host `from` and TCP to host `to` take after the lead.
async fn shares(network: &Network, from: usize, to: usize) -> (f64, f64) {
    sleep(LEAD).await;
    let before = network.forwarder.totals();
    sleep(SPAN).await;
    let after = network.forwarder.totals();
    (
        share(after.udp_from[from] - before.udp_from[from]),
        share(after.tcp_to[to] - before.tcp_to[to]),
    )
}

async fn ours(folder: &Path, link: Link, beside_cubic: bool) -> String {
    let network = Network::new(3, link);
    let mut setup = network.setup();
    setup.timing = RaftConfig::default();
    let nodes = Nodes::start(folder, setup).await;
    let (leader, term) = (nodes.leader(), nodes.leader().current_term());
    let [from, to] = [leader, nodes.follower()].map(|node| node.id() as usize - 1);
    let flow = beside_cubic.then(|| Flow::start(&network, from, to, "cubic").expect("a flow"));
    let proposer = nodes.proposer(leader, Commands::of(DISTANT.bytes));
    let load = clients::run(&proposer, DISTANT.clients, [LEAD, SPAN]);
    let (answers, (own, cubic)) = tokio::join!(load, shares(&network, from, to));
    drop(flow);
    let (udp, elections) = (network.forwarder.totals().udp, leader.current_term() - term);
    nodes.finish().await;
    format!(
        "conveyor-raft {own:.1} %, TCP Cubic {cubic:.1} %; {:.0} commits/s, {:.2} % lost, {elections} elections",
        answers.len() as f64 / SPAN.as_secs_f64(),
        udp.lost_bytes as f64 * 100.0 / (udp.bytes + udp.lost_bytes) as f64,
    )
}

async fn bbr(link: Link) -> String {
    let network = Network::new(3, link);
    let start = |(to, congestion)| Flow::start(&network, 0, to, congestion).expect("a flow");
    let _flows = [(1, "cubic"), (2, "bbr")].map(start);
    let ((_, cubic), (_, bbr)) = tokio::join!(shares(&network, 0, 1), shares(&network, 0, 2));
    format!("TCP BBR {bbr:.1} %, TCP Cubic {cubic:.1} %")
}

fn with_queue(ms: usize) -> Bottleneck {
    Bottleneck {
        bits_per_second: BITS_PER_SECOND,
        queue: Duration::from_millis(ms as u64),
    }
}

/// The commands of the example day, as the router encodes them for its log.
fn router_commands() -> Commands {
    let encode = |line| {
        let (line, mut encoded) = (parse_line(line).ok()??, Vec::new());
        RouterStateMachine::encode(&line.command, &mut encoded).ok()?;
        Some(Bytes::from(encoded))
    };
    let lines = str::from_utf8(DAY).expect("text").lines();
    lines.filter_map(encode).collect()
}

/// The router's commits through a short link of that rate, without compression and with it.
pub(crate) async fn compression(folder: &Path) {
    let case = case(1, 0, 1024, 0);
    for compression in [PeerCompression::None, PeerCompression::Lz4] {
        let link = Link::of(case).behind(with_queue(QUEUES_MS[1]));
        let mut setup = Network::new(case.nodes, link).setup();
        setup.compression = compression;
        let nodes = Nodes::start(folder, setup).await;
        let (proposer, span) = (nodes.proposer(nodes.leader(), router_commands()), SPAN / 6);
        let answers = clients::run(&proposer, case.clients, [LEAD, span]).await;
        let rate = answers.len() as f64 / span.as_secs_f64();
        println!("compression {compression:?}: {rate:.0} commits/s");
        nodes.finish().await;
    }
}

/// Measures with queues of this many milliseconds, or with a short and a long one.
pub(crate) async fn measure(folder: &Path, queues: &[usize], jumbo: bool) {
    for &ms in if queues.is_empty() {
        &QUEUES_MS
    } else {
        queues
    } {
        let mut link = Link::of(DISTANT).behind(with_queue(ms));
        if jumbo {
            link.mtu = JUMBO_MTU;
        }
        // Each has a network of its own, and needs a fraction of a core.
        let lines = tokio::join!(
            ours(folder, link, false),
            ours(folder, link, true),
            bbr(link)
        );
        for line in <[String; 3]>::from(lines) {
            println!("queue of {ms} ms: {line}");
        }
    }
}
