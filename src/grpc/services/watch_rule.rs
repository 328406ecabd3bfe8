//! The host's rule for watches, which is asked when a watch begins and for as long as it lasts.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt, poll_fn};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::{Request, Status};

use super::machine::MachineService;
use crate::grpc::server::audit::Origin;
use crate::grpc::server::caller::Caller;
use crate::grpc::server::encoded::EncodedMessages;
use crate::node::WatchOptions;

/// How often the rule is asked about an open watch.
const INTERVAL: Duration = Duration::from_secs(2);

/// The encoded messages of a watch.
pub(super) type WatchMessages = BoxStream<'static, Result<Vec<u8>, Status>>;

/// What the rule is asked about one watch.
pub(super) struct WatchRule {
    machine: Arc<MachineService>,
    caller: Caller,
    origin: Origin,
    prefixes: Vec<String>,
}

impl WatchRule {
    /// Returns `None` if the host has no rule.
    ///
    /// # Errors
    /// If the rule refuses the watch.
    pub(super) fn admit(
        machine: &Arc<MachineService>,
        caller: Caller,
        request: &Request<WatchOptions>,
    ) -> Result<Option<Self>, Status> {
        if machine.handlers.watch_checks.is_empty() {
            return Ok(None);
        }
        let prefixes = request.get_ref().prefixes.clone();
        let rule = Self { machine: Arc::clone(machine), caller, origin: Origin::of(request), prefixes };
        rule.check()?;
        Ok(Some(rule))
    }

    /// Passes the messages on until the rule refuses the watch. If its caller has stopped reading for a while, the rule
    /// is asked before the next message.
    pub(super) fn enforce(self, messages: EncodedMessages) -> WatchMessages {
        let mut checks = interval_at(Instant::now() + INTERVAL, INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut messages = Some(messages);

        let allowed = poll_fn(move |context| {
            while messages.is_some() && checks.poll_tick(context).is_ready() {
                if let Err(refusal) = self.check() {
                    // This ends the task of the watch, and discards what it has queued.
                    messages = None;
                    return Poll::Ready(Some(Err(refusal)));
                }
            }
            messages.as_mut().map_or(Poll::Ready(None), |messages| messages.poll_next_unpin(context))
        });
        allowed.boxed()
    }

    fn check(&self) -> Result<(), Status> {
        self.machine.handlers.check_watch(&self.caller, &self.prefixes).map_err(|why| {
            self.origin.audit("Watch", &format!("{:?}", self.prefixes)).refused(&why);
            Status::permission_denied(why)
        })
    }
}
