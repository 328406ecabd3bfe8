//! Creating the data directory of a new cluster.
//!
//! The directory is written under a temporary name, and renamed once everything in it is durable.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{SystemTime, UNIX_EPOCH};

use super::{RecoverError, SurvivingDirectory, Survivor};
use crate::config::Cluster;
use crate::core::{Configuration, FEATURES, MemberInfo, Versions};
use crate::network::can_be_dialled;
use crate::node::apply::replica_state::{FrozenReplica, ReplicaState};
use crate::node::start::founding::{RECOVERED, mark};
use crate::node::untyped::machine::DynMachine;
use crate::snapshot::{Pace, SnapshotFolder, SnapshotHead};
use crate::state_machine::StateMachine;
use crate::types::{ClusterId, HardState, LogId, LogIndex, Micros, NodeId, ReplicaId, WriteId};
use crate::wal::{Append, DirFiles, LogIdentity, LogOptions, LogStorage, MappedDir, MediumEvent, Write};

/// The smallest segment size; the node sets its own when it starts.
const SEGMENT: u64 = 8 << 20;
const FOUNDED: WriteId = 1;
const INSTALLED: WriteId = 2;
/// Where a state that comes from no cluster begins. The core knows a seeded node by it.
const SEEDED: LogId = LogId { term: 1, index: 1 };
/// A later clock counts as this one, in the year 2112.
const LATEST_CLOCK: Micros = 1 << 52;
/// From the start of 2027 on, the first index gains ten for each microsecond instead of one, since runs allow millions
/// of entries a second.
const FASTER_SINCE: Micros = 1_798_761_600_000_000;
/// The most by which the first index leads the clock, which it reaches in 2038. That leaves 2^50 indexes below 2^53, up
/// to which the floats of JSON and of metrics are exact.
const LONGEST_LEAD: LogIndex = 3 << 50;

/// A cluster to create, with its first member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCluster {
    /// The ID of the new cluster, from its certificates.
    pub cluster: ClusterId,
    /// The ID of its first member.
    pub node: NodeId,
    /// The member's address for peers, `host:port`; if absent, that of the surviving replica.
    pub peer_address: Option<String>,
    /// The member's endpoint for clients; if absent, that of the surviving replica.
    pub client_endpoint: Option<String>,
}

impl NewCluster {
    /// A cluster that keeps the addresses of the surviving replica.
    pub fn new(cluster: ClusterId, node: NodeId) -> Self {
        Self { cluster, node, peer_address: None, client_endpoint: None }
    }

    /// Checks that the cluster's ID differs from `old` and that the directory `into` does not exist. Changes nothing.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn check(&self, old: ClusterId, into: &Path) -> Result<(), RecoverError> {
        if self.cluster == old {
            return Err(RecoverError::SameCluster(self.cluster));
        }
        if self.node == 0 {
            return Err(RecoverError::ZeroNodeId);
        }
        for path in [into.to_owned(), aside(into)] {
            if path.symlink_metadata().is_ok() {
                return Err(RecoverError::Exists(path));
            }
        }
        Ok(())
    }
}

impl<S: StateMachine> Survivor<S> {
    /// Checks the arguments of [`found`](Self::found). Changes nothing.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn check(&self, into: impl AsRef<Path>, new: &NewCluster) -> Result<(), RecoverError> {
        self.directory.check(into.as_ref(), new)
    }

    /// Creates `into`, the data directory of a single-node cluster, with the surviving state as a snapshot and an empty
    /// log after it. The member gets a new incarnation.
    ///
    /// The log begins above the old index and term, and at least at the wall clock: at its microseconds for the index,
    /// and its milliseconds for the term. So it also repeats none of those that only the lost members had.
    ///
    /// # Errors
    /// As [`check`](Self::check), or if the directory cannot be written.
    pub fn found(self, into: impl AsRef<Path>, new: &NewCluster) -> Result<ReplicaId, RecoverError> {
        self.directory.found(&*self.state, into.as_ref(), new)
    }
}

impl SurvivingDirectory {
    /// See [`Survivor::check`].
    pub(crate) fn check(&self, into: &Path, new: &NewCluster) -> Result<(), RecoverError> {
        new.check(self.plan.cluster, into)?;
        let real =
            |path: &Path| path.canonicalize().map_err(RecoverError::io(format!("looking at {}", path.display())));
        if real(parent(into))?.starts_with(real(&self.plan.directory)?) {
            return Err(RecoverError::Within(into.to_owned()));
        }
        Ok(())
    }

