//! What the driver reads of the core to explain it in the log. Nothing here changes the core.

use super::RaftCore;
use super::peer::Progress;
use crate::types::{LogIndex, Micros, NodeId};

/// How a leader sends to a peer: its [`Progress`] without the deadlines, which change with each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sending {
    Probe,
    Replicate,
    Snapshot,
}

/// What a leader knows of another member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tracked {
    pub(crate) node: NodeId,
    /// The time of its last reply in this term.
    pub(crate) answered_at: Option<Micros>,
    /// What is added to timeouts for the round trip to it.
    pub(crate) allowance: Micros,
    pub(crate) sending: Sending,
    pub(crate) match_index: LogIndex,
    pub(crate) next: LogIndex,
}

impl RaftCore {
    /// The other members, as this replica knows them from the last term that it led.
    pub(crate) fn tracked(&self) -> impl Iterator<Item = Tracked> {
        self.others.iter().filter_map(|member| {
            let peer = self.peers.get(&member.node)?;
            Some(Tracked {
                node: member.node,
                // A new leader counts the start of its term as a contact with every member.
                answered_at: peer.state.map(|_| peer.last_contact),
                allowance: self.allowance_for(peer),
                sending: match peer.progress {
                    Progress::Probe { .. } => Sending::Probe,
                    Progress::Replicate => Sending::Replicate,
                    Progress::Snapshot { .. } => Sending::Snapshot,
                },
                match_index: peer.match_index,
                next: peer.next,
            })
        })
    }

    /// The number of this replica's last round of requests for pre-votes or votes.
    pub(crate) fn campaign_round(&self) -> u64 {
        self.campaign.round
    }

    /// The voters that have granted that round.
    pub(crate) fn votes(&self) -> impl Iterator<Item = NodeId> {
        self.campaign.granted.iter().map(|voter| voter.node)
    }

    /// The shortest silence of its leader after which a follower campaigns or votes.
    pub(crate) fn shortest_election_timeout(&self) -> Micros {
        self.settings.election_timeout_min
    }
}
