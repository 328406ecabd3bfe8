//! Commands that are applied exactly once: sessions and their sequence numbers.

pub(super) mod batch;
pub(super) mod batch_calls;
pub(super) mod calls;
mod encoded_round;
mod heard;
#[cfg(test)]
mod interleavings;
pub(super) mod numbered;
pub(super) mod numbers;
pub(super) mod once;
pub(super) mod position;
mod rounds;
pub(super) mod session;

use crate::concurrency as sync;
