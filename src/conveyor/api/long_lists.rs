//! Keeps long lists off the runtime's workers, where they would hold up every other call of the node.
//!
//! 1. A handler builds its answer through [`Lists::answer`]. That tries it on the worker, with a small [`Effort`]. A short
//!    list ends here.
//! 2. Otherwise the list waits for one of a few threads, and is built there.
//! 3. Tonic would encode it on the worker. So [`EncodeLongLists`] wraps the service, and does that on the thread too.
//! 4. The thread's permit is held until the encoded list fits into the budget of unsent bytes. A task then sends it as
//!    fast as the caller reads.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame};
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::{JoinError, spawn_blocking};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Response, Status};

use crate::in_use::InUse;

/// The steps that a list may take on a worker. A page of the default size fits.
const SHORT_STEPS: usize = 1024;
/// Copying this many bytes counts as one step.
const STEP_BYTES: usize = 256;
/// Long lists that are built or encoded at a time.
const THREADS: usize = 2;
/// Bytes of encoded lists that wait for their callers.
const UNSENT_BYTES: usize = 128 << 20;
/// The most that one list takes of that budget, so that a single slow caller holds up no other.
const MAX_SHARE: usize = UNSENT_BYTES / 4;
const CHUNK_BYTES: usize = 64 << 10;
/// A caller that takes no chunk for so long loses its list.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The steps that an attempt at a list may still take. Visiting a record is one step.
///
/// Once they are used up, the iterators end early, and the incomplete answer is discarded.
pub(crate) struct Effort(Cell<usize>);

impl Effort {
    pub(super) fn unlimited() -> Self {
        Self(Cell::new(usize::MAX))
    }

    fn is_used_up(&self) -> bool {
        self.0.get() == 0
    }

    /// Returns whether the attempt goes on.
    fn spend(&self, steps: usize) -> bool {
        self.0.set(self.0.get().saturating_sub(steps));
        !self.is_used_up()
    }

    /// Counts the records that a list visits. Apply it before a filter, since a search may be long and find nothing.
    pub(crate) fn visit<I: Iterator>(&self, records: I) -> impl Iterator<Item = I::Item> {
        records.take_while(|_| self.spend(1))
    }

    /// Counts the records that a step which cannot end early will visit. Returns whether the attempt goes on.
    pub(crate) fn covers(&self, records: impl Iterator) -> bool {
        self.visit(records).for_each(drop);
        !self.is_used_up()
    }

    /// Counts a record of an answer by its size. Returns whether the attempt goes on.
    pub(super) fn copy(&self, bytes: usize) -> bool {
        self.spend(1 + bytes / STEP_BYTES)
    }

    /// Collects the records of an answer, and counts each by its size.
    #[cfg(feature = "conveyor")]
    pub(crate) fn collect<T: Message>(&self, records: impl Iterator<Item = T>) -> Vec<T> {
        records
            .take_while(|record| self.copy(record.encoded_len()))
            .collect()
    }
}

/// The budgets of long lists.
#[derive(Clone, Debug)]
pub(crate) struct Lists {
    threads: Arc<Semaphore>,
    unsent_bytes: Arc<Semaphore>,
}

/// The extension that marks a response as a long list. It passes the thread's permit on to [`EncodeLongLists`].
#[derive(Clone)]
struct LongList {
    _thread: Arc<OwnedSemaphorePermit>,
    unsent_bytes: Arc<Semaphore>,
}

impl Lists {
    pub(crate) fn new(in_use: &InUse) -> Self {
        Self {
            threads: in_use.semaphore("threads of long lists", THREADS),
            unsent_bytes: in_use.semaphore("unsent bytes of long lists", UNSENT_BYTES),
        }
    }

    /// Answers a call with what `build` returns. That runs a second time if the list is long, so it must have no effects.
    pub(crate) async fn answer<A: Message + 'static>(
        &self,
        build: impl Fn(&Effort) -> A + Send + 'static,
    ) -> Result<Response<A>, Status> {
        if let Some(short) = attempt_short(&build) {
            return Ok(Response::new(short));
        }
        let thread = Arc::clone(&self.threads).acquire_owned().await;
        let long = LongList {
            _thread: Arc::new(thread.expect("the semaphore is never closed")),
            unsent_bytes: Arc::clone(&self.unsent_bytes),
        };
        // The thread holds the permit, because it goes on if the call is cancelled.
        let built = spawn_blocking(move || {
            let mut response = Response::new(build(&Effort::unlimited()));
            response.extensions_mut().insert(long);
            response
        });
        built.await.map_err(thread_failed)
    }
}

fn attempt_short<A>(build: impl Fn(&Effort) -> A) -> Option<A> {
    let effort = Effort(Cell::new(SHORT_STEPS));
    let answer = build(&effort);
    (!effort.is_used_up()).then_some(answer)
}

fn thread_failed(error: JoinError) -> Status {
    Status::internal(format!("the list could not be made: {error}"))
}

/// A service whose long lists are encoded on their threads. Other responses pass unchanged.
#[derive(Clone, Debug)]
pub(crate) struct EncodeLongLists<S>(pub(crate) S);

