//! The calls of a connection that an [overloaded](super) edge has read, but not begun.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use tokio::time::Instant;
use tonic::Status;
use tonic::codegen::http::Request;

use super::delay::Reading;
use super::names::Name;
use super::tally::Tally;
use super::turns::{CALL_WORK, Class};
use super::{Flow, Overload};
use crate::grpc::deadline;
use crate::grpc::server::budget::STEP;
use crate::grpc::server::routed::RoutedCalls;
use crate::grpc::status::{deadline_passed, overloaded};
use crate::proto::Certainty;
use crate::types::Limit;

/// How the paths of calls end that keep a client, a lease or the node itself alive. A deregistration is among them so
/// that no later registration passes it.
const URGENT_PATHS: [&str; 6] = [
    "/Heartbeat",
    "/KeepAlive",
    "/Register",
    "/Deregister",
    "/conveyor.raft.v1.Cluster/Membership",
    "/grpc.health.v1.Health/Check",
];
/// The calls that may wait on all connections. Beyond it, one that exceeds its connection's share is refused. That
/// bounds their number if many clients send all their calls before they learn of the share.
const MAX_WAITING_CALLS: usize = 65_536;
/// How many of a connection's oldest calls show how large the waiting calls are. Each costs a lock at every poll.
const SAMPLED_CALLS: usize = 32;

/// A call whose headers were read.
pub(crate) struct NewCall {
    pub(crate) request: Request<RecvStream>,
    pub(crate) respond: SendResponse<Bytes>,
}

impl NewCall {
    /// The part of the body that has arrived, which is at most the call's window.
    fn held_bytes(&mut self) -> usize {
        self.request.body_mut().flow_control().used_capacity()
    }

    fn is_cancelled(&mut self) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        self.respond.poll_reset(&mut context).is_ready()
    }
}

pub(crate) struct WaitingCalls<'a> {
    urgent: Lane<'a>,
    others: Lane<'a>,
    /// All calls on the operator socket are urgent.
    are_all_urgent: bool,
}

impl<'a> WaitingCalls<'a> {
    /// `routed` counts and answers the calls that never begin.
    pub(crate) fn new(overload: &Arc<Overload>, routed: &'a RoutedCalls, are_all_urgent: bool) -> Self {
        let lane = |class| Lane {
            calls: VecDeque::new(),
            counted: overload.waiting_calls.part(0),
            flow: Flow::new(overload, class),
            routed,
        };
        Self { urgent: lane(Class::Urgent), others: lane(Class::Fair), are_all_urgent }
    }

    /// Has the calls take their turns under the name of their caller.
    pub(crate) fn named(mut self, name: Option<Arc<Name>>) -> Self {
        self.others.flow.name = name;
        self
    }

    pub(crate) fn len(&self) -> usize {
        self.urgent.calls.len() + self.others.calls.len()
    }

    /// Returns the call if it may begin at once, and otherwise keeps it.
    pub(crate) fn admit(&mut self, call: NewCall) -> Option<NewCall> {
        if let Some(name) = &self.others.flow.name {
            name.note_call();
        }

        // Calls that still wait after an overload keep their place.
        if !self.others.flow.overload.is_on() && self.len() == 0 {
            return Some(call);
        }
        let path = call.request.uri().path();
        let further = self.urgent.routed.kinds.further.urgent;
        if self.are_all_urgent || URGENT_PATHS.iter().chain(further).any(|end| path.ends_with(end)) {
            self.urgent.push(call);
        } else {
            self.others.push(call);
        }
        None
    }

    /// Passes the calls whose turn has come to `begin`. The task is woken for the next turn.
    pub(crate) fn poll_turns(&mut self, context: &mut Context<'_>, mut begin: impl FnMut(NewCall)) {
        self.urgent.poll_turns(context, &mut begin);
        self.others.poll_turns(context, &mut begin);
    }
}

/// Calls that begin in the order of their arrival.
struct Lane<'a> {
    /// Each with the time of its arrival, by the real clock and by the edge's own.
    calls: VecDeque<(NewCall, Instant, Reading)>,
    /// The length of `calls`, as a part of all waiting calls.
    counted: Tally,
    flow: Flow,
    routed: &'a RoutedCalls,
}

