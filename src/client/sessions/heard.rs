//! What the attempts at a round hear, also those that are given up before they end.

use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;

use crate::client::error::ClientError;
use crate::client::failures::CommandReply;
use crate::concurrency::lock;
use crate::session::Failure;

/// What an attempt shows of each of its commands.
pub(super) type Replies<R> = Vec<Result<R, Failure<ClientError>>>;

/// What the attempts at a round tell it beside their replies.
pub(super) struct Heard<R> {
    /// How many commands the node allows for the next round.
    pub(super) window: AtomicUsize,
    /// The first command of the latest attempt, and the replies from there on that show their commands to be applied.
    applied: Mutex<(usize, Replies<R>)>,
}

impl<R> Heard<R> {
    pub(super) fn new() -> Self {
        Self { window: AtomicUsize::new(0), applied: Mutex::new((0, Vec::new())) }
    }

    /// An attempt begins with this command of the round.
    pub(super) fn begin(&self, first: usize) {
        let mut applied = lock(&self.applied);
        if applied.0 != first {
            *applied = (first, Vec::new());
        }
    }

    /// Adds what the attempts that were given up have heard to the `replies` of the one that has ended, if one has.
    /// Without that, a batch would seem to stand still while its overdue attempt is being applied.
    pub(super) fn complete(&self, replies: Option<Replies<R>>) -> Option<Replies<R>> {
        let applied = std::mem::take(&mut lock(&self.applied).1);
        let Some(mut replies) = replies else {
            return (!applied.is_empty()).then_some(applied);
        };
        for (reply, earlier) in replies.iter_mut().zip(applied) {
            if reply.is_err() {
                *reply = earlier;
            }
        }
        Some(replies)
    }
}

/// The replies that an attempt has so far. If it is dropped before it [ends](Self::end), its round still gets them.
pub(super) struct Hearing<'a, R> {
    heard: &'a Heard<R>,
    /// The position of the attempt's first command in the round.
    first: usize,
    pub(super) replies: Vec<Option<CommandReply<R>>>,
}

impl<'a, R> Hearing<'a, R> {
    pub(super) fn new(heard: &'a Heard<R>, first: usize, count: usize) -> Self {
        Self { heard, first, replies: std::iter::repeat_with(|| None).take(count).collect() }
    }

    /// The reply to each command. `missing` gives those that have not arrived, in their order.
    pub(super) fn end(mut self, mut missing: impl FnMut() -> CommandReply<R>) -> Vec<CommandReply<R>> {
        std::mem::take(&mut self.replies).into_iter().map(|reply| reply.unwrap_or_else(&mut missing)).collect()
    }
}

impl<R> Drop for Hearing<'_, R> {
    fn drop(&mut self) {
        let if_applied = |reply: Option<CommandReply<R>>| match reply? {
            CommandReply::Final(result @ (Ok(_) | Err(ClientError::AnswerNotKept))) => {
                Some(result.map_err(ClientError::into_failure))
            }
            _ => None,
        };
        let replies: Replies<R> = self.replies.drain(..).map_while(if_applied).collect();

        let mut applied = lock(&self.heard.applied);
        if applied.0 == self.first && replies.len() > applied.1.len() {
            applied.1 = replies;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::retry::lost;

    fn give_up(heard: &Heard<u8>, first: usize, responses: &[Option<u8>]) {
        let mut hearing = Hearing::new(heard, first, 0);
        hearing.replies.extend(responses.iter().map(|response| Some(CommandReply::Final(Ok((*response)?)))));
    }

    fn responses(replies: Option<Replies<u8>>) -> Vec<Option<u8>> {
        replies.into_iter().flatten().map(Result::ok).collect()
    }

    #[test]
    fn the_longest_applied_front_of_the_attempts_at_the_same_commands_counts_once() {
        let heard = Heard::new();
        heard.begin(3);
        give_up(&heard, 3, &[Some(1), Some(2), None, Some(4)]);
        give_up(&heard, 3, &[Some(1)]);
        give_up(&heard, 0, &[Some(9); 4]);
        assert_eq!(responses(heard.complete(None)), [Some(1), Some(2)]);
        assert!(heard.complete(None).is_none());

        give_up(&heard, 3, &[Some(1)]);
        let unknown = vec![Err(lost(String::new())); 2];
        assert_eq!(responses(heard.complete(Some(unknown))), [Some(1), None]);

        give_up(&heard, 3, &[Some(1)]);
        heard.begin(4);
        assert!(heard.complete(None).is_none());
    }
}