    /// See [`Survivor::found`].
    pub(crate) fn found(
        self,
        state: &ReplicaState<dyn DynMachine>,
        into: &Path,
        new: &NewCluster,
    ) -> Result<ReplicaId, RecoverError> {
        self.check(into, new)?;
        let origin = Origin {
            state,
            last: start_above(self.highest(), SystemTime::now()),
            time_us: self.plan.last_time_us,
            feature_level: self.versions.pack(),
            member: self.member().cloned().unwrap_or_default(),
        };
        origin.make(into, new, &mut |_| Ok(()))
    }

    /// The highest term and index in the directory. Clients may have seen them, even if their entries are undone.
    pub(super) fn highest(&self) -> LogId {
        let plan = &self.plan;
        LogId::new(plan.term.max(plan.last.term), plan.last.index.max(plan.log_last.index))
    }
}

/// A saved state, such as a backup, that a new cluster starts with.
#[derive(Debug)]
pub struct SavedState<S> {
    /// The state.
    pub machine: S,
    /// The cluster that it came from.
    pub cluster: ClusterId,
    /// The last entry that it reflects. The new log begins above it, unless this is entry 1.1 of the default
    /// `cluster`, as with [`seed`].
    pub last: LogId,
    /// Log time there.
    pub time_us: Micros,
    /// The [`Configuration::feature_level`] of that cluster at `last`, which includes the version of the state machine.
    /// The store of a replica knows its version itself.
    pub feature_level: u32,
}

impl<S: StateMachine> SavedState<S> {
    /// Creates `into`, the data directory of a single-node cluster, as [`Survivor::found`] does. It has no client
    /// sessions.
    ///
    /// # Errors
    /// As [`NewCluster::check`], or if the directory cannot be written.
    pub fn found(self, into: impl AsRef<Path>, new: &NewCluster) -> Result<ReplicaId, RecoverError> {
        let saved = SavedState {
            machine: (),
            cluster: self.cluster,
            last: self.last,
            time_us: self.time_us,
            feature_level: self.feature_level,
        };
        let mut state = ReplicaState::new(self.machine);
        saved.found_at(&mut state, into.as_ref(), new, &mut |_| Ok(()))
    }
}

impl SavedState<()> {
    /// [`found`](SavedState::found) for `state`, at a rate that `pace` sets; it can also cancel. Its last call, with 0
    /// bytes, comes before the directory gets its name.
    pub(crate) fn found_at(
        self,
        state: &mut ReplicaState<dyn DynMachine>,
        into: &Path,
        new: &NewCluster,
        pace: &mut Pace,
    ) -> Result<ReplicaId, RecoverError> {
        new.check(self.cluster, into)?;

        let stored = state.stored_version().map_err(|why| RecoverError::State(why.to_string()))?;
        let mut versions = Versions::unpack(self.feature_level);
        versions.machine = stored.unwrap_or(versions.machine);

        let is_seed = self.cluster == ClusterId::default() && self.last == SEEDED;
        let origin = Origin {
            state,
            last: if is_seed { SEEDED } else { start_above(self.last, SystemTime::now()) },
            time_us: self.time_us,
            feature_level: versions.pack(),
            member: MemberInfo::default(),
        };
        origin.make(into, new, pace)
    }
}

