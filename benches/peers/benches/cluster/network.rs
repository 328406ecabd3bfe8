//! Hosts and the forwarder between them.

use conveyor_raft::RaftTransport;
use conveyor_raft::network::EventSink;
use conveyor_raft::quic::{TransportError, TransportOptions};

use crate::cluster::Setup;
use crate::forwarder::{Forwarder, Link};
use crate::namespace::Host;

/// A transport with the threads of `PEERS_THREADS`, or else with the default.
pub(crate) fn bind(options: TransportOptions, sink: EventSink) -> Result<RaftTransport, TransportError> {
    let threads = std::env::var("PEERS_THREADS").ok();
    match threads.map(|count| count.parse().expect("a number")) {
        Some(count) => RaftTransport::bind_on_threads(options, Default::default(), count, sink),
        None => RaftTransport::bind(options, sink),
    }
}

pub(crate) struct Network {
    pub(crate) hosts: Vec<Host>,
    pub(crate) forwarder: Forwarder,
}

impl Network {
    pub(crate) fn new(nodes: u8, link: Link) -> Self {
        let mut devices = Vec::new();
        let hosts = (1..=nodes).map(|number| {
            let (host, device) = Host::new(number, link).unwrap_or_else(|error| {
                eprintln!("cannot make network namespaces; this needs root, `ip` (iproute2) and /dev/net/tun: {error}");
                std::process::exit(1)
            });
            devices.push((host.ip, device));
            host
        });
        let hosts = hosts.collect();
        let forwarder = Forwarder::start(devices, link);
        Self { hosts, forwarder }
    }

    /// For a node of conveyor-raft on each host.
    pub(crate) fn setup(&self) -> Setup {
        let hosts = self.hosts.clone();
        let addresses = self.hosts.iter().map(|host| host.address(50052));
        Setup::new(addresses, move |options, sink| {
            let host = &hosts[options.credentials.node() as usize - 1];
            host.inside(|| bind(options, sink))
        })
    }
}
