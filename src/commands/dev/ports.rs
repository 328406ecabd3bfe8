//! The loopback ports of a trial cluster.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;

use crate::server::failure::{Context, Failure};

/// Below the ports that the system hands out by itself. Any new socket could get one of those before its node has
/// started, or between two runs.
const PORTS: Range<u16> = 10_000..20_000;
/// How often a new directory gets other ports, since another process may take one before its node listens.
pub(super) const RETRIES: usize = 4;

/// `N` free ports for each node, from a random one on, so that directories do not get each other's.
pub(super) fn free_ports<const N: usize>(nodes: u64) -> Result<Vec<[u16; N]>, Failure> {
    let first = getrandom::u32().context("cannot choose ports")? as usize % PORTS.len();
    let mut free = Vec::new();
    for port in PORTS.skip(first).chain(PORTS.take(first)) {
        let address = (Ipv4Addr::LOCALHOST, port);
        match UdpSocket::bind(address).and_then(|_| TcpListener::bind(address)) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => continue,
            bound => bound.context(format!("cannot listen on 127.0.0.1:{port}"))?,
        };
        free.push(port);
        if free.len() == N * nodes as usize {
            return Ok(free.as_chunks().0.to_vec());
        }
    }
    Err(Failure::new(format!("too few ports from {} to {} are free on 127.0.0.1", PORTS.start, PORTS.end - 1)))
}

/// Whether a node has failed at one of these ports. Only the text of its failure is known.
pub(super) fn is_at_port(failure: &Failure, ports: &[u16]) -> bool {
    ports.iter().any(|port| failure.to_string().contains(&format!("127.0.0.1:{port}")))
}

#[cfg(test)]
#[test]
fn the_ports_are_distinct_and_none_is_ephemeral() {
    let ports = std::collections::BTreeSet::from_iter(free_ports::<2>(9).expect("ports").concat());
    assert_eq!(ports.len(), 18);
    // Linux's ephemeral ports begin here by default, and those of macOS later.
    assert!(ports.iter().all(|port| *port < 32_768), "{ports:?}");
}
