//! Decides whether a command or query of any state machine shares a stream with others, or is a unary call.
//!
//! A stream can break although its node is healthy, as at a proxy's limit for the size of a request, and the
//! outcomes of all its calls are then lost. So a command without a session, which cannot be repeated, comes here
//! only as a last resort.
//!
//! A lone call is unary. One that finds another in progress opens a stream, which takes all calls for a short while and
//! then ends with its last outcome. So an idle link has no stream, a balancer spreads the calls anew, and a connection
//! that was asked to go away does so.
//!
//! No call waits for a stream to open. Calls stay unary until the endpoint has accepted one, or has lowered its limit
//! as an overloaded node does. From then on they are sent with the request of the next stream. If that is refused, each
//! is made again as a unary call.
//!
//! The runs of batches share streams of their own in the same way. For a run, "unary" means a stream to itself.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::call_stream::{CallStream, SentCall};
use super::items::{MachineAnswer, MachineOutcomes};
use crate::client::connections::call_limit::CallLimit;
use crate::concurrency::lock;
use crate::grpc::MAX_STREAM_ITEMS;
use crate::in_use::InUse;
use crate::proto::fields::FieldWriter;

/// How long a stream takes calls. After a refusal, this is also the time until the next try.
pub(super) const LIFETIME: Duration = Duration::from_secs(1);
/// The most bytes that are sent on one stream. By default nginx cuts off a request that has more.
const MAX_BYTES: usize = 1 << 20;
/// An upper bound on what a call adds to a stream beside its command or query, including its cancellation.
const ITEM_OVERHEAD: usize = 128;
/// A larger command or query gains nothing from a stream, and would hold up the calls behind it.
const MAX_PAYLOAD: usize = 64 << 10;

pub(in crate::client) type MachineResult = Result<MachineAnswer, Status>;

/// The successive streams of one method.
#[derive(Debug)]
pub(in crate::client) struct Lane {
    path: &'static str,
    /// The streams run here, since the runtime of the caller that opens one may end while others still use it.
    runtime: Handle,
    call_limit: Arc<CallLimit>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    current: Option<Current>,
    /// The last stream that reached the end of its lifetime was accepted, and did not break.
    is_supported: bool,
    /// Each unary call in progress holds a clone.
    unary: Arc<()>,
}

impl State {
    /// Gives the current stream no more calls if its lifetime is over.
    fn retire_if_old(&mut self) {
        let is_old = |current: &mut Current| current.ends <= Instant::now();
        if let Some(Current { stream, .. }) = self.current.take_if(is_old) {
            self.is_supported = stream.is_open() && stream.is_accepted();
        }
    }
}

#[derive(Debug)]
struct Current {
    stream: CallStream<MachineResult>,
    /// The end of its lifetime.
    ends: Instant,
    calls: usize,
    bytes: usize,
}

impl Current {
    /// A node reads on while fewer than [`MAX_STREAM_ITEMS`] calls are in flight, so no call or cancellation waits
    /// behind long polls.
    fn has_room(&self, bytes: usize) -> bool {
        self.calls + 1 < MAX_STREAM_ITEMS && self.bytes + bytes <= MAX_BYTES
    }
}

/// An attempt that may share a stream.
pub(in crate::client) struct NewCall<'a> {
    pub(in crate::client) channel: &'a Channel,
    pub(in crate::client) in_use: &'a InUse,
    /// The length of its command or query.
    pub(in crate::client) payload: usize,
    /// As for [`CallStream::send`].
    pub(in crate::client) overdue: Option<Instant>,
    pub(in crate::client) until: Instant,
}

pub(in crate::client) enum Route {
    Stream(SentCall<MachineResult>),
    /// Nothing was sent. The caller makes a unary call, and keeps this until that ends.
    Unary(Arc<()>),
}

impl Lane {
    /// Call it on the runtime that serves the link's connection.
    pub(in crate::client) fn new(path: &'static str, call_limit: &Arc<CallLimit>) -> Arc<Self> {
        Arc::new(Self { path, runtime: Handle::current(), call_limit: Arc::clone(call_limit), state: Mutex::default() })
    }

