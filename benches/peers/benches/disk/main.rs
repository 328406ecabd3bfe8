//! The crate's bench `disk` on openraft: the same store, load, processes and variables, with `raft-log` as the log and
//! plain TCP between the nodes.

#[path = "../../../common/mod.rs"]
mod common;
#[path = "../../../../examples/disk.rs"]
#[allow(dead_code, reason = "its `main`")]
mod example;
#[path = "../../../disk/orders.rs"]
#[allow(dead_code, reason = "plain TCP needs no certificates")]
mod orders;
#[path = "../../../disk/run.rs"]
mod run;

#[path = "../cluster/openraft_serve.rs"]
mod openraft_serve;
#[path = "../cluster/openraft_store.rs"]
#[allow(dead_code, reason = "only its types are used")]
mod openraft_store;
#[path = "../cluster/openraft_tcp.rs"]
mod openraft_tcp;

mod log;
mod machine;
mod node;
mod snapshot;
mod store;

fn main() {
    run::main::<node::Node>();
}
