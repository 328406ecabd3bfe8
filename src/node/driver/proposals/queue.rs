//! The proposals that wait for room in the log, for the state machine, or for the end of a leadership transfer.
//!
//! The limits and the rules of overload count commands. A run stays whole until its commands fare differently.

use std::collections::VecDeque;

use crate::config::Budgets;
use crate::entry::frame_len;
use crate::node::proposal::envelope::is_large;
use crate::node::proposal::pending::PendingProposal;
use crate::types::{Limit, run};

/// A leader's queue.
pub(in crate::node::driver) struct Queue {
    proposals: VecDeque<PendingProposal>,
    /// The entries that they would make.
    len: usize,
    limit: usize,
    /// A large command does not join a queue that has this many bytes.
    bytes_limit: usize,
}

impl Queue {
    pub(super) fn new(budgets: &Budgets) -> Self {
        Self { proposals: VecDeque::new(), len: 0, limit: budgets.queued, bytes_limit: budgets.uncommitted_bytes }
    }

    /// The number of entries.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(in crate::node::driver) fn iter(&self) -> impl Iterator<Item = &PendingProposal> {
        self.proposals.iter()
    }

    /// The bytes that each entry takes in the log.
    fn frame_lens(&self) -> impl Iterator<Item = usize> {
        self.iter().flat_map(|proposal| run::single_lens(&proposal.payload, proposal.count)).map(frame_len)
    }

    /// Bytes that the first entry takes in the log, or 0.
    pub(super) fn first_bytes(&self) -> usize {
        self.frame_lens().next().unwrap_or(0)
    }

    pub(super) fn bytes(&self) -> usize {
        self.iter().map(PendingProposal::frame_len).sum()
    }

    /// How many of the first `most` entries fit into `room` bytes.
    pub(super) fn fitting(&self, most: usize, mut room: usize) -> usize {
        let fits = self.frame_lens().take(most).take_while(|len| {
            let left = room.checked_sub(*len);
            room = left.unwrap_or(0);
            left.is_some()
        });
        fits.count()
    }

    /// Adds the commands for which there is room, and refuses the rest.
    pub(super) fn push(&mut self, mut proposal: PendingProposal) {
        let exceeds_bytes = is_large(&proposal.payload) && self.bytes() >= self.bytes_limit;
        let room = if exceeds_bytes { 0 } else { self.limit.saturating_sub(self.len) };
        self.len += proposal.count.min(room);
        if proposal.count <= room {
            return self.proposals.push_back(proposal);
        }

        if room > 0 {
            self.proposals.push_back(proposal.split_to(room));
        }
        proposal.answer(Err(Limit::Queue.reached()));
    }

    /// Moves the first `count` entries to the end of `into`.
    pub(super) fn take_front(&mut self, mut count: usize, into: &mut Vec<PendingProposal>) {
        self.len -= count;
        while let Some(whole) = self.proposals.pop_front_if(|first| first.count <= count) {
            count -= whole.count;
            into.push(whole);
        }
        if count > 0 {
            into.push(self.proposals[0].split_to(count));
        }
    }

    pub(in crate::node::driver) fn take_all(&mut self) -> VecDeque<PendingProposal> {
        self.len = 0;
        std::mem::take(&mut self.proposals)
    }

    /// Lets `change` reorder or remove proposals.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut VecDeque<PendingProposal>)) {
        change(&mut self.proposals);
        self.len = self.iter().map(|proposal| proposal.count).sum();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::error::ProposeError;
    use crate::node::proposal::command_run::{RunOutcomes, RunReply};
    use crate::node::proposal::pending::Reply;
    use crate::types::EntryKind;

    #[test]
    fn a_run_is_split_only_at_the_limit_and_where_taking_ends() {
        let (sink, mut answers) = mpsc::unbounded_channel();
        let mut queue = Queue::new(&Budgets { queued: 10, ..Budgets::default() });
        for first in [0, 4, 8] {
            let reply = RunReply { sink: sink.clone(), tickets: first..first + 4, timer: Default::default() };
            let run = PendingProposal::new(EntryKind::Command, b"\x01\0x".repeat(4).into(), Reply::Run(reply), 1);
            queue.push(PendingProposal { count: 4, ..run });
        }

        let refused = answers.try_recv().expect("the last two");
        let RunOutcomes::Each(outcomes) = refused.outcomes else { panic!("they are not applied") };
        assert_eq!(refused.first, 10);
        assert!(matches!(outcomes[..], [Err(ProposeError::Overloaded { .. }), Err(_)]));
        assert_eq!([(3, 1000), (20, 1000), (20, 5 * 40)].map(|(most, room)| queue.fitting(most, room)), [3, 10, 5]);

        let mut taken = Vec::new();
        queue.take_front(5, &mut taken);
        assert_eq!(Vec::from_iter(taken.iter().chain(queue.iter()).map(|run| run.count)), [4, 1, 3, 2]);
        assert_eq!(queue.len(), 5);
    }
}
