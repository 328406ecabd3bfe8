//! Traits that this release added demand no more than they did. `examples/disk.rs` implements `DiskStateMachine`.

use conveyor_raft::state_machine::RecordEncoder;

#[derive(Debug)]
struct Own;

impl RecordEncoder for Own {
    fn encode(&self, _: u32, _: &[u8], _: &mut String, _: &mut Vec<u8>) {}
}
