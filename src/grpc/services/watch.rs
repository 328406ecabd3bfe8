//! Watches of the state, as streams of messages.
//!
//! A task per caller takes from the node's change feed only what the caller reads. A watch ends when its caller falls
//! behind, even if that caller never reads again.
//!
//! `Router.Watch` and `MachineStreams.Watch` send the same bytes. Their messages differ only in the declared type of a
//! value, which the state machine has encoded and which is copied here.

use std::collections::VecDeque;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::{DecodeError, Message};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

use crate::error::ReadError;
use crate::node::{
    AnyNode, ChangedEntry, RaftNode, ReadConsistency, Stale, StateRecords, StateWatch, WatchEnded, WatchError,
    WatchEvent, WatchFrom, WatchOptions,
};
use crate::proto::fields::FieldWriter;
use crate::proto::watch_response::Told;
use crate::proto::{
    Certainty, Compacted, WatchAfterKeyRequest, WatchCause, WatchEnd, WatchEndReason, WatchProgress, WatchRequest,
    WatchReset, WatchResponse,
};
use crate::state_machine::{Cause, StateMachine};
use crate::types::{Incarnation, Limit};

use super::consistency::{check_confirmed, reach};
use crate::grpc::deadline::Deadline;
use crate::grpc::details::with_detail;
use crate::grpc::founding;
use crate::grpc::options::EdgeLimits;
use crate::grpc::server::encoded::{AHEAD, EncodedMessages};
use crate::grpc::status::{gone, invalid, not_leader_now, overloaded, unread, unsupported};

/// Bytes of changes after which a message is sent.
const MESSAGE: usize = 256 << 10;
/// Bytes of records after which a message of an unfinished state is sent. Only a message that has been taken shows that
/// a caller still reads, so a slow one must be able to take several before it counts as stalled.
const STATE_MESSAGE: usize = 8 << 10;
/// Watches that begin at a time, if each opens a view of its own. Such a view may cost an open file.
const OWN_VIEWS: usize = 64;
const NOT_SERVED: &str = "this service does not serve watches: its program has to call \
    `ServerBuilder::serve_watches` or `EdgeBuilder::serve_watches`";

/// Receives encoded messages.
type Sender = mpsc::Sender<Result<Vec<u8>, Status>>;
/// The answer to a call of `Watch`.
type Opened = Result<Response<EncodedMessages>, Status>;
/// [`Watches::open`] for the state machine that the node has.
pub(crate) type OpenWatch = for<'a> fn(&'a Watches, AnyNode, Request<WatchOptions>) -> BoxFuture<'a, Opened>;
/// Reads the request of one method.
pub(crate) type Decode = fn(Bytes) -> Result<WatchOptions, DecodeError>;

/// The watches of one edge.
pub(crate) struct Watches {
    /// The budget of watches.
    permits: Arc<Semaphore>,
    /// The budget of views that a store does not share.
    own_views: Arc<Semaphore>,
    /// Whether the edge is closing.
    closing: watch::Receiver<bool>,
    /// An old view costs only as much memory as the changes since then, and is no whole copy of the state or open
    /// transaction. This is known only of the router.
    views_are_cheap: bool,
}

/// What a watch holds of the budgets.
struct Permits {
    _watch: OwnedSemaphorePermit,
    /// Held until the first state is sent.
    own_view: Option<OwnedSemaphorePermit>,
}

impl Permits {
    /// Whether this watch holds one of the views of a store, and none is left for a new watch.
    fn keeps_others_waiting(&self) -> bool {
        let own_views = self.own_view.as_ref().map(OwnedSemaphorePermit::semaphore);
        own_views.is_some_and(|views| views.available_permits() == 0)
    }
}

impl Watches {
    pub(crate) fn new<S>(node: &RaftNode<S>, limits: EdgeLimits, closing: watch::Receiver<bool>) -> Self {
        let most = limits.max_watches.min(Semaphore::MAX_PERMITS);
        Self {
            permits: node.context().in_use.semaphore("watches of clients", most),
            own_views: Arc::new(Semaphore::new(OWN_VIEWS)),
            closing,
            views_are_cheap: false,
        }
    }

    /// Lets a caller that pauses keep its view for longer, since the state's versions share their records.
    pub(crate) fn with_cheap_views(mut self) -> Self {
        self.views_are_cheap = true;
        self
    }

    /// The function that opens watches of `S`.
    pub(crate) fn opener<S: StateMachine>() -> OpenWatch {
        // The condition is constant, so no watch is compiled for a state machine that cannot have one.
        if S::TELLS_CHANGES {
            |watches, node, request| Box::pin(async move { watches.open(&node.into_typed::<S>(), request).await })
        } else {
            |_, _, _| Box::pin(ready(Err(refused(&WatchError::NotTold))))
        }
    }

