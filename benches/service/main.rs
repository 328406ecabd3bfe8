//! A map as a service of three processes with their default settings, called by the Rust client, and beside etcd.
//!
//! `headline/service/{commands,queries,mixed}` are benchmarks of our side without TLS. `offsets/client/batch`
//! gives a map batches from 32 callers, and `offsets/client/packed` each batch as one command.
//!
//! `cargo bench --bench service -- service` prints the table of `docs/internals/benchmarks.md`. Each side runs with and
//! without TLS for its clients. In each round, every side gets a new cluster, which is filled and then measured under
//! each load. Commands go on until each of our nodes has taken three snapshots, and are also measured with a persistent
//! map. The nodes are this program, started with the command `serve`.
//!
//! The variables below start with `CONVEYOR_SERVICE_`. The first two also apply to the benchmarks.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `CALLERS` | the calls in flight | 1,024 |
//! | `KEYS` | the keys of the map | 300,000 |
//! | `SECONDS` | the least time for which a load is measured | 5 |
//! | `ROUNDS` | the runs of each side, of which the median counts | 1 |
//! | `ETCD` | the program of etcd | `etcd`, if installed |

mod etcd;
#[path = "../common/etcd_messages.rs"]
mod etcd_messages;
#[path = "../common/harness.rs"]
mod harness;
mod headline;
mod load;
mod map;
#[path = "../common/offsets.rs"]
mod offsets;
#[path = "../common/servers.rs"]
mod servers;

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use conveyor_raft::grpc::EdgeIdentity;
use tokio::runtime::Runtime;

use harness::{ARGS, short};
use load::{Figures, LOADS, Load, Sizes, Store};
use servers::{Servers, Side};

const CERTS_PROGRAM: &str = env!("CARGO_BIN_EXE_conveyor-raft");

/// The few commands of a test must cause snapshots too.
const TEST_SETTINGS: [(&str, &str); 2] =
    [("CONVEYOR_RAFT__SNAPSHOTS__EVERY_ENTRIES", "50"), ("CONVEYOR_RAFT__SNAPSHOTS__TIMES_LAST", "0")];

/// A side, and the map that it serves.
struct Service {
    side: Side,
    is_persistent: bool,
}

impl Service {
    /// The kind of map matters for snapshots, so the persistent one gets only commands.
    fn loads(&self) -> &'static [Load] {
        if self.is_persistent { &LOADS[..1] } else { &LOADS }
    }
}

fn main() -> ExitCode {
    if std::env::args().nth(1).is_some_and(|first| first == "serve") {
        return map::serve();
    }
    if ARGS.runs_criterion(&["service"]) {
        let runtime = runtime();
        let side = Side { name: "conveyor-raft".to_owned(), program: this_program(), is_etcd: false, has_tls: false };
        headline::track(&runtime, sizes(short()), || {
            let servers = Servers::start(&side, Path::new(CERTS_PROGRAM), short());
            let _context = runtime.enter();
            let store = map::MapClient::new(endpoints(&side, &servers), None);
            (servers, store)
        });
        let started = offsets::track(&runtime, "client", || {
            let servers = Servers::start_with(&side, Path::new(CERTS_PROGRAM), short(), &[(map::OFFSETS, "1")]);
            let _context = runtime.enter();
            let client = map::offsets_client(endpoints(&side, &servers));
            (servers, client)
        });
        if let Some(mut servers) = started {
            servers.assert_running();
        }
    }
    if ARGS.runs_load("service") {
        compare(ARGS.is_brief());
    }
    ARGS.mention("service", &["service"]);
    ExitCode::SUCCESS
}

fn number(name: &str, default: u64) -> u64 {
    variable(name).map_or(default, |text| match text.trim().parse::<NonZeroU64>() {
        Ok(number) => number.get(),
        Err(_) => panic!("CONVEYOR_SERVICE_{name}: {text:?} is not a positive number"),
    })
}

fn sizes(is_test: bool) -> Sizes {
    let [callers, keys, seconds] = if is_test { [16, 200, 0] } else { [1024, 300_000, 5] };
    Sizes {
        callers: number("CALLERS", callers),
        keys: number("KEYS", keys),
        duration: Duration::from_secs(number("SECONDS", seconds)),
        snapshots: 3,
    }
}

fn this_program() -> PathBuf {
    std::env::current_exe().expect("the path of this program")
}

/// One thread, so that the callers leave the other cores to the nodes.
fn runtime() -> Runtime {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().expect("a runtime")
}

