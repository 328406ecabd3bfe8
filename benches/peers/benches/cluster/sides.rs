//! The clusters that are compared, each with a counter.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conveyor_raft::PeerCompression;
use conveyor_raft::network::LinkClass;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;

use crate::calls::{Call, Caller};
use crate::cases::Case;
use crate::clients;
use crate::cluster::{Nodes, Setup, until};
use crate::commands::Commands;
use crate::forwarder::{Link, Totals};
use crate::namespace::Host;
use crate::network::{Network, bind};
use crate::openraft_cluster::{OpenraftCluster, Parts, State};
use crate::ports::free_addresses;
use crate::threads::Threads;

/// How often the progress of the nodes is sampled.
const SAMPLE: Duration = Duration::from_millis(50);

/// What the headers of IP and of TCP or UDP take of a packet, and what QUIC's search for the MTU may leave unused.
const MOST_OVERHEAD: u16 = 80;

/// The settings of conveyor-raft.
#[derive(Clone, Copy)]
pub(crate) enum Settings {
    Defaults,
    Lz4,
    DirectWrites,
}

impl Settings {
    pub(crate) fn apply(self, setup: &mut Setup) {
        match self {
            Self::Defaults => {}
            Self::Lz4 => setup.compression = PeerCompression::Lz4,
            Self::DirectWrites => setup.direct_writes = true,
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Library {
    Ours(Settings, Call),
    /// With the name of the kernel's congestion control.
    Openraft(Parts, &'static str),
    /// The minimal openraft, whose clients pack each batch into one entry.
    PackedOpenraft,
}

impl Library {
    /// Its name in `PEERS_SIDES`.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Ours(Settings::Defaults, Call::Propose) => "propose",
            Self::Ours(Settings::Lz4, Call::Propose) => "lz4",
            Self::Ours(Settings::DirectWrites, Call::Propose) => "direct",
            Self::Ours(_, Call::ProposeOnce) => "once",
            Self::Ours(_, Call::Pipeline) => "pipeline",
            Self::Ours(_, Call::ProposeBatch) => "batch",
            Self::Openraft(Parts::Deployed, _) => "deployed",
            Self::Openraft(Parts::Minimal, _) => "minimal",
            Self::PackedOpenraft => "packed",
        }
    }
}

enum Cluster {
    Ours(Box<Nodes>, Call),
    Openraft(Arc<OpenraftCluster>),
}

impl Cluster {
    /// The syncs of all nodes' logs together.
    fn syncs(&self) -> u64 {
        match self {
            Self::Ours(ours, _) => ours.nodes.iter().map(|node| node.status().syncs).sum(),
            Self::Openraft(openraft) => openraft.syncs(),
        }
    }

    /// How far the slowest node and the fastest have applied.
    fn progress(&self) -> [u64; 2] {
        match self {
            Self::Ours(nodes, _) => nodes.progress(),
            Self::Openraft(cluster) => cluster.progress(),
        }
    }

    /// The longest time within the span that the slowest node was behind the fastest.
    async fn lag(&self, [lead, span]: [Duration; 2]) -> Duration {
        let begun = Instant::now();
        let mut unapplied = VecDeque::new();
        let mut longest = Duration::ZERO;
        while begun.elapsed() < lead + span {
            let [slowest, fastest] = self.progress();
            unapplied.push_back((fastest, Instant::now()));
            unapplied.retain(|(index, _)| *index > slowest);
            if let Some((_, since)) = unapplied.front().filter(|_| begun.elapsed() > lead) {
                longest = longest.max(since.elapsed());
            }
            tokio::time::sleep(SAMPLE).await;
        }
        longest
    }

    /// The latencies of the commands or batches that were answered within the span.
    async fn load(&self, case: Case, timing: [Duration; 2]) -> Vec<Duration> {
        match self {
            Self::Ours(nodes, call) => {
                let node = if case.at_follower { nodes.follower() } else { nodes.leader() };
                let proposer = nodes.proposer(node, Commands::of(case.bytes));
                let caller = Arc::new(Caller { proposer, call: *call, size: case.batch });
                clients::run(&caller, case.clients, timing).await
            }
            Self::Openraft(cluster) => clients::run(cluster, case.clients, timing).await,
        }
    }
}

/// The result of one sample.
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    pub(crate) median_ms: f64,
    pub(crate) p99_ms: f64,
    /// The syncs of a node's log in a second, as the mean of all nodes.
    pub(crate) syncs_per_second: f64,
    /// The processor time of this process for a commit, without the forwarder's.
    pub(crate) processor_us: f64,
    /// The processor time of conveyor-raft's busiest thread for a commit.
    pub(crate) busiest_us: f64,
    /// How far the slowest follower was behind at most.
    pub(crate) lag_secs: f64,
}

pub(crate) struct Side {
    case: Case,
    cluster: Cluster,
    /// None on loopback, where the case has no round trip.
    network: Option<Network>,
    commits: usize,
}

fn on_loopback() -> Setup {
    Setup::new(free_addresses(Ipv4Addr::LOCALHOST, 3), bind)
}

/// Starts openraft on the runtime `servers`, with this congestion control on the hosts.
pub(crate) async fn start_openraft(
    servers: &Runtime,
    folder: &Path,
    kind: (Parts, State),
    (hosts, tcp): (Vec<Host>, &str),
    case: Case,
) -> Arc<OpenraftCluster> {
    hosts.iter().for_each(|host| host.use_for_tcp(tcp));
    let folder = tempfile::tempdir_in(folder).expect("a folder");
    let started = servers.spawn(OpenraftCluster::start(case, kind, folder, hosts));
    Arc::new(started.await.expect("openraft starts"))
}

/// The processor time of this process, without the forwarder's.
pub(crate) fn processor_time(network: Option<&Network>) -> Duration {
    let forwarded = network.map(|network| network.forwarder.totals().processor);
    let all = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    all.expect("not negative") - forwarded.unwrap_or_default()
}

impl Side {
    pub(crate) async fn start(servers: &Runtime, folder: &Path, library: Library, case: Case, link: Link) -> Self {
        let network = (case.round_trip_ms > 0).then(|| Network::new(case.nodes, link));
        let hosts = network.as_ref().map_or(Vec::new(), |network| network.hosts.clone());
        let cluster = match library {
            Library::Ours(settings, call) => {
                let mut setup = match &network {
                    Some(network) => network.setup(),
                    None => on_loopback(),
                };
                settings.apply(&mut setup);
                Cluster::Ours(Box::new(Nodes::start(folder, setup).await), call)
            }
            Library::Openraft(parts, tcp) => {
                let kind = (parts, State::Counter);
                Cluster::Openraft(start_openraft(servers, folder, kind, (hosts, tcp), case).await)
            }
            Library::PackedOpenraft => {
                let kind = (Parts::Minimal, State::PackedCounter);
                Cluster::Openraft(start_openraft(servers, folder, kind, (hosts, "cubic"), case).await)
            }
        };
        Self { case, cluster, network, commits: 0 }
    }

