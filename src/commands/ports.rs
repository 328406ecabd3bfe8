//! The loopback ports of a trial cluster.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::server::failure::{Context, Failure};

/// Below the ports that the system hands out by itself. Any new socket could get one of those before its node has
/// started, or between two runs.
const PORTS: Range<u16> = 10_000..20_000;

/// Loopback ports of a node. They are stored, since the nodes know each other by them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Ports {
    pub(super) peers: u16,
    pub(super) clients: u16,
}

/// Free ports, from a random one on, so that directories do not get each other's.
pub(super) fn free_ports(nodes: u64) -> Result<Vec<Ports>, Failure> {
    let first = getrandom::u32().context("cannot choose ports")? as usize % PORTS.len();
    let is_free = |port: &u16| {
        let address = (Ipv4Addr::LOCALHOST, *port);
        UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok()
    };
    let mut free = PORTS.skip(first).chain(PORTS.take(first)).filter(is_free);
    let ports = (0..nodes).map(|_| Some(Ports { peers: free.next()?, clients: free.next()? }));
    ports.collect::<Option<_>>().ok_or_else(|| {
        Failure::new(format!("cannot find free ports from {} to {} on 127.0.0.1", PORTS.start, PORTS.end - 1))
    })
}

#[cfg(test)]
#[test]
fn the_ports_are_distinct_and_none_is_ephemeral() {
    let nodes = free_ports(9).expect("ports");
    let ports = nodes.iter().flat_map(|node| [node.peers, node.clients]);
    let ports = std::collections::BTreeSet::from_iter(ports);
    assert_eq!(ports.len(), 18);
    // Linux's ephemeral ports begin here by default, and those of macOS later.
    assert!(ports.iter().all(|port| *port < 32_768), "{ports:?}");
}
