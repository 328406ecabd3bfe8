//! A replica in a process of its own, and the load on it. It answers each line of its input with one line of numbers.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::DiskStateMachine;
use redb::{ReadableTable, ReadableTableMetadata};
use tokio::task::JoinSet;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::example::{Map, Put};

pub(crate) const FOUNDERS: u64 = 3;
/// Bytes of a key and its value.
pub(crate) const PAIR: u64 = 1000;
/// Tasks that write, and as many that read, each one call at a time.
pub(crate) const CALLERS: u64 = 32;
/// Entries between two syncs of the store. Commands wait for a sync, so it must be short.
pub(crate) const SYNC_EVERY: u64 = 1000;
const LOADERS: u64 = 1024;
/// Before a call is repeated.
pub(crate) const PAUSE: Duration = Duration::from_millis(10);

pub(crate) type View = Arc<<Map as DiskStateMachine>::View>;
/// Microseconds that each write and each read took, with its retries.
type Latencies = Arc<[Mutex<Vec<u64>>; 2]>;

/// What a replica starts with.
pub(crate) struct Setup {
    /// From 1; above [`FOUNDERS`] it joins later.
    pub(crate) id: u64,
    pub(crate) keys: u64,
    pub(crate) certs: PathBuf,
    /// It outlives a restart.
    pub(crate) data: PathBuf,
    /// Of all replicas, by ID.
    pub(crate) addresses: Vec<String>,
}

/// How far a replica is.
pub(crate) struct Progress {
    pub(crate) applied: u64,
    /// It has applied the configuration in which it votes.
    pub(crate) votes: bool,
    pub(crate) snapshots_installed: u64,
}

/// The map on a Raft library. Calls that may fail are repeated.
pub(crate) trait Replica: Clone + Send + Sync + 'static {
    async fn start(setup: Setup) -> Self;
    /// Waits until there is one.
    async fn leader(&self) -> u64;
    /// Whether it was applied.
    fn put(&self, put: Put) -> impl Future<Output = bool> + Send;
    /// A linearizable read.
    fn view(&self) -> impl Future<Output = Option<View>> + Send;
    /// Makes the store durable, and lets the log be compacted.
    async fn sync(&self);
    /// Makes the replica after the founders a voter. Runs on each founder, since any may lead.
    fn add_member(self) -> impl Future<Output = ()> + Send;
    fn progress(&self) -> Progress;
}

#[tokio::main]
pub(crate) async fn serve<R: Replica>(setup: Setup) {
    let mut orders = std::io::stdin().lines().map_while(Result::ok);
    // The first line comes once the memory limit is in force.
    orders.next();
    let (keys, replica) = (setup.keys, R::start(setup).await);
    println!();
    let (latencies, mut callers) = (Latencies::default(), JoinSet::new());
    for order in orders {
        let mut answer = Vec::new();
        match order.as_str() {
            "leader" => answer.push(replica.leader().await),
            "load" => load(&replica, keys).await,
            "catch up" => assert_eq!(view(&replica).await.len().expect("readable"), keys),
            "sync" => replica.sync().await,
            "writes" | "reads" => {
                let taken = &latencies[usize::from(order == "reads")];
                answer.append(&mut taken.lock().expect("no panic"));
            }
            "add" => drop(tokio::spawn(replica.clone().add_member())),
            "progress" => {
                let it = replica.progress();
                answer.extend([it.applied, it.votes.into(), it.snapshots_installed]);
            }
            _ => {
                let rate = order.strip_prefix("call ").and_then(|it| it.parse().ok());
                let rate = rate.unwrap_or_else(|| panic!("unknown order {order}"));
                callers.shutdown().await;
                for caller in 0..2 * CALLERS {
                    callers.spawn(call(replica.clone(), keys, caller, rate, latencies.clone()));
                }
            }
        }
        let words: Vec<_> = answer.iter().map(u64::to_string).collect();
        println!("{}", words.join(" "));
    }
    std::process::exit(0);
}

async fn write(replica: &impl Replica, key: u64) {
    let key = key.to_be_bytes();
    let put = || Put(key.into(), key.repeat(PAIR as usize / 8 - 1));
    while !replica.put(put()).await {
        tokio::time::sleep(PAUSE).await;
    }
}

async fn view(replica: &impl Replica) -> View {
    loop {
        match replica.view().await {
            Some(view) => return view,
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn read(replica: &impl Replica, key: u64) {
    let (view, key) = (view(replica).await, key.to_be_bytes());
    let get = move || {
        let value = view.get(key.as_slice()).expect("readable");
        assert!(value.expect("loaded").value().starts_with(&key));
    };
    tokio::task::spawn_blocking(get).await.expect("no panic");
}

async fn load(replica: &impl Replica, keys: u64) {
    let next = Arc::new(Mutex::new(0..keys));
    let mut loaders = JoinSet::new();
    for _ in 0..LOADERS {
        let (replica, next) = (replica.clone(), Arc::clone(&next));
        loaders.spawn(async move {
            for key in std::iter::from_fn(|| next.lock().expect("no panic").next()) {
                write(&replica, key).await;
            }
        });
    }
    loaders.join_all().await;
}

/// Writes or reads uniformly random keys; all callers of a kind together `rate` times a second, or with 0 without a
/// pause. A paced call's time counts from when it was due, so a stall counts for all the calls that it delays.
async fn call(replica: impl Replica, keys: u64, caller: u64, rate: u32, latencies: Latencies) {
    let (mut random, reads) = (caller + (u64::from(rate) << 32), caller >= CALLERS);
    let gap = Duration::from_secs(1).checked_div(rate);
    let mut due = Instant::now() + gap.unwrap_or_default() * caller as u32;
    loop {
        random = xxh3_64(&random.to_le_bytes());
        match gap {
            Some(gap) => {
                due += gap * CALLERS as u32;
                tokio::time::sleep_until(due).await;
            }
            None => due = Instant::now(),
        }
        match reads {
            true => read(&replica, random % keys).await,
            false => write(&replica, random % keys).await,
        }
        let mut latencies = latencies[usize::from(reads)].lock().expect("no panic");
        latencies.push(due.elapsed().as_micros() as u64);
    }
}
