//! The general path of a call: a task that connects an HTTP/2 stream to tonic's services.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http_body::{Body as _, Frame};
use tokio::runtime::Handle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tower::ServiceExt;
use tracing::Instrument;

use super::accept::ConnectInfo;
use super::budget::request::{BodyCounter, Claim, RequestKind};
use super::budget::stream::StreamAccount;
use super::budget::{self, RequestBudget};
use super::hosted::RequestKinds;
use super::metrics::CallMetrics;
use super::overload::Overload;
use super::overload::delay::Meter;
use super::tonic_errors;
use crate::grpc::deadline;
use crate::grpc::refusal_size::bound_status;

/// The methods that hand one command to the node and then only wait. Any other handler must end with its call, since an
/// attempt after a cancellation could undo what the caller has done since.
const PROPOSE_ONCE: [&str; 2] = ["/conveyor.raft.v1.Machine/Propose", "/conveyor.raft.v1.MachineCommands/Submit"];

#[cfg(test)]
thread_local! {
    /// The calls that took this way on this thread. Nothing else shows which way a call took.
    pub(crate) static ROUTED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// What the calls of one connection share.
pub(super) struct OfConnection {
    pub(super) info: ConnectInfo,
    /// The task of a call holds a clone of this until its response begins.
    unanswered: Arc<()>,
    /// The task of a call holds a clone of this once its response has begun, as a watch does for its whole life.
    responding: Arc<()>,
}

impl OfConnection {
    pub(super) fn new(info: ConnectInfo) -> Self {
        Self { info, unanswered: Arc::default(), responding: Arc::default() }
    }

    pub(super) fn unanswered_calls(&self) -> usize {
        Arc::strong_count(&self.unanswered) - 1
    }

    pub(super) fn responding_calls(&self) -> usize {
        Arc::strong_count(&self.responding) - 1
    }
}

/// The services of one listener.
pub(crate) struct RoutedCalls {
    routes: Routes,
    metrics: CallMetrics,
    runtime: Handle,
    meter: Arc<Meter>,
    budget: Arc<RequestBudget>,
    pub(super) kinds: RequestKinds,
}

impl RoutedCalls {
    /// The calls will run on the current runtime.
    pub(crate) fn new(
        routes: Routes,
        metrics: CallMetrics,
        overload: &Overload,
        budget: Arc<RequestBudget>,
        kinds: RequestKinds,
    ) -> Self {
        Self {
            routes: routes.prepare(),
            metrics,
            runtime: Handle::current(),
            meter: Arc::clone(&overload.meter),
            budget,
            kinds,
        }
    }

    /// The size of the budget for large requests.
    pub(super) fn budget_bytes(&self) -> usize {
        self.budget.limit
    }

    /// Whether the budget in bytes would count this request.
    pub(super) fn counts(&self, request: &Request<RecvStream>) -> bool {
        self.kinds.of(request.uri().path()) != RequestKind::Hosted
    }

    /// Ends a call that has not begun.
    pub(super) fn refuse(&self, request: &Request<RecvStream>, mut respond: SendResponse<Bytes>, status: Status) {
        let mut call = self.metrics.of(request.uri().path()).begin();
        call.end(status.code());
        // An error means that the client is gone.
        let _ = respond.send_response(status.into_http(), true);
    }

    /// Starts the task of a call. `read` is the part of the request's body that was read already.
    pub(super) fn spawn(
        &self,
        mut request: Request<RecvStream>,
        read: Bytes,
        mut respond: SendResponse<Bytes>,
        connection: &OfConnection,
    ) {
        #[cfg(test)]
        ROUTED.set(ROUTED.get() + 1);
        let call = self.metrics.of(request.uri().path()).begin();
        let expiry = deadline::expiry(request.headers());
        request.extensions_mut().insert(connection.info.clone());

        let path = request.uri().path();
        let kind = self.kinds.of(path);
        let proposes_once = PROPOSE_ONCE.contains(&path) || self.kinds.further.propose_once.contains(&path);
        let account = match kind {
            RequestKind::Stream => StreamAccount::new(&self.budget),
            _ => None,
        };
        if let Some(account) = &account {
            request.extensions_mut().insert(Arc::clone(account));
        }

        let (claim, counter) = Claim::new(&self.budget, kind, request.headers());
        let request = request.map(|stream| Body::new(RequestBody { read, stream, counter }));
        let answer = self.routes.clone().oneshot(request);
        let unanswered = Arc::clone(&connection.unanswered);
        let responding = Arc::downgrade(&connection.responding);

        let answering = async move {
            let response = {
                let mut answer = pin!(answer);
                tokio::select! {
                    biased;
                    // First, since a node that has stalled finds a call together with its cancellation.
                    _ = poll_fn(|context| respond.poll_reset(context)) => {
                        // The node keeps a command whose caller has left, so it counts until its outcome or deadline.
                        if proposes_once && claim.is_complete() {
                            drop((respond, unanswered, call));
                            let _ = answer.await;
                        }
                        return;
                    }
                    Ok(response) = &mut answer => tonic_errors::response_with_details(response),
                    () = claim.displaced() => budget::refusal().into_http(),
                    status = expiry => status.into_http(),
                }
            };

            let response = match claim.release() {
                Ok(()) => response,
                Err(_) => budget::refusal().into_http(),
            };
            let _responding = responding.upgrade();
            drop(unanswered);
            if let Err(error) = send(respond, call.measure(response), account).await {
                tracing::debug!(%error, "a response was cut off");
            }
        };

        let answering = self.meter.measure(answering.in_current_span());
        self.runtime.spawn(answering);
    }
}

struct RequestBody {
    read: Bytes,
    stream: RecvStream,
    counter: BodyCounter,
}

impl RequestBody {
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, h2::Error>> {
        if !self.read.is_empty() {
            return Poll::Ready(Ok(Some(std::mem::take(&mut self.read))));
        }
        Poll::Ready(match ready!(self.stream.poll_data(context)) {
            Some(Ok(data)) => {
                let _ = self.stream.flow_control().release_capacity(data.len());
                Ok(Some(data))
            }
            // A reset without an error only ends the request early (RFC 9113, section 8.1).
            Some(Err(error)) if error.reason() != Some(Reason::NO_ERROR) => Err(error),
            _ => Ok(None),
        })
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let counted = match ready!(self.poll_data(context))? {
            Some(data) => self.counter.pass(data).map(Some),
            None => self.counter.end().map(|()| None),
        };
        // Tonic would take a cancellation for the end of the body, and call the handler.
        let data = counted.map_err(|_| h2::Error::from(Reason::ENHANCE_YOUR_CALM))?;
        Poll::Ready(data.map(|data| Ok(Frame::data(data))))
    }
}

/// Sends a response as fast as the client reads it, until it ends or the client resets the stream.
async fn send(
    mut respond: SendResponse<Bytes>,
    response: Response<Body>,
    account: Option<Arc<StreamAccount>>,
) -> Result<(), h2::Error> {
    let (mut head, body) = response.into_parts();
    bound_status(&mut head.headers);
    let is_empty = body.is_end_stream();
    let mut stream = respond.send_response(Response::from_parts(head, ()), is_empty)?;
    if is_empty {
        return Ok(());
    }

    let mut body = pin!(body);
    loop {
        let next = poll_fn(|context| match stream.poll_reset(context)? {
            Poll::Ready(reason) => Poll::Ready(Err(h2::Error::from(reason))),
            Poll::Pending => body.as_mut().poll_frame(context).map(Ok),
        });
        let frame = match next.await? {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return stream.send_data(Bytes::new(), true),
        };

        match frame.into_data() {
            Ok(data) => {
                let window = wait_for_window(&mut stream);
                match &account {
                    // The box keeps the timer out of the task of every watch.
                    Some(account) => Box::pin(account.unless_stalled(window)).await.ok_or(Reason::CANCEL)??,
                    None => window.await?,
                }
                stream.send_data(data, false)?;
            }
            Err(frame) => {
                let mut trailers = frame.into_trailers().unwrap_or_default();
                bound_status(&mut trailers);
                return stream.send_trailers(trailers);
            }
        }
    }
}

/// Waits until earlier data has room in the client's window, since the library would buffer without a limit.
async fn wait_for_window(stream: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    // A larger claim would take the connection's window from other calls.
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        let capacity = poll_fn(|context| match stream.poll_reset(context)? {
            Poll::Ready(reason) => Poll::Ready(Some(Err(reason.into()))),
            Poll::Pending => stream.poll_capacity(context),
        });
        capacity.await.ok_or(Reason::CANCEL)??;
    }
    Ok(())
}
