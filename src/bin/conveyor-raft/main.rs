//! The `conveyor-raft` program: runs a node or a trial cluster, and talks to either.

fn main() -> std::process::ExitCode {
    conveyor_raft::run_program()
}
