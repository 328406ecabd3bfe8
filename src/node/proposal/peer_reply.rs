//! The way of outcomes back to the node that has forwarded their commands.

use bytes::Bytes;

use super::short_bytes::copy_if_short;
use crate::error::ProposeError;
use crate::network::{ForwardOutcome, ForwardReply};
use crate::types::LogId;
use crate::types::run::Packer;

/// The answer to commands that another node forwarded, and where it goes.
pub(crate) type PeerAnswer = (ForwardReply, ForwardOutcome);

/// Answers each command of `reply` with the entry and the encoded response that `next` returns in their order.
/// Consecutive commands that were applied share an answer.
pub(crate) fn answer(
    mut reply: ForwardReply,
    mut next: impl FnMut() -> (LogId, Result<Vec<u8>, ProposeError>),
    mut send: impl FnMut(PeerAnswer),
) {
    let count = reply.count();
    let mut first = LogId::default();
    let mut responses = Packer::default();
    for _ in 0..count {
        let (id, response) = next();
        if responses.count() > 0 && !response.as_ref().is_ok_and(|response| responses.has_room(response)) {
            let responses = std::mem::take(&mut responses);
            send((reply.split_to(responses.count()), applied(first, responses.finish())));
        }

        match response {
            Ok(response) if count > 1 && responses.has_room(&response) => {
                if responses.count() == 0 {
                    first = id;
                }
                responses.push(&response);
            }
            Ok(response) => {
                let response = copy_if_short(&response).unwrap_or_else(|| response.into());
                send((reply.split_to(1), applied(id, response)));
            }
            Err(error) => send((reply.split_to(1), error.into())),
        }
    }

    if responses.count() > 0 {
        send((reply, applied(first, responses.finish())));
    }
}

pub(crate) fn applied(first: LogId, response: Bytes) -> ForwardOutcome {
    ForwardOutcome::Applied { index: first.index, term: first.term, response }
}
