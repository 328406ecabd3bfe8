//! Leadership transfer, on request and on a clean shutdown.

use super::{Cause, Driver, Now};
use crate::core::Input;
use crate::error::TransferError;
use crate::network::RaftNetwork;
use crate::node::events::NodeEvent;
use crate::node::inbox::TransferReply;
use crate::types::NodeId;
use crate::wal::Medium;

/// The present leadership transfer, if any.
#[derive(Default)]
pub(super) struct Transfer {
    /// The caller of the present leadership transfer.
    pub(super) caller: Option<TransferReply>,
    /// A leadership transfer has begun, requested or not, and the new leader is not known yet.
    pub(super) begun: bool,
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn start_transfer(&mut self, now: Now, to: Option<NodeId>, reply: TransferReply) {
        // A failed core would not answer.
        let refused = if self.core.failed() {
            Some(TransferError::Stopped)
        } else {
            self.transfer
                .caller
                .is_some()
                .then_some(TransferError::UnderWay)
        };
        if let Some(why) = refused {
            let _ = reply.send(Err(why));
            return;
        }
        self.transfer.caller = Some(reply);
        self.step(now, Input::HandOver { to }, Cause::Other);
    }

    pub(super) fn fail_transfer(&mut self, why: TransferError) {
        if let Some(reply) = self.transfer.caller.take() {
            let _ = reply.send(Err(why));
        }
    }

    /// Answers the caller of a transfer once another node leads.
    pub(super) fn complete_transfer(&mut self) {
        let successor = self
            .core
            .leader()
            .filter(|leader| *leader != self.shared.me.node);
        self.transfer.begun |= self.core.is_transferring();
        let Some(to) = successor else {
            // No leader contacts a removed node, so its callers must not wait for one.
            if self.transfer.begun && !self.core.is_leader() && self.is_removed() {
                self.transfer.begun = false;
                self.fail_transfer(TransferError::NotLeader);
            }
            return;
        };
        if std::mem::take(&mut self.transfer.begun) {
            self.emit(NodeEvent::HandedOver { to });
        }
        if let Some(reply) = self.transfer.caller.take() {
            let _ = reply.send(Ok(to));
        }
    }

    fn is_removed(&self) -> bool {
        let members = self.core.configuration();
        members.is_some_and(|members| members.member(self.shared.me.node).is_none())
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
