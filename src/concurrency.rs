//! Synchronization primitives. Modules whose interleavings are model-checked import them from here, so that their
//! models can compile the same file with loom's primitives ([`modelled`]).

pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
pub(crate) use std::sync::{Condvar, Mutex, MutexGuard, PoisonError, TryLockError};
pub(crate) use std::thread;

pub(crate) use tokio::sync::Notify;

/// Locks even after a panic elsewhere, for data that is consistent at every step.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub(crate) mod modelled;