impl Lane<'_> {
    fn push(&mut self, call: NewCall) {
        // A client replaces the calls that it gives up, which must not pile up until the next turn.
        while self.calls.front_mut().is_some_and(|(oldest, ..)| oldest.is_cancelled()) {
            let (cancelled, _) = self.pop().expect("it was just seen");
            self.refuse(cancelled, Status::cancelled(""));
        }
        let has_its_share = self.calls.len() >= self.flow.overload.share();
        if has_its_share && self.counted.total() >= MAX_WAITING_CALLS {
            return self.refuse(call, overloaded(Limit::WaitingCalls));
        }
        let reading = self.flow.overload.meter.read();
        self.calls.push_back((call, Instant::now(), reading));
        self.counted.set(self.calls.len());
    }

    fn pop(&mut self) -> Option<(NewCall, Instant)> {
        let (oldest, arrival, reading) = self.calls.pop_front()?;
        self.flow.overload.meter.note_wait(reading);
        self.counted.set(self.calls.len());
        if self.calls.is_empty() {
            self.calls = VecDeque::new();
        }
        Some((oldest, arrival))
    }

    fn poll_turns(&mut self, context: &mut Context<'_>, begin: &mut impl FnMut(NewCall)) {
        while self.must_skip_turn() {
            self.begin_oldest(begin);
        }

        if let Some((oldest, arrival, _)) = self.calls.front() {
            let headers = oldest.request.headers();
            self.flow.is_weighted = !deadline::has_time_to_spare(headers, arrival.elapsed());
        }

        while !self.calls.is_empty()
            && let Poll::Ready(most) = self.flow.poll_turn(context, self.calls.len())
        {
            let mut begun = 0;
            while most.is_none_or(|most| begun < most) && !self.calls.is_empty() {
                begun += usize::from(self.begin_oldest(begin));
            }
            self.flow.charge(CALL_WORK * begun as u64);
        }
    }

    /// Whether the oldest call is large, and the waiting calls would exceed the budget in bytes if all held as much as
    /// the largest of the first few. It then begins without a turn, since the budget counts or refuses only calls that
    /// have begun.
    fn must_skip_turn(&mut self) -> bool {
        let is_large = |call: &mut NewCall| call.held_bytes() > STEP && self.routed.counts(&call.request);
        if !self.calls.front_mut().is_some_and(|(oldest, ..)| is_large(oldest)) {
            return false;
        }
        let share = self.routed.budget_bytes() / self.counted.total().max(1);
        self.calls.iter_mut().take(SAMPLED_CALLS).any(|(call, ..)| call.held_bytes() > share)
    }

    /// Returns whether the call has begun. Otherwise its caller has left, or its time is over.
    fn begin_oldest(&mut self, begin: &mut impl FnMut(NewCall)) -> bool {
        let (mut call, arrival) = self.pop().expect("a call waits");
        let refusal = if call.is_cancelled() {
            Status::cancelled("")
        } else if deadline::deduct(call.request.headers_mut(), arrival.elapsed()) {
            begin(call);
            return true;
        } else {
            let why = "the deadline passed while the call waited at an overloaded node";
            deadline_passed(why, Certainty::NotApplied)
        };
        self.refuse(call, refusal);
        false
    }

    fn refuse(&self, call: NewCall, status: Status) {
        self.routed.refuse(&call.request, call.respond, status);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::server::budget::RequestBudget;
    use crate::grpc::server::hosted::Hosted;
    use crate::grpc::server::metrics::CallMetrics;
    use crate::labels::NodeLabels;
    use crate::types::ClusterId;

    /// A call of which `len` bytes have arrived.
    async fn call(len: usize) -> NewCall {
        let (near, far) = tokio::io::duplex(1 << 20);
        let (mut client, connection) = h2::client::handshake(near).await.expect("HTTP/2");
        tokio::spawn(connection);
        let request = Request::post("http://localhost/a/b").body(()).expect("valid");
        let mut sent = client.send_request(request, false).expect("sent");
        sent.1.send_data(vec![0; len].into(), false).expect("sent");
        let mut server = h2::server::Builder::new();
        server.initial_window_size(1 << 20).initial_connection_window_size(1 << 20);
        let mut server = server.handshake(far).await.expect("HTTP/2");
        let (mut request, respond) = server.accept().await.expect("a call").expect("valid");
        tokio::spawn(async move { (server.accept().await, sent) });
        while request.body_mut().flow_control().used_capacity() < len {
            tokio::task::yield_now().await;
        }
        NewCall { request, respond }
    }

    #[tokio::test]
    async fn a_large_call_skips_its_turn_only_if_the_waiting_calls_exceed_the_budget() {
        let overload = Overload::for_tests();
        overload.make_late();
        let metrics = CallMetrics::new(NodeLabels::new(ClusterId::NONE, 1));
        let budget = RequestBudget::new(1000 * STEP, 1, false, &Default::default());
        let kinds = Hosted::default().request_kinds();
        let routed = RoutedCalls::new(Default::default(), metrics, &overload, budget, kinds);

        for (steps, others, left) in [
            (&[1][..], 2000, 1),
            (&[2], 499, 1),
            (&[2], 500, 0),
            (&[10], 99, 1),
            (&[10], 100, 0),
            (&[2, 2], 200, 2),
            (&[2, 10], 200, 0),
        ] {
            let _others = overload.waiting_calls.part(others);
            let mut waiting = WaitingCalls::new(&overload, &routed, false);
            for steps in steps {
                assert!(waiting.admit(call(steps * STEP).await).is_none());
            }

            waiting.poll_turns(&mut Context::from_waker(Waker::noop()), drop);
            assert_eq!(waiting.len(), left, "{steps:?} steps beside {others} calls");
        }
    }
}
