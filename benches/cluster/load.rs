//! A cluster under a closed loop: each client waits for its response before it proposes the next command.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::router::Outcome;
use conveyor_raft::{LogIndex, PeerCompression, ProposeOptions, RouterCommand, RouterStateMachine, StateMachine};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

use crate::common::BenchCluster;
use crate::common::medium::Medium;

/// Commands up to this size commit an offset. Larger ones replace a pipeline's configuration.
const LARGEST_OFFSET: usize = 128;
/// From here on, offsets keep their encoded width for longer than any run takes.
const FIRST_OFFSET: u64 = 1 << 35;
pub(crate) const FORWARD: ProposeOptions = ProposeOptions { deadline: None, forward: true };

/// Configurations are cut from these, so that they compress as real records do.
static RECORDS: &[u8] = include_bytes!("../../examples/conveyor-day.ndjson");

/// The node at which the clients propose.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Leader,
    Follower,
}

pub(crate) struct Sample {
    /// Commands a second.
    pub(crate) rate: f64,
    /// The processor time of all nodes and clients for a command.
    pub(crate) processor_us: f64,
}

/// Changes a record of its own, so that each of its commands is applied.
struct Client {
    nth: usize,
    id: String,
    config_bytes: Option<usize>,
    applied: u64,
}

impl Client {
    fn new(nth: usize, bytes: usize, padding: usize) -> Self {
        let (suffix, config_bytes) = match bytes {
            ..=LARGEST_OFFSET => ("x".repeat(padding), None),
            _ => (String::new(), Some(padding)),
        };
        Self { nth, id: format!("bench/{nth:05}{suffix}"), config_bytes, applied: 0 }
    }

    fn command(&self) -> RouterCommand {
        let offset = FIRST_OFFSET + self.applied;
        let Some(len) = self.config_bytes else {
            return RouterCommand::CommitSourceOffset {
                source_id: self.id.clone(),
                partition: 1,
                offset,
                rewind: false,
            };
        };
        let start = (self.nth * 7919 + self.applied as usize) * len % (RECORDS.len() - len);
        let mut config = RECORDS[start..start + len].to_vec();
        config[..8].copy_from_slice(&offset.to_le_bytes());
        RouterCommand::UpdatePipeline { pipeline_id: self.id.clone(), config, expected_version: None }
    }
}

/// The padding with which a command is encoded in exactly `bytes`.
fn padding(bytes: usize) -> usize {
    let fits = |padding: &usize| {
        let command = Client::new(0, bytes, *padding).command();
        let mut encoded = Vec::new();
        RouterStateMachine::encode(&command, &mut encoded).expect("a valid command");
        encoded.len() == bytes
    };
    (bytes.saturating_sub(64)..bytes).find(fits).expect("a command of that size")
}

pub(crate) struct Load {
    cluster: BenchCluster,
    clients: Vec<Client>,
    /// The last entry of the set-up.
    start: LogIndex,
}

impl Load {
    pub(crate) async fn start(medium: &Medium, clients: usize, bytes: usize, compression: PeerCompression) -> Self {
        let cluster = BenchCluster::start(&medium.folder(), compression, |builder| builder).await;
        let leader = cluster.leader().await;
        let padding = padding(bytes);
        let clients: Vec<_> = (0..clients).map(|nth| Client::new(nth, bytes, padding)).collect();
        for client in clients.iter().filter(|client| client.config_bytes.is_some()) {
            let create = RouterCommand::CreatePipeline {
                pipeline_id: client.id.clone(),
                name: String::new(),
                config: Vec::new(),
            };
            leader.propose(create).await.expect("it is created");
        }
        Self { cluster, clients, start: leader.applied_index() }
    }

    /// Returns the time of `count` commands at the leader.
    pub(crate) async fn run(&mut self, count: u64) -> Duration {
        let taken = Arc::new(AtomicU64::new(0));
        let start = Instant::now();
        let continues = move || taken.fetch_add(1, Ordering::Relaxed) < count;
        self.run_while(Role::Leader, continues).await;
        start.elapsed()
    }

    pub(crate) async fn run_for(&mut self, role: Role, time: Duration) -> Sample {
        let before = self.applied();
        let used = processor_us();
        let start = Instant::now();
        self.run_while(role, move || start.elapsed() < time).await;
        let count = (self.applied() - before) as f64;
        Sample { rate: count / start.elapsed().as_secs_f64(), processor_us: (processor_us() - used) / count }
    }

    async fn run_while(&mut self, role: Role, continues: impl Fn() -> bool + Clone + Send + 'static) {
        let mut nodes = self.cluster.nodes.iter();
        let node = nodes.find(|node| node.is_leader() == (role == Role::Leader));
        let node = node.expect("the leader keeps leading");
        let tasks = self.clients.drain(..).map(|mut client| {
            let node = node.clone();
            let continues = continues.clone();
            async move {
                while continues() {
                    let response = node.propose_with(client.command(), FORWARD).await;
                    let outcome = response.expect("no command is refused").outcome;
                    assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
                    client.applied += 1;
                }
                client
            }
        });
        self.clients = tasks.collect::<JoinSet<_>>().join_all().await;
    }

    fn applied(&self) -> u64 {
        self.clients.iter().map(|client| client.applied).sum()
    }

    /// Checks that every node has an entry for each response, and stops the cluster.
    pub(crate) async fn finish(self) {
        let last = self.cluster.leader().await.applied_index();
        assert!(last >= self.start + self.applied(), "entries and responses");
        self.cluster.verify_and_stop().await;
    }
}

fn processor_us() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}
