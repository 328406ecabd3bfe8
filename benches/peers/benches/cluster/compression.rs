//! The router's commits through a short link of 100 Mbit/s, without compression and with it.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::router::json::parse_line;
use conveyor_raft::{PeerCompression, RouterStateMachine, StateMachine};

use crate::cases::case;
use crate::clients;
use crate::cluster::Nodes;
use crate::commands::{Commands, DAY};
use crate::forwarder::{Bottleneck, Link};
use crate::network::Network;

const UPLINK: Bottleneck = Bottleneck { bits_per_second: 100_000_000, queue: Duration::from_millis(120) };
const LEAD: Duration = Duration::from_secs(3);
const SPAN: Duration = Duration::from_secs(10);

/// The commands of the example day, as the router encodes them for its log.
fn router_commands() -> Commands {
    let encode = |line| {
        let line = parse_line(line).ok()??;
        let mut encoded = Vec::new();
        RouterStateMachine::encode(&line.command, &mut encoded).ok()?;
        Some(Bytes::from(encoded))
    };
    let lines = str::from_utf8(DAY).expect("text").lines();
    lines.filter_map(encode).collect()
}

pub(crate) async fn measure(folder: &Path) {
    let case = case(1, 0, 1024, 0);
    for compression in [PeerCompression::None, PeerCompression::Lz4] {
        let link = Link::of(case).behind(UPLINK);
        let mut setup = Network::new(case.nodes, link).setup();
        setup.compression = compression;
        let nodes = Nodes::start(folder, setup).await;
        let proposer = nodes.proposer(nodes.leader(), router_commands());
        let answers = clients::run(&proposer, case.clients, [LEAD, SPAN]).await;
        let rate = answers.len() as f64 / SPAN.as_secs_f64();
        println!("compression {compression:?}: {rate:.0} commits/s");
        nodes.finish().await;
    }
}
