//! The latency of a quiet caller, alone and beside a flood of long batches at the same node.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::calls::{Call, Caller};
use crate::cases::Case;
use crate::clients::Propose;
use crate::cluster::{Nodes, Proposer};
use crate::commands::Commands;
use crate::compare::{batched, chosen, order, span};
use crate::counter::Counter;
use crate::forwarder::Link;
use crate::network::Network;

const FLOOD: Case = batched(4, 10_000, 16);
/// What `apply` takes for a command in each row.
const DELAYS: [Duration; 2] = [Duration::ZERO, Duration::from_millis(1)];
/// The time from one quiet call to the next.
const PACE: Duration = Duration::from_millis(10);

/// The process's resident memory. Mapped files count in the first figure only.
fn memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").expect("the status of the process");
    let mebibytes = |field: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(field)).expect("the field");
        value.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") >> 10
    };
    format!("{} MiB resident, {} MiB of it anonymous", mebibytes("VmRSS:"), mebibytes("RssAnon:"))
}

/// Makes quiet calls for one turn, and prints their figures. A call does not wait for the one before it, so that a
/// stall counts as often as it is met. They run on `idle`, where they need not wait for the tasks of the flood.
async fn take_turn(idle: &Runtime, quiet: &Arc<Proposer>, name: &str) {
    let first = quiet.node.applied_index();
    let length = span(4000);
    let begun = Instant::now();
    let mut pace = tokio::time::interval(PACE);
    let mut calls = JoinSet::new();
    while calls.is_empty() || begun.elapsed() < length {
        pace.tick().await;
        let quiet = Arc::clone(quiet);
        let called = Instant::now();
        let call = async move {
            quiet.propose().await;
            called.elapsed()
        };
        calls.spawn_on(call, idle.handle());
    }
    let rate = (quiet.node.applied_index() - first) as f64 / begun.elapsed().as_secs_f64();

    let mut times: Vec<Duration> = calls.join_all().await;
    times.sort_unstable();
    let [median, p99] = [50, 99].map(|percent: usize| times[times.len() * percent / 100].as_secs_f64() * 1e3);
    println!("{name}: median {median:.2} ms, p99 {p99:.2} ms, {rate:.0} commits/s in all, {}", memory());
}

/// Measures these rows of [`DELAYS`], counted from 1, or all.
pub(crate) async fn measure(idle: &Runtime, folder: &Path, rows: &[usize]) {
    for delay in chosen(&DELAYS, rows) {
        let network = Network::new(FLOOD.nodes, Link::of(FLOOD));
        let counter = move || Counter { delay, ..Counter::default() };
        let nodes: Nodes = Nodes::start_with(folder, network.setup(), counter).await;
        let proposer = || nodes.proposer(nodes.leader(), Commands::of(FLOOD.bytes));
        let quiet = proposer();
        quiet.propose().await;
        take_turn(idle, &quiet, &format!("quiet caller, apply takes {delay:?}, alone")).await;

        let mut flood: JoinSet<()> = JoinSet::new();
        for _ in 0..FLOOD.clients {
            let caller = Caller { proposer: proposer(), call: Call::ProposeBatch, size: FLOOD.batch };
            flood.spawn(async move {
                loop {
                    caller.propose().await;
                }
            });
        }
        for _ in order(1, 3) {
            take_turn(idle, &quiet, &format!("quiet caller, apply takes {delay:?}, beside {FLOOD}")).await;
        }

        assert!(flood.try_join_next().is_none(), "a batch of the flood failed");
        flood.shutdown().await;
        for node in &nodes.nodes {
            node.shutdown().await;
        }
    }
}
