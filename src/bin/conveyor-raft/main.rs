//! The `conveyor-raft` program: runs a node or a trial cluster, and talks to either.

fn main() -> std::process::ExitCode {
    conveyor_raft::server::program::own_heap();
    conveyor_raft::commands::main()
}
