//! Which forwarded commands get a [`Label`], with which they may pass other commands of this node at the leader.
//!
//! A leader of an earlier release keeps a record for each labelled command. So a command is labelled only if that can
//! help: the leader has left a command unanswered for a while, and an open one has a later deadline.

use std::collections::VecDeque;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::proposer::{Label, Proposer};
use crate::types::{EntryKind, Micros};

/// A leader that has not answered for this long may be holding commands back.
const SLOW_ANSWER: Micros = 250_000;
/// The commands that are sent within this time are counted together.
const PERIOD: Micros = 50_000;

/// The forwarded commands that the leader has not answered.
#[derive(Debug, Default)]
pub(super) struct Labels {
    /// All open commands of a proposer have the same label, or none. That keeps them in order at the leader.
    proposers: HashMap<Proposer, OpenCommands>,
    /// Oldest first. The first one has open commands.
    periods: VecDeque<Period>,
    /// No deadline of an open command is later.
    latest_deadline: Micros,
    last_label: Label,
}

#[derive(Debug)]
struct OpenCommands {
    count: usize,
    label: Option<Label>,
}

#[derive(Debug)]
struct Period {
    start: Micros,
    open: usize,
}

impl Labels {
    pub(super) fn held(&self) -> usize {
        self.proposers.len() + self.periods.len()
    }

    /// The label for a proposal that is about to be sent.
    pub(super) fn choose(&mut self, now: Micros, proposal: &PendingProposal) -> Option<Label> {
        if proposal.kind != EntryKind::Command {
            return None;
        }
        if let Some(open) = self.proposers.get(&proposal.proposer.stays_behind()) {
            return open.label;
        }
        let is_slow = now > self.periods.front()?.start + SLOW_ANSWER;
        // The leader decides whether the difference is large enough.
        let is_urgent = proposal.deadline < self.latest_deadline;
        (is_slow && is_urgent).then(|| {
            self.last_label = self.last_label.next();
            self.last_label
        })
    }

    /// Notes that a proposal is sent with the label that was chosen for it.
    pub(super) fn sent(&mut self, now: Micros, proposal: &PendingProposal, label: Option<Label>) {
        if proposal.kind != EntryKind::Command {
            return;
        }
        if proposal.proposer != Proposer::Call {
            let first = OpenCommands { count: 0, label };
            let open = self.proposers.entry(proposal.proposer).or_insert(first);
            debug_assert_eq!(open.label, label);
            open.count += proposal.count;
        }
        self.latest_deadline = self.latest_deadline.max(proposal.deadline);
        match self.periods.back_mut() {
            Some(period) if now < period.start + PERIOD => period.open += proposal.count,
            _ => self.periods.push_back(Period { start: now, open: proposal.count }),
        }
    }

    /// Notes the answer to a proposal that was sent at the time `sent`.
    pub(super) fn answered(&mut self, sent: Micros, proposal: &PendingProposal) {
        if proposal.kind != EntryKind::Command {
            return;
        }

        if let Entry::Occupied(mut open) = self.proposers.entry(proposal.proposer) {
            open.get_mut().count -= proposal.count;
            if open.get().count == 0 {
                open.remove();
            }
        }

        let later = self.periods.partition_point(|period| period.start <= sent);
        self.periods[later - 1].open -= proposal.count;
        let is_answered = |period: &mut Period| period.open == 0;
        while self.periods.pop_front_if(is_answered).is_some() {}
        if self.periods.is_empty() {
            self.latest_deadline = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::proposal::pending::Reply;

    const SECOND: Micros = 1_000_000;

    fn command(connection: u64, deadline: Micros) -> PendingProposal {
        let reply = Reply::Callback(Box::new(drop));
        let mut command = PendingProposal::new(EntryKind::Command, "".into(), reply, deadline);
        command.proposer = Proposer::Connection(connection);
        command
    }

    #[test]
    fn only_an_urgent_command_for_a_slow_leader_gets_a_label_which_its_proposer_keeps() {
        let mut labels = Labels::default();
        let (import, renewal) = (command(1, 30 * SECOND), command(2, 5 * SECOND));
        labels.sent(0, &import, None);
        assert_eq!(labels.choose(SLOW_ANSWER, &renewal), None);
        assert_eq!(labels.choose(SECOND, &command(3, 30 * SECOND)), None);
        assert_eq!(labels.choose(SECOND, &command(1, 5 * SECOND)), None);
        let label = labels.choose(SECOND, &renewal);
        assert!(label.is_some());
        labels.sent(SECOND, &renewal, label);
        labels.answered(0, &import);
        assert_eq!(labels.choose(SECOND, &command(2, 30 * SECOND)), label);
        labels.answered(SECOND, &renewal);
        assert_eq!(labels.choose(2 * SECOND, &renewal), None);
        assert_eq!(labels.held(), 0);
    }
}
