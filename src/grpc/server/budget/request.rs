//! Counts a unary request from its first [`STEP`] until its response begins.
//!
//! A request is refused only while its handler has not seen the message, so it has certainly had no effect. One above
//! the edge's size limit passes to tonic at once, which refuses it before it counts.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::Notify;
use tonic::codegen::http::HeaderMap;

use super::framing::{Compression, PREFIX, message_len};
use super::ledger::{NoRoom, Tick};
use super::{RequestBudget, STEP};
use crate::concurrency::lock;

/// What the edge knows of a method's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// One message, which its handler sees once the body has ended.
    Unary,
    /// A stream of messages, which has limits of its own.
    Stream,
    /// A request for a host's service, which does not count: its handler may act before it has read the message.
    Hosted,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Small,
    Arriving(Tick),
    Complete(usize),
    Refused,
    Released,
}

/// What the task of a call and its body share.
struct Account {
    budget: Arc<RequestBudget>,
    stage: Mutex<Stage>,
    displaced: Arc<Notify>,
}

impl Account {
    fn advance(&self, arrived: usize, size: usize) -> Result<(), NoRoom> {
        let mut stage = lock(&self.stage);
        let mut ledger = lock(&self.budget.ledger);
        if *stage == Stage::Small {
            *stage = Stage::Arriving(ledger.begin(Arc::clone(&self.displaced)));
        }
        if let Stage::Arriving(id) = *stage
            && ledger.advance(id, arrived, size).is_err()
        {
            *stage = Stage::Refused;
        }
        (*stage != Stage::Refused).then_some(()).ok_or(NoRoom)
    }

    fn finish(&self) -> Result<(), NoRoom> {
        let mut stage = lock(&self.stage);
        if let Stage::Arriving(id) = *stage {
            let size = lock(&self.budget.ledger).finish(id);
            *stage = size.map_or(Stage::Refused, Stage::Complete);
        }
        (*stage != Stage::Refused).then_some(()).ok_or(NoRoom)
    }

    /// Stops counting. A refusal stays, since the service may still read the body in another task.
    fn release(&self) -> Result<(), NoRoom> {
        let mut stage = lock(&self.stage);
        let kept = match *stage {
            Stage::Arriving(id) => lock(&self.budget.ledger).remove(id).map(drop),
            Stage::Complete(size) => {
                self.budget.release(size);
                Ok(())
            }
            Stage::Refused => Err(NoRoom),
            _ => Ok(()),
        };
        *stage = if kept.is_ok() { Stage::Released } else { Stage::Refused };
        kept
    }
}

/// The room of one request, which the task of its call holds.
pub(crate) struct Claim(Arc<Account>);

impl Claim {
    /// The counter has to see the whole body.
    pub(crate) fn new(budget: &Arc<RequestBudget>, kind: RequestKind, headers: &HeaderMap) -> (Self, BodyCounter) {
        let account = Arc::new(Account {
            budget: Arc::clone(budget),
            stage: Mutex::new(Stage::Small),
            displaced: Arc::default(),
        });
        let counter = BodyCounter {
            account: Arc::clone(&account),
            kind,
            compression: Compression::of(headers),
            prefix: [0; PREFIX],
            seen: 0,
            compressed: Vec::new(),
            held: Some(Vec::new()),
        };
        (Self(account), counter)
    }

    /// Waits until the unfinished body has to give way.
    pub(crate) async fn displaced(&self) {
        self.0.displaced.notified().await;
    }

    /// Whether the request is large, and its handler has it.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(*lock(&self.0.stage), Stage::Complete(_))
    }

    /// Frees the room. After an error, the call must be refused whatever its service has answered.
    pub(crate) fn release(self) -> Result<(), NoRoom> {
        self.0.release()
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let _ = self.0.release();
    }
}

/// Follows the first message of a body. After an error, the service must not get what was counted.
pub(crate) struct BodyCounter {
    account: Arc<Account>,
    kind: RequestKind,
    compression: Option<Compression>,
    prefix: [u8; PREFIX],
    /// The bytes of the first message so far, with its prefix.
    seen: usize,
    /// A copy of that message if it is compressed, since only decompressing it shows its size.
    compressed: Vec<u8>,
    /// The bytes that the service has not got yet. It is `None` once all data passes.
    held: Option<Vec<u8>>,
}