    /// Sends a call on a stream if there should be one. `write` writes its item.
    pub(in crate::client) fn route(
        self: &Arc<Self>,
        call: NewCall<'_>,
        write: impl FnOnce(&mut FieldWriter<'_>),
    ) -> Route {
        let mut state = lock(&self.state);
        if let Some(stream) = self.stream_for(&mut state, &call) {
            return Route::Stream(stream.send(write, call.overdue, call.until));
        }
        Route::Unary(Arc::clone(&state.unary))
    }

    fn stream_for<'s>(
        self: &Arc<Self>,
        state: &'s mut State,
        call: &NewCall<'_>,
    ) -> Option<&'s CallStream<MachineResult>> {
        if call.payload > MAX_PAYLOAD {
            return None;
        }

        let bytes = call.payload + ITEM_OVERHEAD;
        // The timer does not run while its runtime rests, and the node may have given up the stream since.
        state.retire_if_old();
        match &state.current {
            None if Arc::strong_count(&state.unary) == 1 => return None,
            // A stream that was refused or broke stays for its lifetime, which keeps the tries apart.
            Some(current) if !current.stream.is_open() => return None,
            Some(current) if current.has_room(bytes) => {}
            Some(full) => {
                state.is_supported |= full.stream.is_accepted();
                self.open_stream(state, call);
            }
            None => self.open_stream(state, call),
        }

        let current = state.current.as_mut()?;
        // Under a lowered limit, each stream would wait behind the unary calls for longer than it lives.
        if !state.is_supported && !current.stream.is_accepted() && !self.call_limit.is_lowered() {
            return None;
        }

        current.calls += 1;
        current.bytes += bytes;
        Some(&current.stream)
    }

    fn open_stream(self: &Arc<Self>, state: &mut State, call: &NewCall<'_>) {
        let _on_the_links_runtime = self.runtime.enter();
        let reader = MachineOutcomes::default();
        let (stream, _) = CallStream::open(call.channel.clone(), self.path, reader, call.in_use);
        let ends = Instant::now() + LIFETIME;
        state.current = Some(Current { stream, ends, calls: 0, bytes: 0 });
        // The timer must not keep the stream of a link that was dropped.
        let lane = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep_until(ends).await;
            if let Some(lane) = lane.upgrade() {
                lock(&lane.state).retire_if_old();
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::{Builder, Runtime};

    use super::*;
    use crate::client::connections::link::Link;

    /// A runtime that never runs, so nothing is dialled.
    fn idle_runtime() -> Runtime {
        Builder::new_current_thread().enable_all().build().expect("a runtime")
    }

    fn route_a_call(link: &Link, lane: &Arc<Lane>, in_use: &InUse) -> Route {
        let call =
            NewCall { channel: &link.channel, in_use, payload: 1, overdue: None, until: Instant::now() + LIFETIME };
        lane.route(call, |_| {})
    }

    #[test]
    fn a_stream_ends_with_the_runtime_of_its_link_and_not_with_that_of_a_caller() {
        let of_link = idle_runtime();
        let link = {
            let _entered = of_link.enter();
            Link::unused("http://127.0.0.1:1")
        };
        let lane = &link.commands;
        let in_use = InUse::default();
        let route = || route_a_call(&link, lane, &in_use);
        let is_open = || {
            let state = lock(&lane.state);
            state.current.as_ref().expect("a stream").stream.is_open()
        };

        let of_caller = idle_runtime();
        // The second call opens a stream, since the first is in progress.
        let _calls = of_caller.block_on(async { [route(), route()] });
        drop(of_caller);
        assert!(is_open());

        drop(of_link);
        assert!(!is_open(), "calls would enter a stream that nothing serves");
    }

    #[test]
    fn a_stream_takes_no_call_after_its_lifetime_although_its_runtime_has_rested() {
        let of_link = idle_runtime();
        let _entered = of_link.enter();
        let link = Link::unused("http://127.0.0.1:1");
        let lane = &link.queries;
        lock(&lane.state).is_supported = true;
        let in_use = InUse::default();
        let route = || route_a_call(&link, lane, &in_use);
        let calls = [route(), route()];
        assert!(matches!(calls, [Route::Unary(_), Route::Stream(_)]));
        drop(calls);
        lock(&lane.state).current.as_mut().expect("a stream").ends = Instant::now();
        assert!(matches!(route(), Route::Unary(_)));
    }
}
