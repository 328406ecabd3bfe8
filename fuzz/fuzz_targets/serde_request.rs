#![no_main]

#[path = "../../tests/serve/request_memory/fuzz.rs"]
mod fuzz;
#[path = "../../tests/common/heap.rs"]
mod heap;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    if let Err(why) = fuzz::request(bytes, heap::allocated) {
        panic!("{why}");
    }
});
