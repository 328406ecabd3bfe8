//! A serde map of offsets that gets batches, beside the same batches packed by hand into one command each.
//!
//! The packed form does the same work without an index or a verdict for each command, so it shows what those cost.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use conveyor_raft::{ApplyContext, SerdeStateMachine};
use criterion::Throughput;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::harness::{self, short};

const KEYS: u64 = 100_000;
const CALLERS: u64 = 32;
const BATCH: u64 = 256;
/// A prime, so that successive commands reach every key and are far apart in the map.
const STRIDE: u64 = 7919;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Offsets(BTreeMap<String, u64>);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    Set(String, u64),
    Packed(Vec<Command>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Previous(Option<u64>),
    Packed(Vec<Response>),
}

impl SerdeStateMachine for Offsets {
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, _: &ApplyContext, command: Command) -> Response {
        self.change(command)
    }
}

impl Offsets {
    fn change(&mut self, command: Command) -> Response {
        match command {
            Command::Set(key, offset) => Response::Previous(self.0.insert(key, offset)),
            Command::Packed(all) => Response::Packed(all.into_iter().map(|one| self.change(one)).collect()),
        }
    }
}

/// A node or a client. Its calls panic if they fail.
pub(crate) trait Target: Clone + Send + Sync + 'static {
    fn batch(&self, commands: Vec<Command>) -> impl Future<Output = Vec<Option<Response>>> + Send;

    fn once(&self, command: Command) -> impl Future<Output = Response> + Send;
}

async fn send(target: &impl Target, nth: u64, is_packed: bool) {
    let set = |offset: u64| Command::Set(format!("group-{:06}", offset * STRIDE % KEYS), offset);
    let commands: Vec<_> = (nth * BATCH..(nth + 1) * BATCH).map(set).collect();

    let responses = if is_packed {
        match target.once(Command::Packed(commands)).await {
            Response::Packed(all) => all.len(),
            Response::Previous(_) => 1,
        }
    } else {
        target.batch(commands).await.iter().flatten().count()
    };
    assert_eq!(responses as u64, BATCH, "every command has a response");
}

/// Returns the time that the callers take for `count` batches.
async fn run(target: &impl Target, count: u64, is_packed: bool) -> Duration {
    let begun = Instant::now();
    let mut callers = JoinSet::new();
    for caller in 0..CALLERS.min(count) {
        let target = target.clone();
        callers.spawn(async move {
            for nth in (caller..count).step_by(CALLERS as usize) {
                send(&target, nth, is_packed).await;
            }
        });
    }
    callers.join_all().await;
    begun.elapsed()
}

/// Benchmarks both forms as `offsets/PLACE/...`. Returns the cluster, unless a list or a filter has started none.
pub(crate) fn track<C, T: Target>(runtime: &Runtime, place: &str, start: impl Fn() -> (C, T)) -> Option<C> {
    let mut criterion = harness::criterion(10, 3);
    let mut group = harness::group(&mut criterion, "offsets");
    group.throughput(Throughput::Elements(BATCH));
    let start_full = || {
        let (cluster, target) = start();
        if !short() {
            runtime.block_on(run(&target, KEYS.div_ceil(BATCH), false));
        }
        (cluster, target)
    };

    let mut started = None;
    for (form, is_packed) in [("batch", false), ("packed", true)] {
        group.bench_function(format!("{place}/{form}"), |bencher| {
            let (_, target) = &*started.get_or_insert_with(start_full);
            bencher.iter_custom(|count| runtime.block_on(run(target, count, is_packed)));
        });
    }
    group.finish();
    started.map(|(cluster, _)| cluster)
}
