//! The start of a node: it opens the log, restores the state, binds the network and starts the threads.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::abstention;
use super::foreign_files::warn_of_foreign_files;
use super::founding::{check_founder, raise_term, wait_for_claim};
use super::lines::{log_opened, log_start};
use super::restore::{Restored, mark_state_in_memory, restore_replica};
use super::threads::{start_applier, start_snapshotters};
use super::volume::check_volume;
use crate::config::{Cluster, ConfigError, RaftConfig, limits};
use crate::core::{BootstrapMembers, Configuration, FEATURES, RaftCore, Settings, Support};
use crate::error::StartError;
use crate::network::{EventSink, InProcessHub, LocalFacts, NetworkEvent, PeerAddress, RaftNetwork};
use crate::node::addresses::{Addresses, advertise_listed};
use crate::node::clock::{Clock, Now};
use crate::node::context::{ContextParts, NodeContext};
use crate::node::driver::{Driver, Parts, SnapshotParts};
use crate::node::event_loop;
use crate::node::footprint::Footprint;
use crate::node::handle::{AnyNode, RaftNode};
use crate::node::inbox::{Inbox, Request};
use crate::node::options::NodeOptions;
use crate::node::panics::panic_text;
use crate::node::untyped::replica::AnyReplica;
use crate::quic::{
    PeerCompression, RaftTransport, TransportError, TransportObserver, TransportOptions, default_threads,
};
use crate::snapshot::{HistoryFolder, SnapshotFolder};
use crate::types::{Incarnation, LogIndex, ReplicaId};
use crate::wal::{self, LogIdentity, LogOptions, LogStorage, MappedDir, Medium, OpenError};

/// A network, its listening address, and the observer of its statistics.
pub(super) type Bound<N> = (N, SocketAddr, TransportObserver);

/// A node that is being started.
pub(crate) type Starting = Pin<Box<dyn Future<Output = Result<AnyNode, StartError>> + Send>>;

/// A node's network, and what handles may ask about its connections.
pub(super) struct Attached<N> {
    pub(crate) network: N,
    pub(crate) listening: SocketAddr,
    pub(crate) transport: Option<TransportObserver>,
    pub(crate) hub: Option<InProcessHub>,
}

/// How often a start checks whether the log is applied.
const REPLAY_POLL: Duration = Duration::from_millis(1);

/// Starts a node with its log in the data directory, and QUIC to its peers.
pub(crate) fn over_quic(options: NodeOptions, replica: AnyReplica, cluster: Cluster) -> Starting {
    let congestion = cluster.congestion_control;
    let threads = options.network_threads.unwrap_or_else(default_threads);
    Box::pin(on_disk(options, replica, cluster, move |transport, sink| {
        let transport = RaftTransport::bind_on_threads(transport, congestion, threads, sink)?;
        let address = transport.local_addr();
        let observer = transport.observer();
        Ok((transport, address, observer))
    }))
}

/// Starts a node with its log in the data directory, on the network that `bind` returns.
pub(super) async fn on_disk<N: RaftNetwork>(
    mut options: NodeOptions,
    mut replica: AnyReplica,
    cluster: Cluster,
    bind: impl FnOnce(TransportOptions, EventSink) -> Result<Bound<N>, TransportError> + Send + 'static,
) -> Result<AnyNode, StartError> {
    let compression = cluster.compression;
    options.packs_runs = compression == PeerCompression::Lz4;
    let attach = move |transport, sink| {
        let (network, listening, observer) = bind(transport, sink)?;
        observer.set_compression(compression);
        Ok(Attached { network, listening, transport: Some(observer), hub: None })
    };

    let dir = cluster.data_dir.clone();
    let node = options.raft.node_id;
    let has_store = replica.state().machine.info().on_disk;
    let host_version = options.host_version.clone();
    let NodeOptions { direct_writes, is_start_logged, .. } = options;
    let history = HistoryFolder::new(&dir, options.snapshots.history_bytes);
    let open = move |sink, log: &LogOptions| {
        if !is_start_logged {
            log_start(node, host_version.as_deref(), &dir);
        }
        check_volume(&dir, log)?;
        let medium = MappedDir::open(&dir, sink, log)?.with_direct_writes(direct_writes);
        warn_of_foreign_files(node, &dir, has_store);
        Ok(if has_store { medium } else { medium.with_history(history) })
    };

    start_on(options, replica, cluster, open, attach).await
}

