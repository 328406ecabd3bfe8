//! What is measured: each side under the name that it has in the results.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::runtime::Runtime;

use crate::closed::{Came, Propose, run};
use crate::common::bed::{Bed, Load};
use crate::common::load::Commands;
use crate::common::medium::Medium;
use crate::common::tuning::{ETHERNET_MTU, Tuning};
use crate::counting::{Counting, PAYLOAD};
use crate::etcd::{self, Etcd};
use crate::hashicorp::{self, Hashicorp};
use crate::namespace::Host;
use crate::openraft_cluster::OpenraftCluster;
use crate::served::{self, Served};


// Names that the results are asked for.
pub(crate) const OURS_RAM: &str = "conveyor-raft, RAM file system";
const OURS_ETHERNET: &str = "conveyor-raft, RAM file system, MTU 1452";
pub(crate) const OURS_DISK: &str = "conveyor-raft, disk";
pub(crate) const OURS_GRPC: &str = "conveyor-raft, gRPC, disk";
pub(crate) const COUNTING_RAM: &str = "conveyor-raft counting, RAM file system";
pub(crate) const COUNTING_DISK: &str = "conveyor-raft counting, disk";
pub(crate) const OPENRAFT_MEMORY: &str = "openraft, in memory, by calls";
pub(crate) const OPENRAFT_RAM: &str = "openraft, TCP, RAM file system";
pub(crate) const OPENRAFT_DISK: &str = "openraft, TCP, disk";
pub(crate) const HASHICORP_MEMORY: &str = "hashicorp/raft, TCP, in memory";
pub(crate) const HASHICORP_DISK: &str = "hashicorp/raft, TCP, BoltDB on disk";
pub(crate) const ETCD_DISK: &str = "etcd, disk";

impl Propose for Load {
    async fn propose(&self, client: usize) {
        Load::propose(self, client).await;
    }
}

/// Openraft, and how many proposals it answered.
pub(crate) struct Openraft {
    cluster: OpenraftCluster,
    answered: AtomicU64,
}

impl Openraft {
    /// Over TCP with its logs on that medium, or in memory.
    async fn start(servers: &Runtime, medium: Option<&Medium>, hosts: &[Host]) -> Arc<Self> {
        let payload = Bytes::from(vec![0x5a; PAYLOAD]);
        let folder = medium.map(|it| tempfile::tempdir_in(it.folder()).expect("a folder"));
        let hosts = hosts.to_vec();
        let started = servers.spawn(async move {
            match folder {
                Some(folder) => OpenraftCluster::over_tcp(payload, folder, &hosts).await,
                None => OpenraftCluster::in_memory(payload).await,
            }
        });
        let cluster = started.await.expect("openraft starts");
        let answered = AtomicU64::new(0);
        Arc::new(Self { cluster, answered })
    }
}

impl Propose for Openraft {
    async fn propose(&self, _: usize) {
        self.cluster.propose().await;
        self.answered.fetch_add(1, Ordering::Relaxed);
    }
}

/// The version that was built, from the lock file.
pub(crate) fn openraft_version() -> &'static str {
    let found = include_str!("../../Cargo.lock").split_once("name = \"openraft\"\nversion = \"");
    let version = found.and_then(|(_, rest)| rest.split('"').next());
    version.expect("openraft is in the lock file")
}

/// The others that are on this machine, or why not.
pub(crate) struct Others {
    conveyor: Result<PathBuf, &'static str>,
    pub(crate) hashicorp: Result<OsString, &'static str>,
    /// Its version.
    pub(crate) etcd: Result<String, &'static str>,
}

impl Others {
    pub(crate) fn look() -> Self {
        Self {
            conveyor: served::program(),
            hashicorp: hashicorp::program(),
            etcd: etcd::version(),
        }
    }

    /// A line for each that is left out.
    pub(crate) fn skipped(&self) -> Vec<String> {
        let all = [
            (OURS_GRPC, self.conveyor.as_ref().err()),
            ("hashicorp/raft", self.hashicorp.as_ref().err()),
            ("etcd", self.etcd.as_ref().err()),
        ];
        let line = |(name, why): (_, Option<_>)| Some(format!("{name} skipped: {}", why?));
        all.into_iter().filter_map(line).collect()
    }

    pub(crate) fn versions(&self) -> String {
        let etcd = self.etcd.as_ref().map_or("left out", String::as_str);
        let hashicorp = hashicorp::versions();
        format!(
            "openraft {}; etcd {etcd}; hashicorp/raft {}",
            openraft_version(),
            hashicorp.as_deref().unwrap_or("left out")
        )
    }
}

