//! What one committed command costs a real three-node cluster in one process, all three nodes and
//! the clients together: heap allocations, context switches, system calls, what the disk is told to write
//! and what goes between the nodes. Processor time is by node and thread.
//!
//! `cargo bench --bench cost` prints it by medium and number of clients, and how many times as much each
//! figure is as the one kept, in `cost.txt` of `docs/benchmarks`; `-- write` keeps it there. `-- mixtures` measures
//! only the commands of a fleet.

#[path = "../common/mod.rs"]
mod common;
mod counters;
mod kept;
mod mixture;
mod system_calls;
mod threads;

use std::alloc::System;

use common::bed::{Bed, run};
use common::medium::{Medium, media};
use counters::{Counters, Figures};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use system_calls::SystemCalls;
use tokio::runtime::Runtime;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Clients, and commands that make the figures steady.
const LOADS: [(usize, u64); 3] = [(1, 5_000), (64, 100_000), (1024, 300_000)];

/// Of one command each; `None`: not counted here.
async fn measure(medium: &Medium, clients: usize, commands: u64) -> Figures {
    let bed = Bed::start(medium, 3, clients).await;
    run(&bed.load, commands / 5).await;
    let counters = Counters::start(&bed.cluster.nodes, medium);
    run(&bed.load, commands).await;
    let mut figures = counters.end(&bed.cluster.nodes, commands);
    // By itself: counting every call takes time, which changes how many commands go together.
    let commands = commands.div_ceil(2);
    match SystemCalls::start() {
        Ok(calls) => {
            run(&bed.load, commands).await;
            figures.extend(calls.end(commands));
        }
        Err(why) => println!("system calls skipped: {why}"),
    }
    bed.finish().await;
    figures
}

fn main() {
    let short = common::log::short();
    let runtime = Runtime::new().expect("a runtime");
    let mut columns = Vec::new();
    let has = |word| std::env::args().any(|arg| arg == word);
    for medium in media().into_iter().filter(|_| !has("mixtures")) {
        for (clients, commands) in LOADS {
            let commands = if short { 10 * clients as u64 } else { commands };
            let figures = runtime.block_on(measure(&medium, clients, commands));
            columns.push((format!("{}/{clients}", medium.name), figures));
        }
        medium.print_floor();
    }
    let [ram, _] = media();
    for mixture in &mixture::MIXTURES {
        let commands = if short { 100 } else { 1_000_000 };
        let figures = runtime.block_on(mixture::measure(&ram, mixture, commands));
        columns.push((format!("ram/{}", mixture.name), figures));
    }
    let kept = kept::read().unwrap_or_default();
    println!("{}", kept::table(&columns, &kept));
    if has("write") && !has("mixtures") {
        kept::write(&columns).expect("kept");
    }
}
