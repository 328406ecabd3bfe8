//! Simulates whole clusters, seed after seed, and prints how to repeat a failing one.
#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::unwrap_used))]

mod machine;
mod totals;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clap::Parser;
use conveyor_raft::sim::{Failure, Plan, Report, SimOptions};

use machine::Machine;
use totals::Totals;

/// Runs the cluster simulator. The same seed gives the same run, bit for bit.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    /// How many seeds to run.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed [default: random; it is printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Virtual seconds of faults per seed; recovery comes on top.
    #[arg(long, default_value_t = 10)]
    secs: u64,
    /// Stop after this many real seconds.
    #[arg(long)]
    wall: Option<u64>,
    /// Nodes [default: 3 or 5, depending on the seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..=9))]
    nodes: Option<u64>,
    /// Read the disks back at every N-th check.
    #[arg(long, default_value_t = 4)]
    truth_every: u64,
    /// The replicated state machine.
    #[arg(long, value_enum, default_value_t = Machine::Ledger)]
    machine: Machine,
    /// Threads; each runs its own seeds.
    #[arg(long, default_value_t = 1)]
    threads: u64,
    /// Fail if a kind of fault was never injected (always checked after 1000 seeds).
    #[arg(long)]
    require_coverage: bool,
    /// Run every 50th seed twice and compare the traces.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    repeat: bool,
    /// Stop at the first seed that breaks an invariant.
    #[arg(long)]
    stop: bool,
    /// Runs to spend on shrinking a failure; 0 prints it as it is.
    #[arg(long, default_value_t = 300)]
    shrink: usize,
    /// Real seconds after which a seed counts as hanging: the program prints it and ends.
    #[arg(long, default_value_t = 300)]
    hang: u64,
    /// Run a script, such as the one printed for a failure, instead of seeds.
    #[arg(long, conflicts_with_all = ["seeds", "seed", "secs", "wall", "nodes"])]
    script: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    match &options.script {
        Some(path) => run_script(&options, path),
        None => run_seeds(&options),
    }
}

fn run_script(options: &Options, path: &Path) -> ExitCode {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) => {
            eprintln!("{}: {error}", path.display());
            return ExitCode::from(2);
        }
    };
    let plan: Plan = match text.parse() {
        Ok(plan) => plan,
        Err(error) => {
            eprintln!("{}: {error}", path.display());
            return ExitCode::from(2);
        }
    };

    match options.machine.run(&plan) {
        Ok(report) => {
            println!("{} events, no violation", report.events);
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{failure}");
            ExitCode::FAILURE
        }
    }
}

fn run_seeds(options: &Options) -> ExitCode {
    let first = options.seed.unwrap_or_else(drawn);
    println!("seeds {first} to {}", first.saturating_add(options.seeds - options.seeds.min(1)));

    let worker = Worker {
        options,
        first,
        next: AtomicU64::new(0),
        ended: AtomicBool::new(false),
        began: Instant::now(),
        running: Mutex::default(),
        totals: Mutex::default(),
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..options.threads.max(1)).map(|_| scope.spawn(|| worker.work())).collect();
        while !threads.iter().all(|thread| thread.is_finished()) {
            worker.look_for_hangs();
            std::thread::sleep(Duration::from_millis(50));
        }
    });

    let took = worker.began.elapsed();
    let totals = worker.totals.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
    totals.summary(options.machine, options.require_coverage, took)
}

fn drawn() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(1, |now| now.as_micros() as u64)
}

/// The state that all threads share.
struct Worker<'a> {
    options: &'a Options,
    first: u64,
    next: AtomicU64,
    ended: AtomicBool,
    began: Instant,
    /// Running seeds, with their start.
    running: Mutex<BTreeMap<u64, Instant>>,
    totals: Mutex<Totals>,
}

impl Worker<'_> {
    fn work(&self) {
        let wall = self.options.wall.map(Duration::from_secs);
        loop {
            let nth = self.next.fetch_add(1, Ordering::Relaxed);
            let late = wall.is_some_and(|wall| self.began.elapsed() >= wall);
            if nth >= self.options.seeds || late || self.ended.load(Ordering::Relaxed) {
                return;
            }

            let seed = self.first.wrapping_add(nth);
            locked(&self.running).insert(seed, Instant::now());
            let result = self.one(seed, nth);
            locked(&self.running).remove(&seed);
            match result {
                Ok(report) => locked(&self.totals).add(&report),
                Err(failure) => self.failed(&failure),
            }
        }
    }

    fn failed(&self, failure: &Failure) {
        {
            let mut totals = locked(&self.totals);
            self.show(failure);
            totals.add(&failure.report);
            totals.failed.push(failure.plan.seed);
        }
        self.ended.fetch_or(self.options.stop, Ordering::Relaxed);
        if self.options.shrink > 0 {
            let small = self.options.machine.shrink(failure, self.options.shrink);
            let _output = locked(&self.totals);
            self.show_small(failure, &small);
        }
    }

    /// `termination`: a run that never ends never answers. Only a real clock can tell.
    fn look_for_hangs(&self) {
        let limit = Duration::from_secs(self.options.hang);
        for (seed, since) in &*locked(&self.running) {
            if since.elapsed() > limit {
                let hang = self.options.hang;
                println!("seed {seed} termination: has not ended after {hang} s of real time");
                std::process::exit(1);
            }
        }
    }

    /// Runs one seed; every 50th runs twice and must give the same trace.
    fn one(&self, seed: u64, nth: u64) -> Result<Report, Box<Failure>> {
        let options = self.options;
        let plan = Plan::draw(&SimOptions {
            seed,
            nodes: options.nodes.map(|nodes| nodes as usize),
            chaos_us: options.secs.saturating_mul(1_000_000),
            truth_every: options.truth_every,
        });
        let report = options.machine.run(&plan)?;

        if options.repeat && nth.is_multiple_of(50) {
            let again = options.machine.run(&plan)?;
            if again.trace != report.trace {
                return Err(Box::new(Failure {
                    plan,
                    at_us: report.virtual_us,
                    what: "determinism: the second run differs from the first".to_owned(),
                    report,
                    tail: Vec::new(),
                }));
            }
        }
        Ok(report)
    }

    fn show(&self, failure: &Failure) {
        let machine = self.options.machine.name();
        println!("{failure}");
        let nodes = self.options.nodes;
        let nodes = nodes.map(|nodes| format!(" --nodes {nodes}"));
        println!(
            "again: conveyor-sim --seed {} --seeds 1 --secs {} --truth-every {} --machine {machine}{}",
            failure.plan.seed,
            self.options.secs,
            self.options.truth_every,
            nodes.unwrap_or_default(),
        );
    }

    fn show_small(&self, first: &Failure, small: &Failure) {
        let machine = self.options.machine.name();
        let before = first.plan.strikes();
        let after = small.plan.strikes();
        println!("shrunk to {after} of {before} faults, fails with: {}", small.what);
        println!("----- script: conveyor-sim --machine {machine} --script FILE");
        print!("# {}\n{}", small.what, small.plan);
        println!("-----");
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
