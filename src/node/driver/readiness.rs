//! When the state has caught up: a new leader's with earlier terms, and that of a node that starts or returns with the
//! leader's commit index. After a crash, that also confirms that the state has all that the node answered before.
//! A node that begins with an empty log needs the same confirmation, unless it takes part in founding its cluster.

use std::sync::atomic::Ordering;

use super::{Cause, Driver, Now};
use crate::core::{Input, RaftCore};
use crate::network::RaftNetwork;
use crate::node::events::NodeEvent;
use crate::node::status::Standing;
use crate::types::{LogIndex, Micros, Term};
use crate::wal::Medium;

/// Tracks whether the state has caught up after an election, a start or a return.
#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// The term that was announced as [`NodeEvent::Leading`], while it lasts.
    leading: Option<Term>,
    /// The first read that was requested to confirm the state. Answers to earlier ones may be of another process.
    first_read: Option<u64>,
    next_read: Micros,
    /// The state is confirmed once this entry is applied.
    confirmed_at: Option<LogIndex>,
    /// The state has reached a commit index that a leader had after this start or return.
    caught_up: bool,
    /// The last term in which a leader was known.
    led_term: Term,
    /// The node began with an empty log, and has no configuration yet.
    pub(super) is_still_empty: bool,
}

impl Readiness {
    pub(super) fn new(began_empty: bool) -> Self {
        Self { is_still_empty: began_empty, ..Self::default() }
    }

    /// The cluster may have gone on without this node, which has to catch up as it does after a start.
    pub(super) fn start_over(&mut self, standing: &mut Standing) {
        self.first_read = None;
        self.confirmed_at = None;
        self.caught_up = false;
        standing.caught_up = false;
        standing.log_is_current = false;
    }

    /// A leader has become known. If the node had lost it in the same term, there was no election to hold up commits.
    pub(super) fn note_leader(&mut self, term: Term, standing: &mut Standing) {
        if std::mem::replace(&mut self.led_term, term) == term {
            self.start_over(standing);
        }
    }

    /// All answers before the crash came from committed entries, which a linearizable read reflects.
    pub(super) fn read_ready(&mut self, id: u64, index: LogIndex) {
        if self.first_read.take_if(|first| *first <= id).is_some() {
            self.confirmed_at = Some(index);
        }
    }

    /// Whether the applier's progress has to be announced.
    pub(super) fn is_catching_up(&self, core: &RaftCore) -> bool {
        self.confirmed_at.is_some() || core.is_leader() && self.leading.is_none()
    }

    fn note_caught_up(&mut self, standing: &mut Standing) {
        self.caught_up = true;
        standing.caught_up = true;
        standing.log_is_current = true;
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Asks the leader for the index that confirms the state, until that is known.
    pub(super) fn request_confirmation(&mut self, now: Now) {
        let readiness = &mut self.readiness;
        if readiness.caught_up && self.context.confirmed.load(Ordering::Relaxed)
            || readiness.confirmed_at.is_some()
            || now.mono < readiness.next_read
            || self.core.leader().is_none()
        {
            return;
        }
        let id = self.reads.next_attempt();
        readiness.first_read.get_or_insert(id);
        readiness.next_read = now.mono + 2 * self.core.heartbeat_interval();
        self.step(now, Input::Read { id }, Cause::Other);
    }

    pub(super) fn publish_readiness(&mut self) {
        if self.readiness.is_still_empty && !self.core.is_blank() {
            self.readiness.is_still_empty = false;
            // No leader is elected before this node has stored entry 1, so the empty state is the cluster's.
            if self.core.bootstrap_is_incomplete() {
                self.context.confirmed.store(true, Ordering::Release);
            }
            self.context.may_found.send_replace(false);
        }

        let applied = self.context.applied_index();
        let confirmed_at = &mut self.readiness.confirmed_at;
        if confirmed_at.is_some_and(|index| index <= self.core.commit()) {
            self.context.published().standing.log_is_current = true;
        }
        if confirmed_at.take_if(|index| *index <= applied).is_some() {
            // A reader that sees this must also see the applied index that it rests on.
            self.context.confirmed.store(true, Ordering::Release);
            self.readiness.note_caught_up(&mut self.context.published().standing);
        }

        let term = Some(self.core.term());
        let leads = self.core.is_leader() && self.failure.is_none() && !self.stopping;
        let caught_up = || self.readiness.leading == term || self.core.term_at(applied) == term;
        let leading = term.filter(|_| leads && caught_up());
        if leading != self.readiness.leading {
            if leading.is_some() {
                self.readiness.note_caught_up(&mut self.context.published().standing);
            }
            self.readiness.leading = leading;
            self.context.leading.send_replace(leading);
            if let Some(term) = leading {
                self.context.emit(NodeEvent::Leading { term });
            }
        }
    }
}
