//! A host in a network namespace of its own, whose only route is a TUN device.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::Arc;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tun_rs::{DeviceBuilder, SyncDevice};

pub(crate) const MTU: u16 = 1500;
/// Packets that a device queues: enough that it drops none while the forwarder waits for a core.
const QUEUE: u32 = 10_000;

fn ip_netns(verb: &str, name: &str) -> io::Result<()> {
    let output = Command::new("ip").args(["netns", verb, name]).output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        )),
    }
}

#[derive(Clone)]
pub(crate) struct Host {
    pub(crate) ip: Ipv4Addr,
    namespace: Arc<File>,
}

impl Host {
    /// The host with this number, from 1, and the device that its packets pass.
    pub(crate) fn new(number: u8) -> io::Result<(Self, SyncDevice)> {
        let name = format!("conveyor-delayed-{}-{number}", std::process::id());
        ip_netns("add", &name)?;
        let namespace = File::open(format!("/run/netns/{name}"));
        // Without a name it ends with this process, however that ends.
        ip_netns("delete", &name)?;
        let host = Self {
            // Reserved for benchmarks by RFC 2544.
            ip: Ipv4Addr::new(198, 18, 0, number),
            namespace: Arc::new(namespace?),
        };
        let device = host.inside(|| {
            let device = DeviceBuilder::new().ipv4(host.ip, 24, None).mtu(MTU);
            device.tx_queue_len(QUEUE).build_sync()
        })?;
        Ok((host, device))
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