    /// Stands in for the [`opener`](Self::opener) unless the host serves watches.
    pub(crate) fn not_served(&self, _: AnyNode, _: Request<WatchOptions>) -> BoxFuture<'_, Opened> {
        Box::pin(ready(Err(unsupported(NOT_SERVED))))
    }

    /// Begins a watch that its caller is allowed.
    pub(crate) async fn open<S: StateMachine>(&self, node: &RaftNode<S>, request: Request<WatchOptions>) -> Opened {
        let deadline = Deadline::of(&request);
        let (metadata, _, mut options) = request.into_parts();
        let own_founding = node.founding();
        let is_reset = options.from != WatchFrom::State && names_other_founding(node, own_founding, &metadata)?;
        if is_reset {
            options.from = WatchFrom::State;
        }

        catch_up(node, options.from, deadline).await?;
        let permits = self.admit(S::INTERNALS.shares_views, deadline).await?;
        // The watch begins with the current state, so that must be available.
        if node.applied_within(deadline.left()).await.is_none() {
            return Err(unread(&ReadError::Deadline, node));
        }

        let watch = node.watch_with(options).map_err(|error| refused(&error))?;
        let (send, receive) = mpsc::channel(AHEAD);
        if is_reset {
            // This has to be the first message, since a client adopts the new founding with that.
            let reset = encode(Told::Reset(WatchReset { index: 0 }));
            send.try_send(Ok(reset)).expect("the queue is empty");
        }

        let closing = self.closing.clone();
        let stale = node.until_stale();
        let cheap = self.views_are_cheap;
        tokio::spawn(send_events(watch, send, closing, stale, permits, cheap));

        let mut response = Response::new(ReceiverStream::new(receive));
        // The cluster may have been founded while this call waited.
        founding::write(response.metadata_mut(), node.founding());
        Ok(response)
    }

    async fn admit(&self, shares_views: bool, deadline: Deadline) -> Result<Permits, Status> {
        let Ok(watch) = Arc::clone(&self.permits).try_acquire_owned() else {
            return Err(overloaded(Limit::Watches));
        };
        let mut own_view = None;
        if !shares_views {
            let acquire = Arc::clone(&self.own_views).acquire_owned();
            let Ok(Ok(permit)) = tokio::time::timeout(deadline.left(), acquire).await else {
                return Err(overloaded(Limit::StateTransfers));
            };
            own_view = Some(permit);
        }
        Ok(Permits { _watch: watch, own_view })
    }
}

/// Waits until the node has applied every command that was acknowledged before. Callers take the first state, or the
/// first progress of a watch that resumes, for the present.
async fn catch_up<S>(node: &RaftNode<S>, from: WatchFrom, deadline: Deadline) -> Result<(), Status> {
    let caught_up = async {
        // This refusal names the cause, and comes without a wait for a leader.
        if from == WatchFrom::State || node.context().began_empty {
            check_confirmed(node, deadline).await?;
        }
        // This opens no view, since the watch is not within the budget of views yet.
        reach(node, ReadConsistency::Linearizable, deadline).await
    };

    tokio::select! {
        biased;
        // A stale node would wait in vain, and its refusal sends the caller to another one.
        stale = node.until_stale() => Err(match stale {
            Stale::Failed | Stale::Stopped => gone(node),
            stale => stale.into(),
        }),
        caught_up = caught_up => caught_up,
    }
}

/// The request with its options, if these are valid.
pub(crate) fn checked(request: Request<Bytes>, decode: Decode) -> Result<Request<WatchOptions>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    let options = decode(message).map_err(|error| invalid("message", error.to_string()))?;
    options.check().map_err(|error| refused(&error))?;
    Ok(Request::from_parts(metadata, extensions, options))
}

/// Reads the request of `Watch`.
pub(crate) fn plain(message: Bytes) -> Result<WatchOptions, DecodeError> {
    Ok(options(WatchRequest::decode(message)?, None))
}

/// Reads the request of `WatchAfterKey`.
pub(super) fn after_key(message: Bytes) -> Result<WatchOptions, DecodeError> {
    let request = WatchAfterKeyRequest::decode(message)?;
    Ok(options(request.watch.unwrap_or_default(), Some(request.after_key)))
}

fn options(request: WatchRequest, after_key: Option<String>) -> WatchOptions {
    WatchOptions {
        prefixes: request.prefixes,
        from: request.from.map_or(WatchFrom::State, WatchFrom::After),
        renewals: request.renewals,
        after_key,
    }
}

/// Whether the caller's index belongs to the log of another cluster, so that it means nothing here.
fn names_other_founding<S>(node: &RaftNode<S>, own: Incarnation, metadata: &MetadataMap) -> Result<bool, Status> {
    match founding::read(metadata).filter(|named| !named.is_none()) {
        None => Ok(false),
        // This node may be about to join the caller's cluster.
        Some(_) if own.is_none() => Err(not_leader_now(node.leader())),
        Some(named) => Ok(named != own),
    }
}

