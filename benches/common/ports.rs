//! Addresses for nodes that are about to start.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Below the ports that the system hands out by itself. A node that starts first could get one of those.
const PORTS: Range<u16> = 10_000..20_000;

/// Addresses that are free for both TCP and UDP. A port comes up again only after all the others.
pub(crate) fn free_addresses(host: Ipv4Addr, count: usize) -> Vec<SocketAddr> {
    static TRIED: AtomicUsize = AtomicUsize::new(0);
    // Benchmarks that run at the same time begin at different ports.
    let first = std::process::id() as usize % 100 * 100;
    let next = |_| {
        let offset = (first + TRIED.fetch_add(1, Ordering::Relaxed)) % PORTS.len();
        SocketAddr::from((host, PORTS.start + offset as u16))
    };
    let is_free = |address: &SocketAddr| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok();
    let free: Vec<_> = PORTS.map(next).filter(is_free).take(count).collect();
    assert_eq!(free.len(), count, "free ports on {host}");
    free
}