/// Creates the data directory of a new cluster whose state is that of `machine`, in memory or on disk.
///
/// `cluster` is the [`Cluster::single`] that the first node then starts with, with an address that other nodes can
/// reach. The directory gets a snapshot of the state. At its first start the node restores its state machine from that,
/// or imports it into its store, which may be a new one or the one that `machine` had. Nodes that join get the state
/// from the leader. The state counts as one of the oldest [version](StateMachine::VERSIONS),
/// and is upgraded from there.
///
/// **Seed one node only.** Each call makes a cluster of its own, even from the same state and with the same name. A
/// seeded node that starts with [`Cluster::single`] or [`Cluster::joining`] leads and takes commands by itself, and the
/// histories of two such nodes can never be merged. With the founding list of [`Cluster::new`], only the node with the
/// lowest id does, and the others wait.
///
/// ```
/// # use conveyor_raft::{Cluster, Credentials, RouterStateMachine as Machine, Secret};
/// # let (dir, loaded) = (tempfile::tempdir()?, Machine::new());
/// # let data_dir = dir.path().join("data");
/// # let credentials = Credentials::from_secret(&Secret::generate()?, "shop", 1)?;
/// let cluster = Cluster::single(data_dir, credentials).listen("10.0.1.5:17001".parse()?);
/// conveyor_raft::node::recover::seed(loaded, &cluster)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// If `cluster` is not a cluster of one or has no such address, or if its directory exists or cannot be written.
pub fn seed<S: StateMachine>(machine: S, cluster: &Cluster) -> Result<ReplicaId, RecoverError> {
    let address = cluster.advertise.clone().unwrap_or_else(|| cluster.listen.to_string());
    if !cluster.single {
        let why = "seed one node, with `Cluster::single`, and let the others join it";
        return Err(RecoverError::Member(why.to_owned()));
    }
    if !can_be_dialled(&address) {
        return Err(RecoverError::Member(format!(
            "other nodes cannot dial {address}: set `Cluster::listen` or `Cluster::advertise`"
        )));
    }

    let new = NewCluster {
        peer_address: Some(address),
        client_endpoint: Some(cluster.client_endpoint.clone()),
        ..NewCluster::new(cluster.credentials.cluster(), cluster.credentials.node())
    };

    let oldest = Versions { level: FEATURES.0, machine: *S::VERSIONS.start() };
    let saved =
        SavedState { machine, cluster: ClusterId::default(), last: SEEDED, time_us: 0, feature_level: oldest.pack() };
    saved.found(&cluster.data_dir, &new)
}

/// The entry after which the log of a new cluster begins, if `old` is the last that is known of the old one.
///
/// The old cluster may have gone on from there, and so may an earlier restore of the same state. Only the clock is
/// ahead of them all, since no cluster keeps up ten entries in each microsecond or an election in each millisecond.
pub(super) fn start_above(old: LogId, now: SystemTime) -> LogId {
    let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let clock = since_epoch.as_micros().min(LATEST_CLOCK.into()) as Micros;
    let lead = (9 * clock.saturating_sub(FASTER_SINCE)).min(LONGEST_LEAD);
    LogId::new(old.term.saturating_add(1).max(clock / 1000), old.index.saturating_add(1).max(clock + lead))
}

/// The state that a new cluster starts with.
struct Origin<'a> {
    state: &'a ReplicaState<dyn DynMachine>,
    /// The entry of the new cluster that the state stands for.
    last: LogId,
    time_us: Micros,
    feature_level: u32,
    /// The surviving member, for its addresses.
    member: MemberInfo,
}

impl Origin<'_> {
    fn make(&self, into: &Path, new: &NewCluster, pace: &mut Pace) -> Result<ReplicaId, RecoverError> {
        let partial = aside(into);
        // Nothing is removed that existed before.
        create(&partial)?;
        let made = self.write(&partial, new, pace).and_then(|me| {
            pace(0).map_err(RecoverError::io(format!("making {}", into.display())))?;
            let named = sync_dir(&partial).and_then(|()| fs::rename(&partial, into));
            let named = named.and_then(|()| sync_dir(parent(into)));
            named.map_err(RecoverError::io(format!("making {}", into.display())))?;
            Ok(me)
        });
        if made.is_err() {
            // Best effort.
            let _ = fs::remove_dir_all(&partial);
        }
        made
    }

    fn write(&self, dir: &Path, new: &NewCluster, pace: &mut Pace) -> Result<ReplicaId, RecoverError> {
        let mut log = NewLog::open(dir, new)?;
        let me = ReplicaId::new(new.node, log.log.incarnation());
        let last = self.last;
        let hard_state = HardState { term: last.term, voted_for: ReplicaId::default() };
        log.begin(me, hard_state)?;

        let text = "This cluster was made from saved state, so members of an earlier one do not stop it.";
        mark(&**log.log.files(), RECOVERED, text).map_err(RecoverError::io("marking the directory"))?;

        let configuration = self.configuration_of(me, new)?;
        // This is the only copy of the state, so it keeps a `Some` of a nil even below feature level 5.
        let frozen = FrozenReplica { machine: self.state.machine.freeze(), sessions: self.state.sessions.clone() };
        let head = SnapshotHead {
            cluster: new.cluster,
            genesis: me.incarnation,
            last,
            time_us: self.time_us,
            digest: self.state.digest(),
            session_bytes: self.state.sessions.encoded_len(),
            configuration: (last.index, configuration.encode()),
        };

        // The snapshot is durable under its name before the log starts after it.
        let folder = log.folder();
        let written = folder
            .write(&head, Box::new(frozen), pace)
            .and_then(|_| folder.sync_written())
            .and_then(|()| folder.name_written(last))
            .and_then(|()| folder.sync_names());
        written.map_err(RecoverError::io("writing the snapshot"))?;
        drop(folder);

        log.install(last)?;
        Ok(me)
    }

    /// A configuration with one voter, without skipped entries or removed nodes.
    fn configuration_of(&self, me: ReplicaId, new: &NewCluster) -> Result<Configuration, RecoverError> {
        let old = self.member.clone();
        let level = Versions::unpack(self.feature_level).highest(Versions::unpack(FEATURES.1)).level;
        let configuration = Configuration {
            incoming: vec![MemberInfo {
                replica: me,
                peer_address: new.peer_address.clone().unwrap_or(old.peer_address),
                client_endpoint: new.client_endpoint.clone().unwrap_or(old.client_endpoint),
                features: (FEATURES.0, level),
                priority: old.priority,
            }],
            feature_level: self.feature_level,
            ..Configuration::default()
        };
        // Checks it as its readers will.
        Configuration::decode(&configuration.encode()).map_err(|error| RecoverError::Member(error.to_string()))
    }
}

