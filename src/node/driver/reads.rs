//! Linearizable reads: callers wait here until the core has confirmed an index.

use std::collections::VecDeque;

use super::{Cause, Driver, Now};
use crate::core::{Input, RaftRole};
use crate::error::ReadError;
use crate::network::RaftNetwork;
use crate::node::inbox::ReadWaiter;
use crate::types::{Limit, LogIndex, Micros};
use crate::wal::Medium;

/// Attempts in progress at a time; later callers wait for the next.
const MAX_ATTEMPTS: usize = 4;
/// Heartbeats after which a follower asks its leader again.
const RETRY_HEARTBEATS: u64 = 2;

/// One confirmation that was requested from the core, and the callers that wait for it.
struct Attempt {
    id: u64,
    at: Micros,
    readers: Vec<ReadWaiter>,
}

/// Callers of linearizable reads.
pub(super) struct Reads {
    next_id: u64,
    queued: Vec<ReadWaiter>,
    attempts: VecDeque<Attempt>,
    next_look: Micros,
    heartbeat: Micros,
}

impl Reads {
    /// `life` differs for each start of the node, so that no answer to an attempt of an earlier process is
    /// taken for one of this process.
    pub(super) fn new(life: u64, heartbeat: Micros) -> Self {
        Self { next_id: life << 32, queued: Vec::new(), attempts: VecDeque::new(), next_look: Micros::MAX, heartbeat }
    }

    pub(super) fn len(&self) -> usize {
        let asked = self.attempts.iter().map(|attempt| attempt.readers.len());
        self.queued.len() + asked.sum::<usize>()
    }

    /// The ID of the next attempt.
    pub(super) fn next_attempt(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// When a caller's deadline may be over.
    pub(super) fn deadline(&self) -> Micros {
        self.next_look
    }

    /// Queues new callers up to a total of `most`, and refuses the others.
    fn take(&mut self, readers: &mut Vec<ReadWaiter>, most: usize) {
        let room = most.saturating_sub(self.len());
        for reader in readers.drain(room.min(readers.len())..) {
            reader.answer(Err(ReadError::Overloaded { retry_after_ms: Limit::Reads.retry_after_ms() }));
        }
        self.queued.append(readers);
    }

    /// Discards all attempts and queues their callers again.
    pub(super) fn start_over(&mut self) {
        for attempt in self.attempts.drain(..) {
            self.queued.extend(attempt.readers);
        }
    }

    /// Answers the callers of attempt `id` and of earlier ones, whose reads need not reflect more.
    pub(super) fn ready(&mut self, id: u64, index: LogIndex) {
        while let Some(attempt) = self.attempts.pop_front_if(|attempt| attempt.id <= id) {
            for reader in attempt.readers {
                reader.answer(Ok(index));
            }
        }
    }

    /// Answers all callers with an error.
    pub(super) fn refuse(&mut self, why: &ReadError) {
        self.start_over();
        for reader in self.queued.drain(..) {
            reader.answer(Err(why.clone()));
        }
    }

    /// Answers callers whose deadline is over. Returns whether to ask the leader again, since its answer may be lost:
    /// one request for all attempts, whose own answers still count if they arrive late.
    fn look(&mut self, now: Micros, has_leader: bool) -> bool {
        let expire = |readers: &mut Vec<ReadWaiter>| {
            for reader in readers.extract_if(.., |reader| reader.deadline <= now) {
                reader.answer(Err(ReadError::Deadline));
            }
        };
        expire(&mut self.queued);
        for attempt in &mut self.attempts {
            expire(&mut attempt.readers);
        }
        self.attempts.retain(|attempt| !attempt.readers.is_empty());

        let horizon = now.saturating_sub(RETRY_HEARTBEATS * self.heartbeat);
        let oldest = self.attempts.front();
        let again = has_leader && oldest.is_some_and(|oldest| oldest.at < horizon);
        if again {
            self.attempts.iter_mut().for_each(|attempt| attempt.at = now);
        }

        let idle = self.queued.is_empty() && self.attempts.is_empty();
        self.next_look = if idle { Micros::MAX } else { now + self.heartbeat };
        again
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Queues new callers, and requests one confirmation for all that wait.
    pub(super) fn read(&mut self, now: Now, readers: &mut Vec<ReadWaiter>) {
        if readers.is_empty() && self.reads.next_look == Micros::MAX {
            return;
        }

        self.reads.take(readers, self.context.options.budgets.queued);
        let over = match &self.failure {
            Some(why) => Some(ReadError::Failed(why.clone())),
            None => self.stopping.then_some(ReadError::Stopped),
        };
        if let Some(why) = over {
            self.reads.refuse(&why);
        }

        let has_leader = self.core.role() != RaftRole::Leader && self.core.leader().is_some();
        let looks = now.mono >= self.reads.next_look || self.reads.next_look == Micros::MAX;
        if looks && self.reads.look(now.mono, has_leader) {
            let id = self.reads.next_attempt();
            self.step(now, Input::Read { id }, Cause::Other);
        }

        let may_ask = self.core.leader().is_some() && self.reads.attempts.len() < MAX_ATTEMPTS;
        if may_ask && !self.reads.queued.is_empty() {
            let id = self.reads.next_attempt();
            self.reads.attempts.push_back(Attempt {
                id,
                at: now.mono,
                readers: std::mem::take(&mut self.reads.queued),
            });
            self.step(now, Input::Read { id }, Cause::Other);
        }
    }

    pub(super) fn publish_lease(&self) {
        let lease = self.core.lease().filter(|_| self.failure.is_none());
        self.context.set_lease(lease);
    }
}
