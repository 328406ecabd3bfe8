//! The peers that need an export of the leader's store, and whether they can take one.
//!
//! An export holds a view, which keeps a store from reusing space, or it holds a file. So it is kept only while a
//! transfer advances.

use std::collections::BTreeMap;

use super::peers::live_peers;
use crate::core::RaftCore;
use crate::network::Forward;
use crate::network::{LinkQualities, LinkQuality};
use crate::node::health::RepeatedQuery;
use crate::snapshot::CopyAttempts;
use crate::types::{Micros, NodeId, Timeouts};
use crate::wire::query::EXPORT_QUERY;

/// The time without progress after which a peer is asked whether it lacks room. A healthy transfer causes no queries.
const QUERY_DELAY: Micros = 500_000;
/// The time for which an answer holds, so that lost queries cannot keep a peer waiting.
const ANSWER_LIFETIME: Micros = 10_000_000;
/// The time without a new chunk after which a transfer stands still. A chunk needs less even at 40 kbit/s.
const STANDSTILL_TIME: Micros = 60_000_000;
/// The time until a standstill is at least this many election timeouts, which is the core's longest wait for an answer.
const STANDSTILL_TIMEOUTS: Timeouts = Timeouts(64);
/// A peer answers nothing while it verifies the whole file. It gets the time for that at this rate, in bytes a second.
const SLOWEST_VERIFY_RATE: u64 = 2 << 20;

/// A live peer that is empty, or whose next entry the log no longer has.
#[derive(Default)]
pub(super) struct Recipient {
    /// The most bytes of the current export that it has acknowledged. A transfer that starts over does not lower this.
    pub(super) received: u64,
    /// When `received` last rose, or the peer could first have raised it.
    advanced_at: Micros,
    /// Why it has no room for an export, and when it last said so.
    pub(super) refusal: Option<(String, Micros)>,
    query: RepeatedQuery,
    /// Counts its transfers that stood still. A peer that reconnects starts afresh.
    standstills: CopyAttempts,
}

impl Recipient {
    pub(super) fn is_ready(&self, now: Micros) -> bool {
        self.refusal.is_none() && self.standstills.is_due(now, None)
    }
}

/// The recipients of a leader. A follower has none.
#[derive(Default)]
pub(super) struct Recipients(BTreeMap<NodeId, Recipient>);

impl Recipients {
    /// Follows the core's peers and reads their answers. Returns the queries to send.
    pub(super) fn update(&mut self, core: &RaftCore, now: Micros) -> Vec<(NodeId, Forward)> {
        let mut before = std::mem::take(&mut self.0);
        let mut queries = Vec::new();
        for (node, peer) in live_peers(core, now) {
            if !peer.connected || !core.needs_snapshot(node) {
                continue;
            }

            let mut recipient =
                before.remove(&node).unwrap_or_else(|| Recipient { advanced_at: now, ..Recipient::default() });
            if !recipient.is_ready(now) {
                recipient.received = 0;
                recipient.advanced_at = now;
            }

            if let Some(answer) = recipient.query.take_response() {
                let why = String::from_utf8_lossy(&answer).into_owned();
                if recipient.refusal.is_none() && !why.is_empty() {
                    tracing::warn!(node = core.me().node, follower = node, why, "a follower has no room for an export");
                }
                recipient.refusal = (!why.is_empty()).then_some((why, now));
            }
            recipient.refusal.take_if(|(_, at)| now > *at + ANSWER_LIFETIME);

            if recipient.refusal.is_some() || now >= recipient.advanced_at + QUERY_DELAY {
                let query = recipient.query.due(now, EXPORT_QUERY);
                queries.extend(query.map(|query| (node, query)));
            }
            self.0.insert(node, recipient);
        }
        queries
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&NodeId, &Recipient)> {
        self.0.iter()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn any_ready(&self, now: Micros) -> bool {
        self.0.values().any(|recipient| recipient.is_ready(now))
    }

    /// A new export can be sent from now on.
    pub(super) fn start_over(&mut self, now: Micros) {
        for recipient in self.0.values_mut() {
            recipient.received = 0;
            recipient.advanced_at = now;
        }
    }

    pub(super) fn note_received(&mut self, now: Micros, node: NodeId, bytes: u64) {
        if let Some(recipient) = self.0.get_mut(&node)
            && bytes > recipient.received
        {
            recipient.received = bytes;
            recipient.advanced_at = now;
        }
    }

    /// Makes the recipients wait if none of them advances. They are judged together, since one may wait for its turn.
    pub(super) fn postpone_if_still(
        &mut self,
        core: &RaftCore,
        now: Micros,
        size: u64,
        chunk: u32,
        links: &LinkQualities,
    ) {
        let limit = STANDSTILL_TIME.max(STANDSTILL_TIMEOUTS * core.stall_limit());
        let advances = |recipient: &Recipient| {
            // The last chunk is answered only when the file has been verified.
            let verifies = size.saturating_sub(recipient.received) <= chunk.into();
            let seconds = if verifies { size / SLOWEST_VERIFY_RATE } else { 0 };
            recipient.is_ready(now) && now <= recipient.advanced_at + limit + seconds * 1_000_000
        };
        if self.0.values().any(advances) {
            return;
        }

        for (&follower, recipient) in &mut self.0 {
            if recipient.is_ready(now) {
                let again_in_s = recipient.standstills.fail(now, None) / 1_000_000;
                let link = links.of(follower);
                tracing::warn!(
                    node = core.me().node,
                    follower,
                    again_in_s,
                    peer = follower,
                    rtt_ms = link.map(LinkQuality::rtt_ms),
                    lost_percent = link.map(|link| link.lost_percent),
                    "the transfer of an export stands still and is given up"
                );
            }
        }
    }
}