/// Starts a node with its log on the medium that `open` returns, and on the network that `attach` returns.
pub(super) async fn start_on<M: Medium, N: RaftNetwork>(
    options: NodeOptions,
    mut replica: AnyReplica,
    cluster: Cluster,
    open: impl FnOnce(wal::EventSink, &LogOptions) -> Result<M, OpenError> + Send + 'static,
    attach: impl FnOnce(TransportOptions, EventSink) -> Result<Attached<N>, TransportError> + Send + 'static,
) -> Result<AnyNode, StartError> {
    if options.large_commands && !replica.state().machine.info().allows_large_commands {
        return Err(ConfigError::no_large_commands().into());
    }
    let options = options.checked()?;
    cluster.validate(options.raft.node_id)?;

    let (done, result) = tokio::sync::oneshot::channel();
    let start = move || {
        let _cluster = crate::labels::cluster_span(cluster.credentials.cluster()).entered();
        let start = || start_blocking(options, replica, cluster, open, attach);
        let _ = done.send(catch_unwind(AssertUnwindSafe(start)).unwrap_or_else(|panic| {
            let why = format!("opening the node failed: {}", panic_text(&panic));
            Err(StartError::Storage(why))
        }));
    };

    let name = "raft-start".to_owned();
    std::thread::Builder::new().name(name).spawn(start).map_err(StartError::Thread)?;
    result.await.unwrap_or_else(|_| Err(StartError::Storage("opening the node ended without a result".to_owned())))
}

fn start_blocking<M: Medium, N: RaftNetwork>(
    options: NodeOptions,
    mut replica: AnyReplica,
    mut cluster: Cluster,
    open: impl FnOnce(wal::EventSink, &LogOptions) -> Result<M, OpenError>,
    attach: impl FnOnce(TransportOptions, EventSink) -> Result<Attached<N>, TransportError>,
) -> Result<AnyNode, StartError> {
    let config = &options.raft;
    let inbox = Arc::new(Inbox::default());
    let identity = LogIdentity { cluster: cluster.credentials.cluster(), node: config.node_id };
    let log = open_log(identity, open, &options, Arc::clone(&inbox))?;

    let support = Support {
        newest: replica.state().machine.info().offered(options.large_commands),
        holds: options.hold_upgrades,
    };
    let restored = restore_replica(&log, replica.state(), identity, support.pack());
    let mut restored = restored.map_err(|why| StartError::Storage(why.to_string()))?;
    log_opened(config.node_id, &log, &restored);
    if restored.is_blank() {
        restored.abstention = abstention::reason(&cluster, options.backups.clone(), &inbox)?;
    }

    let me = ReplicaId::new(config.node_id, log.incarnation());
    advertise_listed(&mut cluster, me, stored_members(&restored));
    let transport = TransportOptions {
        listen: cluster.listen,
        credentials: cluster.credentials.clone(),
        incarnation: log.incarnation(),
        facts: cluster.facts(&log, &restored),
        reset_key: log.reset_key(),
        idle_timeout: idle_timeout(config),
        election_timeout_min_ms: config.election_timeout_min_ms,
        heartbeat_interval_ms: config.heartbeat_interval_ms,
        seed: seed(me),
        mtu: None,
        strict_expiry: cluster.strict_expiry,
    };

    let sink = {
        let inbox = Arc::clone(&inbox);
        Arc::new(move |events: &mut Vec<NetworkEvent>| inbox.deliver(events))
    };
    let network = attach(transport, sink).map_err(|error| StartError::Transport(error.to_string()))?;

    let files = &**log.files();
    let transport = network.transport.as_ref();
    if let Some(transport) = transport {
        let inbox = Arc::clone(&inbox);
        transport.on_failure(move |why| inbox.request(Request::Fail(why)));
    }

    check_founder(&cluster, me, restored.recovered.genesis, files, |time| wait_for_claim(transport?, me.node, time))?;
    mark_state_in_memory(files, !replica.state().machine.info().on_disk);
    if let Some(term) = options.start_above_term {
        raise_term(&cluster, me, &mut restored.recovered, term);
    }

    launch(options, &cluster, restored, replica, log, network, inbox)
}

