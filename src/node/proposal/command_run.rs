//! The runs of a batch, which are built where their commands are encoded, and are answered as a whole.

use std::any::Any;
use std::ops::Range;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::short_bytes::{Payload, copy_if_short};
use super::{UNANSWERED, trace};
use crate::error::ProposeError;
use crate::node::metrics::proposals::ProposalTimer;
use crate::node::untyped::response::AnyResponse;
use crate::types::run::{self, Packer};
use crate::types::{LogIndex, envelope};

/// The payloads of consecutive commands, as a [`run`].
#[derive(Clone, Debug)]
pub(crate) struct CommandRun {
    /// The ticket of the first command. Each further one has the next.
    pub(crate) first: usize,
    pub(crate) count: usize,
    pub(crate) payload: Bytes,
}

impl CommandRun {
    /// Those of its commands that have these tickets, if there are any.
    pub(crate) fn within(&self, tickets: &Range<usize>) -> Option<Self> {
        let end = self.first + self.count;
        let first = self.first.max(tickets.start);
        let count = end.min(tickets.end).checked_sub(first).filter(|count| *count > 0)?;

        let mut rest = self.payload.clone();
        if first > self.first {
            run::split_to(&mut rest, self.count, first - self.first);
        }
        Some(Self { first, count, payload: run::split_to(&mut rest, end - first, count) })
    }
}

/// Packs commands into runs, and [joins](run::joined) those of a session. Their tickets count from 0.
pub(crate) struct RunBuilder {
    runs: Vec<CommandRun>,
    open: Packer,
    count: usize,
    expected: usize,
    /// A traced command has spans of its own, and so a run of its own.
    joins: bool,
}

impl RunBuilder {
    /// A builder for about this many commands.
    pub(crate) fn new(expected: usize) -> Self {
        Self { runs: Vec::new(), open: Packer::default(), count: 0, expected, joins: !trace::is_enabled() }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Copies a short command, and takes a long one.
    #[inline(always)]
    pub(crate) fn push(&mut self, payload: &mut impl Payload) {
        let (session, item) = match envelope::split(payload) {
            Some((Some(at), command)) => (Some(at), command),
            _ => (None, &payload[..]),
        };
        if !self.open.has_room(payload) || session != self.open.next_in_session() {
            self.close();
        }

        if self.joins && run::is_short(payload) {
            if self.open.count() == 0 {
                self.open = Packer::new(session, self.expected.saturating_sub(self.count), item.len());
            }
            self.open.push(item);
        } else {
            let payload = copy_if_short(payload).unwrap_or_else(|| std::mem::take(payload).into());
            self.runs.push(CommandRun { first: self.count, count: 1, payload });
        }
        self.count += 1;
    }

    fn close(&mut self) {
        let open = std::mem::take(&mut self.open);
        let count = open.count();
        if count > 0 {
            self.runs.push(CommandRun { first: self.count - count, count, payload: open.finish() });
        }
    }

    pub(crate) fn finish(mut self) -> Vec<CommandRun> {
        self.close();
        self.runs
    }
}

/// The answer to a run, or to a part of one. Parts may arrive in any order.
pub(crate) struct RunAnswer {
    /// The ticket of its first command.
    pub(crate) first: usize,
    /// The receiver counts the outcomes for the metrics, since it knows their types.
    pub(crate) timer: ProposalTimer,
    pub(crate) outcomes: RunOutcomes,
}

/// The outcomes of consecutive commands.
pub(crate) enum RunOutcomes {
    /// All were applied, in the entries from this index on. It holds a `Vec` of the state machine's responses.
    Applied(#[cfg_attr(not(feature = "grpc"), allow(dead_code))] LogIndex, Box<dyn Any + Send>),
    Each(Vec<Result<(LogIndex, AnyResponse), ProposeError>>),
}

impl RunOutcomes {
    /// The outcome of each command. `R` is the state machine's response.
    pub(crate) fn into_each<R: 'static>(self) -> Vec<Result<R, ProposeError>> {
        match self {
            Self::Applied(_, responses) => into_typed(responses).into_iter().map(Ok).collect(),
            Self::Each(each) => each.into_iter().map(|outcome| Ok(outcome?.1.into_typed())).collect(),
        }
    }
}

/// As [`typed`], by value.
pub(crate) fn into_typed<R: 'static>(responses: Box<dyn Any + Send>) -> Vec<R> {
    *responses.downcast().expect("a node has one type of response")
}

/// The responses in [`RunOutcomes::Applied`].
pub(crate) fn typed<R: 'static>(responses: &dyn Any) -> &[R] {
    responses.downcast_ref::<Vec<R>>().expect("a node has one type of response")
}

/// Where the answers to runs go.
pub(crate) type RunSink = mpsc::UnboundedSender<RunAnswer>;

/// Delivers the outcomes of a run. If dropped first, it reports them as unknown.
pub(crate) struct RunReply {
    pub(crate) sink: RunSink,
    pub(crate) tickets: Range<usize>,
    pub(crate) timer: ProposalTimer,
}

impl RunReply {
    /// Removes the first `front` commands, and returns the reply to them.
    pub(crate) fn split_to(&mut self, front: usize) -> Self {
        let first = self.tickets.start;
        self.tickets.start += front;
        Self { sink: self.sink.clone(), tickets: first..first + front, timer: self.timer.untraced() }
    }

    /// Sends the outcome of each command, which `next` returns in their order.
    pub(crate) fn send_each(&mut self, next: impl FnMut() -> Result<(LogIndex, AnyResponse), ProposeError>) {
        self.send(RunOutcomes::Each(std::iter::repeat_with(next).take(self.tickets.len()).collect()));
    }

    pub(crate) fn send(&mut self, outcomes: RunOutcomes) {
        let first = std::mem::take(&mut self.tickets).start;
        // The receiver may be gone.
        let _ = self.sink.send(RunAnswer { first, timer: std::mem::take(&mut self.timer), outcomes });
    }
}

impl Drop for RunReply {
    fn drop(&mut self) {
        if !self.tickets.is_empty() {
            self.send_each(|| Err(UNANSWERED));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_range_of_tickets_has_its_own_commands() {
        // The long one travels alone, and so does the last one, whose number leaves a gap.
        let at = |seq| Some(envelope::InSession { session: 3, seq, floor: 1 });
        let commands = [(1, 1), (2, 0), (3, 3), (4, 3000), (5, 2), (6, 5), (8, 1)];
        let commands = commands.map(|(seq, len)| Bytes::from(envelope::sealed(at(seq), &vec![len as u8; len])));
        let mut builder = RunBuilder { joins: true, ..RunBuilder::new(commands.len()) };
        commands.iter().for_each(|command| builder.push(&mut command.clone()));
        let runs = builder.finish();
        assert_eq!(Vec::from_iter(runs.iter().map(|run| (run.first, run.count))), [(0, 3), (3, 1), (4, 2), (6, 1)]);

        for start in 0..commands.len() {
            for end in start..=commands.len() {
                let parts = Vec::from_iter(runs.iter().filter_map(|run| run.within(&(start..end))));
                let found = parts.iter().flat_map(|part| (part.first..).zip(run::singles(&part.payload, part.count)));
                assert!(found.eq((start..end).map(|ticket| (ticket, commands[ticket].clone()))), "{start}..{end}");
            }
        }
    }
}
