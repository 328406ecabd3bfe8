//! Events of the core, requests of callers, and the published status.

use std::sync::{Arc, mpsc};

use super::{Cause, DUE_INTERVAL, Driver, Now, STATUS_INTERVAL};
use crate::core::{ChangeError, Event, Input, RaftRole};
use crate::error::TransferError;
use crate::network::RaftNetwork;
use crate::node::context::NodeContext;
use crate::node::events::NodeEvent;
use crate::node::inbox::Request;
use crate::node::status::PublishedStatus;
use crate::types::{AdviceKind, LogIndex, NodeId};
use crate::wal::Medium;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn event(&mut self, now: Now, event: Event) {
        match event {
            Event::BecameLeader { term } => {
                self.applying.next_due = now.mono + DUE_INTERVAL;
                self.transfer.begun = false;
                // The target of a transfer did not take over.
                self.transfer.fail(TransferError::TimedOut);
                // The former leader does not answer reads any more.
                self.reads.start_over();
                self.context.emit(NodeEvent::BecameLeader { term });
                // Proposals that were kept for a successor must not mix with those of this term.
                self.context.pending.abandon_after(self.core.commit());
            }
            Event::SteppedDown { term, why } => {
                self.context.emit(NodeEvent::SteppedDown { term, why });
                // A successor has the whole log, and commits it in a moment.
                if !self.transfer.begun {
                    self.context.pending.abandon_after(self.core.commit());
                }
                self.proposals.forget_uncommitted();
                self.context.set_lease(None);
                self.reads.start_over();
                // A leader steps down once its own removal is committed: that change has succeeded.
                self.membership.complete_change(&self.core);
                self.membership.fail_change(ChangeError::Unknown);
            }
            Event::ChangeRefused { why } => {
                self.context.emit(NodeEvent::ChangeRefused { why });
                self.membership.fail_change(why);
            }
            Event::HandOverFailed { why } => self.transfer_failed(why),
            Event::Truncated { from } => {
                // Another leader's entries replace these, and may be committed in the same step.
                self.context.pending.abandon_after(from - 1);
                self.context.emit(NodeEvent::Truncated { from });
            }
            Event::Configured { index, configuration } => {
                // The first configuration is announced once it is durable.
                let level = configuration.feature_level;
                if !self.local_facts.blank && level != self.local_facts.needs_level {
                    self.announce_facts();
                }
                self.context.emit(NodeEvent::Configured { index, configuration });
                self.check_own_address();
                self.dial();
            }
            Event::Advice(kind, text) => {
                self.context.advise(kind, text);
                self.context.end_core_advice(Some(kind));
            }
            Event::Diverged { index, own, agreed } => report_divergence(&self.context, index, own, agreed),
            Event::StatesDiffer { index, digests } => {
                self.health.states_differ_at = Some(index);
                report_different_states(&self.context, index, &digests);
            }
            Event::Fatal(text) => self.failed(text),
        }
    }

    /// Takes the replica out of the cluster after a failure. The process continues and reports the reason.
    pub(super) fn fail(&mut self, now: Now, reason: String) {
        if !self.core.failed() {
            self.feed(now, Input::Fail { reason });
        }
    }

    pub(super) fn failed(&mut self, reason: String) {
        self.context.emit(NodeEvent::Failed(reason.clone()));
        self.deferred.clear();
        self.context.forwarded.stop();
        self.context.pending.abandon_after(self.applying.dispatched);
        self.transfer.fail(TransferError::Stopped);
        self.failure = Some(reason);
    }

    pub(super) fn request(&mut self, now: Now, request: Request) {
        match request {
            Request::Shutdown => self.stop(now),
            Request::Snapshot(index) => self.snapshots.want(index),
            Request::DueApplied => self.applying.more_may_be_due = true,
            Request::Query(to, query) => self.query(to, query),
            Request::InUse(reply) => drop(reply.send(self.in_use())),
            #[cfg(feature = "testing")]
            Request::AdvanceTime(total, reply) => _ = reply.send(self.advance_time(now, total)),
            Request::Change { expected, changes, reply } => self.change(now, expected, changes, reply.into()),
            Request::AwaitImport(node, waiter) => self.transfer.import_waiters.push((node, waiter)),
            Request::Finalize(target) => self.finalize_upgrade(now, target),
            Request::Discovered(peers) => self.discovered(peers),
            Request::Abstain { why, still_blank } => self.abstain(now, why, &still_blank),
            Request::Transfer { to, reply } => self.start_transfer(now, to, reply),
            Request::Fail(reason) => {
                match self.context.stopped_at() {
                    Some(index) => self.quarantine(now, index, reason),
                    None => self.fail(now, reason),
                }
                self.step(now, Input::Tick, Cause::Other);
                if self.context.view.is_rebuilding() {
                    self.request_rebuild();
                }
            }
        }
    }

    fn abstain(&mut self, now: Now, why: Option<String>, still_blank: &mpsc::Sender<()>) {
        if !self.core.is_blank() {
            return;
        }

        let _ = still_blank.send(());
        let has_ended = self.core.abstains() && why.is_none();
        self.feed(now, Input::Abstain(why));
        if has_ended {
            self.context.end_core_advice(None);
            self.announce_facts();
        }
    }

    pub(super) fn publish(&mut self, now: Now) {
        self.publish_status(now);
        self.context.refresh_views();
    }

    fn publish_peers(&self, now: Now, published: &mut PublishedStatus) {
        published.support.update(&self.core, now.mono);
        let nodes = published.support.members.iter().map(|(node, _)| *node);
        let peers = nodes.filter_map(|node| Some((node, self.core.peer(node)?)));
        published.peers.clear();
        published.peers.extend(peers);
        published.awaited = self.membership.awaited(&self.core);
    }

    fn publish_status(&mut self, now: Now) {
        self.publish_lease();
        let mut published = self.context.published();
        if (published.term, published.leader) != (self.core.term(), self.core.leader()) {
            self.context.leader_changed.notify_waiters();
            if let Some(leader) = self.core.leader() {
                self.network.set_leader(leader);
                self.readiness.note_leader(self.core.term(), &mut published.standing);
            }
        }

        published.genesis = self.core.genesis();
        published.role = self.core.role();
        published.term = self.core.term();
        published.leader = self.core.leader();
        published.last = self.core.last();
        published.durable = self.core.durable();
        let configuration = self.core.configuration();
        let same = match (&published.configuration, configuration) {
            (Some(old), Some(new)) => Arc::ptr_eq(old, new),
            (None, None) => true,
            _ => false,
        };
        if !same {
            published.configuration = configuration.cloned();
            published.configured = self.core.configured_at();
        }

        published.commit = self.core.commit();
        let committed = self.core.committed_configuration();
        if published.committed.as_ref().map(|(index, _)| *index) != committed.map(|(index, _)| *index) {
            published.committed = committed.cloned();
        }

        // The rest is published at intervals, but at once after a change of members, a failure or a shutdown.
        let ended = published.failure != self.failure || published.stopping != self.stopping;
        if now.mono >= self.next_status || !same || ended {
            self.next_status = now.mono + STATUS_INTERVAL;
            published.syncs = self.log.counters().syncs;
            published.log_start = self.core.log_start();
            published.repairing = self.core.is_repairing();
            published.stopped_at = self.core.quarantined().filter(|_| !self.core.failed());
            published.snapshot = self.snapshots.newest();
            published.reach = self.log.reach();
            published.snapshots = self.snapshots.counters();
            published.stopping = self.stopping;
            published.disk_full = self.log.refuses_entries();
            published.disk_stalls = self.health.disk.stalls();
            published.failure.clone_from(&self.failure);
            self.publish_peers(now, &mut published);

            let indexes = (self.core.commit(), self.core.applied());
            let node = &self.context.metrics;
            node.show(&published, &self.context.options.budgets, indexes);
            node.show_log(&self.log, now.mono);
            if let Some(room) = self.log.disk_room() {
                self.metrics.show_disk(room);
            }

            let proposals = &mut self.proposals;
            let queued = std::mem::take(&mut proposals.most_queued);
            node.proposals_queued.set(queued as f64);
            node.uncommitted_bytes.set(proposals.uncommitted_bytes as f64);
            node.snapshot_bytes.set(self.snapshots.newest_bytes() as f64);

            let leads = published.role == RaftRole::Leader;
            let stalled_for = |node| self.health.progress.follower_stalled_for(node);
            self.metrics.peers.show(leads, &published.peers, now.mono, stalled_for);
            let skew_us = if leads { self.log_time.skew(now) } else { 0 };
            node.log_time_skew.set(skew_us as f64 / 1e6);
            node.failed.set(f64::from(published.failure.is_some()));
        }
    }
}

fn report_divergence(context: &NodeContext, index: LogIndex, own: u128, agreed: u128) {
    context.metrics.digest_mismatches.increment(1);
    let own = format!("{own:032x}");
    let agreed = format!("{agreed:032x}");
    let node = context.me.node;
    tracing::error!(node, index, own, agreed, "state digest differs from the quorum's");
}

/// No automatic repair would be safe: an operator has to find out which state is right.
fn report_different_states(context: &NodeContext, index: LogIndex, digests: &[(NodeId, u128)]) {
    context.metrics.digest_mismatches.increment(1);
    let all: Vec<_> = digests.iter().map(|(node, digest)| format!("node {node} has {digest:032x}")).collect();
    let text = format!(
        "the states of the members differ at index {index} and no majority agrees ({}): start any voter that is down, \
         and run the same program on all. Only if they still differ then, find out which is right and `replace` the \
         wrong one",
        all.join(", ")
    );
    tracing::error!(node = context.me.node, "{text}");
    context.advise(AdviceKind::StatesDiffer, text);
}