    /// Fills the logs of conveyor-raft's sides until their files are reused.
    pub(crate) async fn fill_logs(sides: &[&Self]) {
        let mut ours: Vec<&Nodes> = Vec::new();
        for side in sides {
            if let Cluster::Ours(nodes, _) = &side.cluster {
                ours.push(nodes);
            }
        }
        Nodes::warm_up_all(&ours).await;
    }

    fn forwarded(&self) -> Option<Totals> {
        self.network.as_ref().map(|network| network.forwarder.totals())
    }

    /// The cores that the process and the busiest thread use within the span.
    async fn cores(&self, [lead, span]: [Duration; 2]) -> [f64; 2] {
        let used = || processor_time(self.network.as_ref());
        tokio::time::sleep(lead).await;
        let threads = Threads::now();
        let before = used();
        let begun = Instant::now();
        tokio::time::sleep(span).await;
        let process = used().saturating_sub(before);
        let elapsed = begun.elapsed();
        [process, threads.busiest_since()].map(|time| time.div_duration_f64(elapsed))
    }

    /// The syncs of a node in a second within the span.
    async fn sync_rate(&self, [lead, span]: [Duration; 2]) -> f64 {
        tokio::time::sleep(lead).await;
        let before = self.cluster.syncs();
        let begun = Instant::now();
        tokio::time::sleep(span).await;
        let syncs = (self.cluster.syncs() - before) as f64;
        syncs / f64::from(self.case.nodes) / begun.elapsed().as_secs_f64()
    }

