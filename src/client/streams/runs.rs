//! What a link knows about how its node takes the commands of batches.
//!
//! They travel as single items until the node has said that it takes runs, which one of 0.2.0 does not.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use super::machine::{LIFETIME, Lane};
use crate::client::connections::call_limit::CallLimit;
use crate::concurrency::lock;
use crate::grpc::RUN_STREAM;

/// A run with no more commands than these costs less than a stream, however slow the state machine is.
const SHORT_RUN: usize = 32;

#[derive(Debug)]
pub(in crate::client) struct Runs {
    pub(in crate::client) lane: Arc<Lane>,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    is_offered: bool,
    /// Behind a balancer or a proxy, one stream may offer what the next one refuses.
    paused_until: Option<Instant>,
    /// The last longer run has taken a small part of its time.
    is_quick: bool,
}

impl Runs {
    /// Call it on the runtime that serves the link's connection.
    pub(in crate::client) fn new(call_limit: &Arc<CallLimit>) -> Arc<Self> {
        Arc::new(Self { lane: Lane::new(RUN_STREAM, call_limit), known: Mutex::default() })
    }

    pub(in crate::client) fn are_offered(&self) -> bool {
        lock(&self.known).is_offered
    }

    /// Whether a run of this many commands may share a stream. The runs of a stream start one after the other, so at a
    /// slow state machine the later ones would make no progress within their deadlines.
    pub(in crate::client) fn may_share(&self, count: usize) -> bool {
        count <= SHORT_RUN || lock(&self.known).is_quick
    }

    pub(in crate::client) fn note_offer(&self) {
        let mut known = lock(&self.known);
        known.is_offered = known.paused_until.is_none_or(|end| Instant::now() >= end);
    }

    /// A stream of runs was refused.
    pub(in crate::client) fn note_refusal(&self) {
        *lock(&self.known) = Known { paused_until: Some(Instant::now() + LIFETIME), ..Known::default() };
    }

    /// An attempt at `count` commands has ended. It was made at `began`, and had time `until` then.
    pub(in crate::client) fn note_time(&self, count: usize, began: Instant, until: Instant) {
        let is_quick = began.elapsed() < (until - began) / 16;
        if count > SHORT_RUN || !is_quick {
            lock(&self.known).is_quick = is_quick;
        }
    }
}
