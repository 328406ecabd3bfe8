//! The members for which snapshots and entries are kept.

use crate::core::{PeerProgress, RaftCore};
use crate::types::{Micros, NodeId, Timeouts};

/// Election timeouts after which a silent peer does not delay compaction any more.
const SILENT_TIMEOUTS: Timeouts = Timeouts(10);

/// The other members.
pub(super) fn peers(core: &RaftCore) -> impl Iterator<Item = (NodeId, PeerProgress)> {
    let members = core.configuration().into_iter();
    let nodes = members.flat_map(|configuration| configuration.members()).map(|member| member.replica.node);
    nodes.filter_map(|node| Some((node, core.peer(node)?)))
}

pub(super) fn live_peers(core: &RaftCore, now: Micros) -> impl Iterator<Item = (NodeId, PeerProgress)> {
    let timeout = SILENT_TIMEOUTS * core.stall_limit();
    peers(core).filter(move |(_, peer)| peer.last_contact + timeout > now)
}
