//! Watches of the state, as streams of messages.
//!
//! A task per caller takes from the node's change feed only what the caller reads. A watch ends when its caller falls
//! behind, even if that caller never reads again.

use std::pin::pin;

use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tonic::{Code, Status};

use crate::node::{
    ChangedEntry, Stale, StateRecords, StateWatch, WatchEnded, WatchError, WatchEvent, WatchFrom,
    WatchOptions,
};
use crate::proto::fields::FieldWriter;
use crate::proto::watch_response::Told;
use crate::proto::{
    Certainty, Compacted, WatchCause, WatchEnd, WatchEndReason, WatchProgress, WatchRequest,
    WatchReset, WatchResponse,
};
use crate::state_machine::Cause;

use crate::grpc::details::with_detail;
use crate::grpc::status::{invalid, overloaded, unsupported};

/// Bytes of changes after which a message is sent.
const MESSAGE: usize = 256 << 10;

/// Receives encoded messages.
type Sender = mpsc::Sender<Result<Vec<u8>, Status>>;

/// The options of a request.
pub(crate) fn options(request: WatchRequest) -> WatchOptions {
    WatchOptions {
        prefixes: request.prefixes,
        from: request.from.map_or(WatchFrom::State, WatchFrom::After),
        renewals: request.renewals,
    }
}

/// The status of a refused watch.
pub(crate) fn refused(error: &WatchError) -> Status {
    match error {
        WatchError::Compacted { oldest } => {
            let detail = Compacted {
                oldest: *oldest,
                certainty: Certainty::NotApplied as i32,
            };
            with_detail(Code::OutOfRange, error.to_string(), &detail)
        }
        WatchError::Prefixes(why) => invalid("prefixes", why),
        WatchError::NotTold => unsupported(error.to_string()),
    }
}

/// Waits for room in the queue of a stream. Returns nothing if its caller is gone, or once `stalled` completes.
pub(crate) async fn reserve<T>(
    send: &mpsc::Sender<T>,
    stalled: impl Future<Output = ()>,
) -> Option<mpsc::Permit<'_, T>> {
    tokio::select! {
        biased;
        slot = send.reserve() => slot.ok(),
        () = stalled => None,
    }
}

/// Ends a stream that had no room. Its caller finds the status behind the queued messages, if it reads again. That waits
/// in a task of its own, so that everything else of the stream can be dropped.
pub(crate) fn end_stalled<T: Send + 'static>(send: &mpsc::Sender<Result<T, Status>>) {
    let (send, status) = (
        send.clone(),
        overloaded("the memory for a client that does not read", 1000),
    );
    tokio::spawn(async move { send.send(Err(status)).await.is_ok() });
}

/// Sends changes until the caller is gone or falls behind, the edge closes, or the node turns stale.
pub(crate) async fn send_events(
    mut watch: StateWatch,
    send: Sender,
    mut closing: watch::Receiver<bool>,
    until_stale: impl Future<Output = Stale>,
    permit: OwnedSemaphorePermit,
) {
    let mut until_stale = pin!(until_stale);
    let (mut next, mut stale) = (None, None);
    loop {
        let Some(slot) = reserve(&send, watch.until_stalled()).await else {
            let resume_from = watch.resume_from();
            drop((watch, permit));
            let behind = encode(Told::End(end(WatchEnded::Behind { resume_from })));
            // An error means that the caller is gone.
            let _ = send.send(Ok(behind)).await;
            return;
        };
        let told = match next.take() {
            Some(told) => told,
            None => tokio::select! {
                biased;
                () = send.closed() => return,
                // An error means that the edge was dropped.
                _ = closing.wait_for(|closing| *closing) => {
                    let resume_from = watch.resume_from();
                    Err(WatchEnded::Stopped { resume_from })
                }
                told = watch.next() => told,
                why = &mut until_stale => {
                    stale = Some(why).filter(|why| *why != Stale::Stopped);
                    let resume_from = watch.resume_from();
                    Err(WatchEnded::Stopped { resume_from })
                }
            },
        };
        let ended = told.is_err();
        let message = match told {
            Ok(WatchEvent::Changes(entry)) => changes(entry, &mut watch, &mut next),
            Ok(WatchEvent::State(part)) => state(&part),
            Ok(WatchEvent::Progress { index, time_us }) => encode(Told::Progress(WatchProgress {
                index,
                time_ms: time_us / 1000,
            })),
            Ok(WatchEvent::Reset { index }) => encode(Told::Reset(WatchReset { index })),
            Err(ended) => encode(Told::End(end(ended))),
        };
        slot.send(Ok(message));
        if ended {
            break;
        }
    }
    drop((watch, permit));
    if let Some(stale) = stale {
        // An error means that the caller is gone.
        let _ = send.send(Err(stale.into())).await;
    }
}

fn encode(told: Told) -> Vec<u8> {
    WatchResponse { told: Some(told) }.encode_to_vec()
}

/// Collects available changes into one [`WatchResponse`]. Any other event after them goes to `next`.
///
/// Records are encoded once for all watchers, so they are copied into the message.
fn changes(
    first: ChangedEntry,
    watch: &mut StateWatch,
    next: &mut Option<Result<WatchEvent, WatchEnded>>,
) -> Vec<u8> {
    let mut message = Vec::new();
    let mut at_hand = Some(first);
    FieldWriter(&mut message).message(2, |changes| {
        while let Some(entry) = at_hand.take() {
            changes.message(1, |fields| write_entry(fields, &entry));
            if changes.0.len() >= MESSAGE {
                break;
            }
            match watch.try_next().transpose() {
                Some(Ok(WatchEvent::Changes(entry))) => at_hand = Some(entry),
                other => *next = other,
            }
        }
    });
    message
}

/// Writes a [`WatchedEntry`](crate::proto::WatchedEntry).
fn write_entry(fields: &mut FieldWriter<'_>, entry: &ChangedEntry) {
    fields
        .number(1, entry.index)
        .number(2, entry.time_us / 1000);
    for change in entry.changes() {
        fields.message(3, |fields| {
            fields.text(1, &change.key);
            fields.number(2, cause(change.cause) as u64);
            if let Some(value) = &change.value {
                fields.message(3, |record| record.0.extend_from_slice(value));
            }
        });
    }
}

/// A [`WatchResponse`] with a part of the state.
fn state(part: &StateRecords) -> Vec<u8> {
    let mut message = Vec::new();
    FieldWriter(&mut message).message(1, |fields| {
        fields.number(1, part.index).number(2, part.time_us / 1000);
        for (key, value) in part.records() {
            fields.message(3, |fields| {
                fields.text(1, key);
                fields.message(2, |record| record.0.extend_from_slice(value));
            });
        }
        fields.number(4, part.complete.into());
    });
    message
}

fn cause(cause: Cause) -> WatchCause {
    match cause {
        Cause::Command => WatchCause::Command,
        Cause::Cascade => WatchCause::Cascade,
        Cause::Expired => WatchCause::Expired,
        Cause::Renewal => WatchCause::Renewal,
    }
}

fn end(ended: WatchEnded) -> WatchEnd {
    let (reason, resume_from) = match ended {
        WatchEnded::Behind { resume_from } => (WatchEndReason::Behind, resume_from),
        WatchEnded::Stopped { resume_from } => (WatchEndReason::Closing, resume_from),
    };
    WatchEnd {
        reason: reason as i32,
        resume_from,
    }
}
