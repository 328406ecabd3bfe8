//! Leadership transfer, on request and on a clean shutdown.

use tokio::sync::oneshot;

use super::{Cause, Driver, Now};
use crate::core::{Input, RaftCore};
use crate::error::TransferError;
use crate::network::RaftNetwork;
use crate::node::context::NodeContext;
use crate::node::events::NodeEvent;
use crate::node::inbox::TransferReply;
use crate::types::NodeId;
use crate::wal::Medium;

/// The present leadership transfer, if any.
#[derive(Default)]
pub(super) struct Transfer {
    /// The caller of the present leadership transfer.
    pub(super) caller: Option<TransferReply>,
    /// The callers that wait for the import of their targets before they ask for a transfer.
    pub(super) import_waiters: Vec<(Option<NodeId>, oneshot::Sender<()>)>,
    /// A leadership transfer has begun, requested or not, and the new leader is not known yet.
    pub(super) begun: bool,
}

impl Transfer {
    pub(super) fn fail(&mut self, why: TransferError) {
        if let Some(reply) = self.caller.take() {
            let _ = reply.send(Err(why));
        }
    }

    /// Answers the caller of a transfer once another node leads.
    pub(super) fn complete(&mut self, core: &RaftCore, context: &NodeContext) {
        let successor = core.leader().filter(|leader| *leader != context.me.node);
        if let Some(why) = core.handover_reason().filter(|_| !self.begun) {
            tracing::info!(node = context.me.node, %why, "this leader hands over");
        }
        self.begun |= core.is_transferring();

        let Some(to) = successor else {
            // No leader contacts a removed node, so its callers must not wait for one.
            if self.begun && !core.is_leader() && is_removed(core, context.me.node) {
                self.begun = false;
                self.fail(TransferError::NotLeader);
            }
            return;
        };

        if std::mem::take(&mut self.begun) {
            context.emit(NodeEvent::HandedOver { to });
        }
        if let Some(reply) = self.caller.take() {
            let _ = reply.send(Ok(to));
        }
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn start_transfer(&mut self, now: Now, to: Option<NodeId>, reply: TransferReply) {
        // A failed core would not answer.
        let refused = if self.core.failed() {
            Some(TransferError::Stopped)
        } else {
            self.transfer.caller.is_some().then_some(TransferError::UnderWay)
        };
        if let Some(why) = refused {
            let _ = reply.send(Err(why));
            return;
        }
        self.transfer.caller = Some(reply);
        self.step(now, Input::HandOver { to }, Cause::Other);
    }

    pub(super) fn transfer_failed(&mut self, why: TransferError) {
        self.transfer.begun = false;
        self.context.emit(NodeEvent::HandOverFailed { why });
        self.transfer.fail(why);
    }

    pub(super) fn release_import_waiters(&mut self, now: Now) {
        self.transfer
            .import_waiters
            .retain(|(to, waiter)| !waiter.is_closed() && self.core.target_lacks_snapshot(now.mono, *to));
    }

    /// Transfers leadership first, so that the others need not wait for their election timeouts.
    pub(super) fn stop(&mut self, now: Now) {
        if !self.stopping {
            self.stopping = true;
            // One that is in progress continues.
            if !self.core.is_transferring() {
                self.step(now, Input::HandOver { to: None }, Cause::Other);
            }
        }
    }

    /// Whether a transfer is in progress.
    pub(crate) fn is_transferring(&self) -> bool {
        self.core.is_transferring()
    }
}

fn is_removed(core: &RaftCore, node: NodeId) -> bool {
    let members = core.configuration();
    members.is_some_and(|members| members.member(node).is_none())
}
