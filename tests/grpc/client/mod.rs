//! The Rust client.

pub(super) mod basics;
pub(super) mod calls;
pub(super) mod certainty;
mod connections;
pub(super) mod hedges;
#[cfg(feature = "testing")]
pub(super) mod histories;
pub(super) mod load;
pub(super) mod members;
mod query_errors;
pub(super) mod replies;
pub(super) mod retries;
pub(super) mod silence;
pub(super) mod watches;
