//! Starting a node: its builder, the state in its directory, and its threads.

pub(crate) mod abstention;
pub(crate) mod builder;
pub(crate) mod foreign_files;
pub(crate) mod founding;
#[cfg(feature = "testing")]
mod in_memory;
pub(crate) mod launch;
pub(crate) mod lines;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod one_thread;
pub(crate) mod restore;
pub(super) mod restore_error;
pub(super) mod threads;
mod trimming;
pub(crate) mod volume;
