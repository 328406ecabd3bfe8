//! What all services do with the node: propose a command, read the state.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use prost::Message;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::AbortHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use crate::conveyor::api::audit;
use crate::conveyor::api::long_lists::{Effort, Lists};
use crate::conveyor::api::propose::{Commands, Sender, is_heartbeat, is_position, rejection_at};
use crate::conveyor::leader::LEVEL_2;
use crate::error::{Certainty, ProposeError};
use crate::grpc::Role;
use crate::grpc::deadline::{self, Deadline};
use crate::grpc::details::made_uncertain;
use crate::grpc::server::audit::{Audit, Origin};
use crate::grpc::server::overload::Overload;
use crate::grpc::services::watch::{end_stalled, refused as watch_refused, reserve};
use crate::grpc::status::{BEHIND, deadline_passed, failure_at, gone, overloaded, rejected, status, unread};
use crate::node::{Applied, RaftNode, ReadConsistency, ReadOptions, Stale};
use crate::router::limits::FEATURE_LEVEL;
use crate::router::{CommandOutput, Rejection, RouterCommand, RouterResponse, RouterState};
use crate::types::{Limit, LogIndex};

use crate::conveyor::watched::Watched;

/// Messages of a stream that may wait for a slow caller.
pub(super) const AHEAD: usize = 16;
/// The longest time until a command that failed is proposed again.
const RETRY: Duration = Duration::from_millis(100);

/// Tasks that end with the services.
#[derive(Debug)]
pub(super) struct Background(pub(super) Vec<AbortHandle>);

impl Drop for Background {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// A node, as the services use it.
#[derive(Clone, Debug)]
pub(super) struct Calls {
    pub(super) node: RaftNode,
    pub(super) commands: Commands,
    /// Whether the edge is closing; `None` on a server of the caller's own, which does not tell.
    pub(super) closing: Option<watch::Receiver<bool>>,
    /// The load of the edge; `None` on such a server too.
    pub(super) overload: Option<Arc<Overload>>,
    /// The budget of watches.
    pub(super) watches: Arc<Semaphore>,
    pub(super) lists: Lists,
    /// The feature level whose records the state is known to keep.
    pub(super) level_in_use: Arc<AtomicU32>,
    pub(super) _background: Arc<Background>,
}

impl Calls {
    /// The call for which a service proposes commands. The service makes only those that a writer may cause.
    pub(super) fn sender<T>(&self, request: &Request<T>) -> Result<Sender, Status> {
        let machine = &self.commands.machine;
        // A server of the caller's own knows no callers, and has no rules.
        let caller = machine.handlers.has_rules().then(|| machine.roles.caller(request, Role::Writer)).transpose()?;
        Ok(Sender { caller, role: Role::Operator, origin: Origin::of(request), deadline: Deadline::of(request) })
    }

    /// Waits until all streams have to end, because the edge closes or the node can no longer keep them current.
    /// Returns their status, with which the caller goes on at another node.
    pub(super) fn streams_end(&self) -> impl Future<Output = Status> + Send + use<> {
        let node = self.node.clone();
        let closing = self.closing.clone();
        let closed = async {
            match closing {
                // An error means that the edge was dropped.
                Some(mut closing) => drop(closing.wait_for(|closing| *closing).await),
                None => std::future::pending().await,
            }
        };

        async move {
            tokio::select! {
                () = closed => gone(&node),
                stale = node.until_stale() => match stale {
                    Stale::Stopped => gone(&node),
                    stale => stale.into(),
                },
            }
        }
    }