fn stored_members(restored: &Restored) -> Option<&Configuration> {
    restored.recovered.configurations.last().map(|(_, members)| &**members)
}

/// A dead connection is closed after three election timeouts. Elections do not depend on that.
fn idle_timeout(config: &RaftConfig) -> Duration {
    Duration::from_millis(3 * config.election_timeout_max_ms).clamp(Duration::from_millis(500), Duration::from_secs(10))
}

fn open_log<M: Medium>(
    identity: LogIdentity,
    open: impl FnOnce(wal::EventSink, &LogOptions) -> Result<M, OpenError>,
    options: &NodeOptions,
    inbox: Arc<Inbox>,
) -> Result<LogStorage<M>, StartError> {
    let storage = |error: OpenError| StartError::Storage(error.to_string());
    let sink = Arc::new(move |event| inbox.enqueue(|queues| queues.log.push(event)));
    let election_timeout_min_ms = options.raft.election_timeout_min_ms as u32;
    let log = LogOptions { election_timeout_min_ms, ..options.log.clone() };
    let medium = open(sink, &log).map_err(storage)?;
    LogStorage::open(medium, identity, log).map_err(storage)
}

/// Starts the threads of a node.
fn launch<M: Medium, N: RaftNetwork>(
    options: NodeOptions,
    cluster: &Cluster,
    restored: Restored,
    replica: AnyReplica,
    log: LogStorage<M>,
    attached: Attached<N>,
    inbox: Arc<Inbox>,
) -> Result<AnyNode, StartError> {
    let network = attached.network;
    let listening = attached.listening;
    let mut facts = cluster.facts(&log, &restored);
    if facts.peer_address.is_empty() {
        facts.peer_address = listening.to_string();
    }

    let me = ReplicaId::new(options.raft.node_id, log.incarnation());
    let addresses = Addresses::new(cluster, me, &facts.peer_address);
    for mistake in addresses.mistakes(stored_members(&restored)) {
        tracing::warn!(node = me.node, "{mistake}");
    }

    // After a crash or a repair the log may not prove all that was committed and answered. An empty log may be that of
    // a member that has lost its volume.
    let is_intact = log.repairing().is_none();
    let began_empty = is_intact && log.last().index == 0;
    let is_sole_voter = stored_members(&restored).is_some_and(|members| members.is_quorum(|voter| voter == me));
    let (view, new_applier) = replica.into_view(restored.applied);
    let parts = ContextParts {
        inbox,
        addresses: Some(addresses),
        footprint: Footprint::new(cluster, &options.log, &options.snapshots, view.machine().on_disk),
        transport: attached.transport,
        hub: attached.hub,
        began_empty,
        is_unconfirmed: !is_intact || !log.closed_cleanly() || began_empty,
        joins: cluster.joins,
        may_found: began_empty && !cluster.joins && !facts.abstains,
        sole_start: is_sole_voter.then(|| (log.last().index, Now::read(&Clock::start()).wall)),
    };
    let context = Arc::new(NodeContext::new(me, cluster.credentials.cluster(), listening, options, view, parts));

    let (jobs, queue) = mpsc::channel();
    start_applier(Arc::clone(&context), new_applier, queue).map_err(StartError::Thread)?;
    let folder = SnapshotFolder::new(log.files());
    let snapshot_bytes = restored.stored.map_or(0, |stored| stored.sum.len);
    let (snapshot_jobs, snapshotters) =
        start_snapshotters(&folder, snapshot_bytes, &context).map_err(StartError::Thread)?;

    let runtime = network.runtime().filter(|_| !context.options.separate_driver);
    let listed = cluster.listed();
    let founding = cluster.founding(&listed, &facts);
    let core = restored.core(me, settings(&context, &restored), founding, context.clock.now());
    let replayed = replay_end(&core);

    let to_applier = jobs.clone();
    let parts = Parts {
        core,
        log,
        network,
        // The applier outlives the driver.
        apply: Box::new(move |job| drop(to_applier.send(job))),
        context: Arc::clone(&context),
        local_facts: facts,
        has_fixed_address: !cluster.advertised().is_empty(),
        listed,
        snapshots: SnapshotParts { stored: restored.stored, unused: restored.unused, jobs: snapshot_jobs },
    };

    let driver = move || Driver::new(parts);
    let started = event_loop::start(driver, Arc::clone(&context), jobs.clone(), snapshotters, runtime);
    started.map_err(StartError::Thread)?;
    // Other voters may need this node's vote, also to skip the entry.
    if let Err(error) = replay(&context, replayed)
        && is_sole_voter
        && !context.options.allows_stopped_replay
    {
        close(&context);
        return Err(error);
    }
    Ok(RaftNode::from_parts(context, jobs))
}

