//! The calls of `ProposeStream`.

use std::time::Duration;

use tonic::Status;

use super::audit;
use super::propose::{CommandError, allow, in_session};
use super::propose_codec::{Item, write_outcome, write_result};
use crate::grpc::Caller;
use crate::grpc::deadline;
use crate::grpc::server::audit::{Audit, Origin};
use crate::grpc::server::call_stream::{Calls, InFlight, Outbox};
use crate::grpc::server::proposals::{Proposal, Proposals};
use crate::grpc::status::invalid;
use crate::node::proposal::proposer::Proposer;
use crate::node::{ProposeOptions, RaftNode};
use crate::proto::ProposeOutcome;

/// One stream of the router's commands.
pub(super) struct ProposalStream {
    node: RaftNode,
    caller: Caller,
    origin: Origin,
    proposals: Proposals<Call>,
}

struct Call {
    /// Chosen by the caller.
    id: u64,
    audit: Option<Box<Audit>>,
}

impl ProposalStream {
    pub(super) fn new(node: RaftNode, caller: Caller, origin: Origin, proposer: Proposer) -> Self {
        Self { proposals: Proposals::new(node.untyped(), proposer), node, caller, origin }
    }

    async fn submit(&mut self, item: Item<'_>) -> Result<(), CommandError> {
        let session = in_session(item.session)?;
        let command = item.command?;
        allow(self.caller.role(), command.needs_operator(), || command.audit(&self.origin))?;
        command.check_names(&self.node).await?;
        let call = Call { id: item.id, audit: command.audit(&self.origin) };
        let proposal = Proposal {
            encoded: command.encode(session),
            session,
            unordered: item.unordered,
            options: ProposeOptions { deadline: Some(item_timeout(item.timeout_ms)), forward: item.forward },
            awaits_local_apply: command.awaits_local_apply(),
            bytes: item.bytes,
        };
        self.proposals.submit(call, proposal).await;
        Ok(())
    }
}

impl Calls for ProposalStream {
    /// The audit log needs the outcomes, even if the caller does not.
    const ACTS_AS_UNARY: bool = false;

    async fn start(&mut self, items: &[&[u8]], outbox: &mut Outbox) -> Result<(), Status> {
        let mut decoded = Vec::with_capacity(items.len());
        for item in items {
            decoded.push(Item::decode(item).map_err(|error| invalid("message", error.to_string()))?);
        }
        for item in decoded {
            let Item { id, unordered, .. } = item;
            if let Err(error) = self.submit(item).await {
                self.proposals.note_refusal(unordered);
                let outcome = Some(error.item(0));
                outbox.push(|fields| write_outcome(fields, id, ProposeOutcome { outcome }));
            }
        }
        Ok(())
    }

    async fn finish(&mut self, outbox: &mut Outbox) {
        let node = &self.node;
        let finished = self.proposals.finish(|call, outcome| {
            let result = audit::settled(call.audit, outcome);
            outbox.push(|fields| write_result(fields, node, call.id, result));
        });
        finished.await;
    }

    fn in_flight(&self) -> InFlight {
        self.proposals.in_flight()
    }

    fn caller(&self) -> Option<&Caller> {
        Some(&self.caller)
    }
}

fn item_timeout(timeout_ms: u32) -> Duration {
    match timeout_ms {
        0 => deadline::DEFAULT,
        asked => Duration::from_millis(asked.into()).min(deadline::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_waits_5_s_unless_it_says_otherwise_and_60_s_at_most() {
        assert_eq!(item_timeout(0), Duration::from_secs(5));
        assert_eq!(item_timeout(20), Duration::from_millis(20));
        assert_eq!(item_timeout(u32::MAX), Duration::from_secs(60));
    }
}
