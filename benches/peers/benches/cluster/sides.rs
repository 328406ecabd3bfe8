//! The clusters that are compared.

use std::net::UdpSocket;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conveyor_raft::{CongestionControl, RaftTransport};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;

use crate::cases::Case;
use crate::clients;
use crate::cluster::{Nodes, Setup};
use crate::forwarder::{Link, Totals};
use crate::hashicorp::Hashicorp;
use crate::network::Network;
use crate::openraft_cluster::OpenraftCluster;

#[derive(Clone, Copy)]
pub(crate) enum Library {
    Ours(CongestionControl),
    /// `tcp` names the kernel's congestion control.
    Openraft {
        tcp: &'static str,
        tls: bool,
    },
    Hashicorp,
}

enum Cluster {
    Ours(Box<Nodes>),
    Openraft(Arc<OpenraftCluster>),
    Hashicorp(Hashicorp),
}

/// The result of one turn.
pub(crate) struct Turn {
    pub(crate) per_second: f64,
    pub(crate) p99_ms: f64,
    /// The processor time of this process for a commit, without the forwarder's.
    pub(crate) processor_us: f64,
}

pub(crate) struct Side {
    case: Case,
    cluster: Cluster,
    /// None on loopback, where the case has no round trip.
    network: Option<Network>,
    commits: usize,
}

fn on_loopback() -> Setup {
    let sockets = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").expect("a UDP port"));
    let addresses = sockets.map(|it| it.local_addr().expect("its address"));
    Setup::new(addresses, RaftTransport::bind)
}

impl Side {
    pub(crate) async fn start(
        servers: &Runtime,
        folder: &Path,
        library: Library,
        case: Case,
        mtu: u16,
    ) -> Self {
        let link = Link {
            mtu,
            ..Link::of(case)
        };
        let network = (case.round_trip_ms > 0).then(|| Network::new(link));
        let cluster = match library {
            Library::Ours(congestion) => {
                let setup = network.as_ref().map(|it| it.setup(congestion));
                let nodes = Nodes::start(folder, setup.unwrap_or_else(on_loopback)).await;
                nodes.warm_up().await;
                Cluster::Ours(Box::new(nodes))
            }
            Library::Openraft { tcp, tls } => {
                let hosts = network.as_ref().map_or(Vec::new(), |it| it.hosts.to_vec());
                hosts.iter().for_each(|host| host.use_for_tcp(tcp));
                let folder = tempfile::tempdir_in(folder).expect("a folder");
                let started = servers.spawn(OpenraftCluster::start(case.bytes, folder, hosts, tls));
                Cluster::Openraft(Arc::new(started.await.expect("openraft starts")))
            }
            Library::Hashicorp => Cluster::Hashicorp(Hashicorp::start(folder, case.clients)),
        };
        Self {
            case,
            cluster,
            network,
            commits: 0,
        }
    }

    fn forwarded(&self) -> Option<Totals> {
        self.network.as_ref().map(|it| it.forwarder.totals())
    }

    fn processor_time(&self) -> Duration {
        let all = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
        all.expect("not negative") - self.forwarded().unwrap_or_default().processor
    }

    /// Takes a turn with this lead and span.
    pub(crate) async fn run(&mut self, turn: [Duration; 2]) -> Turn {
        let (begun, used, case) = (Instant::now(), self.processor_time(), self.case);
        let summary = |mut times: Vec<Duration>| {
            times.sort_unstable();
            (
                times.len(),
                *times.get(times.len() * 99 / 100).unwrap_or(&turn[1]),
            )
        };
        let (answers, p99) = match &mut self.cluster {
            Cluster::Ours(nodes) => {
                let leader = nodes.proposer(nodes.leader(), case.bytes);
                summary(clients::run(&leader, case.clients, turn).await)
            }
            Cluster::Openraft(it) => summary(clients::run(it, case.clients, turn).await),
            Cluster::Hashicorp(it) => it.run(turn),
        };
        self.commits += answers;
        let per_second = answers as f64 / turn[1].as_secs_f64();
        let cores = (self.processor_time() - used).div_duration_f64(begun.elapsed());
        Turn {
            per_second,
            p99_ms: p99.as_secs_f64() * 1e3,
            processor_us: cores * 1e6 / per_second,
        }
    }

    /// Fails unless every node has everything that was answered.
    pub(crate) async fn finish(self) {
        if let Some(Totals { tcp, udp, .. }) = self.forwarded() {
            let least = (self.commits * self.case.bytes) as u64;
            assert!(
                tcp.bytes + udp.bytes >= least,
                "traffic bypassed the forwarder"
            );
        }
        match self.cluster {
            Cluster::Ours(it) => it.finish().await,
            Cluster::Openraft(it) => it.finish().await,
            Cluster::Hashicorp(it) => it.finish(),
        }
    }
}