fn endpoints(side: &Side, servers: &Servers) -> Vec<String> {
    let scheme = if side.has_tls { "https" } else { "http" };
    let addresses = servers.addresses.iter();
    addresses.map(|address| format!("{scheme}://{address}")).collect()
}

fn compare(is_test: bool) {
    let sizes = sizes(is_test);
    let rounds = number("ROUNDS", 1);
    let services = services();
    let mut runs = vec![Vec::new(); services.len()];
    // The sides alternate, because the speed of a shared machine drifts.
    for round in 1..=rounds {
        for (service, runs) in services.iter().zip(&mut runs) {
            println!("round {round} of {rounds}: {}", service.side.name);
            runs.push(run_service(service, sizes, is_test));
        }
    }
    print_table(&services, &runs);
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(format!("CONVEYOR_SERVICE_{name}")).ok();
    value.filter(|value| !value.is_empty())
}

fn services() -> Vec<Service> {
    let mut services = Vec::new();
    let mut add = |name: &str, program: &Path, is_etcd: bool| {
        let service = |suffix: &str, has_tls, is_persistent| Service {
            side: Side { name: format!("{name}{suffix}"), program: program.to_owned(), is_etcd, has_tls },
            is_persistent,
        };
        services.push(service("", false, false));
        services.push(service(", TLS", true, false));
        if !is_etcd {
            services.push(service(", persistent map", false, true));
        }
    };
    add("conveyor-raft", &this_program(), false);
    let etcd = servers::locate(variable("ETCD").as_deref().unwrap_or("etcd"));
    match servers::etcd_version(&etcd) {
        Some(version) => add(&format!("etcd {version}"), &etcd, true),
        None => println!("etcd is left out: install it, or name it in CONVEYOR_SERVICE_ETCD"),
    }
    services
}

/// Starts a cluster of `service`, and returns its figures in the order of [`LOADS`].
fn run_service(service: &Service, sizes: Sizes, is_test: bool) -> Vec<Figures> {
    let side = &service.side;
    let mut variables = Vec::new();
    if service.is_persistent {
        variables.push((map::PERSISTENT, "1"));
    }
    if is_test {
        variables.extend(TEST_SETTINGS);
    }
    let mut servers = Servers::start_with(side, Path::new(CERTS_PROGRAM), is_test, &variables);
    let endpoints = endpoints(side, &servers);
    let load_identity = || EdgeIdentity::load(&servers.client_files()).expect("a certificate");
    let identity = side.has_tls.then(load_identity);

    let figures = runtime().block_on(async {
        if side.is_etcd {
            let store = etcd::Etcd::connect(&endpoints, identity.as_ref()).await;
            // etcd has its state on disk, and writes no copy of it.
            let sizes = Sizes { snapshots: 0, ..sizes };
            run_loads(store, &servers, service.loads(), sizes).await
        } else {
            let store = map::MapClient::new(endpoints, identity);
            run_loads(store, &servers, service.loads(), sizes).await
        }
    });
    servers.assert_running();
    figures
}

async fn run_loads(store: impl Store, servers: &Servers, loads: &[Load], sizes: Sizes) -> Vec<Figures> {
    load::fill(&store, sizes.keys).await;
    let mut figures = Vec::new();
    for load in loads {
        figures.push(load.measure(&store, servers, sizes).await);
    }
    figures
}

/// Prints the median of each figure, and the sum of the failed calls. `runs` is indexed by service, round and load.
fn print_table(services: &[Service], runs: &[Vec<Vec<Figures>>]) {
    println!(
        "\n| load | side | calls a second | p99, ms | longest call, ms | processor time a call at the nodes, µs | \
         at the client, µs | failed calls |\n|---|---|---|---|---|---|---|---|"
    );
    for (position, load) in LOADS.iter().enumerate() {
        for (service, runs) in services.iter().zip(runs) {
            if position >= service.loads().len() {
                continue;
            }
            let rounds = || runs.iter().map(|run| &run[position]);
            let median = |figure: fn(&Figures) -> f64| {
                let mut values: Vec<f64> = rounds().map(figure).collect();
                values.sort_by(f64::total_cmp);
                values[values.len() / 2]
            };
            println!(
                "| {} | {} | {:.0} | {:.1} | {:.0} | {:.1} | {:.1} | {} |",
                load.name,
                service.side.name,
                median(|figures| figures.calls_per_second),
                median(|figures| figures.p99.as_secs_f64() * 1e3),
                median(|figures| figures.longest.as_secs_f64() * 1e3),
                median(|figures| figures.node_seconds_per_call * 1e6),
                median(|figures| figures.client_seconds_per_call * 1e6),
                rounds().map(|figures| figures.failed).sum::<usize>(),
            );
        }
    }
}