/// A cluster that runs.
enum Cluster {
    Ours(Box<Bed>),
    Counting(Arc<Counting>),
    Served(Arc<Served>),
    Openraft(Arc<Openraft>),
    Hashicorp(Hashicorp),
    Etcd(Arc<Etcd>),
}

/// One side.
pub(crate) struct Side {
    pub(crate) name: &'static str,
    /// Whether it writes to the disk.
    pub(crate) disk: bool,
    cluster: Cluster,
}

impl Side {
    pub(crate) async fn run(&mut self, clients: usize) -> Came {
        match &mut self.cluster {
            Cluster::Ours(bed) => run(&bed.load, clients).await,
            Cluster::Counting(cluster) => run(cluster, clients).await,
            Cluster::Served(cluster) => run(cluster, clients).await,
            Cluster::Openraft(cluster) => run(cluster, clients).await,
            Cluster::Hashicorp(cluster) => cluster.run(),
            Cluster::Etcd(cluster) => run(cluster, clients).await,
        }
    }

    /// Fails unless every node has everything that was answered.
    pub(crate) async fn finish(self) {
        const ENDED: &str = "every task has ended";
        match self.cluster {
            Cluster::Ours(bed) => bed.finish().await,
            Cluster::Counting(it) => Arc::into_inner(it).expect(ENDED).finish().await,
            Cluster::Served(it) => Arc::into_inner(it).expect(ENDED).finish().await,
            Cluster::Openraft(it) => {
                let it = Arc::into_inner(it).expect(ENDED);
                it.cluster.verify_and_stop(it.answered.into_inner()).await;
            }
            Cluster::Hashicorp(it) => it.finish(),
            Cluster::Etcd(it) => Arc::into_inner(it).expect(ENDED).finish().await,
        }
    }
}

/// Ours at Ethernet's MTU, on a medium.
async fn at_ethernets_mtu(medium: &Medium, clients: usize) -> Cluster {
    let tuning = Tuning {
        mtu: Some(ETHERNET_MTU),
        ..Tuning::default()
    };
    let bed = Bed::start_tuned(medium, 3, clients, Commands::Usual, tuning).await;
    Cluster::Ours(Box::new(bed))
}

/// Ours counting and openraft over TCP, a node of each on every host.
pub(crate) async fn start_on(servers: &Runtime, disk: &Medium, hosts: &[Host]) -> [Side; 2] {
    let ours = Cluster::Counting(Arc::new(Counting::start_on(disk, hosts).await));
    let openraft = Cluster::Openraft(Openraft::start(servers, Some(disk), hosts).await);
    [(COUNTING_DISK, ours), (OPENRAFT_DISK, openraft)].map(|(name, cluster)| Side {
        name,
        disk: true,
        cluster,
    })
}

/// All sides that are here.
pub(crate) async fn start(
    servers: &Runtime,
    [ram, disk]: &[Medium; 2],
    others: &Others,
    clients: usize,
) -> Vec<Side> {
    let mut sides = Vec::new();
    let mut add = |name, disk, cluster| {
        sides.push(Side {
            name,
            disk,
            cluster,
        })
    };
    let ours = async |medium| Cluster::Ours(Box::new(Bed::start(medium, 3, clients).await));
    add(OURS_RAM, false, ours(ram).await);
    add(OURS_DISK, true, ours(disk).await);
    add(OURS_ETHERNET, false, at_ethernets_mtu(ram, clients).await);
    if let Ok(program) = &others.conveyor {
        let served = Served::start(program, disk, clients).await;
        add(OURS_GRPC, true, Cluster::Served(Arc::new(served)));
    }
    let counting = async |medium| Cluster::Counting(Arc::new(Counting::start(medium).await));
    add(COUNTING_RAM, false, counting(ram).await);
    add(COUNTING_DISK, true, counting(disk).await);
    let openraft = async |medium| Cluster::Openraft(Openraft::start(servers, medium, &[]).await);
    add(OPENRAFT_MEMORY, false, openraft(None).await);
    add(OPENRAFT_RAM, false, openraft(Some(ram)).await);
    add(OPENRAFT_DISK, true, openraft(Some(disk)).await);
    if let Ok(program) = &others.hashicorp {
        let hashicorp = |medium| Cluster::Hashicorp(Hashicorp::start(program, medium, clients));
        add(HASHICORP_MEMORY, false, hashicorp(None));
        add(HASHICORP_DISK, true, hashicorp(Some(disk)));
    }
    if others.etcd.is_ok() {
        let etcd = async |medium| Cluster::Etcd(Arc::new(Etcd::start(medium).await));
        add("etcd, RAM file system", false, etcd(ram).await);
        add(ETCD_DISK, true, etcd(disk).await);
    }
    sides
}
