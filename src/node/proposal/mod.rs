//! A proposal between its caller and its answer: its bytes, its order, and where it waits.

pub(crate) mod command_run;
pub(crate) mod envelope;
pub(super) mod forwarded;
pub(super) mod forwarded_change;
pub(crate) mod open_runs;
pub(crate) mod ordering;
pub(crate) mod outcomes;
pub(crate) mod peer_reply;
pub(crate) mod pending;
pub(crate) mod pipeline_reply;
pub(crate) mod proposer;
pub(crate) mod short_bytes;
pub(crate) mod system_entry;
pub(crate) mod trace;

use crate::concurrency as sync;

use crate::error::ProposeError;

/// The answer if a node goes down without giving one.
pub(crate) const UNANSWERED: ProposeError = ProposeError::Unknown { index: 0, term: 0 };