    /// Proposes a command, at the leader if need be. Waits for an election, since Conveyor's programs repeat no call: a
    /// sidecar exits if its registration fails.
    pub(super) async fn respond(&self, mut command: RouterCommand, sender: &Sender) -> Result<RouterResponse, Status> {
        self.commands.check(sender, &mut command).await?;
        let deadline = sender.deadline;

        // The error of an attempt that may have taken effect, about which later refusals say nothing.
        let mut in_doubt = None;
        let error = loop {
            let known = self.node.term_and_leader();
            let error = match self.commands.propose(None, &command, deadline, true).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };

            let is_closing = self.closing.as_ref().is_some_and(|closing| *closing.borrow());
            if error.certainty() != Certainty::NotApplied {
                in_doubt = Some(error.clone());
            }
            let repeats = may_repeat(&command, &error) || self.is_end_of_leader(&error);
            if !repeats || is_closing || deadline.left() < 2 * RETRY {
                break error;
            }

            if let ProposeError::Overloaded { retry_after_ms, .. } = error {
                tokio::time::sleep(Duration::from_millis(retry_after_ms).min(RETRY)).await;
            } else {
                self.node.await_other_leader(known, RETRY).await;
            }
            // The process may have stalled meanwhile, and the caller may have sent a newer command elsewhere.
            if deadline.passed() {
                break ProposeError::Deadline;
            }
        };

        let outcome = failure_at(&self.node, in_doubt.unwrap_or(error));
        Err(status(outcome, deadline.is_missed()))
    }

    /// Whether a forwarded command was refused because the leader, and not this node, stops or has failed.
    fn is_end_of_leader(&self, error: &ProposeError) -> bool {
        matches!(error, ProposeError::ShuttingDown | ProposeError::Failed(_)) && {
            let own = self.node.status();
            !own.stopping && own.failure.is_none()
        }
    }

    /// Waits until commands of feature level 2 may be proposed. The state keeps the records of that level from here on,
    /// such as which tables a sidecar has yet to hear of.
    pub(super) async fn await_level2(&self, deadline: Deadline) -> Result<(), Status> {
        while !self.uses_level(2, deadline).await? {
            if deadline.left() < 2 * RETRY || self.node.status().stopping {
                return Err(Status::unavailable(format!("the call waits for {LEVEL_2}")));
            }
            tokio::time::sleep(RETRY).await;
        }
        Ok(())
    }

    /// Whether commands of feature level 3 may be proposed. Either way, the state then keeps the records of the
    /// highest level that the cluster has reached.
    pub(super) async fn level3(&self, deadline: Deadline) -> Result<bool, Status> {
        self.uses_level(3, deadline).await
    }

    async fn uses_level(&self, needed: u32, deadline: Deadline) -> Result<bool, Status> {
        let known = self.level_in_use.load(Ordering::Acquire);
        if known >= needed {
            return Ok(true);
        }

        // Higher levels add nothing to the router's state.
        let level = self.node.committed_level().min(FEATURE_LEVEL);
        if level > known && level > self.node.state().await.coordination.level_in_use() {
            let command = match level {
                2 => RouterCommand::UseLevel2 {},
                _ => RouterCommand::UseLevel3 {},
            };
            // The node needs this command for any caller, so the host's rules do not apply to it.
            let own = Sender { caller: None, role: Role::Writer, origin: Origin::default(), deadline };
            Box::pin(self.respond(command, &own)).await?;
        }
        self.level_in_use.fetch_max(level, Ordering::Release);
        Ok(level >= needed)
    }