/// The log of the new directory.
struct NewLog {
    log: LogStorage<MappedDir>,
    events: Receiver<MediumEvent>,
    durable: WriteId,
}

impl NewLog {
    fn open(dir: &Path, new: &NewCluster) -> Result<Self, RecoverError> {
        let options = LogOptions {
            segment_bytes: SEGMENT,
            // The node that starts here checks the file system.
            allow_unsupported_fs: true,
            ..LogOptions::default()
        };
        let (sender, events) = channel();
        // Events may arrive after the receiver is dropped.
        let sink = Arc::new(move |event| drop(sender.send(event)));
        let medium = MappedDir::open(dir, sink, &options).map_err(RecoverError::of)?;
        let identity = LogIdentity { cluster: new.cluster, node: new.node };
        let log = LogStorage::open(medium, identity, options).map_err(RecoverError::of)?;
        Ok(Self { log, events, durable: 0 })
    }

    fn folder(&self) -> SnapshotFolder<DirFiles> {
        SnapshotFolder::new(self.log.files())
    }

    /// Writes the founder's ID.
    fn begin(&mut self, me: ReplicaId, hard_state: HardState) -> Result<(), RecoverError> {
        let written = self.log.write(Write {
            id: FOUNDED,
            now: 0,
            hard_state: Some(hard_state),
            genesis: Some(me.incarnation),
            truncate_from: None,
            append: Append::None,
        });
        written.map_err(|error| RecoverError::Log(error.to_string()))?;
        self.until(|new| new.durable >= FOUNDED && new.log.can_install())
    }

    /// Starts the log after the snapshot, and closes it.
    fn install(mut self, last: LogId) -> Result<(), RecoverError> {
        self.log.install_snapshot(INSTALLED, 0, last).map_err(|error| RecoverError::Log(error.to_string()))?;
        self.until(|new| new.durable >= INSTALLED)?;
        self.log.close().map_err(|error| RecoverError::Log(error.to_string()))
    }

    fn until(&mut self, done: impl Fn(&Self) -> bool) -> Result<(), RecoverError> {
        let failed = |why: String| RecoverError::Log(why);
        loop {
            self.log.pump();
            if done(self) {
                return Ok(());
            }
            if self.log.disk_full() {
                return Err(failed("the disk is full".to_owned()));
            }
            if self.log.has_shortage() {
                return Err(failed("descriptors or memory ran out".to_owned()));
            }

            let event = self.events.recv().map_err(|_| failed("its threads have ended".to_owned()))?;
            let id = self.log.handle(event).map_err(|error| failed(error.to_string()))?;
            self.durable = self.durable.max(id.unwrap_or(0));
        }
    }
}

/// Creates the temporary directory. Fails if another process did.
fn create(partial: &Path) -> Result<(), RecoverError> {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    let above = builder.recursive(true).create(parent(partial));
    let made = above.and_then(|()| builder.recursive(false).create(partial));
    made.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => RecoverError::Exists(partial.to_owned()),
        _ => RecoverError::io(format!("making {}", partial.display()))(error),
    })
}

/// The temporary name of a directory.
pub(crate) fn aside(path: &Path) -> PathBuf {
    // Without a slash at its end.
    let mut name = path.components().as_path().as_os_str().to_owned();
    name.push(".partial");
    name.into()
}

pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}

fn sync_dir(path: &Path) -> std::io::Result<()> {
    File::open(path)?.sync_all()
}
