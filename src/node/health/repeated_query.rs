//! A query that is repeated between a leader and a follower while one of them is in trouble.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::network::{Forward, ForwardOutcome, Forwarded};
use crate::types::Micros;

const INTERVAL: Micros = 500_000;
const TIMEOUT: Micros = 2_000_000;

/// A repeated query, of which one is under way at a time.
#[derive(Debug, Default)]
pub(crate) struct RepeatedQuery {
    sent_at: Micros,
    answer: Option<oneshot::Receiver<Forwarded>>,
}

impl RepeatedQuery {
    /// The query to send, if one is due.
    pub(crate) fn due(&mut self, now: Micros, payload: &'static [u8]) -> Option<Forward> {
        let wait = if self.answer.is_some() { TIMEOUT } else { INTERVAL };
        (now >= self.sent_at + wait).then(|| {
            let (reply, answer) = oneshot::channel();
            self.sent_at = now;
            self.answer = Some(answer);
            let reply = move |answer| drop(reply.send(answer));
            Forward::query(payload, Duration::from_micros(TIMEOUT), reply)
        })
    }

    /// The response that has arrived since the last call, if any.
    pub(crate) fn take_response(&mut self) -> Option<Bytes> {
        self.take_answer().map(|(_, response)| response)
    }

    /// As [`take_response`](Self::take_response), with the `index` of the reply.
    pub(super) fn take_answer(&mut self) -> Option<(u64, Bytes)> {
        let response = match self.answer.as_mut()?.try_recv() {
            Err(TryRecvError::Empty) => return None,
            Ok(Ok(ForwardOutcome::Applied { index, response, .. })) => Some((index, response)),
            _ => None,
        };
        self.answer = None;
        response
    }
}