impl BodyCounter {
    /// Counts `data`, and returns what the service may read now.
    ///
    /// A large message is held back until it fits into the budget. Tonic allocates for all of it when it sees
    /// the prefix, and in a crowd the allocator would spread the admitted requests over the buffers of all
    /// the refused ones.
    pub(crate) fn pass(&mut self, mut data: Bytes) -> Result<Bytes, NoRoom> {
        let is_start_of_body = self.seen == 0;
        self.count(&data)?;
        let Some(mut held) = self.held.take_if(|_| self.seen >= PREFIX) else {
            return Ok(data);
        };
        if !self.must_hold() {
            return Ok(if held.is_empty() { data } else { [&held[..], &data].concat().into() });
        }
        // The first byte of the body passes. If the body ends while the rest is held, the service then sees a message
        // that was cut off, and not an empty body.
        let passed = if is_start_of_body { data.split_to(1) } else { Bytes::new() };
        held.extend_from_slice(&data);
        self.held = Some(held);
        Ok(passed)
    }

    fn must_hold(&self) -> bool {
        let budget = &self.account.budget;
        let len = message_len(self.prefix);
        let is_unfinished = self.seen - PREFIX < len;
        if !is_unfinished || len <= STEP || len > budget.max_message {
            return false;
        }
        match *lock(&self.account.stage) {
            Stage::Small => true,
            Stage::Arriving(id) => !lock(&budget.ledger).fits(id),
            _ => false,
        }
    }

    fn count(&mut self, mut data: &[u8]) -> Result<(), NoRoom> {
        if self.kind != RequestKind::Unary {
            return Ok(());
        }

        while self.seen < PREFIX {
            let Some(byte) = data.split_off_first() else {
                return Ok(());
            };
            self.prefix[self.seen] = *byte;
            self.seen += 1;
        }

        let missing = message_len(self.prefix) - (self.seen - PREFIX);
        let part = &data[..data.len().min(missing)];
        if !part.is_empty() {
            self.count_part(part)?;
        }
        Ok(())
    }

    fn count_part(&mut self, part: &[u8]) -> Result<(), NoRoom> {
        let len = message_len(self.prefix);
        let before = self.seen - PREFIX;
        let arrived = before + part.len();
        self.seen += part.len();

        let compression = self.compression.filter(|_| self.prefix[0] == 1);
        if compression.is_some() {
            self.compressed.extend_from_slice(part);
        }

        if arrived < len {
            if arrived / STEP > before / STEP {
                self.account.advance(arrived, len)?;
            }
            return Ok(());
        }

        let size = compression.map_or(0, |compression| self.expanded_len(compression)).max(len);
        if size > STEP {
            self.account.advance(size, size)?;
        }
        Ok(())
    }

    /// The length is 0 for a message that tonic is going to refuse, since that refusal must not turn into an overload.
    fn expanded_len(&mut self, compression: Compression) -> usize {
        let message = std::mem::take(&mut self.compressed);
        let max_message = self.account.budget.max_message;
        let len = compression.expand(&message, max_message, &mut io::sink());
        len.ok().filter(|len| *len <= max_message).unwrap_or(0)
    }

    pub(crate) fn end(&self) -> Result<(), NoRoom> {
        self.account.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::in_use::InUse;

    const SIZE: usize = 2 * STEP;

    fn send(budget: &Arc<RequestBudget>, kind: RequestKind) -> Result<(Claim, BodyCounter), NoRoom> {
        let (claim, mut body) = Claim::new(budget, kind, &HeaderMap::new());
        let len = (SIZE as u32).to_be_bytes();
        for part in [&[0][..], &len, &vec![0; SIZE]] {
            body.count(part)?;
        }
        Ok((claim, body))
    }

    #[test]
    fn the_service_sees_the_length_of_a_message_only_once_that_fits_or_is_whole() {
        let budget = RequestBudget::new(SIZE, SIZE, false, &InUse::default());
        let message = [&[0][..], &(SIZE as u32).to_be_bytes(), &vec![7; SIZE]].concat();
        let mut claims = Vec::new();
        for passed_early in [SIZE, 1] {
            let (claim, mut body) = Claim::new(&budget, RequestKind::Unary, &HeaderMap::new());
            claims.push(claim);
            let mut pass = |part: &[u8]| body.pass(part.to_vec().into()).expect("room");
            let early = [pass(&message[..100]), pass(&message[100..SIZE])].concat();
            assert_eq!(early.len(), passed_early);
            assert!([early, pass(&message[SIZE..]).into()].concat() == message);
        }
    }

    #[test]
    fn a_body_that_has_given_way_cannot_end() {
        let budget = RequestBudget::new(SIZE, SIZE, false, &InUse::default());
        let (claim, body) = send(&budget, RequestKind::Unary).expect("room");
        let (_later, complete) = send(&budget, RequestKind::Unary).expect("room");
        assert_eq!(complete.end(), Ok(()));
        assert_eq!(claim.release(), Err(NoRoom));
        assert_eq!(body.end(), Err(NoRoom));
    }
}