/// The last entry that can be applied without a leader. One whose skip is not known to be committed has to wait, and
/// the other members may start only after this one.
fn replay_end(core: &RaftCore) -> LogIndex {
    let committed = core.committed_configuration();
    let known = committed.map(|(_, committed)| committed.skipped.as_slice());
    core.last_applicable(known.unwrap_or_default())
}

/// Waits until everything up to `last` is applied, so that reads reflect what an earlier process answered.
///
/// # Errors
/// If the replica fails first.
fn replay(context: &NodeContext, last: LogIndex) -> Result<(), StartError> {
    let ended = || *context.stopped.borrow() || context.published().failure.is_some();
    while context.applied_index() < last && !ended() {
        std::thread::sleep(REPLAY_POLL);
    }
    if context.applied_index() >= last {
        return Ok(());
    }

    let published = context.published();
    let why = published.failure.clone().unwrap_or_else(|| "the node stopped while it applied its log".to_owned());
    Err(match published.stopped_at {
        Some(index) => StartError::ReplayStopped { index, why },
        None => StartError::Storage(why),
    })
}

/// Shuts down a node that gets no handle. Its directory and its port are then free for the host's next attempt.
fn close(context: &NodeContext) {
    context.inbox.request(Request::Shutdown);
    while !*context.stopped.borrow() {
        std::thread::sleep(REPLAY_POLL);
    }
}

/// Differs for every node, so that their random timeouts do.
fn seed(me: ReplicaId) -> u64 {
    let Incarnation(bytes) = me.incarnation;
    bytes.iter().fold(me.node, |seed, byte| seed.rotate_left(8) ^ u64::from(*byte))
}

/// The settings of the replica's core.
pub(crate) fn settings(context: &NodeContext, restored: &Restored) -> Settings {
    let options = &context.options;
    Settings {
        election_timeout_min: options.raft.election_timeout_min_ms * 1000,
        election_timeout_max: options.raft.election_timeout_max_ms * 1000,
        heartbeat_interval: options.raft.heartbeat_interval_ms * 1000,
        max_inflight_bytes: limits::MAX_INFLIGHT,
        max_inflight_appends: limits::MAX_INFLIGHT_APPENDS,
        max_append_bytes: limits::MAX_APPEND,
        lease_drift_ppm: options.lease_drift_ppm,
        seed: seed(context.me),
        features: (FEATURES.0, restored.knows_level),
        digest_tag: context.machine.digest_tag,
        hand_over_when_slow: options.hand_over_when_slow,
    }
}

impl Cluster {
    /// The other members in the settings.
    fn listed(&self) -> Vec<PeerAddress> {
        let me = self.credentials.node();
        let others = self.members.iter().filter(|member| member.node != me);
        let address =
            others.map(|member| PeerAddress { node: member.node, incarnation: None, address: member.address.clone() });
        address.collect()
    }