impl<S: NamedService> NamedService for EncodeLongLists<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, Q> Service<Q> for EncodeLongLists<S>
where
    S: Service<Q, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Q) -> Self::Future {
        let response = self.0.call(request);
        Box::pin(async move {
            let mut response = response.await?;
            let Some(long) = response.extensions_mut().remove::<LongList>() else {
                return Ok(response);
            };
            let (head, body) = response.into_parts();
            Ok(match encode(body, long).await {
                Ok(body) => http::Response::from_parts(head, body),
                Err(status) => status.into_http(),
            })
        })
    }
}

/// Reads tonic's body on a thread, which encodes the message and drops it. Returns a body with the same bytes.
async fn encode(mut body: Body, long: LongList) -> Result<Body, Status> {
    let runtime = Handle::current();
    let encoding = spawn_blocking(move || {
        let mut frames = Vec::new();
        while let Some(frame) = runtime.block_on(poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))) {
            frames.push(frame?);
        }
        Ok::<_, Status>((frames, long))
    });
    let (frames, long) = encoding.await.map_err(thread_failed)??;
    let data = frames.iter().filter_map(Frame::data_ref);
    let share = data.map(Bytes::len).sum::<usize>().min(MAX_SHARE);
    let room = Arc::clone(&long.unsent_bytes).acquire_many_owned(share as u32);
    let room = room.await.expect("the semaphore is never closed");
    // Only now may the next list be built, or encoded lists would pile up here.
    drop(long);
    let (send, receive) = mpsc::channel(1);
    tokio::spawn(async move {
        send_chunks(frames, &send).await;
        drop(room);
    });
    Ok(Body::new(Chunks {
        receive,
        is_complete: false,
    }))
}

/// Returns `None` if the caller is gone or has stalled.
async fn send_chunks(frames: Vec<Frame<Bytes>>, send: &mpsc::Sender<Frame<Bytes>>) -> Option<()> {
    for frame in frames {
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(trailers) => return send.send_timeout(trailers, STALL_TIMEOUT).await.ok(),
        };
        for chunk in data.chunks(CHUNK_BYTES) {
            // A slice would keep the whole list in memory for as long as the connection holds it.
            let chunk = Frame::data(Bytes::copy_from_slice(chunk));
            send.send_timeout(chunk, STALL_TIMEOUT).await.ok()?;
        }
    }
    Some(())
}

/// The body of a long list.
struct Chunks {
    receive: mpsc::Receiver<Frame<Bytes>>,
    /// Whether the trailers have passed, which are the last frame.
    is_complete: bool,
}

impl http_body::Body for Chunks {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match ready!(self.receive.poll_recv(context)) {
            Some(frame) => {
                self.is_complete = frame.is_trailers();
                Some(Ok(frame))
            }
            None if self.is_complete => None,
            None => Some(Err(Status::unavailable("the list was read too slowly"))),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tonic::codec::EncodeBody;
    use tonic_prost::ProstEncoder;

    use super::*;

    /// Answers with `bytes` zeros, up to the point where the response would be sent.
    async fn long_body(lists: &Lists, bytes: usize) -> Body {
        let zeros = move |effort: &Effort| vec![0_u8; if effort.copy(bytes) { bytes } else { 0 }];
        let (_, message, mut extensions) = lists.answer(zeros).await.expect("built").into_parts();
        let long = extensions.remove().expect("the list is long");
        let encoder = ProstEncoder::new(Default::default());
        let source = tokio_stream::once(Ok(message));
        let body = EncodeBody::new_server(encoder, source, None, Default::default(), None);
        encode(Body::new(body), long).await.expect("encoded")
    }

    async fn count_bytes(mut body: Body) -> Result<usize, Status> {
        let mut bytes = 0;
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            bytes += frame?.data_ref().map_or(0, Bytes::len);
        }
        Ok(bytes)
    }

    #[tokio::test]
    async fn only_a_long_search_leaves_the_worker_and_it_is_complete() {
        let lists = Lists::new(&InUse::default());
        let worker = thread::current().id();
        for (records, place) in [(SHORT_STEPS - 1, "worker"), (SHORT_STEPS * 3, "thread")] {
            let search = move |effort: &Effort| {
                let visited = effort.visit(0..records).count();
                let is_worker = thread::current().id() == worker;
                format!("{visited} {}", if is_worker { "worker" } else { "thread" })
            };
            let answer = lists.answer(search).await.expect("built").into_inner();
            assert_eq!(answer, format!("{records} {place}"));
        }
        assert_eq!(lists.threads.available_permits(), THREADS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_waits_for_room_which_a_stalled_caller_loses() {
        const BYTES: usize = 1 << 20;
        let lists = Lists {
            threads: Arc::new(Semaphore::new(THREADS)),
            unsent_bytes: Arc::new(Semaphore::new(BYTES * 3 / 2)),
        };
        let begun = tokio::time::Instant::now();
        let stalled = long_body(&lists, BYTES).await;
        let next = long_body(&lists, BYTES).await;
        assert!(begun.elapsed() >= STALL_TIMEOUT);
        assert!(count_bytes(next).await.expect("a whole list") > BYTES);
        count_bytes(stalled).await.expect_err("it was cut off");
        assert_eq!(lists.threads.available_permits(), THREADS);
    }
}
