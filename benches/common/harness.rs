//! What the arguments of `cargo bench` select, and how criterion samples. Cargo gives every bench the same arguments.
//!
//! * Without a filter, the short benchmarks run. A filter chooses among the long ones too.
//! * A load prints a table instead of criterion's figures. It runs if its whole name is an argument, and briefly with
//!   `--quick`.
//! * `--test` runs everything once, with small sizes.
#![allow(dead_code, reason = "each bench uses a part of it")]

use std::sync::LazyLock;
use std::time::Duration;

use criterion::measurement::WallTime;
use criterion::{BenchmarkGroup, Criterion, SamplingMode};

/// The words that name loads, in all benches.
const LOADS: [&str; 7] = ["follower", "store", "service", "shipped", "load", "overload", "placement"];

/// The options of criterion that take a value. It does not tell what it has parsed.
const WITH_VALUE: [&str; 17] = [
    "--baseline",
    "--baseline-lenient",
    "--color",
    "--colour",
    "--confidence-level",
    "--format",
    "--load-baseline",
    "--measurement-time",
    "--noise-threshold",
    "--nresamples",
    "--output-format",
    "--plotting-backend",
    "--profile-time",
    "--sample-size",
    "--save-baseline",
    "--significance-level",
    "--warm-up-time",
];
const SHORT_WITH_VALUE: [char; 3] = ['b', 'c', 's'];

/// The change that criterion takes for noise in a rate. Rates depend on what else the machine and its disk do.
const NOISE: f64 = 0.2;
/// The same for the figures of [`undisturbed`].
const STEADY_NOISE: f64 = 0.08;

pub(crate) static ARGS: LazyLock<Args> = LazyLock::new(|| Args::parse(std::env::args().skip(1)));

#[derive(Default)]
pub(crate) struct Args {
    /// The arguments that are neither options nor their values.
    pub(crate) words: Vec<String>,
    options: Vec<String>,
}

impl Args {
    fn parse(mut given: impl Iterator<Item = String>) -> Self {
        let mut args = Self::default();
        while let Some(arg) = given.next() {
            if !arg.starts_with('-') {
                args.words.push(arg);
                continue;
            }
            // Short options may be joined, as in `-vs NAME`, and may hold their value, as in `-sNAME`.
            let ends_in_short = !arg.starts_with("--") && arg.find(SHORT_WITH_VALUE) == Some(arg.len() - 1);
            if ends_in_short || WITH_VALUE.contains(&arg.as_str()) {
                given.next();
            }
            args.options.push(arg);
        }
        args
    }

    fn has(&self, option: &str) -> bool {
        self.options.iter().any(|given| given == option)
    }

    pub(crate) fn names(&self, word: &str) -> bool {
        self.words.iter().any(|given| given == word)
    }

    /// Whether the run only shows that the bench works. `cargo test --benches` passes no `--bench`.
    pub(crate) fn is_test(&self) -> bool {
        self.has("--test") || !self.has("--bench")
    }

    /// Whether loads and warm-ups are cut short.
    pub(crate) fn is_brief(&self) -> bool {
        self.is_test() || self.has("--quick")
    }

    /// Whether criterion gets the long benchmarks.
    pub(crate) fn includes_long(&self) -> bool {
        self.is_test() || !self.words.is_empty()
    }

    /// Whether criterion runs in a bench that has these loads. It would refuse several names, as in `load overload`.
    pub(crate) fn runs_criterion(&self, loads: &[&str]) -> bool {
        let is_load = |word: &String| LOADS.contains(&word.as_str());
        let are_loads = self.words.len() > 1 && self.words.iter().all(is_load);
        !are_loads && !loads.iter().any(|load| self.names(load))
    }

    /// Whether this load is to run. For `--list`, it prints the name instead.
    pub(crate) fn runs_load(&self, name: &str) -> bool {
        assert!(LOADS.contains(&name), "{name} is missing from LOADS");
        let is_named = self.names(name) || self.is_test() && self.words.is_empty();
        is_named && self.runs_unless_listed(name)
    }

    pub(crate) fn runs_unless_listed(&self, name: &str) -> bool {
        if self.has("--ignored") {
            return false;
        }
        if self.has("--list") {
            println!("{name}: benchmark");
        }
        !self.has("--list")
    }

    /// Says how to run what a run without a filter leaves out.
    pub(crate) fn mention(&self, bench: &str, names: &[&str]) {
        if !self.includes_long() {
            let names = names.join(", ");
            eprintln!("Only when named, as in `cargo bench --bench {bench} -- NAME`: {names}");
        }
    }
}

/// Whether each benchmark only runs once, with small sizes.
pub(crate) fn short() -> bool {
    ARGS.is_test()
}

/// Of the RAM file system and the disk, the one for a benchmark on disk. A test saves the
/// seconds that new segments take.
pub(crate) fn disk_unless_short<T>([ram, disk]: [T; 2]) -> T {
    if short() { ram } else { disk }
}

fn configured(samples: usize, seconds: u64, noise: f64) -> Criterion {
    let time = Duration::from_secs(seconds);
    // A group's settings would override the arguments, so these are made here.
    Criterion::default()
        .sample_size(samples)
        .warm_up_time((time / 4).min(Duration::from_secs(1)))
        .measurement_time(time)
        .confidence_level(0.99)
        .noise_threshold(noise)
        .configure_from_args()
}

/// A criterion that spreads its samples over this time.
pub(crate) fn criterion(samples: usize, seconds: u64) -> Criterion {
    configured(samples, seconds, NOISE)
}

/// A criterion for the figures of [`undisturbed`].
pub(crate) fn steady_criterion() -> Criterion {
    configured(20, 10, STEADY_NOISE)
}

/// A group whose samples all have the same length, since short ones would mostly measure how the clients start.
pub(crate) fn group<'a>(criterion: &'a mut Criterion, name: &str) -> BenchmarkGroup<'a, WallTime> {
    let mut group = criterion.benchmark_group(name);
    group.sampling_mode(SamplingMode::Flat);
    group
}

/// The time of `count` equal pieces of work, if each took as long as their fifth percentile. A busy machine only ever
/// adds time, so this varies far less than the sum. It leaves out what only a few pieces do.
pub(crate) fn undisturbed(count: u64, mut piece: impl FnMut() -> Duration) -> Duration {
    let mut times: Vec<_> = (0..count).map(|_| piece()).collect();
    times.sort_unstable();
    times[times.len() / 20].mul_f64(count as f64)
}

/// Tests the parser. A bench without libtest's harness has no `#[test]`.
pub(crate) fn check() {
    let parse = |line: &str| Args::parse(line.split(' ').chain(["--bench"]).map(str::to_owned));
    for line in ["--save-baseline load", "--baseline=load", "--quick -b load", "-vs load", "-sload"] {
        let args = parse(line);
        assert!(!args.runs_load("load") && !args.includes_long(), "{line}");
        assert!(args.runs_criterion(&["load"]), "{line}");
    }
    for line in ["load", "-sabc load", "--baseline=a load", "--exact load"] {
        let args = parse(line);
        assert!(args.runs_load("load") && !args.runs_load("overload"), "{line}");
        assert!(!args.runs_criterion(&["load"]), "{line}");
        assert!(args.runs_criterion(&[]) && args.includes_long(), "{line}");
    }
    assert!(!parse("load overload").runs_criterion(&[]));
    assert!(parse("--test").runs_load("load") && parse("--test").includes_long());
    assert!(!parse("--test wal").runs_load("load"));
}