    /// Streams what `events` makes of the state and the keys under `prefixes` that changed. Its first call has no keys.
    pub(super) fn watch<E: Send + 'static>(
        &self,
        prefixes: Vec<String>,
        mut events: impl FnMut(&RouterState, &[String]) -> Vec<E> + Send + 'static,
    ) -> Result<ReceiverStream<Result<E, Status>>, Status> {
        // The first events would take back what the caller has heard from another node.
        if let Some(stale) = self.node.stale().filter(|stale| *stale != Stale::Stopped) {
            return Err(stale.into());
        }
        let permit = Arc::clone(&self.watches).try_acquire_owned();
        let permit = permit.map_err(|_| overloaded(Limit::Watches))?;
        let mut watched = Watched::new(self.node.clone(), prefixes).map_err(|error| watch_refused(&error))?;

        let calls = self.clone();
        let (send, receive) = mpsc::channel(AHEAD);
        tokio::spawn(async move {
            let _permit = permit;
            let mut keys = Vec::new();
            let mut end = pin!(calls.streams_end());
            let status = loop {
                // A slow caller must not hold the state.
                let events = events(&*calls.node.state().await, &keys);
                for event in events {
                    match reserve(&send, watched.until_stalled()).await {
                        Some(slot) => slot.send(Ok(event)),
                        None => return end_stalled(&send),
                    }
                }

                keys = tokio::select! {
                    () = send.closed() => return,
                    status = &mut end => break status,
                    changed = watched.next() => match changed {
                        Some(keys) => keys,
                        None => break gone(&calls.node),
                    },
                };
            };

            drop((watched, events));
            // An error means that the caller is gone.
            let _ = send.send(Err(status)).await;
        });
        Ok(ReceiverStream::new(receive))
    }

    /// [`respond`](Self::respond) for calls that need only the result of the state machine, which is the inner one.
    pub(super) async fn propose(
        &self,
        command: RouterCommand,
        sender: &Sender,
    ) -> Result<Result<CommandOutput, Rejection>, Status> {
        Ok(self.respond(command, sender).await?.into_result())
    }

    /// Proposes the commands of a call that enters the audit log, in order and up to the first that is rejected.
    pub(super) async fn propose_audited(
        &self,
        commands: impl IntoIterator<Item = RouterCommand>,
        sender: &Sender,
    ) -> Result<Result<Vec<CommandOutput>, Rejection>, Status> {
        let mut outputs = Vec::new();
        let mut line = None::<Box<Audit>>;
        for command in commands {
            let earlier = std::mem::replace(&mut line, audit::begin(&sender.origin, &command));
            let response = self.respond(command, sender).await;
            audit::settle(line.as_deref_mut(), &response);
            if let (Some(line), Some(earlier)) = (&mut line, earlier) {
                line.include(*earlier);
            }

            let response = response.map_err(|status| failure_after(outputs.len(), status));
            match response?.into_result() {
                Ok(output) => outputs.push(output),
                Err(rejection) => return Ok(Err(rejection)),
            }
        }
        Ok(Ok(outputs))
    }

    /// [`propose`](Self::propose) for calls that fail if the command is rejected.
    pub(super) async fn apply(&self, command: RouterCommand, sender: &Sender) -> Result<CommandOutput, Status> {
        self.propose(command, sender).await?.map_err(|rejection| refused(&rejection))
    }

    /// The state with everything that was acknowledged to any client before this call.
    pub(super) async fn read<T>(&self, request: &Request<T>) -> Result<Arc<Applied<RouterState>>, Status> {
        self.read_as(ReadConsistency::Linearizable, Deadline::of(request)).await
    }

    /// Answers a linearizable read whose answer may be a long list. `build` may run twice.
    pub(super) async fn list<Q: Send + Sync + 'static, A: Message + 'static>(
        &self,
        request: Request<Q>,
        build: fn(&RouterState, &Q, &Effort) -> A,
    ) -> Result<Response<A>, Status> {
        let asked = deadline::asked(&request);
        let state = self.read(&request).await?;
        let request = request.into_inner();
        let build = move |effort: &Effort| build(&state.view, &request, effort);
        self.lists.answer(asked, build).await
    }

    /// The state with a command that was answered. Followers apply it later than the leader, and after a crash a node
    /// may lack what it answered before.
    pub(super) async fn read_at(
        &self,
        index: LogIndex,
        deadline: Deadline,
    ) -> Result<Arc<Applied<RouterState>>, Status> {
        self.read_as(ReadConsistency::AtLeast(index), deadline).await.map_err(|status| match status.code() {
            // The command may have been rejected.
            Code::DeadlineExceeded => deadline_passed(BEHIND, crate::proto::Certainty::Unknown),
            _ => status,
        })
    }

    /// Waits until the local state has all that this node answered before its last start.
    pub(super) async fn confirmed<T>(&self, request: &Request<T>) -> Result<(), Status> {
        if self.node.is_confirmed() { Ok(()) } else { self.read(request).await.map(drop) }
    }

    pub(super) async fn read_as(
        &self,
        consistency: ReadConsistency,
        deadline: Deadline,
    ) -> Result<Arc<Applied<RouterState>>, Status> {
        let options = ReadOptions { consistency, deadline: Some(deadline.left()) };
        self.node.read_with(options).await.map_err(|error| unread(&error, &self.node))
    }
}

