//! Ports for nodes that are started later, or more than once.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;

/// Below the ports that Linux gives to outgoing connections, which could take a stopped node's.
const PORTS: Range<u16> = 2_048..9_000;
const BLOCK: u16 = 64;

static CLAIMS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

/// Descriptors that this module keeps open.
pub(crate) fn open_files() -> usize {
    CLAIMS.lock().expect("no panic").len()
}

/// A free TCP and UDP port that no other test gets while this process lives.
pub(crate) fn reserve() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let is_free = |port: &u16| {
        let address = ("127.0.0.1", *port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    let mut unused = UNUSED.lock().expect("no panic");
    loop {
        match unused.find(is_free) {
            Some(port) => return port,
            None => *unused = claim_block(),
        }
    }
}

/// The claim is an abstract socket: it is unique among all processes, and ends with this one.
fn claim_block() -> Range<u16> {
    let claim = |first: &u16| {
        let name = SocketAddr::from_abstract_name(format!("conveyor-raft-test-ports-{first}"));
        let socket = name.and_then(|name| UnixDatagram::bind_addr(&name));
        let keep = |socket| CLAIMS.lock().expect("no panic").push(socket);
        socket.map(keep).is_ok()
    };
    let first = PORTS.step_by(BLOCK.into()).find(claim).expect("free ports");
    first..first + BLOCK
}
