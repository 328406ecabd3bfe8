//! Returns freed memory to the system, which glibc's allocator does not do by itself.
//!
//! It gives each thread an arena, and reuses a freed block only within that arena. A state that one thread has loaded
//! and another one has replaced therefore stays resident twice.

#![allow(unsafe_code)]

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