/// Whether the command did not enter the log, or does no harm if it is applied twice.
fn may_repeat(command: &RouterCommand, error: &ProposeError) -> bool {
    match error {
        ProposeError::NotLeader(_) => true,
        // A call that waited here would add to the backlog that it was refused for.
        ProposeError::Overloaded { limit, .. } => *limit != Limit::Calls,
        _ => error.certainty() != Certainty::NotApplied && is_idempotent(command),
    }
}

/// Offsets and watermarks only rise here. A checkpoint, a change of a pipeline or a deregistration without the id of
/// its registration could undo a newer call.
fn is_idempotent(command: &RouterCommand) -> bool {
    use RouterCommand as C;
    is_heartbeat(command)
        || is_position(command)
        || matches!(
            command,
            C::RegisterSidecar { .. }
                // The services propose these three only as steps of a sidecar's registration.
                | C::ClaimEndpoint { .. }
                | C::DrainSidecar { .. }
                | C::DeregisterSidecar { .. }
                | C::RegisterService { .. }
                | C::EndRegistration { .. }
                | C::EnterGroup { .. }
                | C::LeaveGroup { .. }
                | C::UseLevel2 {}
                | C::UseLevel3 {}
        )
}

/// The status of a rejected command.
pub(super) fn refused(rejection: &Rejection) -> Status {
    rejected(&rejection_at(0, rejection))
}

/// The status of a call whose command has failed after so many others were applied. A refusal covers only the last one.
fn failure_after(applied: usize, status: Status) -> Status {
    match (applied, crate::grpc::certainty(&status)) {
        (1.., crate::proto::Certainty::NotApplied) => made_uncertain(&status),
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_may_be_in_the_log_is_repeated_only_if_that_does_no_harm() {
        let (service_id, pipeline_id) = ("s".to_owned(), "p".to_owned());
        let overloaded = Limit::Queue.reached();
        let id = || "a".to_owned();
        let join = RouterCommand::EnterGroup { service_id: id(), group_id: id(), stage_id: id() };
        let leave = RouterCommand::LeaveGroup { service_id: id(), group_id: id() };
        let end = RouterCommand::EndRegistration { service_id: id(), registration_id: id() };
        let checkpoint = RouterCommand::SaveServiceCheckpoint {
            service_id: id(),
            checkpoint_id: id(),
            data: Vec::new(),
            source_offsets: Default::default(),
        };

        for (command, is_harmless) in [
            (join, true),
            (leave, true),
            (end, true),
            (checkpoint, false),
            (RouterCommand::register_sidecar("a", "a:1", ["mask"]), true),
            (RouterCommand::register_service("s", "sink", "e"), true),
            (RouterCommand::RenewLease { service_id }, true),
            (RouterCommand::deregister_service("s"), false),
            (RouterCommand::DeletePipeline { pipeline_id }, false),
        ] {
            for (error, expected) in [
                (ProposeError::NotLeader(Default::default()), true),
                (overloaded.clone(), true),
                (Limit::Calls.reached(), false),
                (ProposeError::Unknown { index: 7, term: 1 }, is_harmless),
                (ProposeError::ShuttingDown, false),
            ] {
                assert_eq!(may_repeat(&command, &error), expected, "{command:?}: {error}");
            }
        }
    }

    #[test]
    fn a_call_that_has_applied_a_command_is_not_reported_as_not_applied() {
        use crate::proto::Certainty::{NotApplied, Unknown};
        let after = |applied| failure_after(applied, deadline_passed("late", NotApplied));
        assert_eq!(crate::grpc::certainty(&after(0)), NotApplied);
        assert_eq!(crate::grpc::certainty(&after(1)), Unknown);
        assert_eq!(after(1).code(), Code::DeadlineExceeded);
    }
}
