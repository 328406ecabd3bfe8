//! The loads, which are the same for every side.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::servers::{NODES, Servers, processor_seconds};

/// The deadline of a call, and the time within which a cluster must start.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The time within which the snapshots of one load must come.
const SNAPSHOTS_TIMEOUT: Duration = Duration::from_secs(600);
const SNAPSHOTS_POLL: Duration = Duration::from_millis(50);
const VALUE_BYTES: usize = 128;
/// By default, etcd refuses a transaction with more operations.
const KEYS_PER_FILL: u64 = 128;

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

/// The client of a replicated map.
pub(crate) trait Store: Clone + Send + Sync + 'static {
    /// Sets these keys in one durable command.
    fn put(&self, keys: Range<u64>) -> impl Future<Output = Result<(), Error>> + Send;

    /// Reads a key linearizably.
    fn get(&self, key: u64) -> impl Future<Output = Result<Option<String>, Error>> + Send;
}

pub(crate) fn key_text(key: u64) -> String {
    format!("key-{key}")
}

/// The value begins with its key, so that an answer which reaches the wrong caller is noticed.
pub(crate) fn value_text(key: u64) -> String {
    let mut value = key.to_string();
    value.push_str(&"v".repeat(VALUE_BYTES - value.len()));
    value
}

#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    pub(crate) callers: u64,
    pub(crate) keys: u64,
    pub(crate) duration: Duration,
    /// A load of only commands goes on until every node has taken this many snapshots.
    pub(crate) snapshots: usize,
}

#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) name: &'static str,
    /// The other calls are queries.
    commands_in_ten: u64,
}

pub(crate) const LOADS: [Load; 3] = [
    Load { name: "commands", commands_in_ten: 10 },
    Load { name: "queries", commands_in_ten: 0 },
    Load { name: "one command to nine queries", commands_in_ten: 1 },
];

/// The result of one run. Only `failed` counts the calls that failed.
#[derive(Clone)]
pub(crate) struct Figures {
    pub(crate) calls_per_second: f64,
    pub(crate) p99: Duration,
    pub(crate) longest: Duration,
    pub(crate) node_seconds_per_call: f64,
    pub(crate) client_seconds_per_call: f64,
    pub(crate) failed: usize,
}

#[derive(Default)]
struct Outcomes {
    latencies: Vec<Duration>,
    errors: Vec<Error>,
}

pub(crate) async fn fill(store: &impl Store, keys: u64) {
    for first in (0..keys).step_by(KEYS_PER_FILL as usize) {
        let end = keys.min(first + KEYS_PER_FILL);
        store.put(first..end).await.expect("the map is filled");
    }
}

/// Waits until every node has completed `count` more snapshots.
async fn wait_for_snapshots(servers: &Servers, count: usize) {
    let began = Instant::now();
    let mut before = servers.newest_snapshots();
    let mut taken = [0; NODES];
    while taken.iter().any(|taken| *taken < count) {
        assert!(began.elapsed() < SNAPSHOTS_TIMEOUT, "too few snapshots: {taken:?}");
        tokio::time::sleep(SNAPSHOTS_POLL).await;
        for (node, newest) in servers.newest_snapshots().into_iter().enumerate() {
            if newest > before[node] {
                before[node] = newest;
                taken[node] += 1;
            }
        }
    }
}

impl Load {
    pub(crate) async fn measure(self, store: &impl Store, servers: &Servers, sizes: Sizes) -> Figures {
        // This opens the connections, streams and sessions.
        let warm_up = Sizes { duration: sizes.duration / 4, snapshots: 0, ..sizes };
        self.run(store, servers, warm_up).await;

        let node_seconds = || servers.processor_seconds().iter().sum::<f64>();
        let client_seconds = || processor_seconds(std::process::id());
        let nodes_before = node_seconds();
        let client_before = client_seconds();
        let began = Instant::now();
        let mut outcomes = self.run(store, servers, sizes).await;
        let elapsed = began.elapsed();
        let nodes_used = node_seconds() - nodes_before;
        let client_used = client_seconds() - client_before;

        if let Some(error) = outcomes.errors.first() {
            println!("{}: a call failed: {error}", self.name);
        }
        let calls = outcomes.latencies.len();
        assert!(calls > 0, "{}: no call succeeded", self.name);
        outcomes.latencies.sort_unstable();
        Figures {
            calls_per_second: calls as f64 / elapsed.as_secs_f64(),
            p99: outcomes.latencies[calls * 99 / 100],
            longest: outcomes.latencies[calls - 1],
            node_seconds_per_call: nodes_used / calls as f64,
            client_seconds_per_call: client_used / calls as f64,
            failed: outcomes.errors.len(),
        }
    }

    /// The time of a run for each of its calls.
    pub(crate) async fn time_per_call(self, store: &impl Store, servers: &Servers, sizes: Sizes) -> Duration {
        let began = Instant::now();
        let outcomes = self.run(store, servers, sizes).await;
        if let Some(error) = outcomes.errors.first() {
            panic!("{}: a call failed: {error}", self.name);
        }
        began.elapsed() / outcomes.latencies.len() as u32
    }

    /// Returns once every call has ended, so that the slowest calls count too.
    async fn run(self, store: &impl Store, servers: &Servers, sizes: Sizes) -> Outcomes {
        let ended = Arc::new(AtomicBool::new(false));
        let mut callers = JoinSet::new();
        for caller in 0..sizes.callers {
            let ended = Arc::clone(&ended);
            callers.spawn(self.call_until(ended, store.clone(), caller, sizes.keys));
        }
        let end = tokio::time::Instant::now() + sizes.duration;
        if self.commands_in_ten == 10 {
            wait_for_snapshots(servers, sizes.snapshots).await;
        }
        tokio::time::sleep_until(end).await;
        ended.store(true, Ordering::Relaxed);

        let mut all = Outcomes::default();
        for outcomes in callers.join_all().await {
            all.latencies.extend(outcomes.latencies);
            all.errors.extend(outcomes.errors);
        }
        all
    }

    /// Makes one call at a time, and at least one in all.
    async fn call_until(self, ended: Arc<AtomicBool>, store: impl Store, caller: u64, keys: u64) -> Outcomes {
        let mut outcomes = Outcomes::default();
        for call in 0_u64.. {
            let draw = xxh3_64_with_seed(&call.to_le_bytes(), caller);
            let key = draw / 10 % keys;
            let began = Instant::now();
            let result = if draw % 10 < self.commands_in_ten {
                store.put(key..key + 1).await
            } else {
                let answer = store.get(key).await;
                answer.map(|value| assert_eq!(value, Some(value_text(key))))
            };
            match result {
                Ok(()) => outcomes.latencies.push(began.elapsed()),
                Err(error) => {
                    outcomes.errors.push(error);
                    // A caller that is refused at once must not take the processor from the others.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            if ended.load(Ordering::Relaxed) {
                break;
            }
        }
        outcomes
    }
}
