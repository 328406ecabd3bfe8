//! Which proposals go to any node, which forwards them unless it leads.

use crate::node::proposal::pending::PendingProposal;
use crate::types::NodeId;
use crate::types::random::Random;

/// What a node that does not lead does with a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The node refuses the proposal.
    Direct,
    /// The node forwards the proposal, and answers once it has applied it too, as for `propose_once`.
    Forward,
    /// The node forwards the proposal, and passes the leader's response on at once, as the client edge may.
    Relay,
}

impl Route {
    pub(super) fn forwards(self) -> bool {
        self != Self::Direct
    }

    pub(super) fn set_on(self, proposal: &mut PendingProposal) {
        proposal.forward = self.forwards();
        proposal.awaits_local_apply = self != Self::Relay;
    }

    /// Whether the state of a node must have a command that it reports as applied.
    pub(super) fn reads_own_write(self, has_response: bool) -> bool {
        self == Self::Direct || self == Self::Forward && has_response
    }
}

/// Draws routes from a stream of its own, so that a run without forwarding does not depend on them.
pub(crate) struct Routes(Random);

impl Routes {
    pub(super) fn new(seed: u64) -> Self {
        Self(Random::named(seed, "routes", 0))
    }

    /// Sends `per_mille` of the proposals to any of the `nodes`, and the others directly to the `chosen` one.
    pub(crate) fn draw(&mut self, per_mille: u64, nodes: u64, chosen: NodeId) -> (NodeId, Route) {
        if !self.0.chance(per_mille) {
            return (chosen, Route::Direct);
        }
        let relays = self.0.chance(200);
        let route = if relays { Route::Relay } else { Route::Forward };
        (1 + self.0.below(nodes), route)
    }
}