    fn founding(&self, listed: &[PeerAddress], facts: &LocalFacts) -> BootstrapMembers {
        BootstrapMembers {
            // A node that joins never founds a cluster.
            others: if self.joins { Vec::new() } else { listed.iter().map(|peer| peer.node).collect() },
            single: self.single,
            peer_address: facts.peer_address.clone(),
            client_endpoint: facts.client_endpoint.clone(),
        }
    }

    /// The facts for the first hello to the peers.
    fn facts<M: Medium>(&self, log: &LogStorage<M>, restored: &Restored) -> LocalFacts {
        restored.facts(log.meta_seq(), self.advertised(), self.client_endpoint.clone())
    }

    /// The address that others dial; empty if it is known only once the listener is bound.
    fn advertised(&self) -> String {
        match &self.advertise {
            Some(address) => address.clone(),
            None if self.listen.port() == 0 || self.listen.ip().is_unspecified() => String::new(),
            None => self.listen.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::core::Recovered;
    use crate::node::NodeBuilder;
    use crate::router::RouterStateMachine;
    use crate::types::LogId;

    /// The first member to start would wait for a quorum.
    #[test]
    fn a_start_does_not_wait_for_an_entry_with_an_uncommitted_skip() {
        let skips = Configuration { skipped: vec![5], ..Configuration::default() };
        let recovered = Recovered {
            last: LogId::new(1, 9),
            terms: vec![LogId::new(1, 1)],
            configurations: vec![(1, Arc::default()), (9, Arc::new(skips))],
            ..Recovered::default()
        };
        let me = ReplicaId::default();
        let mut core = RaftCore::new(me, Default::default(), recovered, BootstrapMembers::default(), 0);
        core.recover_commit(8);
        assert_eq!(replay_end(&core), 4);
        core.recover_commit(9);
        assert_eq!(replay_end(&core), 9);
    }

    #[tokio::test]
    async fn options_are_checked_and_reach_the_node() {
        let certs = crate::pki::certs::generate("test", &[1], &[]).expect("certificates");
        let dir = tempfile::tempdir().expect("a directory");
        let cluster = Cluster::single(dir.path(), certs.credentials(1).expect("credentials"));
        let mut valid = NodeBuilder::new(RaftConfig::default());

        let mut wrong = [valid.clone(), valid.clone(), valid.clone(), valid.clone()];
        wrong[0].options.raft.heartbeat_interval_ms = 0;
        wrong[1].options.snapshots.chunk_bytes = 0;
        wrong[2].options.raft.node_id = 2;
        wrong[3].options.large_commands = true; // The router refuses it.
        let threads = [0, 33].map(|count| valid.clone().network_threads(count));
        for builder in wrong.into_iter().chain(threads) {
            let refused = builder.start(RouterStateMachine::new(), cluster.clone());
            assert_matches!(refused.await, Err(StartError::Config(_)));
        }

        for (listen, advertised) in [("127.0.0.1:0", ""), ("0.0.0.0:7", ""), ("127.0.0.1:7", "127.0.0.1:7")] {
            let cluster = cluster.clone().listen(listen.parse().expect("an address"));
            assert_eq!(cluster.advertised(), advertised);
            assert_eq!(cluster.advertise("a:1").advertised(), "a:1");
        }

        valid = valid.log(LogOptions { segment_bytes: 9 << 20, allow_unsupported_fs: true, ..LogOptions::default() });
        let builder = valid.digest_every(0).lease_reads(1000);
        let node = builder.start(RouterStateMachine::new(), cluster).await.expect("starts");
        let leased = async {
            while node.context().lease_index(|| 0).is_none() {
                tokio::time::sleep(REPLAY_POLL).await;
            }
        };
        let leased = tokio::time::timeout(Duration::from_secs(30), leased).await;
        leased.expect("it leads, with a lease");

        assert_eq!(node.context().digests.every, 1);
        assert!(!node.status().certificates.is_empty());

        node.shutdown().await;
        let segment = dir.path().join("seg-0000000000000001.wal").metadata();
        assert_eq!(segment.expect("a segment").len(), 9 << 20);
    }
}
