//! A host in a network namespace of its own, whose only route is a TUN device.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::Arc;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::forwarder::Link;

const DEVICE: &str = "bench";
/// Packets that a device queues: enough that it drops none while the forwarder waits for a core.
const QUEUE: u32 = 10_000;

fn ip(args: &[&str]) -> io::Result<()> {
    let output = Command::new("ip").args(args).output()?;
    if output.status.success() { Ok(()) } else { Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim())) }
}

#[derive(Clone)]
pub(crate) struct Host {
    pub(crate) ip: Ipv4Addr,
    namespace: Arc<File>,
}

impl Host {
    /// The host with this number, from 1, and the device that its packets pass.
    pub(crate) fn new(number: u8, link: Link) -> io::Result<(Self, SyncDevice)> {
        let name = format!("conveyor-bench-{}-{number}", std::process::id());
        ip(&["netns", "add", &name])?;
        let namespace = File::open(format!("/run/netns/{name}"));
        // Without a name it ends with this process, however that ends.
        ip(&["netns", "delete", &name])?;
        let host = Self {
            // Reserved for benchmarks by RFC 2544.
            ip: Ipv4Addr::new(198, 18, 0, number),
            namespace: Arc::new(namespace?),
        };
        let device = host.inside(|| {
            let device = DeviceBuilder::new().ipv4(host.ip, 24, None).mtu(link.mtu);
            let device = device.name(DEVICE).tx_queue_len(QUEUE);
            device.offload(link.offloads).build_sync()
        })?;
        Ok((host, device))
    }

    /// Sets the congestion control of the host's new TCP connections.
    pub(crate) fn use_for_tcp(&self, congestion: &str) {
        let route = ["route", "replace", "198.18.0.0/24", "dev", DEVICE, "congctl", congestion];
        self.inside(|| ip(&route)).expect("the kernel has this congestion control");
    }

    /// The maximum segment size of each of the host's TCP connections.
    pub(crate) fn tcp_segment_sizes(&self) -> Vec<u16> {
        let args = ["--tcp", "--info", "--numeric", "state", "established"];
        let output = self.inside(|| Command::new("ss").args(args).output());
        let output = output.expect("`ss` (iproute2) runs");
        let text = String::from_utf8_lossy(&output.stdout);
        let sizes = text.split_whitespace().filter_map(|field| field.strip_prefix("mss:"));
        sizes.map(|size| size.parse().expect("a number")).collect()
    }

    pub(crate) fn address(&self, port: u16) -> SocketAddr {
        (self.ip, port).into()
    }

    /// Runs `make` on a thread in the namespace. A socket made there stays in it, whichever thread uses it.
    pub(crate) fn inside<T: Send>(&self, make: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            let kind = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(self.namespace.as_fd(), kind).expect("the namespace exists");
            make()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().expect("no panic"))
    }
}
