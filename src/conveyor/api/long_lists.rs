//! Keeps long lists off the runtime's workers, where they would hold up every other call of the node.
//!
//! 1. A handler builds its answer through [`Lists::answer`]. That tries it on the worker, with a small [`Effort`]. A
//!    short list ends here.
//! 2. Otherwise the list waits for one of a few threads, and is built there. One that has waited for so long that it
//!    would be late leaves the thread to the next. In a long queue, every list would otherwise be built too late.
//! 3. Tonic would encode it on the worker. So [`EncodeLongLists`] wraps the service, and does that on the thread too.
//! 4. The thread's permit is released before the list is sent, so a caller that stops reading holds up no other.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, spawn_blocking};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Response, Status};

use crate::concurrency::lock;
use crate::grpc::status::overloaded;
use crate::in_use::InUse;
use crate::types::Limit;

/// The steps that a list may take on a worker. A page of the default size fits.
const SHORT_STEPS: usize = 1024;
/// Copying this many bytes counts as one step.
const STEP_BYTES: usize = 256;
/// Long lists that are built or encoded at a time.
const THREADS: usize = 2;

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
        records.take_while(|record| self.copy(record.encoded_len())).collect()
    }
}

/// The threads of long lists.
#[derive(Clone, Debug)]
pub(crate) struct Lists {
    threads: Arc<Semaphore>,
    /// How long the latest lists held their threads. One slow list on each thread does not move their median.
    took: Arc<Mutex<[Duration; 2 * THREADS + 1]>>,
}

/// The permit for a thread.
struct Thread {
    _permit: OwnedSemaphorePermit,
    since: tokio::time::Instant,
    lists: Lists,
}

impl Drop for Thread {
    fn drop(&mut self) {
        let mut took = lock(&self.lists.took);
        took.rotate_right(1);
        took[0] = self.since.elapsed();
    }
}

/// The extension that marks a response as a long list. It passes the thread's permit on to [`EncodeLongLists`].
type LongList = Arc<Thread>;

impl Lists {
    pub(crate) fn new(in_use: &InUse) -> Self {
        Self { threads: in_use.semaphore("threads of long lists", THREADS), took: Arc::default() }
    }

    /// How long a list with this much `time` can wait. It also has to be sent, and may take longer than the others.
    fn longest_wait(&self, time: Duration) -> Duration {
        let mut took = *lock(&self.took);
        let latest = took[0];
        took.sort_unstable();
        // Only lists that are still slow shorten the wait to under half.
        let certain = latest.min(took[THREADS]);
        if certain > time / 2 { time.saturating_sub(certain * 5 / 4) } else { time - (2 * took[THREADS]).min(time / 2) }
    }

    async fn thread(&self, deadline: Option<Instant>) -> Result<Thread, Status> {
        let arrival = tokio::time::Instant::now();
        let time = deadline.map_or(Duration::MAX, |deadline| deadline - arrival.into_std());
        let mut permit = Arc::clone(&self.threads).acquire_owned().await.ok();
        if arrival.elapsed() > self.longest_wait(time) {
            // This list gets the permit back unless another list waits.
            drop(permit);
            permit = Arc::clone(&self.threads).try_acquire_owned().ok();
        }
        Ok(Thread {
            _permit: permit.ok_or_else(|| overloaded(Limit::LongLists))?,
            since: tokio::time::Instant::now(),
            lists: self.clone(),
        })
    }

    /// Answers a call with what `build` returns. That runs a second time if the list is long, so it must have no
    /// effects.
    pub(crate) async fn answer<A: Message + 'static>(
        &self,
        deadline: Option<Instant>,
        build: impl Fn(&Effort) -> A + Send + 'static,
    ) -> Result<Response<A>, Status> {
        if let Some(short) = attempt_short(&build) {
            return Ok(Response::new(short));
        }
        let long = LongList::new(self.thread(deadline).await?);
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
    S: Service<Q, Response = http::Response<Body>, Error = !>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, !>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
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
        drop(long);
        Ok::<_, Status>(frames)
    });
    let frames = encoding.await.map_err(thread_failed)??;
    Ok(Body::new(EncodedBody(frames.into_iter())))
}

