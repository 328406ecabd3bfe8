//! How long a change of leader interrupts commits, with three processes over QUIC on a real disk.
//!
//! * `failover/kill` kills the leader with SIGKILL, and measures the time until the first new commit.
//! * `failover/transfer` transfers leadership under load, and measures the longest time between two commits.
//!
//! These benchmarks run only when they are named, as in `cargo bench --bench failover -- failover`.
//!
//! Each prints its quantiles after criterion's figures. `CONVEYOR_FAILOVER_KILLS` and `CONVEYOR_FAILOVER_TRANSFERS` set
//! the repetitions (at least 10), and `CONVEYOR_BENCH_DISK` chooses the folder.

mod clock;
#[path = "../common/mod.rs"]
mod common;
mod node;
mod parent;

use std::time::Duration;

use common::harness::{self, ARGS};
use node::{HEARTBEAT_MS, TIMEOUT_MAX_MS, TIMEOUT_MIN_MS};
use parent::Processes;

/// So often, unless the environment says otherwise.
fn times(variable: &str, default: usize) -> usize {
    let set = std::env::var(variable).ok();
    set.map_or(default, |text| text.parse().expect("a number"))
}

fn main() {
    if let Some(task) = node::task() {
        return node::run(task);
    }
    ARGS.mention("failover", &["failover"]);
    if !ARGS.includes_long() || !ARGS.runs_criterion(&[]) {
        return;
    }
    let mut processes = None;
    let kills = times("CONVEYOR_FAILOVER_KILLS", 100);
    measure("kill", kills, &mut processes, kill);
    let transfers = times("CONVEYOR_FAILOVER_TRANSFERS", 30);
    measure("transfer", transfers, &mut processes, transfer);
}

fn start() -> Processes {
    let [_, disk] = common::medium::media();
    println!("election timeouts {TIMEOUT_MIN_MS} to {TIMEOUT_MAX_MS} ms, heartbeats every {HEARTBEAT_MS} ms");
    let processes = Processes::start(&disk.folder());
    disk.print_floor();
    processes
}

/// Has criterion do it so often, each time once, and prints the quantiles of what `once` returns, in
/// microseconds.
fn measure(name: &str, count: usize, processes: &mut Option<Processes>, once: fn(&mut Processes) -> u64) {
    let mut criterion = harness::criterion(count, 1);
    let mut group = harness::group(&mut criterion, "failover");
    // Nothing is to be warmed up, and no sample is to be of more than one.
    group.warm_up_time(Duration::from_nanos(1));
    group.measurement_time(Duration::from_nanos(1));
    let mut times = Vec::new();
    group.bench_function(name, |bencher| {
        let processes = processes.get_or_insert_with(start);
        bencher.iter_custom(|count| {
            let new = times.len();
            times.extend((0..count).map(|_| once(processes)));
            Duration::from_micros(times[new..].iter().sum())
        });
    });
    group.finish();
    if !times.is_empty() {
        report(&format!("failover/{name}"), &mut times);
    }
}

fn kill(processes: &mut Processes) -> u64 {
    let leader = processes.settled();
    let killed = processes.kill(leader);
    let first = processes.commit_after(killed, Duration::from_secs(30));
    processes.restart(leader);
    first - killed
}

fn transfer(processes: &mut Processes) -> u64 {
    const AROUND: u64 = 400_000;
    let leader = processes.settled();
    let asked = processes.transfer(leader);
    let mut times = processes.commits_until(asked + AROUND);
    if processes.leader() == leader {
        println!("failover/transfer: the leader did not change");
    }
    times.retain(|at| at + AROUND / 8 > asked);
    times.sort_unstable();
    let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max();
    gap.expect("commits")
}

/// Of sorted values.
fn percentile(sorted: &[u64], share: usize) -> u64 {
    sorted[(sorted.len() * share).div_ceil(100).max(1) - 1]
}

fn report(what: &str, times: &mut [u64]) {
    assert!(!times.is_empty(), "{what}: nothing was measured");
    times.sort_unstable();
    let ms = |micros: u64| micros as f64 / 1000.0;
    let at = |share| ms(percentile(times, share));
    let count = times.len();
    let most = ms(times[times.len() - 1]);
    println!("{what}: median {:.2} ms, p90 {:.2}, p99 {:.2}, most {most:.2}; {count} times", at(50), at(90), at(99));
}