/// The status of a refused watch.
pub(crate) fn refused(error: &WatchError) -> Status {
    match error {
        WatchError::Compacted { oldest } => {
            let detail = Compacted { oldest: *oldest, certainty: Certainty::NotApplied as i32 };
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

/// Ends a stream that had no room. Its caller finds the status behind the queued messages, if it reads again. That
/// waits in a task of its own, so that everything else of the stream can be dropped.
pub(crate) fn end_stalled<T: Send + 'static>(send: &mpsc::Sender<Result<T, Status>>) {
    let send = send.clone();
    let status = overloaded(Limit::SlowReader);
    tokio::spawn(async move { send.send(Err(status)).await.is_ok() });
}

/// Sends changes until the caller is gone or falls behind, the edge closes, or the node turns stale.
async fn send_events<S: StateMachine>(
    mut watch: StateWatch<S>,
    send: Sender,
    mut closing: watch::Receiver<bool>,
    until_stale: impl Future<Output = Stale>,
    mut permits: Permits,
    views_are_cheap: bool,
) {
    let mut until_stale = pin!(until_stale);
    // An event that was taken from the watch and is not sent yet.
    let mut next = None;
    // The messages of a part of the state that are not sent yet.
    let mut unsent = VecDeque::new();
    let mut stale = None;

    loop {
        let reads_state = watch.resume_from().is_none();
        if !reads_state {
            permits.own_view = None;
        }
        // A view costs nothing for as long as it is the current state.
        let must_give_up_view = |is_old: bool| (is_old && !views_are_cheap) || permits.keeps_others_waiting();
        let Some(slot) = reserve(&send, watch.until_stalled(must_give_up_view)).await else {
            let resume_from = watch.resume_from();
            drop((watch, permits, unsent));
            let behind = encode(Told::End(end(WatchEnded::Behind { resume_from })));
            // An error means that the caller is gone.
            let _ = send.send(Ok(behind)).await;
            return;
        };

        if let Some(message) = unsent.pop_front() {
            slot.send(Ok(message));
            continue;
        }

        if S::INTERNALS.on_disk && reads_state && next.is_none() && !*closing.borrow() {
            tokio::select! {
                () = watch.wait_for_view() => {}
                () = send.closed() => return,
            }
            // A scan of a store may wait for the disk, which must not block other calls.
            let scan = tokio::task::spawn_blocking(move || (watch.next_if_ready(), watch));
            let Ok((event, returned)) = scan.await else {
                return;
            };
            watch = returned;
            next = event.transpose();
        }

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
            Ok(WatchEvent::State(part)) => {
                // A pause does not end a watch whose view is cheap.
                let most = if views_are_cheap { usize::MAX } else { STATE_MESSAGE };
                unsent = state_messages(&part, most);
                unsent.pop_front().expect("a part has a message")
            }
            Ok(WatchEvent::Progress { index, time_us }) => {
                encode(Told::Progress(WatchProgress { index, time_ms: time_us / 1000 }))
            }
            Ok(WatchEvent::Reset { index }) => encode(Told::Reset(WatchReset { index })),
            Err(ended) => encode(Told::End(end(ended))),
        };

        slot.send(Ok(message));
        if ended {
            break;
        }
    }

    drop((watch, permits));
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
fn changes<S: StateMachine>(
    first: ChangedEntry,
    watch: &mut StateWatch<S>,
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
            match watch.next_if_ready().transpose() {
                Some(Ok(WatchEvent::Changes(entry))) => at_hand = Some(entry),
                other => *next = other,
            }
        }
    });
    message
}

/// Writes a [`WatchedEntry`](crate::proto::WatchedEntry).
fn write_entry(fields: &mut FieldWriter<'_>, entry: &ChangedEntry) {
    fields.number(1, entry.index).number(2, entry.time_us / 1000);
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

/// A part of the state, as [`WatchResponse`]s that each end after `most` bytes.
///
/// The last part stays whole, since the watch has dropped its view by then. So a small state is a single message.
fn state_messages(part: &StateRecords, most: usize) -> VecDeque<Vec<u8>> {
    let mut messages = VecDeque::new();
    let mut records = part.records().peekable();
    while messages.is_empty() || records.peek().is_some() {
        let mut message = Vec::new();
        FieldWriter(&mut message).message(1, |fields| {
            fields.number(1, part.index).number(2, part.time_us / 1000);
            for (key, value) in records.by_ref() {
                fields.message(3, |fields| {
                    fields.text(1, key);
                    fields.message(2, |record| record.0.extend_from_slice(value));
                });
                if !part.complete && fields.0.len() >= most {
                    break;
                }
            }
            fields.number(4, part.complete.into());
        });
        messages.push_back(message);
    }
    messages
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
    WatchEnd { reason: reason as i32, resume_from }
}