/// The body of a long list.
struct EncodedBody(std::vec::IntoIter<Frame<Bytes>>);

impl http_body::Body for EncodedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.next().map(Ok))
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
        let (_, message, mut extensions) = lists.answer(None, zeros).await.expect("built").into_parts();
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
            let answer = lists.answer(None, search).await.expect("built").into_inner();
            assert_eq!(answer, format!("{records} {place}"));
        }
        assert_eq!(lists.threads.available_permits(), THREADS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_gives_way_only_if_it_would_be_late_and_another_one_waits() {
        let lists = Lists::new(&InUse::default());
        let minutes = |count| Duration::from_secs(60) * count;
        let within = |count| Some(tokio::time::Instant::now().into_std() + minutes(count));
        let _first = lists.thread(within(1)).await.expect("no other list waits");
        let second = lists.thread(None).await.expect("a free thread");

        let take = async |deadline| lists.thread(deadline).await.is_ok();
        let (late, in_time, patient, last, ()) = tokio::join!(
            biased;
            take(within(9)),
            take(within(11)),
            take(None),
            take(within(1)),
            async {
                tokio::time::sleep(minutes(10)).await;
                drop(second);
            }
        );
        assert_eq!([late, in_time, patient, last], [false, true, true, true]);

        // The slow list says nothing about those after it.
        let second = lists.thread(None).await.expect("a free thread");
        let quick = tokio::join!(biased; take(within(1)), take(within(1)), async { drop(second) });
        assert_eq!(quick, (true, true, ()));
    }

    #[tokio::test(start_paused = true)]
    async fn under_a_steady_excess_the_threads_build_lists_that_are_in_time() {
        use tokio::time::{Instant, sleep};
        let ms = Duration::from_millis;
        for (took, least) in [(400, 40), (600, 27)] {
            let lists = Lists::new(&InUse::default());
            let calls = (0..200).map(async |nth: u64| {
                sleep(ms(50 * nth)).await;
                let deadline = Instant::now() + ms(1000);
                let _thread = lists.thread(Some(deadline.into_std())).await.ok()?;
                sleep(ms(took)).await;
                (Instant::now() <= deadline).then_some(())
            });
            let in_time = futures_util::future::join_all(calls).await;
            let in_time = in_time.iter().flatten().count();
            assert!(in_time >= least, "{in_time} lists of {took} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn callers_whose_lists_need_most_of_their_deadline_are_all_served() {
        use tokio::time::{Instant, sleep};
        let lists = Lists::new(&InUse::default());
        let callers = (0..90).map(async |_| {
            for _ in 0..3 {
                let deadline = Instant::now() + Duration::from_secs(5);
                let _thread = lists.thread(Some(deadline.into_std())).await.expect("served");
                sleep(Duration::from_millis(100)).await;
                assert!(Instant::now() < deadline);
            }
        });
        futures_util::future::join_all(callers).await;
    }

    #[test]
    fn one_quick_list_outweighs_the_slow_ones_before_it() {
        let lists = Lists::new(&InUse::default());
        let ms = Duration::from_millis;
        for (latest, wait) in [(800, 0), (150, 500)] {
            *lock(&lists.took) = [latest, 900, 900, 900, 900].map(ms);
            assert_eq!(lists.longest_wait(ms(1000)), ms(wait));
        }
    }

    #[tokio::test]
    async fn a_list_that_is_not_read_holds_no_thread() {
        const BYTES: usize = 1 << 20;
        let lists = Lists::new(&InUse::default());
        let unread = long_body(&lists, BYTES).await;
        assert_eq!(lists.threads.available_permits(), THREADS);
        assert!(count_bytes(unread).await.expect("a whole list") > BYTES);
    }
}
