//! A state larger than memory: the map of `examples/disk.rs` on three processes. It is loaded; then, under writes and
//! linearizable reads of random keys, a follower is killed and restarted, and a fourth member joins by a snapshot.
//!
//! `cargo bench --bench disk -- MIB` sets the size of the state (256). `benches/peers/run disk MIB` runs the same on
//! openraft.
//!
//! * `CONVEYOR_DISK_MEMORY`: MiB of memory for each node, page cache included. It needs the right to make memory cgroups
//!   below this process's own, or below the directory `CONVEYOR_DISK_CGROUP`.
//! * `CONVEYOR_DISK_RATE`: writes, and as many reads, a second of the steady load (500).
//! * `CONVEYOR_BENCH_DISK`: the folder for the data; `CONVEYOR_DISK_NEW_MEMBER`: another for the fourth member.

#[path = "../common/mod.rs"]
mod common;
#[path = "../../examples/disk.rs"]
#[allow(dead_code, reason = "its `main`")]
mod example;
mod node;
mod orders;
mod run;

fn main() {
    run::main::<node::Node>();
}
