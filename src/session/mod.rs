//! The caller's side of "exactly once", which a node's handle, the Rust client and the simulator share.
//!
//! A [`Round`] has commands with consecutive numbers of one session, and a single command is a round of one. It decides
//! what to send again and when, what is known of each command, and whether the rest can go on in another session. A
//! [`Batch`] is a series of rounds. Neither has a clock or sends anything: their users make the attempts, and report
//! each reply as a response or a [`Failure`]. The [`pool`] lends the sessions.
//!
//! One rule makes the reports true: **a refusal says nothing about an earlier attempt.** [`Failed`] keeps it.
//!
//! Each attempt begins at the first open command, and travels in a stream that appends nothing after a failure. So
//! however the attempts mix in the log, no command is applied before its predecessor. The next user of a pooled session
//! raises the floor above every number that was sent, which leaves no gap either.

pub(crate) mod batch;
mod failure;
pub(crate) mod pool;
mod round;
pub(crate) mod round_size;
#[cfg(test)]
mod tests;

pub(crate) use batch::Batch;
#[cfg_attr(not(feature = "client"), allow(unused_imports))]
pub(crate) use failure::{AttemptError, Cure, Failed, Failure};
#[cfg_attr(not(feature = "client"), allow(unused_imports))]
pub(crate) use round::{OnRefusal, Round, Step, Timeout};
