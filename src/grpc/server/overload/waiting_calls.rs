//! The calls of a connection that an [overloaded](super) edge has read, but not begun.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use tokio::time::Instant;
use tonic::Status;
use tonic::codegen::http::Request;

use super::delay::Reading;
use super::turns::{CALL, Class};
use super::{Flow, Overload};
use crate::grpc::deadline;
use crate::grpc::server::routed::RoutedCalls;
use crate::grpc::status::{deadline_passed, overloaded};
use crate::proto::Certainty;

/// How the paths of calls end that keep a client, a lease or the node itself alive. A deregistration is among them so
/// that no later registration passes it.
const URGENT: [&str; 7] = [
    "/Heartbeat",
    "/KeepAlive",
    "/Register",
    "/Deregister",
    "/RegisterSidecar",
    "/conveyor.raft.v1.Cluster/Membership",
    "/grpc.health.v1.Health/Check",
];
/// While so many calls wait on all connections, one that exceeds its connection's share is refused. That bounds
/// their number if many clients send all their calls before they learn of the share.
const MOST_WAITING: usize = 65_536;

/// A call whose headers were read.
pub(in crate::grpc::server) struct NewCall {
    pub(in crate::grpc::server) request: Request<RecvStream>,
    pub(in crate::grpc::server) respond: SendResponse<Bytes>,
}

impl NewCall {
    fn is_cancelled(&mut self) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        self.respond.poll_reset(&mut context).is_ready()
    }
}

struct Waiting {
    call: NewCall,
    arrival: Instant,
    since: Reading,
}

pub(in crate::grpc::server) struct WaitingCalls<'a> {
    urgent: Lane<'a>,
    others: Lane<'a>,
    /// All calls on the operator socket are urgent.
    are_all_urgent: bool,
}

impl<'a> WaitingCalls<'a> {
    /// `routed` counts and answers the calls that never begin.
    pub(in crate::grpc::server) fn new(
        overload: &Arc<Overload>,
        routed: &'a RoutedCalls,
        are_all_urgent: bool,
    ) -> Self {
        let lane = |class| Lane {
            calls: VecDeque::new(),
            flow: Flow::new(overload, class),
            routed,
        };
        Self {
            urgent: lane(Class::Urgent),
            others: lane(Class::Fair),
            are_all_urgent,
        }
    }

    pub(in crate::grpc::server) fn len(&self) -> usize {
        self.urgent.calls.len() + self.others.calls.len()
    }

    /// Returns the call if it may begin at once, and otherwise keeps it.
    pub(in crate::grpc::server) fn admit(&mut self, call: NewCall) -> Option<NewCall> {
        // Calls that still wait after an overload keep their place.
        if !self.others.flow.overload.is_on() && self.len() == 0 {
            return Some(call);
        }
        let path = call.request.uri().path();
        if self.are_all_urgent || URGENT.iter().any(|end| path.ends_with(end)) {
            self.urgent.push(call);
        } else {
            self.others.push(call);
        }
        None
    }

    /// Passes the calls whose turn has come to `begin`. The task is woken for the next turn.
    pub(in crate::grpc::server) fn poll_turns(
        &mut self,
        context: &mut Context<'_>,
        mut begin: impl FnMut(NewCall),
    ) {
        self.urgent.poll_turns(context, &mut begin);
        self.others.poll_turns(context, &mut begin);
    }
}

/// Calls that begin in the order of their arrival.
struct Lane<'a> {
    calls: VecDeque<Waiting>,
    flow: Flow,
    routed: &'a RoutedCalls,
}

impl Lane<'_> {
    fn push(&mut self, call: NewCall) {
        // A client replaces the calls that it gives up, which must not pile up until the next turn.
        while (self.calls.front_mut()).is_some_and(|oldest| oldest.call.is_cancelled()) {
            let cancelled = self.pop().expect("it was just seen");
            self.refuse(cancelled.call, Status::cancelled(""));
        }
        let overload = &self.flow.overload;
        if self.calls.len() >= overload.share() as usize
            && overload.waiting_calls.load(Relaxed) >= MOST_WAITING
        {
            return self.refuse(call, overloaded("the room for calls that wait", 1000));
        }
        overload.waiting_calls.fetch_add(1, Relaxed);
        self.calls.push_back(Waiting {
            call,
            arrival: Instant::now(),
            since: overload.meter.read(),
        });
    }

    fn pop(&mut self) -> Option<Waiting> {
        let oldest = self.calls.pop_front()?;
        let overload = &self.flow.overload;
        overload.waiting_calls.fetch_sub(1, Relaxed);
        overload.meter.note_wait(oldest.since);
        if self.calls.is_empty() {
            self.calls = VecDeque::new();
        }
        Some(oldest)
    }

    fn poll_turns(&mut self, context: &mut Context<'_>, begin: &mut impl FnMut(NewCall)) {
        while !self.calls.is_empty()
            && let Poll::Ready(most) = self.flow.poll_turn(context, self.calls.len())
        {
            let mut begun = 0;
            while begun < most
                && let Some(Waiting {
                    mut call, arrival, ..
                }) = self.pop()
            {
                if call.is_cancelled() {
                    self.refuse(call, Status::cancelled(""));
                } else if deadline::deduct(call.request.headers_mut(), arrival.elapsed()) {
                    begin(call);
                    begun += 1;
                } else {
                    let why = "the deadline passed while the call waited at an overloaded node";
                    self.refuse(call, deadline_passed(why, Certainty::NotApplied));
                }
            }
            self.flow.charge(CALL * begun as u64);
        }
    }

    fn refuse(&self, call: NewCall, status: Status) {
        self.routed.refuse(&call.request, call.respond, status);
    }
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        let overload = &self.flow.overload;
        overload.waiting_calls.fetch_sub(self.calls.len(), Relaxed);
    }
}
