#![no_main]

#[path = "../../tests/common/heap.rs"]
mod heap;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    if let Err(why) = conveyor_raft::state_machine::fuzz::request(bytes, heap::allocated) {
        panic!("{why}");
    }
});
