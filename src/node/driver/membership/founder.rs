//! A running node that has founded its cluster alone; see [`founding`](crate::node::start::founding).

use crate::core::Input;
use crate::network::RaftNetwork;
use crate::node::driver::{Cause, Driver, Now};
use crate::node::start::founding::{give_way, yields_to_claims};
use crate::wal::Medium;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Fails a lone founder once a peer has shown that its id belongs to another cluster.
    pub(in crate::node::driver) fn check_claims(&mut self, now: Now) {
        let claim = self.context.transport.as_ref().and_then(|transport| transport.take_claim());
        let files = &**self.log.files();
        if let Some(claim) = claim.filter(|_| yields_to_claims(&self.core, files)) {
            let reason = give_way(files, self.context.me.node, claim);
            self.step(now, Input::Fail { reason }, Cause::Other);
        }
    }
}
