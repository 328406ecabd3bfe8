//! Returns freed memory to the system, which glibc's allocator does not do by itself.
//!
//! The allocator gives each thread an arena, and reuses a freed block only within that arena. A state that one thread
//! has loaded and another one has replaced therefore stays resident twice.

#![allow(unsafe_code)]

use std::sync::atomic::{AtomicBool, Ordering};

/// A state is large if it is encoded in at least this many bytes.
const LARGE_STATE: u64 = 16 << 20;
/// A large state must also be one part in this many of the heap. Two copies in memory can take 20 times their encoding.
const STATE_DIVISOR: u64 = 32;

static IS_OWN: AtomicBool = AtomicBool::new(false);

/// Declares that the process exists for its node, which then trims with any state.
#[cfg(feature = "server")]
pub(crate) fn own_heap() {
    IS_OWN.store(true, Ordering::Relaxed);
}

/// Whether a node may trim for a state that is encoded in `state_bytes`. A trim covers the whole heap, so a host has to
/// bear it only if much of that heap is the node's.
pub(crate) fn may_trim(state_bytes: u64) -> bool {
    IS_OWN.load(Ordering::Relaxed) || is_large(state_bytes, resident_bytes)
}

fn is_large(state_bytes: u64, resident: impl FnOnce() -> Option<u64>) -> bool {
    state_bytes >= LARGE_STATE && state_bytes >= resident().unwrap_or(0) / STATE_DIVISOR
}

/// Whether [`trim`] does anything on this system.
pub(crate) const CAN_TRIM: bool = cfg!(all(target_os = "linux", target_env = "gnu"));

/// Returns all whole pages of free blocks. Other threads may wait for their arenas meanwhile, and the caller waits for
/// all arenas, so neither the driver nor the applier may call this.
pub(crate) fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: this is the signature of malloc_trim(3), which is thread-safe and accepts any argument.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}

/// The resident bytes of this process without mapped files, if the system tells.
pub(crate) fn resident_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = text.split_whitespace().skip(1).map(str::parse::<u64>);
    let resident = pages.next()?.ok()?;
    let shared = pages.next()?.ok()?;
    Some(resident.saturating_sub(shared) * rustix::param::page_size() as u64)
}

#[cfg(test)]
#[test]
fn a_state_is_large_by_itself_and_beside_the_heap_of_its_host() {
    let large = |state: u64, heap: u64| is_large(state << 20, || Some(heap << 20));
    assert!(large(16, 512) && large(100, 2048));
    assert!(!large(15, 20) && !large(20, 2048));
}
