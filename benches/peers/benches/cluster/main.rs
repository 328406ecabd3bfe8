//! Clusters of conveyor-raft beside those of other libraries. `benches/peers/run` lists the parts. Each prints the
//! figures of a page in `docs/internals/benchmarks`.

#[path = "../../../links/cases.rs"]
mod cases;
#[path = "../../../links/clients.rs"]
mod clients;
#[path = "../../../links/cluster.rs"]
mod cluster;
#[path = "../../../links/commands.rs"]
mod commands;
#[path = "../../../links/counter.rs"]
mod counter;
#[path = "../../../cluster/map.rs"]
mod map;
#[path = "../../../common/medium.rs"]
mod medium;
#[path = "../../../common/ports.rs"]
mod ports;
#[path = "../../../../src/types/random.rs"]
mod random;
#[path = "../../../links/threads.rs"]
mod threads;

mod calls;
mod compare;
mod compression;
mod flood;
mod forwarder;
mod map_row;
mod namespace;
mod network;
mod openraft_cluster;
mod openraft_durable;
mod openraft_grpc;
mod openraft_machine;
mod openraft_network;
mod openraft_serve;
mod openraft_store;
mod openraft_synced;
mod openraft_tcp;
mod postcard_io;
mod sides;
mod tls;

use std::sync::atomic::Ordering;

use tokio::runtime::Builder;

/// Workers of its servers' runtime in openraft's own minimal benchmark.
const OPENRAFT_WORKERS: usize = 16;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let numbers: Vec<usize> = args.iter().filter_map(|arg| arg.parse().ok()).collect();
    let setting = |name, usual: usize| std::env::var(name).map_or(usual, |text| text.parse().expect("a number"));
    let workers = setting("PEERS_WORKERS", OPENRAFT_WORKERS);
    // openraft's counter answers with `None`, which is never encoded. So ours encodes its count without padding.
    counter::RESPONSE_BYTES.store(setting("PEERS_RESPONSE_BYTES", size_of::<u64>()), Ordering::Relaxed);

    let [servers, clients] = [workers, 2].map(|count| {
        let runtime = Builder::new_multi_thread().worker_threads(count).enable_all().build();
        runtime.expect("a runtime")
    });
    let [_, disk] = medium::media();
    disk.print_floor();
    let folder = &disk.folder();
    match args.first().map(String::as_str) {
        Some("map") => clients.block_on(map_row::measure(&servers, folder, &numbers)),
        Some("network") => clients.block_on(compare::network(&servers, folder, &numbers)),
        Some("jumbo") => clients.block_on(compare::jumbo(&servers, folder, &numbers)),
        Some("clients") => clients.block_on(compare::few_clients(&servers, folder, &numbers)),
        Some("batches") => clients.block_on(compare::batches(&servers, folder, &numbers)),
        Some("flood") => clients.block_on(flood::measure(&servers, folder, &numbers)),
        Some("compression") => clients.block_on(compression::measure(folder)),
        Some("loopback") => clients.block_on(compare::loopback(&servers, folder)),
        _ => {
            eprintln!("name a part: map, network, jumbo, clients, batches, flood, compression or loopback");
            std::process::exit(2);
        }
    }
}