    /// The payload of the largest packets that the leader sends to each follower: QUIC's datagram or TCP's segment.
    fn packet_sizes(&self, network: &Network) -> Vec<u16> {
        match &self.cluster {
            Cluster::Ours(nodes, _) => {
                let links = nodes.leader().transport_stats();
                let links = links.iter().filter(|link| link.dialled && link.class == LinkClass::Data);
                links.map(|link| link.mtu).collect()
            }
            Cluster::Openraft(_) => network.hosts[0].tcp_segment_sizes(),
        }
    }

    /// Fails unless the leader's packets fill this MTU. Returns the smallest of their payloads.
    pub(crate) fn check_packets(&self, mtu: u16) -> u16 {
        let sizes = self.packet_sizes(self.network.as_ref().expect("a network"));
        let least = *sizes.iter().min().expect("the leader has connections");
        assert!(least.abs_diff(mtu) <= MOST_OVERHEAD, "an MTU of {mtu} carries payloads of {sizes:?}");
        least
    }

    /// Takes a sample with this lead and span.
    pub(crate) async fn run(&mut self, timing: [Duration; 2]) -> Sample {
        let (mut times, lag, [process, busiest], syncs_per_second) = tokio::join!(
            self.cluster.load(self.case, timing),
            self.cluster.lag(timing),
            self.cores(timing),
            self.sync_rate(timing)
        );
        if self.case.batch > 1 {
            // The work of a follower that is behind would slow the next side.
            until(|| matches!(self.cluster.progress(), [slowest, fastest] if slowest == fastest)).await;
        }

        times.sort_unstable();
        let commits = times.len() * self.case.batch;
        self.commits += commits;
        // A span holds only a few long batches, so their rate comes from the time that a client spent on them.
        let spent = match self.case.batch {
            1 => timing[1],
            _ => times.iter().sum::<Duration>() / self.case.clients as u32,
        };
        assert!(!spent.is_zero(), "no batch ended within a turn, so raise PEERS_TURN_MS");
        let per_second = commits as f64 / spent.as_secs_f64();
        let percentile_ms = |percent: usize| {
            let time = times.get(times.len() * percent / 100).unwrap_or(&timing[1]);
            time.as_secs_f64() * 1e3
        };
        Sample {
            per_second,
            median_ms: percentile_ms(50),
            p99_ms: percentile_ms(99),
            syncs_per_second,
            processor_us: process * 1e6 / per_second,
            busiest_us: busiest * 1e6 / per_second,
            lag_secs: lag.as_secs_f64(),
        }
    }

    /// Fails unless every node has everything that was answered.
    pub(crate) async fn finish(self) {
        if let Some(totals) = self.forwarded() {
            // Each command goes to several followers, and may be compressed.
            let least = (self.commits * self.case.bytes / 16) as u64;
            assert!(totals.bytes >= least, "traffic bypassed the forwarder");
        }
        match self.cluster {
            Cluster::Ours(nodes, _) => nodes.finish().await,
            Cluster::Openraft(cluster) => cluster.finish().await,
        }
    }
}
